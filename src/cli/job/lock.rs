//! `lock run`: runs a command while it holds a lock.

use std::ffi::OsString;
use std::os::fd::AsFd;
use std::process::Stdio;
use std::time::Duration;

use clap::Args;
use folkmoot_client::{Client, DECISION_TIME, Deadline, Failover, HELD_LOCKS, Holding, Leased, held_locks_with};
use folkmoot_contract::boot_clock::boot_time;
use folkmoot_contract::{LockGrant, LockRequest};
use folkmoot_core::clock::Millis;
use folkmoot_fleet::runs::{RunState, parse_period};
use folkmoot_guards::protocol::{Ending, Order};
use folkmoot_system::signals::{has_terminal, is_in_foreground};
use folkmoot_terminal::api::ApiArg;
use folkmoot_terminal::exit::Error;
use folkmoot_terminal::output::Output;
use folkmoot_terminal::signals::Relay;
use futures::FutureExt;
use rustix::process::Signal;

use super::holder::{Connection, Job, JobOutcome, LOCK, PERIOD, cannot_start, own_name, parse_lease, writes_variable};
use super::once::{Once, Start};
use crate::lock::warn_of_writes;

// The exit codes of `lock run` and `vm run`. They are high, because commands use the low codes, as with `timeout`.
pub const HELD: u8 = 121;
pub const UNKNOWN: u8 = 122;
pub const STOPPED: u8 = 124;
pub const NOT_STARTED: u8 = 125;

/// Run a command while holding a lock
///
/// Acquires the lock, renews its lease while the command runs, and releases it. The command gets the fencing token in
/// $FOLKMOOT_FENCING_TOKEN. If the lease cannot be renewed, all processes of the command get SIGTERM, and then SIGKILL.
/// This happens before somebody else can get the lock, even if `folkmoot` itself is killed or paused.
///
/// Each write of the command waits until the voters have confirmed it, and every later holder sees it. Without a
/// quorum, or after the loss of the lock, it fails. The commands and the clients find the lock in $FOLKMOOT_HELD_LOCKS.
/// If $FOLKMOOT_WRITES_MAY_BE_MISSING is 1, an earlier holder may have left writes that were never confirmed.
///
/// At any node, a read waits for the confirmed writes of the earlier holders. If you use a client string, the command
/// still gets only the node that has granted the lock, so that each of its programs reads what the last one wrote.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  folkmoot lock run deploy -- ./deploy.sh             # fails if somebody else holds the lock
  folkmoot lock run deploy --wait 10m -- ./deploy.sh  # waits up to 10 minutes for the lock
  folkmoot lock run backup --once $(date -u +%F) --every 1d --wait 6h -- ./backup.sh
                                                      # runs once a day, on one of the hosts

Exit codes:
  The code of the command, or 128 plus the number of the signal that ended it. Otherwise:
  121 somebody else holds the lock          125 not started, for example without a quorum
  122 the outcome of the run is unknown     126 the program cannot be executed
  124 the lock was lost; command stopped    127 the program does not exist
  If --once skips a period, the code is that of the period's run.")]
pub struct LockRunArgs {
    /// The lock's name
    name: String,
    /// Name a period, such as 2026-12-26. Run the command only if no host has started it for this period. Later periods
    /// must sort after earlier ones. `folkmoot lock show --runs` lists the periods
    #[arg(long, value_name = "PERIOD", value_parser = parse_period)]
    once: Option<String>,
    /// The longest planned time between two periods, such as 1d. If the next one does not start, the alert `job_missed`
    /// fires. The cluster remembers this time; 0s removes it
    #[arg(long, value_name = "DURATION", requires = "once")]
    every: Option<Millis>,
    /// Run the period again if it has failed, was stopped, or has an unknown outcome
    #[arg(long, requires = "once")]
    again: bool,
    /// Print nothing if the period is already done
    #[arg(long, requires = "once")]
    quiet: bool,
    /// The maximum time to wait for the lock, for a node, and for a quorum
    #[arg(long, value_name = "DURATION", default_value = "0s")]
    wait: Millis,
    /// The length of the lease. The command survives an outage of about half of this time. After SIGTERM, it has a
    /// tenth of this time to end
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = parse_lease)]
    lease: Duration,
    /// The holder's name, which is shown to other users [default: the name of this host's node]
    #[arg(long)]
    holder: Option<String>,
    /// Let the writes of the command succeed without the voters, which is faster. The next holder can then miss them
    #[arg(long)]
    no_protect_writes: bool,
    /// The program and its arguments. No shell reads them
    #[arg(last = true, required = true)]
    command: Vec<OsString>,
}

pub async fn run(args: LockRunArgs, api: &ApiArg, client: &Client, output: Output) -> Result<(), Error> {
    let nodes = client.failover();
    let mut signals = Relay::listen()?;
    let wait_until = Deadline::after(Duration::from_millis(args.wait.0));
    let holder = match args.holder.clone() {
        Some(holder) => holder,
        None => tokio::select! {
            name = own_name(&nodes, wait_until, output) => match name {
                Ok(name) => name,
                Err(error) => return exit_with(Err(error)),
            },
            signal = signals.end() => return exit_with(Ok(code_of(signal))),
        },
    };
    let once = args.once.as_ref().map(|period| Once::new(&nodes, &args.name, period, &holder, args.again, output));
    let once = once.transpose()?;
    let connection = Connection { flags: api, client };
    let mut runner = Runner {
        args: &args,
        nodes: &nodes,
        connection,
        holder,
        once,
        wait_until,
        writes_may_be_missing: false,
        mark: None,
        output,
    };
    exit_with(runner.run(signals).await)
}

/// Gives an error one of the high exit codes, so that it differs from the codes of commands.
pub fn exit_with(code: Result<u8, Error>) -> Result<(), Error> {
    let error = match code {
        Ok(0) => return Ok(()),
        Ok(code) | Err(Error::Exited(code)) => return Err(Error::Exited(code)),
        Err(error) => error,
    };
    let code = match &error {
        Error::Client(refusal) if refusal.status() == Some(423) => HELD,
        usage if usage.code() == 2 => 2,
        _ => NOT_STARTED,
    };
    Err(Error::WithCode(code, Box::new(error)))
}

struct Runner<'a> {
    args: &'a LockRunArgs,
    nodes: &'a Failover,
    connection: Connection<'a>,
    holder: String,
    once: Option<Once<'a>>,
    wait_until: Deadline,
    /// True if any grant has said so.
    writes_may_be_missing: bool,
    /// The mark of the present grant, if it protects the writes of the command.
    mark: Option<String>,
    output: Output,
}

impl<'a> Runner<'a> {
    /// Returns the exit code. After an error, the command has not started.
    async fn run(&mut self, mut signals: Relay) -> Result<u8, Error> {
        loop {
            let (grant, asked, api) = tokio::select! {
                granted = self.acquire() => granted?,
                signal = signals.end() => return Ok(code_of(signal)),
            };
            let nodes = self.nodes.with_grant_from(&api, &grant.clock);
            warn_of_writes(grant.writes_may_be_missing, self.output);
            self.writes_may_be_missing |= grant.writes_may_be_missing;
            self.mark = grant.mark.filter(|_| !self.args.no_protect_writes);
            let mut holding = Holding::new(self.nodes, Leased::Lock, &grant.name, grant.token, asked, self.args.lease);
            let code = self.run_with(&mut holding, &api, &mut signals).await;
            if let Some(once) = &mut self.once {
                once.withdraw_unless_started().await;
            }
            self.release(&nodes, grant.token).await;
            let may_pass = match &code {
                Ok(code) => code.is_none(),
                Err(Error::Client(error)) => error.is_temporary() || error.status() == Some(409),
                Err(_) => false,
            };
            if !may_pass || self.wait_until.has_passed() {
                let late = "the command was not started in time: try again, or choose a longer --lease";
                return code?.ok_or_else(|| Error::Failed(late.to_owned()));
            }
            self.nodes.pause().await;
        }
    }

    /// Also returns the time just before the request, and the address of the node that answered.
    async fn acquire(&self) -> Result<(LockGrant, Duration, String), folkmoot_client::Error> {
        let nodes = self.nodes;
        let name = self.args.name.as_str();
        let lease = self.args.lease;
        // All attempts with an unknown outcome have the same id, so that they get the same grant.
        let new_id = || format!("{:032x}", rand::random::<u128>());
        let mut id = new_id();
        let lease_ms = lease.as_millis() as u64;
        loop {
            let acquire = |client: Client, wait_ms| {
                let request = LockRequest { holder: self.holder.clone(), lease_ms, wait_ms, request: Some(id.clone()) };
                async move {
                    let asked = boot_time();
                    let grant = client.locks().acquire(name, &request).await;
                    grant.map(|grant| (grant, asked, client.api().to_owned()))
                }
            };
            let answer = nodes.waiting(self.wait_until, acquire).await;
            match answer {
                Err(error) if error.is_temporary() && !self.wait_until.has_passed() => nodes.pause().await,
                Err(error) if error.status() == Some(423) && !self.wait_until.has_passed() => id = new_id(),
                answer => return answer,
            }
        }
    }

    /// Returns the exit code, or `None` if the lease was over before the command could start.
    async fn run_with(
        &mut self,
        holding: &mut Holding<'a>,
        api: &str,
        signals: &mut Relay,
    ) -> Result<Option<u8>, Error> {
        if let Some(once) = &mut self.once {
            holding.refresh().await?;
            match once.begin(holding, self.args.every.map(|every| every.0)).await? {
                Start::Allowed => {}
                Start::TooLate => return Ok(None),
                Start::Refused(refusal) => return Ok(Some(once.explain(&refusal, self.args.quiet))),
            }
        }
        holding.refresh().await?;
        if let Some(signal) = signals.end().now_or_never() {
            return Ok(Some(code_of(signal)));
        }
        let outcome = self.run_command(holding, api, signals).await?;
        let (state, code, message) = match &outcome.ending {
            Ending::NotStarted => return Ok(None),
            Ending::Unusable { code, cause } => {
                self.output.say(format!("folkmoot: {cause}"));
                if let Some(once) = &mut self.once {
                    once.on_unusable(*code);
                }
                return Ok(Some(*code));
            }
            Ending::Exited(0) => (RunState::Done, 0, None),
            Ending::Exited(code) => (RunState::Failed, *code, None),
            Ending::Signalled(signal) => (RunState::Failed, 128 + signal, None),
            Ending::Stopped => (RunState::Stopped, STOPPED, Some(format!("stopped the command: {}", outcome.loss()))),
            Ending::GuardDied => (RunState::Unknown, UNKNOWN, Some("killed the command: its guard died".to_owned())),
        };
        if let Some(message) = message {
            self.output.say(format!("folkmoot: {message}"));
        }
        Ok(Some(match &mut self.once {
            Some(once) => once.end(state, code, signals).await,
            None => code,
        }))
    }

    async fn run_command(&self, holding: &Holding<'a>, api: &str, signals: &mut Relay) -> Result<JobOutcome, Error> {
        let mut variables = vec![(LOCK, self.args.name.clone()), writes_variable(self.writes_may_be_missing)];
        variables.extend(self.args.once.clone().map(|period| (PERIOD, period)));
        variables.extend(held_locks_with(self.mark.as_deref()).map(|marks| (HELD_LOCKS, marks.to_string())));
        let stdin = std::io::stdin().as_fd().try_clone_to_owned().map_err(cannot_start)?;
        let command = self.args.command.as_slice();
        let stdout = Stdio::inherit();
        let stderr = Stdio::inherit();
        let node = &self.connection.variables(self.nodes, api);
        let uses_terminal = has_terminal();
        let job = Job { command, variables, node, stdin, stdout, stderr, uses_terminal, vm: None };
        let orders = async_stream::stream! {
            loop {
                let signal = signals.next().await;
                // The terminal has sent Ctrl-C to the command. Many programs skip their cleanup after a second one.
                if !([Signal::INT, Signal::QUIT].contains(&signal) && is_in_foreground()) {
                    yield Order::Signal(signal.as_raw());
                }
            }
        };
        job.run(holding, orders, self.output).await
    }

    /// If this fails, the lock becomes free at the end of its lease.
    async fn release(&self, nodes: &Failover, token: u64) {
        let name = self.args.name.as_str();
        let release = |client: Client| async move { client.locks().release(name, token).await };
        let _ = nodes.each(DECISION_TIME, release).await;
    }
}

fn code_of(signal: Signal) -> u8 {
    128 + signal.as_raw() as u8
}
