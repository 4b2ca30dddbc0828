//! Runs one command, and keeps its lease meanwhile.

use std::cell::Cell;
use std::ffi::OsString;
use std::io;
use std::os::fd::OwnedFd;
use std::pin::pin;
use std::process::Stdio;
use std::time::Duration;

use folkmoot_client::{Client, Deadline, Failover, HELD_LOCKS, Holding};
use folkmoot_contract::boot_clock::boot_time;
use folkmoot_core::clock::Millis;
use folkmoot_core::engine::paxos::lock::LEASE_MS_MAX;
use folkmoot_fleet::leases::{LeaseKeeper, Lost};
use folkmoot_fleet::vms::FailoverMode;
use folkmoot_guards::guard::{self, FENCING_TOKEN, KILL_AGAIN, STUCK_AFTER};
use folkmoot_guards::libvirt::Domain;
use folkmoot_guards::protocol::{Assignment, Channel, Ending, Order, Report, VmAssignment};
use folkmoot_node::runtime::huge_pages;
use folkmoot_system::descendants::Descendants;
use folkmoot_terminal::api::{ApiArg, GRANT_API};
use folkmoot_terminal::exit::Error;
use folkmoot_terminal::output::Output;
use futures::{Stream, StreamExt};
use rustix::process::{Pid, Signal, kill_process};
use tokio::process::Child;

use crate::config::host_name;

pub const LOCK: &str = "FOLKMOOT_LOCK";
pub const PERIOD: &str = "FOLKMOOT_PERIOD";
pub const QUEUE: &str = "FOLKMOOT_QUEUE";
pub const TASK: &str = "FOLKMOOT_TASK";
/// The fencing token of the task. Unlike [`FENCING_TOKEN`], it survives a `lock run` inside the task's command.
pub const TASK_FENCING_TOKEN: &str = "FOLKMOOT_TASK_FENCING_TOKEN";
pub const ATTEMPT: &str = "FOLKMOOT_ATTEMPT";
pub const ATTEMPT_ID: &str = "FOLKMOOT_ATTEMPT_ID";
pub const TASK_NEEDS: &str = "FOLKMOOT_TASK_NEEDS";
pub const TASK_CPUS: &str = "FOLKMOOT_TASK_CPUS";
pub const TASK_MEMORY_MB: &str = "FOLKMOOT_TASK_MEMORY_MB";
pub const RESULTS_FILE: &str = "FOLKMOOT_RESULTS_FILE";
pub const VM: &str = "FOLKMOOT_VM";
pub const WORKER: &str = "FOLKMOOT_WORKER";
const WRITES_MISSING: &str = "FOLKMOOT_WRITES_MAY_BE_MISSING";
/// All variables that a command can get.
pub const VARIABLES: [&str; 17] = [
    FENCING_TOKEN,
    LOCK,
    HELD_LOCKS,
    PERIOD,
    QUEUE,
    TASK,
    TASK_FENCING_TOKEN,
    ATTEMPT,
    ATTEMPT_ID,
    TASK_NEEDS,
    TASK_CPUS,
    TASK_MEMORY_MB,
    RESULTS_FILE,
    VM,
    WORKER,
    WRITES_MISSING,
    GRANT_API,
];

/// The holder tries this long to report the end of a command. It is enough for the restart of a node.
pub const REPORT_TIME: Duration = Duration::from_secs(60);
/// The keeper gives up when a fifth of the lease is left. The command gets half of that time to react to SIGTERM.
const GRACE_PART: u32 = 10;
/// The holder renews after a sixth of the lease. After an outage of a third, the node then has at least three tenths
/// of the lease to reach the voters again.
const RENEW_PART: u32 = 6;
/// The shortest lease. With it, the guard has 100 ms to kill the processes.
const LEASE_MS_MIN: u64 = 1_000;

/// The variable that tells a command whether earlier writes may be missing. It is always set, because a command may
/// have inherited it from an outer lock.
pub fn writes_variable(may_be_missing: bool) -> (&'static str, String) {
    (WRITES_MISSING, if may_be_missing { "1" } else { "" }.to_owned())
}

/// The name under which this host works by default: that of its node, or its host name if it uses the node of another.
/// Waits for the node until the deadline, because a wrong name would make this host a second worker.
pub async fn own_name(nodes: &Failover, until: Deadline, output: Output) -> Result<String, Error> {
    // The answer would depend on which of the nodes gives it.
    if nodes.has_several_nodes() {
        return Ok(host_name());
    }
    let mut has_waited = false;
    loop {
        match nodes.within(until, |client: Client| async move { client.workers().own().await }).await {
            Ok(own) => return Ok(own.worker.unwrap_or_else(host_name)),
            Err(error) if !error.is_temporary() || until.has_passed() => return Err(error.into()),
            Err(error) if !has_waited => {
                output.say(format!("waiting: {}", error.cause()));
                if let Some(advice) = folkmoot_lab::cluster::advice(&error).await {
                    advice.lines().for_each(|line| output.say(line));
                }
            }
            Err(_) => {}
        }
        has_waited = true;
        nodes.pause().await;
    }
}

/// Leads the commands of a holder to its node.
#[derive(Clone, Copy)]
pub struct Connection<'a> {
    pub flags: &'a ApiArg,
    /// The result of [`ApiArg::client`].
    pub client: &'a Client,
}

impl Connection<'_> {
    /// The value of [`Job::node`] for a grant from the node at `api`, which is one of `nodes`.
    pub fn variables(self, nodes: &Failover, api: &str) -> Vec<(&'static str, String)> {
        let mut variables = self.flags.variables(self.client);
        if nodes.has_several_nodes() {
            variables.extend(self.flags.variables_of_grant(api));
        }
        variables
    }
}

/// A command to run. It has no `Debug`, because its variables can contain a client string.
pub struct Job<'a> {
    pub command: &'a [OsString],
    pub variables: Vec<(&'static str, String)>,
    /// The variables that name the holder's node. Only there is the command sure to read the earlier holders' writes.
    pub node: &'a [(&'static str, String)],
    pub stdin: OwnedFd,
    pub stdout: Stdio,
    pub stderr: Stdio,
    /// If true, the command stays in the process group of the holder. Only there can it use the terminal.
    pub uses_terminal: bool,
    pub vm: Option<VmAssignment>,
}

/// A guard that has its assignment.
pub struct RunningJob {
    pub guard: Pid,
    /// `None` if an earlier program of this process has started the guard.
    process: Option<Child>,
    pub channel: Channel,
    domain: Option<Domain>,
}

/// What the holder of a running job knows. A supervisor reads it while it follows the job.
#[derive(Debug, Default)]
pub struct Progress {
    /// The boot time at which the lease ends. Zero while no job runs.
    pub lease_end: Cell<Duration>,
    pub failover: Cell<FailoverMode>,
    /// True if a process has survived SIGKILL.
    pub is_stuck: Cell<bool>,
}

#[derive(Debug)]
pub struct JobOutcome {
    pub ending: Ending,
    lost: Option<Lost>,
}

impl JobOutcome {
    /// Explains why the lease was not kept.
    pub fn loss(&self) -> String {
        match &self.lost {
            None => "the lease was not renewed in time".to_owned(),
            Some(Lost::Taken(cause)) => cause.to_string(),
            Some(lost) => lost.to_string(),
        }
    }
}

impl Job<'_> {
    /// Returns when no process of the command is left. Passes `orders` to the guard. After an error, the command has
    /// not started.
    pub async fn run(
        self,
        holding: &Holding<'_>,
        orders: impl Stream<Item = Order>,
        output: Output,
    ) -> Result<JobOutcome, Error> {
        Ok(self.start(holding).await?.follow(holding, orders, &Progress::default(), output).await)
    }

    /// After an error, the command has not started.
    pub async fn start(self, holding: &Holding<'_>) -> Result<RunningJob, Error> {
        let domain = self.vm.as_ref().and_then(|vm| vm.domain.clone());
        let assignment = Assignment { command: self.command.to_vec(), vm: self.vm.clone() };
        let (process, mut channel) = self.start_guard(holding, deadline(&holding.keeper())).map_err(cannot_start)?;
        let guard = process.id().and_then(|id| Pid::from_raw(id.cast_signed()));
        let guard = guard.ok_or_else(|| cannot_start(io::Error::other("its guard has no id")))?;
        channel.send(&assignment).await;
        Ok(RunningJob { guard, process: Some(process), channel, domain })
    }

    fn start_guard(self, holding: &Holding<'_>, stop_at: Duration) -> io::Result<(Child, Channel)> {
        huge_pages::resume();
        let (mut command, channel) = guard::command(self.stdin, Some(stop_at), holding.lease() / GRACE_PART)?;
        match self.uses_terminal {
            true => command.arg("--terminal"),
            false => command.process_group(0),
        };
        command.stdout(self.stdout).stderr(self.stderr);
        command.envs(self.node.iter().cloned()).envs(self.variables).env(FENCING_TOKEN, holding.token().to_string());
        Ok((command.spawn()?, channel))
    }
}

impl RunningJob {
    /// Takes over the guard that this process had before it executed its program again.
    pub async fn resume(guard: Pid, mut channel: Channel, domain: Option<Domain>, holding: &Holding<'_>) -> Self {
        // The last renewal may not have reached the guard.
        channel.send(&Order::StopAt(deadline(&holding.keeper()))).await;
        Self { guard, process: None, channel, domain }
    }

    /// Renews the lease, and passes `orders` to the guard. Returns when no process of the command is left.
    pub async fn follow(
        mut self,
        holding: &Holding<'_>,
        orders: impl Stream<Item = Order>,
        progress: &Progress,
        output: Output,
    ) -> JobOutcome {
        let mut keeper = holding.keeper();
        let note = |keeper: &LeaseKeeper<&Holding<'_>>| {
            progress.lease_end.set(keeper.ends_at());
            progress.failover.set(holding.failover());
        };
        note(&keeper);
        let renewals = futures::stream::unfold(&mut keeper, |keeper| async move {
            let due = keeper.ends_at() - holding.lease() + holding.lease() / RENEW_PART;
            let stop_at = keeper.renewed_from(due).await.map(|()| deadline(keeper));
            note(keeper);
            Some((stop_at, keeper))
        });
        let mut renewals = Box::pin(renewals);
        let mut orders = pin!(orders.fuse());
        let mut may_run = self.process.is_none();
        let mut lost = None;
        let mut descendants = Descendants::default();
        let ending = loop {
            let order = tokio::select! {
                biased;
                report = self.channel.receive::<Report>() => match report {
                    Some(Report::Starting) => {
                        may_run = true;
                        continue;
                    }
                    Some(Report::Started(first)) => {
                        if let Some(first) = Pid::from_raw(first) {
                            descendants.follow(first);
                        }
                        continue;
                    }
                    Some(Report::Stuck) => {
                        note_stuck(progress, output);
                        continue;
                    }
                    Some(Report::Ended { ending, had_leftovers }) => {
                        if had_leftovers {
                            output.say("folkmoot: stopped the processes that the command left running");
                        }
                        break ending;
                    }
                    None if may_run => break Ending::GuardDied,
                    None => break Ending::NotStarted,
                },
                Some(order) = orders.next() => order,
                Some(renewal) = renewals.next(), if lost.is_none() => match renewal {
                    Ok(stop_at) => Order::StopAt(stop_at),
                    Err(reason) => {
                        lost = Some(reason);
                        Order::Stop
                    }
                },
            };
            // A paused guard cannot stop the command.
            let _ = kill_process(self.guard, Signal::CONT);
            self.channel.send(&order).await;
        };
        self.end_guard().await;
        if ending == Ending::GuardDied {
            let mut killed = pin!(self.kill_orphans(&mut descendants, progress, output));
            loop {
                tokio::select! {
                    biased;
                    () = &mut killed => break,
                    Some(renewal) = renewals.next(), if lost.is_none() => lost = renewal.err(),
                }
            }
        }
        drop(renewals);
        progress.is_stuck.set(false);
        JobOutcome { ending, lost: lost.or_else(|| keeper.check().err()) }
    }

    async fn end_guard(&mut self) {
        match &mut self.process {
            Some(process) => _ = process.kill().await,
            None => _ = kill_process(self.guard, Signal::KILL),
        }
    }

    /// This process has adopted the processes of the dead guard. It cannot tell which guard a process belongs to.
    async fn kill_orphans(&self, descendants: &mut Descendants, progress: &Progress, output: Output) {
        let stuck_at = boot_time() + STUCK_AFTER;
        loop {
            let has_process = descendants.signal(&[Signal::KILL]);
            let has_domain = self.domain.as_ref().is_some_and(Domain::kill_leftover);
            if !has_process && !has_domain {
                return;
            }
            if boot_time() >= stuck_at {
                note_stuck(progress, output);
            }
            tokio::time::sleep(KILL_AGAIN).await;
        }
    }
}

fn note_stuck(progress: &Progress, output: Output) {
    if !progress.is_stuck.replace(true) {
        output.say("folkmoot: a process has survived SIGKILL. Keeping the lease until it has ended");
    }
}

/// The boot time at which the guard must stop the command.
fn deadline(keeper: &LeaseKeeper<&Holding<'_>>) -> Duration {
    if keeper.is_lasting() { guard::NEVER } else { keeper.stop_at() }
}

pub fn cannot_start(error: io::Error) -> Error {
    Error::Failed(format!("cannot start the command: {error}"))
}

pub fn parse_lease(text: &str) -> Result<Duration, String> {
    check_lease(text.parse()?)
}

pub fn check_lease(lease: Millis) -> Result<Duration, String> {
    match lease.0 {
        ms @ LEASE_MS_MIN..=LEASE_MS_MAX => Ok(Duration::from_millis(ms)),
        _ => Err("the lease of a command must be 1s to 24h long".to_owned()),
    }
}
