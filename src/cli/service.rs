//! `service`: defines services and their instances, and shows their health.

use std::time::Duration;

use clap::{Args, Subcommand};
use folkmoot_client::Client;
use folkmoot_contract::{InstanceQuery, ServiceStatus};
use folkmoot_core::clock::Millis;
use folkmoot_fleet::services::{
    Check, CheckOutcome, Health, Instance, InstanceCheck, InstanceSpec, LastCheck, Service, ServiceEvent, ServiceSpec,
};
use folkmoot_terminal::exit::Error;
use folkmoot_terminal::output::{Output, Table, each, many};
use jiff::Timestamp;

use crate::instance::{self, InstanceChoice};
use crate::shared_args::RemoteArgs;
use crate::status::span;

/// `service add` waits at most this long for the first check, so that it can show a wrong definition at once.
const FIRST_CHECK_WAIT: Duration = Duration::from_secs(1);
const FIRST_CHECK_POLL: Duration = Duration::from_millis(50);

/// Register services, and check their health.
///
/// With --port, `service add` registers an instance on this host. Each host checks its own instances, and proxies find
/// the available ones through DNS, Consul's API or `folkmoot template`.
///
/// Without --port, it defines a service outside the fleet. One node checks it. If that node dies, another one takes
/// over. By default, this excludes checks that run a command or connect to a loopback address.
///
/// After 5 failures in a row, the circuit breaker of an instance or a service opens.
#[derive(Debug, Subcommand)]
#[command(after_long_help = "\
Examples:
  folkmoot service add web --port 8080 --http http://127.0.0.1:8080/health
  folkmoot service add db --tcp 10.0.0.8:5432 --every 10s
  folkmoot service add mail --command mail-runs --recover restart-mail  # names from the settings
  folkmoot service ls
  folkmoot service ls web --available --watch
  folkmoot service show web --check  # fails unless web is available
  folkmoot service show web --events
  folkmoot service rm web")]
pub enum ServiceCommand {
    /// Register an instance on this host, or define a service outside the fleet
    Add(Box<AddArgs>),
    /// List the services and the instances with their health
    Ls(ServiceLsArgs),
    /// Show the definition and the status of a service, or its last changes
    Show {
        /// The name of the service
        name: String,
        /// Exit with code 1 unless the service is available: it has passed a check, its breaker is closed, and a recent
        /// check confirms this. One available instance is enough
        #[arg(long)]
        check: bool,
        /// List the last changes of the service, or of its instances
        #[arg(long, conflicts_with = "check")]
        events: bool,
        /// Only the changes of the instance with this id
        #[arg(long, requires = "events")]
        id: Option<String>,
        /// Only the changes of the instances on this node
        #[arg(long, requires = "events")]
        node: Option<String>,
    },
    /// Report the health of this host's instance, if it has a --ttl
    Heartbeat {
        /// The name of the service
        name: String,
        /// The id of the instance [default: the name of the service]
        #[arg(long)]
        id: Option<String>,
        /// Report a failure
        #[arg(long)]
        failing: bool,
    },
    /// Remove this host's instance, or else the service outside the fleet
    Rm(InstanceChoice),
}

#[derive(Debug, Args)]
pub struct ServiceLsArgs {
    /// Only this service
    name: Option<String>,
    /// Only the instances with this tag
    #[arg(long)]
    tag: Option<String>,
    /// Only what clients should use
    #[arg(long)]
    available: bool,
    /// List only instances, and list them again after each change. With --json, each list is one array
    #[arg(long)]
    watch: bool,
}

#[derive(Debug, Args)]
pub struct AddArgs {
    /// The name of the service
    name: String,
    #[command(flatten)]
    check: CheckArgs,
    /// Register an instance on this host, which clients reach at this port
    #[arg(long, conflicts_with_all = ["owner", "standbys"])]
    port: Option<u16>,
    /// Tells the instances of one host apart [default: the name of the service]
    #[arg(long, requires = "port")]
    id: Option<String>,
    /// The IP address or the host name of the instance [default: the address of the node]
    #[arg(long, requires = "port")]
    address: Option<String>,
    /// A tag of the instance. Repeat the flag for more tags
    #[arg(long, requires = "port")]
    tag: Vec<String>,
    /// Metadata of the instance. Repeat the flag for more keys
    #[arg(long, requires = "port", value_name = "KEY=VALUE", value_parser = key_and_value)]
    meta: Vec<(String, String)>,
    /// The interval from one check to the next [default: 5s for an instance, otherwise 30s]
    #[arg(long, value_name = "DURATION")]
    every: Option<Millis>,
    /// A check fails after this time [default: 5s, or --every if that is shorter]
    #[arg(long, value_name = "DURATION")]
    timeout: Option<Millis>,
    /// Open the breaker after this number of failures in a row [default: 5]
    #[arg(long, value_name = "N")]
    failures: Option<u32>,
    /// The longest time for which the breaker stays open. The time starts at --every, and doubles after each failed
    /// attempt [default: 10m]
    #[arg(long, value_name = "DURATION")]
    backoff_max: Option<Millis>,
    /// Run the command with this name when the breaker becomes half-open and the service still fails. The node's
    /// setting recovery_commands defines the command
    #[arg(long, value_name = "NAME")]
    recover: Option<String>,
    /// The node that checks the service [default: the current owner, or the node that gets this request]
    #[arg(long, value_name = "NODE")]
    owner: Option<String>,
    /// The nodes that may take over the checks, in order; `--standbys ''` means none [default: every member, but none
    /// for a command or a loopback target]
    #[arg(long, value_name = "NODES", value_delimiter = ',')]
    standbys: Option<Vec<String>>,
}

#[derive(Debug, Args)]
#[group(multiple = false)]
struct CheckArgs {
    /// Send GET to this URL. A status from 200 to 299 passes
    #[arg(long, value_name = "URL")]
    http: Option<String>,
    /// Open a connection to this address
    #[arg(long, value_name = "HOST:PORT")]
    tcp: Option<String>,
    /// Run the command with this name. The exit code 0 passes. The node's setting check_commands defines it, as
    /// in `folkmoot run --check-commands 'db-ready=pg_isready -q'`
    #[arg(long, value_name = "NAME")]
    command: Option<String>,
    /// The instance fails unless it runs `service heartbeat` within this time
    #[arg(long, value_name = "DURATION", requires = "port", conflicts_with_all = ["every", "timeout"])]
    ttl: Option<Millis>,
}

impl CheckArgs {
    fn check(self) -> Option<Check> {
        self.http.map(Check::Http).or(self.tcp.map(Check::Tcp)).or(self.command.map(Check::Command))
    }
}

fn key_and_value(text: &str) -> Result<(String, String), &'static str> {
    text.split_once('=').map(|(key, value)| (key.to_owned(), value.to_owned())).ok_or("write KEY=VALUE")
}

impl AddArgs {
    /// Returns the name of the service, and the id and the definition of the instance.
    fn instance(self, port: u16) -> (String, String, InstanceSpec) {
        let heartbeats = self.check.ttl.map(|time| InstanceCheck::with_ttl(time.0));
        let probe = self.check.check().map(InstanceCheck::probing).map(|plain| InstanceCheck {
            interval_ms: self.every.map_or(plain.interval_ms, |time| time.0),
            timeout_ms: self.timeout.map(|time| time.0),
            ..plain
        });
        let plain = InstanceSpec::new(port);
        let spec = InstanceSpec {
            address: self.address,
            tags: self.tag,
            meta: self.meta.into_iter().collect(),
            checks: Vec::from_iter(heartbeats.or(probe)),
            failures: self.failures.unwrap_or(plain.failures),
            backoff_ms_max: self.backoff_max.map_or(plain.backoff_ms_max, |time| time.0),
            recover: self.recover,
            ..plain
        };
        (self.name.clone(), self.id.unwrap_or(self.name), spec)
    }

    /// Returns the name of the service, and its definition.
    fn spec(self) -> Result<(String, ServiceSpec), Error> {
        let missing = || Error::Usage("give --http, --tcp or --command, or --port for an instance".to_owned());
        let plain = ServiceSpec::new(self.check.check().ok_or_else(missing)?);
        let spec = ServiceSpec {
            owner: self.owner,
            standbys: self.standbys.map(|nodes| nodes.into_iter().filter(|node| !node.is_empty()).collect()),
            interval_ms: self.every.map_or(plain.interval_ms, |time| time.0),
            timeout_ms: self.timeout.map(|time| time.0),
            failures: self.failures.unwrap_or(plain.failures),
            backoff_ms_max: self.backoff_max.map_or(plain.backoff_ms_max, |time| time.0),
            recover: self.recover,
            check: plain.check,
        };
        if let Some(timeout) = self.timeout.filter(|timeout| timeout.0 > spec.interval_ms) {
            let every = Millis(spec.interval_ms);
            return Err(Error::Usage(format!(
                "--timeout {timeout} is longer than --every {every}: change one of them"
            )));
        }
        Ok((self.name, spec))
    }
}

pub async fn service(RemoteArgs { api, command }: RemoteArgs<ServiceCommand>, output: Output) -> Result<(), Error> {
    let client = api.client()?;
    match command {
        ServiceCommand::Add(args) => match args.port {
            Some(port) => {
                if args.id.is_none() {
                    instance::check_is_only(&client, &args.name, port).await?;
                }
                register(&client, args.instance(port), output).await
            }
            None => define(&client, args.spec()?, output).await,
        },
        ServiceCommand::Ls(args) => list(&client, args, output).await,
        ServiceCommand::Show { name, events: true, id, node, .. } => {
            events(&client, &InstanceChoice { name, id, node }, output).await
        }
        ServiceCommand::Show { name, check, .. } => match show(&client, &name, output).await? {
            false if check => Err(Error::Failed(format!("service {name} is not available"))),
            _ => Ok(()),
        },
        ServiceCommand::Heartbeat { name, id, failing } => {
            let instance = client.instances().heartbeat(&name, id.as_ref().unwrap_or(&name), !failing).await?;
            output.either(&instance, || format!("instance {instance} is {}", instance.status.health))
        }
        ServiceCommand::Rm(choice) => remove(&client, &choice, output).await,
    }
}

async fn register(
    client: &Client,
    (name, id, spec): (String, String, InstanceSpec),
    output: Output,
) -> Result<(), Error> {
    let own = client.instances().register(&name, &id, &spec).await?;
    output.either(&own, || format!("instance {own} is registered"))?;
    let checked = async {
        loop {
            let mut all = instance::of_service(client, &name).await.ok()?.into_iter();
            let status = all.find(|it| it.instance.node == own.node && it.instance.id == id)?;
            if spec.checks.iter().all(|check| check.probe.is_none()) || status.instance.status.answer.is_some() {
                return Some(status);
            }
            tokio::time::sleep(FIRST_CHECK_POLL).await;
        }
    };
    if !output.json
        && let Ok(Some(status)) = tokio::time::timeout(FIRST_CHECK_WAIT, checked).await
    {
        output.say(format!("clients connect to {}; health: {}", status.endpoint, instance::health(&status)));
        instance_advice(&status.instance).into_iter().for_each(|advice| output.say(advice));
    }
    Ok(())
}

async fn define(client: &Client, (name, spec): (String, ServiceSpec), output: Output) -> Result<(), Error> {
    let owner = client.services().get(&name).await.ok().and_then(|old| old.service.spec.owner);
    let receipt = client.services().add(&name, &spec).await?;
    output.either(&receipt, || format!("service {name} is defined"))?;
    if !output.json {
        if let Some(owner) = owner.filter(|_| spec.owner.is_none()) {
            output.say(format!("this replaced the one check of {name}, on {owner}. For one on each host, add --port"));
        }
        tell_first_check(client, &name, output).await;
    }
    Ok(())
}

/// A name can have instances, a service outside the fleet, or both. And a token may cover only one of the two.
fn is_absent(error: &folkmoot_client::Error) -> bool {
    matches!(error.status(), Some(403 | 404))
}

async fn list(
    client: &Client,
    ServiceLsArgs { name, tag, available, watch }: ServiceLsArgs,
    output: Output,
) -> Result<(), Error> {
    let query =
        InstanceQuery { service: name.clone(), tag, available: available.then_some(true), ..Default::default() };
    if watch {
        return instance::watch(client, query, output).await;
    }
    if query.tag.is_some() {
        return instance::print(&instance::read(client, query).await?.0, output);
    }
    let mut services = Vec::new();
    let keep = |it: ServiceStatus| {
        let is_wanted = name.iter().all(|name| *name == it.service.name) && (it.available || !available);
        services.extend(is_wanted.then_some(it));
        Ok(())
    };
    let outside = each(async |after| client.services().list(after).await, keep).await;
    let instances = match (outside, instance::read(client, query).await) {
        (Ok(()), Err(error)) if is_absent(&error) => Vec::new(),
        (Ok(()), Err(error)) if !services.is_empty() => return print(&services, output).and(Err(error.into())),
        (Err(Error::Client(error)), Ok((instances, _))) if is_absent(&error) => instances,
        (outside, instances) => outside.and(instances.map_err(Error::from))?.0,
    };
    match (services.is_empty(), instances.is_empty()) {
        (true, true) if name.is_none() && !available => print(&services, output),
        (true, _) => instance::print(&instances, output),
        (false, true) => print(&services, output),
        (false, false) => print(&services, output).and_then(|()| instance::print(&instances, output)),
    }
}

fn print(services: &[ServiceStatus], output: Output) -> Result<(), Error> {
    let mut table = Table::new(["SERVICE", "AVAILABLE", "HEALTH", "BREAKER", "LAST CHECK"]).wrap(&[4]);
    for status in services {
        let Service { name, breaker, last_check, .. } = &status.service;
        let available = yes_or_no(status.available);
        let last = last(last_check.as_ref());
        output.row(
            &mut table,
            status,
            [name.clone(), available, health(&status.service), breaker.to_string(), last],
        )?;
    }
    output.table(table.if_empty("there are no services: define one with `folkmoot service add`"))?;
    if !output.json && services.iter().any(|status| advice(&status.service).is_some()) {
        output.say("`folkmoot service show NAME` explains a blocked, unconfirmed or stale status");
    }
    Ok(())
}

/// Returns true if the service is available.
async fn show(client: &Client, name: &str, output: Output) -> Result<bool, Error> {
    let (outside, instances) = match (client.services().get(name).await, instance::of_service(client, name).await) {
        (Ok(outside), instances) => (Some(outside), instances.unwrap_or_default()),
        (Err(error), Ok(instances)) if is_absent(&error) && !instances.is_empty() => (None, instances),
        (Err(first), Err(error)) if is_absent(&first) && !is_absent(&error) => return Err(error.into()),
        (Err(error), _) => return Err(error.into()),
    };
    if let Some(status) = &outside {
        if output.json {
            output.compact(status)?;
        }
        output.table(details(status))?;
        advice(&status.service).into_iter().for_each(|advice| output.say(advice));
    }
    if !instances.is_empty() {
        instance::print(&instances, output)?;
        instances.iter().find_map(|it| instance_advice(&it.instance)).into_iter().for_each(|advice| output.say(advice));
    }
    Ok(outside.is_some_and(|it| it.available) || instances.iter().any(|it| it.available))
}

async fn events(client: &Client, choice: &InstanceChoice, output: Output) -> Result<(), Error> {
    let missing = match client.services().events(&choice.name).await {
        Ok(events) if !choice.names_instance() => {
            let mut table = Table::new(["TIME", "NODE", "EVENT", "DETAIL"]).wrap(&[3]);
            events.items.iter().try_for_each(|event| output.row(&mut table, event, event_cells(event)))?;
            return output.table(table);
        }
        Err(error) if !is_absent(&error) => return Err(error.into()),
        outside => outside.err(),
    };
    let instances = instance::of_service(client, &choice.name).await?;
    if let Some(missing) = missing.filter(|_| instances.is_empty()) {
        return Err(missing.into());
    }
    let mut table = Table::new(["TIME", "NODE", "ID", "EVENT", "DETAIL"]).wrap(&[4]);
    for it in instances.iter().map(|it| &it.instance).filter(|it| choice.matches(it)) {
        for event in client.instances().events(&it.service, &it.id, Some(&it.node)).await?.items {
            let [time, node, kind, detail] = event_cells(&event);
            let mut line = serde_json::json!(event);
            line["id"] = it.id.as_str().into();
            output.row(&mut table, &line, [time, node, it.id.clone(), kind, detail])?;
        }
    }
    output.table(table.if_empty("no such instance has changed"))
}

async fn remove(client: &Client, choice: &InstanceChoice, output: Output) -> Result<(), Error> {
    let InstanceChoice { name, id, node } = choice;
    let missing = match client.instances().remove(name, id.as_ref().unwrap_or(name), node.as_deref()).await {
        Ok(instance) => return output.either(&instance, || format!("instance {instance} is removed")),
        Err(error) if choice.names_instance() || !is_absent(&error) => return Err(error.into()),
        Err(error) => error,
    };
    match client.services().remove(name).await {
        Err(error) if is_absent(&error) && instance::of_service(client, name).await.is_ok_and(|it| !it.is_empty()) => {
            output.say(format!("{name} has instances: choose one with --node and --id"));
            Err(missing.into())
        }
        removed => output.either(&removed?, || format!("service {name} is removed")),
    }
}

/// The service is already defined, so a failure to read its status is not an error.
async fn tell_first_check(client: &Client, name: &str, output: Output) {
    let checked = async {
        loop {
            let service = client.services().get(name).await.ok()?.service;
            if service.last_check.is_some() {
                return Some(service);
            }
            tokio::time::sleep(FIRST_CHECK_POLL).await;
        }
    };
    let Ok(Some(service)) = tokio::time::timeout(FIRST_CHECK_WAIT, checked).await else {
        return output.say("no check has ended yet: `folkmoot service ls` shows the result later");
    };
    output.say(format!("last check: {}", last(service.last_check.as_ref())));
    advice(&service).into_iter().for_each(|advice| output.say(advice));
}

fn yes_or_no(is_true: bool) -> String {
    if is_true { "yes" } else { "no" }.to_owned()
}

fn health(service: &Service) -> String {
    let is_old = service.stale && service.health != Health::Unknown;
    let recovery = if service.lacks_recovery { " (no recovery command for this service)" } else { "" };
    format!("{}{}{recovery}", service.health, if is_old { " (stale)" } else { "" })
}

fn last(check: Option<&LastCheck>) -> String {
    let Some(LastCheck { node, age_ms, took_ms, answer, repeats, streak_ms, .. }) = check else {
        return "none yet".to_owned();
    };
    let has_run = !matches!(answer.outcome, CheckOutcome::Forbidden | CheckOutcome::UnknownCommand);
    let took = if has_run { format!(" after {took_ms} ms") } else { String::new() };
    if !repeats {
        return format!("{answer}{took}, {} ago on {node}", span(age_ms / 1_000));
    }
    // The cause of the failures may have changed meanwhile.
    let streak =
        if answer.outcome == CheckOutcome::Passed || answer.outcome.is_blocked() { "unchanged" } else { "failing" };
    format!("{answer}{took} on {node}, {streak} for {}", span(streak_ms / 1_000))
}

fn details(ServiceStatus { service, available }: &ServiceStatus) -> Table {
    let spec = &service.spec;
    let standbys = match spec.standbys.as_deref() {
        None if !spec.check.is_local() => "every member".to_owned(),
        None | Some([]) => "none".to_owned(),
        Some(nodes) => nodes.join(", "),
    };
    let failures = format!("{} in a row, limit {}", many(service.failures, "failure"), spec.failures);
    let mut table = Table::new([""; 0]).wrap(&[1]);
    for (name, value) in [
        ("available", yes_or_no(*available)),
        ("health", health(service)),
        ("breaker", format!("{}{}; {failures}", service.breaker, backoff(service))),
        ("last check", last(service.last_check.as_ref())),
        ("check", format!("{}, every {}, timeout {}", spec.check, Millis(spec.interval_ms), Millis(spec.timeout_ms()))),
        ("recovery", spec.recover.clone().unwrap_or_else(|| "none".to_owned())),
        ("owner", spec.owner.clone().unwrap_or_default()),
        ("standbys", standbys),
    ] {
        table.add_row([name, value.as_str()]);
    }
    table
}

/// The time comes from the last report. So it says nothing after the reports have stopped.
fn backoff(service: &Service) -> String {
    service.backoff_ms.filter(|_| !service.stale).map(|ms| format!(" for {} more", Millis(ms))).unwrap_or_default()
}

/// Explains a status whose cause is not the service itself.
fn advice(service: &Service) -> Option<String> {
    let LastCheck { node, answer, .. } = service.last_check.as_ref()?;
    let has_standby = service.spec.standbys.as_ref().map_or(!service.spec.check.is_local(), |nodes| !nodes.is_empty());
    Some(match (service.health, answer.outcome) {
        _ if service.stale && !has_standby => format!(
            "the reports of {node} have stopped, and the service has no standby: `folkmoot status` shows if {node} is \
             reachable"
        ),
        _ if service.stale => format!("the reports of {node} have stopped: `folkmoot status` shows if it is reachable"),
        (_, outcome) if outcome.is_blocked() => unblock(outcome, &service.spec.check, node)?,
        (Health::Unconfirmed, _) => format!("the breaker ignores this failure, because {node} may be cut off"),
        _ if service.lacks_recovery => format!(
            "{node} cannot recover this service: add `{} for {}=COMMAND` to its setting recovery_commands",
            service.spec.recover.as_deref()?,
            service.name
        ),
        _ => return None,
    })
}

fn instance_advice(Instance { node, spec, checks, .. }: &Instance) -> Option<String> {
    spec.checks.iter().zip(checks).find_map(|(check, last)| unblock(last.answer?.outcome, check.probe.as_ref()?, node))
}

/// Says what to do about a check that did not run.
fn unblock(outcome: CheckOutcome, check: &Check, node: &str) -> Option<String> {
    Some(match outcome {
        CheckOutcome::Forbidden if is_unspecified(check) => {
            "a service can listen on this address, but a check cannot connect to it: write 127.0.0.1 or [::1]"
                .to_owned()
        }
        CheckOutcome::Forbidden => format!(
            "add the target's address to the setting check_targets of {node}, whose default allows only loopback and \
             private addresses"
        ),
        CheckOutcome::NotStarted => format!("check the DNS resolver, the free sockets and the commands of {node}"),
        CheckOutcome::UnknownCommand => {
            format!("a service only names a command: define it as NAME=COMMAND in the setting check_commands of {node}")
        }
        _ => return None,
    })
}

fn is_unspecified(check: &Check) -> bool {
    let (Check::Http(target) | Check::Tcp(target)) = check else { return false };
    let host = target.split_once("://").map_or(target.as_str(), |(_, rest)| rest);
    host.starts_with("[::]") || host.split([':', '/']).next() == Some("0.0.0.0")
}

fn event_cells(event: &ServiceEvent) -> [String; 4] {
    let time = i64::try_from(event.at_ms).ok().and_then(|ms| Timestamp::from_millisecond(ms).ok()).unwrap_or_default();
    let backoff = event.backoff_ms.map(|ms| format!("for {}", Millis(ms)));
    let detail = event.answer.map(|answer| answer.to_string()).or(backoff).unwrap_or_default();
    [format!("{time:.3}"), event.node.clone(), event.kind.to_string(), detail]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stale_service_shows_no_countdown() {
        let open = serde_json::json!({
            "name": "db", "spec": { "check": { "tcp": "10.0.0.7:5432" } }, "health": "failing", "breaker": "open",
            "stale": false, "has_passed": true, "lacks_recovery": false, "failures": 5, "backoff_ms": 4_000,
        });
        let open: Service = serde_json::from_value(open).unwrap();
        assert_eq!(backoff(&open), " for 4s more");
        assert_eq!(backoff(&Service { stale: true, ..open }), "");
    }
}
