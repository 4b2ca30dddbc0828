//! `vm run ID --libvirt DOMAIN` and `vm run ID -- COMMAND`: the supervisor of a VM. It is a holder that also follows
//! stops and migrations. It reports a stop only if it has seen that no process of the VM is left.

use std::cell::{Cell, RefCell};
use std::convert::Infallible;
use std::ffi::OsString;
use std::future::pending;
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use clap::{ArgGroup, Args};
use folkmoot_client::{Client, DECISION_TIME, Deadline, Failover, Holding, Leased, RequestOptions};
use folkmoot_contract::base::shell;
use folkmoot_contract::base::vms::report_stop_command;
use folkmoot_contract::boot_clock::boot_time;
use folkmoot_contract::{Consistency, VmHeartbeat, VmStopRequest};
use folkmoot_core::clock::Millis;
use folkmoot_fleet::vms::running::address;
use folkmoot_fleet::vms::{FailoverMode, Stray};
use folkmoot_guards::guard::KILL_AGAIN;
use folkmoot_guards::libvirt::{Domain, Presence, Unfit};
use folkmoot_guards::protocol::{Channel, Ending, Order, VmAssignment};
use folkmoot_guards::{check_program, reap_orphans};
use folkmoot_system::descendants::adopt_orphans;
use folkmoot_system::signals::has_terminal;
use folkmoot_terminal::api::ApiArg;
use folkmoot_terminal::exit::Error;
use folkmoot_terminal::output::Output;
use folkmoot_terminal::signals::{Relay, listen_for_reload};
use rustix::process::{Pid, geteuid};
use tokio::signal::unix::Signal;
use tokio::time::sleep;

use super::holder::{Job, JobOutcome, Progress, REPORT_TIME, RunningJob, cannot_start, check_lease, own_name};
use super::lock::{NOT_STARTED, STOPPED, UNKNOWN, exit_with};
use super::reload::{self, Files, HandedRun, Handover};
use super::standby::{Candidacy, LOOK, Standby, marks};
use crate::systemd::feed_watchdog;

/// After its VM has ended, a standby pauses, so that the other standbys come first.
const PAUSE_MIN: Duration = Duration::from_secs(1);
/// The pause doubles up to this limit while the VM keeps ending by itself within this time. A guest that turns itself
/// off so soon counts as crashed.
const PAUSE_MAX: Duration = Duration::from_secs(60);
/// libvirtd notices the end of a guest within this time.
const NOTICE_TIME: Duration = Duration::from_secs(1);
/// The pause between two questions about the state of a domain. Each costs two runs of `virsh`.
const STATE_INTERVAL: Duration = Duration::from_secs(10);
/// systemd ends a frozen supervisor while a twentieth of the lease is left. A guard that works has killed by then.
const WATCHDOG_PART: u32 = 20;
/// The exit code of a wrong command line, after which systemd does not start the supervisor again.
const MISUSED: u8 = 2;

/// Run a VM on this host, and on no other. Needs a quorum
///
/// Gets the lease of the VM, starts the libvirt domain or the command, and renews the lease. Follows `vm stop` and `vm
/// migrate`. If the lease cannot be renewed, the VM is stopped before another worker can get it, even if `folkmoot`
/// itself is killed or paused. With manual failover, it keeps running instead, and starts again only on the same
/// worker: see `vm set --failover`. A command gets $FOLKMOOT_VM, $FOLKMOOT_WORKER and $FOLKMOOT_FENCING_TOKEN.
///
/// After an upgrade, SIGUSR1 makes the supervisor switch to the new program. The VM keeps running.
///
/// Without --libvirt or a command, only gets the lease and prints its token. Your own program must then renew it.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  folkmoot vm run web --standby --libvirt web  # on each host
  folkmoot vm run web --standby -- qemu-system-x86_64 -display none web.qcow2
  folkmoot vm run web --worker ash  # only prints the token; exit code 6: it runs elsewhere

Exit codes of a supervisor:
  0 after `vm stop`, `vm migrate`, SIGTERM or Ctrl-C. Otherwise the code of the command, or:
  1   the domain has crashed                124 the lease was lost; VM stopped
  2   the domain or command is unfit        125 not started, for example without a quorum
  121 another worker has the VM             126 the program cannot be executed
  122 the guard died; VM killed             127 the program does not exist")]
#[command(group = ArgGroup::new("guest").args(["libvirt", "command"]))]
pub struct VmRunArgs {
    /// The VM's id
    pub id: String,
    /// The libvirt domain to run. It must be defined on this host, without autostart. Needs root
    #[arg(long, value_name = "DOMAIN", overrides_with = "libvirt")]
    libvirt: Option<String>,
    /// The worker that gets the lease [default: the name of this host's node]
    #[arg(long)]
    pub worker: Option<String>,
    /// The length of the lease. The VM survives an outage of a third of this time. A standby takes over from a dead
    /// host after a little more than this time
    #[arg(long, value_name = "DURATION", default_value = "30s")]
    pub lease: Millis,
    /// The maximum time to wait for the VM, for a node, and for a quorum
    #[arg(long, value_name = "DURATION", default_value = "0s")]
    pub wait: Millis,
    /// Wait for the VM without a limit, and wait again whenever it has ended here
    #[arg(long, requires = "guest", conflicts_with = "wait")]
    standby: bool,
    /// In a planned stop, the guest has this time to shut down. A domain gets its power button pressed, and the first
    /// process of a command gets SIGTERM
    #[arg(long, value_name = "DURATION", default_value = "30s", requires = "guest")]
    stop_timeout: Millis,
    /// What the earlier program of this process has handed over
    #[arg(long, hide = true)]
    resume: Option<String>,
    /// The program and its arguments. It must stay in the foreground until the VM ends
    #[arg(last = true)]
    command: Vec<OsString>,
}

impl VmRunArgs {
    pub fn is_supervisor(&self) -> bool {
        self.libvirt.is_some() || !self.command.is_empty()
    }
}

pub async fn supervise(args: VmRunArgs, api: &ApiArg, client: &Client, output: Output) -> Result<(), Error> {
    // Elsewhere, we could not be sure that no process of an earlier run is left.
    folkmoot_system::needs_linux("the supervision of a VM").map_err(|cause| {
        Error::Usage(format!("{cause}. Leave out the command, and renew the lease in your own program"))
    })?;
    let lease = check_lease(args.lease).map_err(Error::Usage)?;
    let signals = Relay::listen()?;
    let reloads = listen_for_reload()?;
    let domain = args.libvirt.clone().map(|name| Domain { name, vm: args.id.clone() });
    let nodes = client.failover();
    let node = api.variables(client);
    let setup = Setup { args, api, nodes, node, domain, lease, output };
    exit_with(setup.supervise(signals, reloads).await)
}

/// `vm end-leftovers`: ends the domains that the dead guards of this VM have left running.
pub async fn end_leftovers(id: &str) {
    for domain in Domain::of_vm(id) {
        while domain.kill_leftover() {
            sleep(KILL_AGAIN).await;
        }
    }
}

/// What a supervisor knows from its command line.
struct Setup<'a> {
    args: VmRunArgs,
    api: &'a ApiArg,
    nodes: Failover,
    /// See [`Job::node`]. The lease of a VM brings no writes, so the command keeps all nodes of a client string.
    node: Vec<(&'static str, String)>,
    domain: Option<Domain>,
    lease: Duration,
    output: Output,
}

impl Setup<'_> {
    /// Returns the exit code.
    async fn supervise(&self, mut signals: Relay, reloads: Signal) -> Result<u8, Error> {
        let VmRunArgs { standby, wait, resume, .. } = &self.args;
        let wait_until = Deadline::after(if *standby { Duration::MAX } else { Duration::from_millis(wait.0) });
        // Later, the path of this process would lead to the file that an upgrade has replaced.
        let program = std::env::current_exe().map_err(cannot_start)?;
        feed_watchdog(Duration::ZERO).await;
        let (handover, Files { stdin, guard }) = match resume {
            Some(argument) => reload::receive(argument).map_err(cannot_start)?,
            None => tokio::select! {
                begun = self.begin(wait_until) => begun?,
                _ = signals.end() => return Ok(0),
            },
        };
        let supervisor = Supervisor {
            setup: self,
            worker: handover.worker,
            stdin,
            phase: RefCell::new(Phase::Changing),
            progress: Progress::default(),
            is_leaving: Cell::new(false),
        };
        tokio::select! {
            biased;
            code = supervisor.run(handover.run.zip(guard), wait_until, signals) => code,
            never = supervisor.reload_when_asked(&program, reloads) => match never {},
            never = supervisor.keep_watchdog() => match never {},
        }
    }

    /// Refuses what cannot work before any VM moves here, and finds the name of the worker.
    async fn begin(&self, wait_until: Deadline) -> Result<(Handover, Files), Error> {
        match &self.domain {
            Some(domain) => check_domain(domain).await?,
            None => self.check_command()?,
        }
        let worker = match self.args.worker.clone() {
            Some(worker) => worker,
            None => own_name(&self.nodes, wait_until, self.output).await?,
        };
        let stdin = std::io::stdin().as_fd().try_clone_to_owned().map_err(cannot_start)?;
        Ok((Handover { worker, run: None }, Files { stdin, guard: None }))
    }

    fn check_command(&self) -> Result<(), Error> {
        let words = &self.args.command;
        let Some(program) = words.first() else { return Ok(()) };
        if words.iter().any(|word| word == "-daemonize" || word == "--daemonize") {
            return Err(Error::Usage("the VM must stay in the foreground: leave out -daemonize".to_owned()));
        }
        if Path::new(program).file_name().is_some_and(|name| name == "virsh") {
            let advice = "`virsh` leaves the VM to libvirtd, where a command cannot stop it: use --libvirt DOMAIN";
            return Err(Error::Usage(advice.to_owned()));
        }
        check_program(program).map_err(|(code, cause)| {
            self.output.say(format!("VM {} was not started: {cause}", self.args.id));
            Error::Exited(code)
        })
    }
}

async fn check_domain(domain: &Domain) -> Result<(), Error> {
    if !geteuid().is_root() {
        let cause = "--libvirt needs root, because only root can end a guest while libvirtd does not answer: use sudo";
        return Err(Error::Usage(cause.to_owned()));
    }
    match domain.check().await {
        Err(Unfit::Refused(cause)) if matches!(domain.presence(), Ok(Presence::Absent)) => Err(Error::Usage(cause)),
        // The standby checks again. If the guest runs, it must also keep the VM from other hosts meanwhile.
        _ => Ok(()),
    }
}

struct Supervisor<'a> {
    setup: &'a Setup<'a>,
    worker: String,
    /// For the command.
    stdin: OwnedFd,
    phase: RefCell<Phase>,
    progress: Progress,
    /// True after a signal that ends the supervisor.
    is_leaving: Cell<bool>,
}

enum Phase {
    Waiting,
    /// The VM runs, and nobody has asked for its stop. The time is a boot time, and the socket leads to the guard.
    Running {
        token: u64,
        guard: Pid,
        began: Duration,
        socket: OwnedFd,
    },
    /// The VM starts or stops, so a reload must wait.
    Changing,
}

/// The way in which one run of the VM has ended.
#[derive(Debug, Clone)]
enum RunEnd {
    /// An operator or a signal has asked for the stop.
    Planned,
    /// The VM has ended by itself, with this exit code. A crash has its cause.
    Exited {
        code: u8,
        crash: Option<String>,
    },
    /// The lease or the guard was lost. The number is the exit code.
    Interrupted(u8),
    NotStarted,
    /// The program cannot be executed. The number is the exit code.
    Unusable(u8),
    /// The command has probably left the VM to a daemon.
    Detached,
}

impl Supervisor<'_> {
    /// Returns the exit code. `handed` is the run that went on during a reload, with the socket to its guard.
    async fn run(
        &self,
        mut handed: Option<(HandedRun, OwnedFd)>,
        wait_until: Deadline,
        mut signals: Relay,
    ) -> Result<u8, Error> {
        let VmRunArgs { id, standby, .. } = &self.setup.args;
        let mut pause = Duration::ZERO;
        loop {
            let (holding, began, job) = match handed.take() {
                Some((run, socket)) => self.resume(run, socket).await?,
                None => {
                    self.phase.replace(Phase::Waiting);
                    let standby = Standby::new(self.candidacy(), pause, self.setup.output);
                    let mut holding = tokio::select! {
                        biased;
                        _ = signals.end() => return Ok(0),
                        holding = standby.acquire(wait_until) => holding?,
                    };
                    self.phase.replace(Phase::Changing);
                    let job = self.start(&mut holding).await;
                    (holding, boot_time(), job)
                }
            };
            let end = match job {
                Some(job) => self.follow(job, &holding, began, &mut signals).await,
                None => RunEnd::NotStarted,
            };
            match &end {
                RunEnd::Detached => self.keep_from_others(&holding, &mut signals).await,
                RunEnd::Exited { crash, .. } => self.report(holding.token(), crash.clone(), &mut signals).await,
                _ => self.report(holding.token(), None, &mut signals).await,
            }
            reap_orphans();
            pause = match end {
                RunEnd::Detached => return Ok(MISUSED),
                _ if self.is_leaving.get() => return Ok(0),
                RunEnd::NotStarted if wait_until.has_passed() => return Ok(NOT_STARTED),
                RunEnd::Unusable(code) => return Ok(code),
                RunEnd::Planned if !standby => return Ok(0),
                RunEnd::Exited { code, .. } | RunEnd::Interrupted(code) if !standby => return Ok(code),
                RunEnd::Exited { .. } if boot_time() < began + PAUSE_MAX => (pause * 2).clamp(PAUSE_MIN, PAUSE_MAX),
                _ => PAUSE_MIN,
            };
            if pause > PAUSE_MIN {
                self.say(format!("VM {id} ended soon after its start: pausing for {} s", pause.as_secs()));
            }
        }
    }

    fn candidacy(&self) -> Candidacy<'_> {
        let Setup { args, nodes, domain, lease, .. } = self.setup;
        Candidacy { nodes, id: &args.id, worker: &self.worker, domain: domain.as_ref(), lease: *lease }
    }

    /// Returns `None` if the VM has not started.
    async fn start(&self, holding: &mut Holding<'_>) -> Option<RunningJob> {
        let id = &self.setup.args.id;
        let token = holding.token();
        let started = async {
            holding.refresh().await.map_err(|error| Error::Failed(error.cause()))?;
            self.say(format!("{} starts VM {id}, under the token {token}", self.worker));
            self.job(token)?.start(holding).await
        };
        started.await.inspect_err(|error| self.say(format!("VM {id} was not started: {error}"))).ok()
    }

    /// Also returns the time at which the run began.
    async fn resume(
        &self,
        run: HandedRun,
        socket: OwnedFd,
    ) -> Result<(Holding<'_>, Duration, Option<RunningJob>), Error> {
        let Setup { args, nodes, domain, lease, .. } = self.setup;
        let asked = run.lease_end.saturating_sub(*lease);
        let holding = Holding::new(nodes, Leased::Vm, &args.id, run.token, asked, *lease).following(run.failover);
        let guard = Pid::from_raw(run.guard).ok_or_else(|| Error::Usage("--resume names no guard".to_owned()))?;
        let channel = adopt_orphans().and_then(|()| Channel::on(socket.into())).map_err(cannot_start)?;
        let job = RunningJob::resume(guard, channel, domain.clone(), &holding).await;
        self.say(format!("reloaded: VM {} keeps running, under the token {}", args.id, run.token));
        Ok((holding, run.began, Some(job)))
    }

    /// Returns when no process of the VM is left.
    async fn follow(&self, mut job: RunningJob, holding: &Holding<'_>, began: Duration, signals: &mut Relay) -> RunEnd {
        let id = &self.setup.args.id;
        let token = holding.token();
        if let Ok(socket) = job.channel.socket() {
            self.phase.replace(Phase::Running { token, guard: job.guard, began, socket });
        }
        let order = &tokio::sync::SetOnce::new();
        let is_planned = &Cell::new(false);
        let orders = async_stream::stream! {
            let reason = tokio::select! {
                () = self.signalled(signals) => "the supervisor got a signal",
                reason = order.wait() => String::as_str(reason),
            };
            is_planned.set(true);
            self.phase.replace(Phase::Changing);
            yield Order::ShutDown;
            self.say(format!("stopping VM {id}: {reason}"));
            // The first signal must not cut short a shutdown that an operator has ordered.
            let second_signal = async {
                if !self.is_leaving.get() {
                    self.signalled(signals).await;
                }
                signals.end().await;
            };
            let _ = tokio::time::timeout(Duration::from_millis(self.setup.args.stop_timeout.0), second_signal).await;
            yield Order::Stop;
        };
        let paused = Cell::new(None);
        let outcome = tokio::select! {
            biased;
            outcome = job.follow(holding, orders, &self.progress, self.setup.output) => outcome,
            never = self.beat(token, &paused, |reason| _ = order.set(reason)) => match never {},
            never = watch_pauses(self.setup.domain.as_ref(), &paused) => match never {},
        };
        self.phase.replace(Phase::Changing);
        self.progress.lease_end.set(Duration::ZERO);
        let (end, event) = match (&outcome.ending, is_planned.get()) {
            (Ending::GuardDied, _) => (RunEnd::Interrupted(UNKNOWN), "was killed: its guard died".to_owned()),
            (Ending::Stopped, true) => (RunEnd::Planned, "was stopped before it had shut down".to_owned()),
            (_, true) => (RunEnd::Planned, "has stopped".to_owned()),
            (_, false) => self.judge(&outcome, boot_time() - began).await,
        };
        self.say(format!("VM {id} {event}"));
        end
    }

    /// Interprets an end that nobody has asked for, and describes it.
    async fn judge(&self, outcome: &JobOutcome, ran_for: Duration) -> (RunEnd, String) {
        let crashed = |code: u8, event: String| (RunEnd::Exited { code, crash: Some(event.clone()) }, event);
        match (&outcome.ending, &self.setup.domain) {
            (Ending::NotStarted, _) => (RunEnd::NotStarted, "was not started in time: choose a longer --lease".into()),
            (Ending::Stopped | Ending::GuardDied, _) => {
                (RunEnd::Interrupted(STOPPED), format!("was stopped: {}", outcome.loss()))
            }
            (Ending::Unusable { code, cause }, Some(_)) => crashed(*code, format!("was not started: {cause}")),
            (Ending::Unusable { code, cause }, None) => (RunEnd::Unusable(*code), format!("was not started: {cause}")),
            (ending, None) if ending.suggests_daemon(ran_for) => {
                (RunEnd::Detached, "may still run: its command has succeeded at once".to_owned())
            }
            (_, Some(domain)) if has_crashed(domain).await => crashed(1, "has crashed, or was killed".to_owned()),
            (Ending::Exited(0), _) if ran_for < PAUSE_MAX => {
                crashed(0, "has turned itself off within a minute of its start".to_owned())
            }
            (Ending::Exited(0), _) => (RunEnd::Exited { code: 0, crash: None }, "has turned itself off".to_owned()),
            (Ending::Exited(code), _) => crashed(*code, format!("has ended with exit code {code}")),
            (Ending::Signalled(signal), _) => crashed(128 + signal, format!("was ended by signal {signal}")),
        }
    }

    fn job(&self, token: u64) -> Result<Job<'_>, Error> {
        let Setup { args, api, node, domain, .. } = self.setup;
        let mut report: Vec<String> = ["vm", "stop", "--supervisor"].map(String::from).into();
        report.extend(api.flags().map(|(flag, value)| format!("{flag}={value}")));
        report.extend([format!("--worker={}", self.worker), format!("--token={token}")]);
        report.extend(["--".to_owned(), args.id.clone()]);
        Ok(Job {
            command: &args.command,
            variables: marks(&args.id, &self.worker, token).into(),
            node,
            stdin: self.stdin.try_clone().map_err(cannot_start)?,
            stdout: Stdio::inherit(),
            stderr: Stdio::inherit(),
            uses_terminal: has_terminal(),
            vm: Some(VmAssignment { domain: domain.clone(), report }),
        })
    }

    async fn signalled(&self, signals: &mut Relay) {
        signals.end().await;
        self.is_leaving.set(true);
    }

    /// Sends heartbeats, and passes on the reason of each order to stop the VM. A failed read never stops the VM.
    async fn beat(&self, token: u64, paused: &Cell<Option<bool>>, on_order: impl Fn(String)) -> Infallible {
        let candidacy = self.candidacy();
        let mut has_missed_vm = false;
        loop {
            sleep(LOOK).await;
            let heartbeat = candidacy.heartbeat(self.progress.is_stuck.get().then_some(Stray::Unkillable));
            let heartbeat = VmHeartbeat { paused: paused.take(), ..heartbeat };
            let beat = |client| candidacy.beat(client, &heartbeat);
            let vm = match candidacy.nodes.once(DECISION_TIME, beat).await {
                Ok(answer) => answer.vm,
                Err(error) => {
                    if error.status() == Some(404) && !std::mem::replace(&mut has_missed_vm, true) {
                        let id = &self.setup.args.id;
                        self.say(format!("VM {id} keeps running, but its node does not have it. It may be deleted"));
                    }
                    continue;
                }
            };
            // A node that is behind can still show an order for an earlier run.
            let shows_this_run = vm.running_under.get(&self.worker) == Some(&token);
            if vm.keep_stopped && (shows_this_run || self.is_stop_decided().await) {
                on_order("somebody has run `folkmoot vm stop`".to_owned());
            } else if let Some(migration) = vm.migration.filter(|_| shows_this_run) {
                on_order(format!("it moves to {}", migration.to));
            }
        }
    }

    /// Asks the voters whether the VM must stop. A VM that was deleted during this run, and then created again, never
    /// shows the run.
    async fn is_stop_decided(&self) -> bool {
        let Ok(address) = &address(&self.setup.args.id) else { return false };
        let options = &RequestOptions::default();
        let read = |client: Client| async move { client.documents().get(address, Consistency::Quorum, options).await };
        let decided = self.candidacy().nodes.once(DECISION_TIME, read).await;
        decided.is_ok_and(|vm| vm.fields.get("keep_stopped").is_some_and(|is_stopped| is_stopped == true))
    }

    /// Reports the stop, which ends the lease. After a signal, it tries each node only once more.
    async fn report(&self, token: u64, crash: Option<String>, signals: &mut Relay) {
        let Candidacy { nodes, id, worker, .. } = self.candidacy();
        let request = &VmStopRequest { worker: worker.to_owned(), token, supervisor: true, crash };
        let stop = |client: Client| async move { client.vms().stop(id, request).await };
        let end = if self.is_leaving.get() { Duration::ZERO } else { boot_time() + REPORT_TIME };
        let answer = tokio::select! {
            answer = nodes.until(end, DECISION_TIME, stop) => answer,
            () = self.signalled(signals) => nodes.each(DECISION_TIME, stop).await,
        };
        // After 409, the guard or an earlier attempt has reported the stop.
        if let Some(error) = answer.err().filter(|error| error.status() != Some(409)) {
            let cause = error.cause();
            self.say(format!("cannot report the stop of VM {id}; a standby on {worker} will do it: {cause}"));
        }
    }

    /// Makes sure that no standby starts a VM which a daemon may run here. Its stop stays unreported.
    async fn keep_from_others(&self, holding: &Holding<'_>, signals: &mut Relay) {
        let candidacy = self.candidacy();
        let Candidacy { nodes, id, worker, .. } = candidacy;
        let heartbeat = &candidacy.heartbeat(Some(Stray::Detached));
        let block = |client: Client| async move {
            // Only the order keeps the standbys away, so a failed heartbeat must not hold it back.
            let _ = client.vms().heartbeat(id, heartbeat).await;
            client.vms().keep_stopped(id).await
        };
        let answer = tokio::select! {
            answer = nodes.until(boot_time() + REPORT_TIME, DECISION_TIME, block) => answer,
            () = self.signalled(signals) => nodes.each(DECISION_TIME, block).await,
        };
        if let Err(error) = answer {
            let cause = error.cause();
            self.say(format!(
                "cannot keep VM {id} from other hosts: {cause}. Run `folkmoot vm stop {}`",
                shell::operand(id)
            ));
        }
        self.say(format!(
            "the command must stay in the foreground until the VM ends, so use --libvirt for a domain of libvirt. Make \
             sure that VM {id} has ended here. Then run `{}` and `folkmoot vm start {}`",
            report_stop_command(id, worker, Some(holding.token())),
            shell::operand(id)
        ));
    }

    async fn reload_when_asked(&self, program: &Path, mut reloads: Signal) -> Infallible {
        while reloads.recv().await.is_some() {
            if let Err(error) = self.reload(program).await {
                self.say(format!("cannot switch to {}: {error}. This program goes on", program.display()));
            }
        }
        pending().await
    }

    /// Returns only if it has failed.
    async fn reload(&self, program: &Path) -> std::io::Result<()> {
        reload::check(program).await?;
        while self.is_leaving.get() || matches!(*self.phase.borrow(), Phase::Changing) {
            sleep(KILL_AGAIN).await;
        }
        let worker = self.worker.clone();
        let phase = self.phase.borrow();
        let Phase::Running { token, guard, began, ref socket } = *phase else {
            return reload::execute(program, &Handover { worker, run: None }, &self.stdin, None);
        };
        let lease_end = self.progress.lease_end.get();
        let failover = self.progress.failover.get();
        let run = HandedRun { token, guard: guard.as_raw_pid(), began, lease_end, failover };
        reload::execute(program, &Handover { worker, run: Some(run) }, &self.stdin, Some(socket))
    }

    /// If this process and its guard freeze together, only systemd can end the VM before its lease does.
    async fn keep_watchdog(&self) -> Infallible {
        let lease = self.setup.lease;
        while std::env::var_os("NOTIFY_SOCKET").is_some() {
            let is_waiting = matches!(*self.phase.borrow(), Phase::Waiting);
            let has_deadline = !is_waiting && self.progress.failover.get() != FailoverMode::Manual;
            feed_watchdog(if has_deadline { self.watchdog_limit() } else { Duration::ZERO }).await;
            sleep((lease / WATCHDOG_PART / 2).min(PAUSE_MIN)).await;
        }
        pending().await
    }

    /// Half the lease, or less while renewals fail, because a freeze can begin during an outage.
    fn watchdog_limit(&self) -> Duration {
        let lease = self.setup.lease;
        let margin = lease / WATCHDOG_PART;
        match self.progress.lease_end.get() {
            Duration::ZERO => lease / 2,
            end => end.saturating_sub(boot_time() + margin).clamp(margin, lease / 2),
        }
    }

    fn say(&self, text: String) {
        self.setup.output.say(text);
    }
}

/// Notes in `paused` whether libvirt has paused the guest, as it does after an error of the disk.
async fn watch_pauses(domain: Option<&Domain>, paused: &Cell<Option<bool>>) -> Infallible {
    let Some(domain) = domain else { return pending().await };
    loop {
        sleep(STATE_INTERVAL).await;
        paused.set(domain.is_paused().await);
    }
}

/// Asks libvirt why the process of a domain has ended. In doubt, it was a crash.
async fn has_crashed(domain: &Domain) -> bool {
    let reason = async {
        loop {
            match domain.state().await {
                Some(state) if state.starts_with("shut off") => break state,
                _ => sleep(KILL_AGAIN).await,
            }
        }
    };
    let state = tokio::time::timeout(NOTICE_TIME, reason).await.unwrap_or_default();
    !["shut off (shutdown)", "shut off (destroyed)"].contains(&state.as_str())
}
