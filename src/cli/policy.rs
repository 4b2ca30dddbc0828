//! `policy`: rules that choose a resolver for a conflict.

use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use folkmoot_client::{Client, WriteOptions};
use folkmoot_contract::{Conflict, Page, PolicyChange};
use folkmoot_core::conflict::difference::{SHORT_CHARS_MAX, excerpt};
use folkmoot_core::conflict::sample::{FailedExpectation, SampleConflict, try_policy};
use folkmoot_core::conflict::{Policy, parse_policy};
use folkmoot_core::document::Address;
use folkmoot_core::document::json;
use folkmoot_core::document::toml::from_toml;
use folkmoot_terminal::exit::Error;
use folkmoot_terminal::output::{Block, Output, Table, each, many};
use serde::Deserialize;
use serde_json::{Map, Value, json};

use crate::input;
use crate::schema::print_definition;
use crate::shared_args::RemoteArgs;

/// Test and activate rules that choose how conflicts are resolved.
///
/// A policy is an ordered list of rules. The first rule that matches a conflict names its resolver. Policies are
/// replicated: a policy that you store on one node applies on all nodes.
#[derive(Debug, Subcommand)]
#[command(after_long_help = "\
Examples:
  folkmoot conflicts policy test policies.toml cases.toml  # test it on examples; needs no node
  folkmoot conflicts policy test policies.toml             # show its effect on current conflicts
  folkmoot conflicts policy put vms policies.toml
  folkmoot conflicts policy ls

A file of cases:
  [[cases]]
  document = \"vms/1\"
  field = \"power_state\"
  siblings = [\"stopped\", \"running\"]      # the newest first
  fields = { tier = \"serving\" }
  expect = \"running\"")]
pub enum PolicyCommand {
    /// List the policies, in the order in which they apply
    Ls,
    /// Print a policy as TOML, in the form that `put` accepts
    Show(PolicyName),
    /// Create or replace a policy, on all nodes. It is refused if it would change many current conflicts
    Put {
        #[command(flatten)]
        policy: PolicyName,
        /// The policy, as TOML
        file: PathBuf,
        /// Put it even if many conflicts would show another value, begin to wait, or be escalated
        #[arg(long)]
        force: bool,
    },
    /// Remove a policy, on all nodes
    Rm(PolicyName),
    /// Test a policy on example conflicts, or show which current conflicts it would resolve differently
    Test {
        /// The policy, as TOML
        policy: PathBuf,
        /// The conflicts and the expected results, as TOML. With this file, no node is needed [default: the current
        /// conflicts]
        cases: Option<PathBuf>,
    },
}

#[derive(Debug, Args)]
pub struct PolicyName {
    /// The policy's name
    #[arg(value_parser = |name: &str| format!("policies/{name}").parse::<Address>())]
    name: Address,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Cases {
    cases: Vec<SampleConflict>,
}

pub async fn policy(RemoteArgs { api, command }: RemoteArgs<PolicyCommand>, output: Output) -> Result<(), Error> {
    match command {
        PolicyCommand::Ls => {
            let items = api.client()?.policies().list().await?.items;
            let table =
                Table::new(["NAME", "VERSION", "RULES"]).if_empty("no policies: the schemas choose the resolvers");
            output
                .rows(table, &items, |it| [it.name.clone(), it.version.clone(), it.definition.rules.len().to_string()])
        }
        PolicyCommand::Show(PolicyName { name }) => {
            let policy = api.client()?.policies().get(name.id()).await?;
            if output.json { output.pretty(&policy) } else { print_definition(&json!(policy.definition), output) }
        }
        PolicyCommand::Put { policy: PolicyName { name }, file, force } => {
            let client = api.client()?;
            let policy = read(&file)?;
            let receipt = match force {
                true => client.policies().force(name.id(), &policy).await?,
                false => client.policies().set(name.id(), &policy).await?,
            };
            let rules = many(policy.rules.len() as u64, "rule");
            output.either(&receipt, || format!("policy {} is active: {rules}", name.id()))
        }
        PolicyCommand::Rm(PolicyName { name }) => {
            let receipt = api.client()?.documents().delete(&name, &WriteOptions::default()).await?;
            output.either(&receipt, || format!("policy {} is removed", name.id()))
        }
        PolicyCommand::Test { policy, cases: Some(cases) } => {
            api.refuse_flags().and_then(|()| test(&policy, &cases, output))
        }
        PolicyCommand::Test { policy: file, cases: None } => {
            let client = api.client()?;
            let policy = read(&file)?;
            preview(&client, &policy, output).await
        }
    }
}

async fn preview(client: &Client, policy: &Policy, output: Output) -> Result<(), Error> {
    let stands = |conflict: &Conflict, other: &Conflict| {
        let rule = conflict.policy.as_deref().and_then(|name| name.split_once('/')).map(|(_, rule)| rule);
        let rule = rule.map_or_else(String::new, |rule| format!(", rule {rule}"));
        let value = conflict.value.as_ref().unwrap_or(&Value::Null);
        let value = excerpt(value, &Vec::from_iter(&other.value), SHORT_CHARS_MAX);
        format!("{value} by {} ({}{rule})", conflict.resolver.as_deref().unwrap_or_default(), conflict.status)
    };
    let mut count = 0;
    let mut of = 0;
    let page = async |after| {
        let page = client.policies().preview(policy, after).await?;
        count = page.count;
        of = page.of;
        Ok(Page { items: page.changed, next: page.next })
    };
    let show = |change: PolicyChange| {
        let PolicyChange { now, then } = &change;
        let field = now.field.as_deref().unwrap_or_default();
        output.either(&change, || {
            format!("{} {field}: now {}; with this policy {}", now.document, stands(now, then), stands(then, now))
        })
    };
    each(page, show).await?;
    let would = format!("{count} of {} would change", many(of, "conflict"));
    output.say(format!("{would}; violated rules of schemas are not counted, because policies do not apply to them"));
    Ok(())
}

fn test(policy: &Path, cases: &Path, output: Output) -> Result<(), Error> {
    let policy = read(policy)?;
    let cases: Cases =
        from_toml(&input::file(cases)?).map_err(|error| Error::Usage(format!("{}: {error}", cases.display())))?;
    let mut failed = 0_u32;
    for sample in &cases.cases {
        let tried = try_policy(&policy, sample);
        failed += u32::from(!tried.passed);
        output.either(&tried, || {
            let mark = if tried.passed { "ok" } else { "FAILED" };
            let value = tried.value.as_ref().map_or_else(|| tried.cause.clone().unwrap_or_default(), Value::to_string);
            let by = tried.rule.as_ref().map(|rule| format!(" by {rule} ({})", tried.resolver.unwrap_or("none")));
            let line = format!("{mark:6} {} {}: {value}{}", tried.document, tried.field, by.unwrap_or_default());
            let missed = tried.missed.iter().map(|FailedExpectation { what, expected, came }| {
                format!("\n         {what}: expected {}, got {}", named(what, expected), named(what, came))
            });
            Block(line + &missed.collect::<String>())
        })?;
    }
    output.say(format!("{}, {failed} failed", many(cases.cases.len() as u64, "case")));
    let failures = || format!("{} failed", many(failed, "case"));
    if failed > 0 { Err(Error::Failed(failures())) } else { Ok(()) }
}

/// Formats an expected or actual value. Null and an empty rule name are shown as `none`.
fn named(what: &str, value: &Value) -> String {
    let none = value.is_null() || what == "rule" && value == "";
    if none { "none".to_owned() } else { value.to_string() }
}

fn read(path: &Path) -> Result<Policy, Error> {
    let text = input::file(path)?;
    // This is what `show --json` prints.
    let shown = json::parse::<Map<String, Value>>(&text).ok().and_then(|mut shown| shown.remove("definition"));
    let policy = parse_policy(&shown.map_or(text, |definition| format!("{definition:#}")));
    policy.map_err(|error| Error::Usage(format!("{}:{}:{}: {}", path.display(), error.line, error.column, error.cause)))
}
