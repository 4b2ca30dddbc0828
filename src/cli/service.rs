//! `service`: defines the health checks of services, and shows their results.

use std::time::Duration;

use clap::{Args, Subcommand};
use folkmoot_client::Client;
use folkmoot_contract::ServiceStatus;
use folkmoot_core::clock::Millis;
use folkmoot_fleet::services::{Check, CheckOutcome, Health, LastCheck, Service, ServiceEvent, ServiceSpec};
use folkmoot_terminal::exit::Error;
use folkmoot_terminal::output::{Output, Table, each, many};
use jiff::Timestamp;

use crate::shared_args::RemoteArgs;

/// `service add` waits at most this long for the first check, so that it can show a wrong definition at once.
const FIRST_CHECK_WAIT: Duration = Duration::from_secs(1);
const FIRST_CHECK_POLL: Duration = Duration::from_millis(50);

/// Check the health of services.
///
/// One node checks each service, and every node shows the result. After 5 failures in a row, the circuit breaker of the
/// service opens. If the node dies, another node takes over its checks. By default, this excludes checks that run a
/// command or connect to a loopback address.
#[derive(Debug, Subcommand)]
#[command(after_long_help = "\
Examples:
  folkmoot service add web --http http://10.0.0.7:8080/health
  folkmoot service add db --tcp 10.0.0.8:5432 --every 10s
  folkmoot service add mail --command mail-runs --recover restart-mail  # names from the settings
  folkmoot service ls
  folkmoot service show web --check  # fails unless web is available
  folkmoot service events web
  folkmoot service rm web")]
pub enum ServiceCommand {
    /// Define a service, or replace its definition
    Add(Box<AddArgs>),
    /// List the services with their health
    Ls,
    /// Show the definition and the status of a service
    Show {
        /// The name of the service
        name: String,
        /// Exit with code 1 unless the service is available: it has passed a check, its breaker is closed, and a recent
        /// check confirms this
        #[arg(long)]
        check: bool,
    },
    /// List the last changes of a service
    Events {
        /// The name of the service
        name: String,
    },
    /// Delete the document of a service, and end its checks
    Rm {
        /// The name of the service
        name: String,
    },
}

#[derive(Debug, Args)]
pub struct AddArgs {
    /// The name of the service
    name: String,
    #[command(flatten)]
    check: CheckArgs,
    /// The interval from one check to the next [default: 30s]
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
#[group(required = true, multiple = false)]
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
}

impl AddArgs {
    /// Returns the name of the service, and its definition.
    fn spec(self) -> Result<(String, ServiceSpec), Error> {
        let CheckArgs { http, tcp, command } = self.check;
        let check = http.map(Check::Http).or(tcp.map(Check::Tcp)).or(command.map(Check::Command));
        let plain = ServiceSpec::new(check.ok_or_else(|| Error::Usage("give --http, --tcp or --command".to_owned()))?);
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
    let services = client.services();
    match command {
        ServiceCommand::Add(args) => {
            let (name, spec) = args.spec()?;
            let receipt = services.add(&name, &spec).await?;
            output.either(&receipt, || format!("service {name} is defined"))?;
            if !output.json {
                tell_first_check(&client, &name, output).await;
            }
            Ok(())
        }
        ServiceCommand::Ls => {
            let mut table = Table::new(["SERVICE", "AVAILABLE", "HEALTH", "BREAKER", "LAST CHECK"]).wrap(&[4]);
            let mut has_advice = false;
            let show = |status: ServiceStatus| {
                let Service { name, breaker, last_check, .. } = &status.service;
                has_advice |= advice(&status.service).is_some();
                let (available, last) = (yes_or_no(status.available), last(last_check.as_ref()));
                let cells = [name.clone(), available, health(&status.service), breaker.to_string(), last];
                output.row(&mut table, &status, cells)
            };
            each(async |after| services.list(after).await, show).await?;
            output.table(table.if_empty("there are no services: define one with `folkmoot service add`"))?;
            if has_advice && !output.json {
                output.say("`folkmoot service show NAME` explains a blocked, unconfirmed or stale status");
            }
            Ok(())
        }
        ServiceCommand::Show { name, check } => {
            let status = services.get(&name).await?;
            if output.json {
                output.compact(&status)?;
            }
            output.table(details(&status))?;
            advice(&status.service).into_iter().for_each(|advice| output.say(advice));
            match check && !status.available {
                true => Err(Error::Failed(format!("service {name} is not available"))),
                false => Ok(()),
            }
        }
        ServiceCommand::Events { name } => {
            let mut table = Table::new(["TIME", "NODE", "EVENT", "DETAIL"]).wrap(&[3]);
            for event in services.events(&name).await?.items {
                output.row(&mut table, &event, event_cells(&event))?;
            }
            output.table(table)
        }
        ServiceCommand::Rm { name } => {
            output.either(&services.remove(&name).await?, || format!("service {name} is removed"))
        }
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
    let Some(LastCheck { node, age_ms, took_ms, answer, .. }) = check else { return "none yet".to_owned() };
    let has_run = !matches!(answer.outcome, CheckOutcome::Forbidden | CheckOutcome::UnknownCommand);
    let took = if has_run { format!(" after {took_ms} ms") } else { String::new() };
    format!("{answer}{took}, {} s ago on {node}", age_ms / 1_000)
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
        (_, CheckOutcome::Forbidden) if is_unspecified(&service.spec.check) => {
            "a service can listen on this address, but a check cannot connect to it: write 127.0.0.1 or [::1]"
                .to_owned()
        }
        (_, CheckOutcome::Forbidden) => format!(
            "add the target's address to the setting check_targets of {node}, whose default allows only loopback and \
             private addresses"
        ),
        (_, CheckOutcome::NotStarted) => format!("check the DNS resolver, the free sockets and the commands of {node}"),
        (_, CheckOutcome::UnknownCommand) => {
            format!("a service only names a command: define it as NAME=COMMAND in the setting check_commands of {node}")
        }
        (Health::Unconfirmed, _) => format!("the breaker ignores this failure, because {node} may be cut off"),
        _ if service.lacks_recovery => format!(
            "{node} cannot recover this service: add `{} for {}=COMMAND` to its setting recovery_commands",
            service.spec.recover.as_deref()?,
            service.name
        ),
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
