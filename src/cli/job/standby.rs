//! Waits until a supervisor gets its VM.
//!
//! A standby reads the VM from the memory of its node, and asks the voters only if the VM may be free. So it does not
//! compete with the renewals of the host. A stale read is harmless, because the voters decide.

use std::sync::LazyLock;
use std::time::Duration;

use folkmoot_client::{Client, Deadline, Failover, Holding, Leased};
use folkmoot_contract::boot_clock::boot_time;
use folkmoot_contract::{SupervisedVm, Vm, VmHeartbeat, VmRunRequest, VmStopRequest};
use folkmoot_core::engine::paxos::LeaseState;
use folkmoot_fleet::vms::{Stray, VmError};
use folkmoot_guards::guard::FENCING_TOKEN;
use folkmoot_guards::libvirt::{Domain, Presence};
use folkmoot_system::descendants::with_variables;
use folkmoot_system::machine;
use folkmoot_terminal::exit::Error;
use folkmoot_terminal::output::Output;

use super::holder::{VM, WORKER};
use crate::config::host_name;

/// The pause between two reads of the VM. A migration waits for two reads. 500 supervisors cause 1,000 reads a second.
pub const LOOK: Duration = Duration::from_millis(500);
/// The pause after a refusal that lasts, such as a lack of capacity. Each attempt can cost a decision.
const REFUSED_PAUSE: Duration = Duration::from_secs(2);
/// The target of a migration has one lease to take the VM, and at least this time. It may be in a pause.
const TARGET_TIME_MIN: Duration = Duration::from_secs(5);
/// A standby waits this long for each standby with more room. That one needs a read, a check of libvirt and a decision.
const TURN: Duration = Duration::from_millis(1_500);
/// If this many standbys have let their turn pass, the others no longer wait for each other.
const TURNS_MAX: usize = 3;

/// The variables of a VM's command. They also identify its processes after the death of supervisor and guard.
pub fn marks(id: &str, worker: &str, token: u64) -> [(&'static str, String); 3] {
    [(VM, id.to_owned()), (WORKER, worker.to_owned()), (FENCING_TOKEN, token.to_string())]
}

/// The most ids of the hardware that a supervisor names. They must fit into the `machine` of a request.
const HARDWARE_IDS_MAX: usize = 19;

/// Tells this host from its clones, if its hardware can. The ids are hashed, because every reader of the VM sees them.
static MACHINE: LazyLock<Option<String>> = LazyLock::new(|| {
    let hash = |id: &String| blake3::hash(id.as_bytes()).to_hex()[..12].to_owned();
    let hashes = Vec::from_iter(machine::hardware_ids().iter().take(HARDWARE_IDS_MAX).map(hash));
    (!hashes.is_empty()).then(|| hashes.join("-"))
});

/// A VM, and the worker for which a supervisor wants it.
#[derive(Clone, Copy)]
pub struct Candidacy<'a> {
    pub nodes: &'a Failover,
    pub id: &'a str,
    pub worker: &'a str,
    /// `None` if the VM is a command.
    pub domain: Option<&'a Domain>,
    pub lease: Duration,
}

impl Candidacy<'_> {
    /// A heartbeat reads the VM. It also lists the worker, so that an operator can drain it, or migrate a VM to it.
    pub fn heartbeat(&self, stray: Option<Stray>) -> VmHeartbeat {
        VmHeartbeat {
            worker: self.worker.to_owned(),
            host: host_name(),
            stray,
            unchecked: self.domain.is_some(),
            machine: MACHINE.clone(),
            paused: None,
        }
    }

    /// Sends a heartbeat to one node.
    pub async fn beat(&self, client: Client, heartbeat: &VmHeartbeat) -> Result<SupervisedVm, folkmoot_client::Error> {
        client.vms().heartbeat(self.id, heartbeat).await
    }
}

/// All times are boot times.
pub struct Standby<'a> {
    candidacy: Candidacy<'a>,
    /// The end of the pause after a run. An order of an operator ends the pause early.
    pause_until: Duration,
    /// The time since which the VM is free, but meant for another worker.
    yields_since: Option<Duration>,
    /// The time from which a doubtful read leads to a request.
    verify_at: Duration,
    output: Output,
}

impl<'a> Standby<'a> {
    pub fn new(candidacy: Candidacy<'a>, pause: Duration, output: Output) -> Self {
        Self { candidacy, pause_until: boot_time() + pause, yields_since: None, verify_at: Duration::ZERO, output }
    }

    /// Says what it waits for. At the time `until`, it returns that reason as an error.
    pub async fn acquire(mut self, until: Deadline) -> Result<Holding<'a>, Error> {
        let mut said = String::new();
        loop {
            let is_last = until.has_passed();
            let (reason, pause) = match self.attempt(until, is_last).await {
                Ok(holding) => return Ok(holding),
                Err(error) if is_last => return Err(error),
                Err(Error::Client(error)) if error.is_temporary() && until.has_passed() => return Err(error.into()),
                Err(Error::Client(error)) => match error.status() {
                    Some(423) => ("the VM is not free".to_owned(), LOOK),
                    _ if error.is_temporary() => (error.cause(), LOOK),
                    Some(404 | 409 | 500..) => (error.cause(), REFUSED_PAUSE),
                    _ => return Err(error.into()),
                },
                Err(obstacle) => (obstacle.to_string(), LOOK),
            };
            if reason != said {
                self.output.say(format!("waiting: {reason}"));
                said = reason;
            }
            tokio::time::sleep(pause.min(until.left())).await;
        }
    }

    async fn attempt(&mut self, until: Deadline, is_last: bool) -> Result<Holding<'a>, Error> {
        let Candidacy { nodes, id, worker, lease, .. } = self.candidacy;
        let yields_since = self.yields_since.take().unwrap_or_else(boot_time);
        let presence = self.tidy_domain().await?;
        let vm = self.look(presence, until).await?;
        let is_host = vm.host.as_deref() == Some(worker);
        // A lease of this worker must run out first: it may belong to another supervisor with the same name.
        if !is_host {
            self.report_earlier_run(&vm, presence, until).await?;
        }
        if vm.keep_stopped || vm.migration.as_ref().is_some_and(|migration| migration.to == worker) {
            self.pause_until = Duration::ZERO;
        }
        // A request makes a restarted node time the lease. It also moves the client away from a node without a quorum.
        let is_doubtful = !vm.stale.is_empty() || vm.lease == Some(LeaseState::Unknown);
        let is_paused = boot_time() < self.pause_until;
        let must_ask = is_last || is_doubtful && !is_paused && vm.migration.is_none() && boot_time() >= self.verify_at;
        if let Some(obstacle) = self.obstacle(&vm).filter(|_| !must_ask) {
            return Err(Error::Failed(obstacle));
        }
        self.yields_since = Some(yields_since);
        // A guest that runs here already is best left running.
        let may_yield = !must_ask && presence != Presence::Foreign;
        if may_yield && let Some(reason) = self.precedence(&vm, boot_time() - yields_since, until).await {
            return Err(Error::Failed(reason));
        }
        self.verify_at = boot_time() + lease;
        if is_host {
            self.earlier_run(&vm, presence)?;
        }
        self.check_domain().await?;
        let lease_ms = lease.as_millis() as u64;
        let machine = MACHINE.clone();
        let request = &VmRunRequest { worker: worker.to_owned(), lease_ms, wait_ms: 0, supervisor: true, machine };
        let run = |client: Client| async move {
            let asked = boot_time();
            let run = client.vms().run(id, request).await?;
            Ok(Holding::new(nodes, Leased::Vm, id, run.token, asked, lease).following(run.failover))
        };
        Ok(nodes.within(until, run).await?)
    }

    /// Ends what a dead guard has left of the domain, and says what runs now. It needs no node.
    async fn tidy_domain(&self) -> Result<Presence, Error> {
        let Some(domain) = self.candidacy.domain else { return Ok(Presence::Absent) };
        domain.undo_late_start().await;
        domain.kill_leftover();
        let name = &domain.name;
        match domain.presence() {
            Ok(Presence::Guarded) => {
                Err(Error::Failed(format!("another supervisor on this host runs domain `{name}`")))
            }
            Ok(presence) => Ok(presence),
            Err(error) => Err(Error::Failed(format!("cannot tell whether domain `{name}` runs: {error}"))),
        }
    }

    async fn check_domain(&self) -> Result<(), Error> {
        let Some(domain) = self.candidacy.domain else { return Ok(()) };
        domain.check().await.map_err(|unfit| Error::Failed(unfit.to_string()))
    }

    /// Reads the VM, and answers a migration that asks whether this host could start it.
    async fn look(&self, presence: Presence, until: Deadline) -> Result<Vm, Error> {
        let candidacy = &self.candidacy;
        let Candidacy { nodes, id, .. } = self.candidacy;
        let beat =
            async |heartbeat: &VmHeartbeat| nodes.within(until, |client| candidacy.beat(client, heartbeat)).await;
        let heartbeat = self.candidacy.heartbeat(match presence {
            Presence::Foreign => Some(Stray::Unleased),
            Presence::Leftover => Some(Stray::Unkillable),
            Presence::Absent | Presence::Guarded => None,
        });
        let SupervisedVm { vm, is_called, namesake } = beat(&heartbeat).await?;
        if let Some(refusal) = namesake {
            return Err(Error::Failed(refusal));
        }
        if presence == Presence::Leftover {
            return Err(Error::Failed(format!("killing the copy of VM {id} that an earlier supervisor has left")));
        }
        if presence == Presence::Foreign && vm.strays.get(self.candidacy.worker) == Some(&Stray::Duplicate) {
            return Err(Error::Failed(format!("a second copy of VM {id} runs here: end it with `virsh destroy`")));
        }
        if is_called {
            self.check_domain().await?;
            beat(&VmHeartbeat { unchecked: false, ..heartbeat }).await?;
        }
        Ok(vm)
    }

    /// The reason why this worker should not ask for the VM now.
    fn obstacle(&self, vm: &Vm) -> Option<String> {
        let Candidacy { id, worker, .. } = self.candidacy;
        let stray = vm.strays.keys().find(|other| *other != worker);
        let taken = match (&vm.host, &vm.migration) {
            _ if vm.keep_stopped => Some(VmError::KeptStopped(id.to_owned()).to_string()),
            (Some(host), _) if !vm.failover.is_auto() => {
                (host != worker).then(|| format!("{host} has VM {id}, and its failover is manual"))
            }
            (None, _) if vm.pinned_to.is_some() => {
                let other = vm.pinned_to.clone().filter(|pinned_to| pinned_to != worker);
                other.map(|worker| VmError::Pinned { id: id.to_owned(), worker }.to_string())
            }
            (Some(host), None) if vm.lease != Some(LeaseState::Expired) => Some(format!("{host} has VM {id}")),
            (Some(host), Some(_)) if vm.lease == Some(LeaseState::Held) => Some(format!("{host} has VM {id}")),
            _ => None,
        };
        taken
            .or_else(|| stray.map(|other| format!("VM {id} may still run on {other}: see `folkmoot alerts`")))
            .or_else(|| (boot_time() < self.pause_until).then(|| format!("VM {id} has just ended here")))
    }

    /// The reason why another standby comes first, for a VM that has been free for this time.
    async fn precedence(&self, vm: &Vm, free_for: Duration, until: Deadline) -> Option<String> {
        let Candidacy { nodes, id, worker, lease, .. } = self.candidacy;
        if !vm.failover.is_auto() && (vm.host.is_some() || vm.pinned_to.is_some()) {
            return None;
        }
        if let Some(migration) = &vm.migration {
            let is_early = migration.to != worker && free_for < lease.max(TARGET_TIME_MIN);
            return is_early.then(|| format!("VM {id} moves to {}", migration.to));
        }
        // Without an answer, the fastest standby wins.
        let listed = nodes.within(until, |client: Client| async move { client.vms().standbys(id).await }).await;
        let standbys = listed.ok()?.standbys;
        let own_mb = standbys.iter().find(|standby| standby.worker == worker)?.room_mb;
        let ahead = standbys.iter().filter(|standby| standby.room_mb > own_mb).take(TURNS_MAX).count();
        let first = &standbys.first()?.worker;
        (free_for < TURN * ahead as u32).then(|| format!("{first} has more room for VM {id}"))
    }

    /// The token of a supervised run on this worker that has certainly ended, although nobody has reported that. Fails
    /// if a process of its command is left.
    fn earlier_run(&self, vm: &Vm, presence: Presence) -> Result<Option<u64>, Error> {
        let Candidacy { id, worker, domain, .. } = self.candidacy;
        let token = vm.running_under.get(worker).filter(|_| vm.supervised_on.contains(worker));
        let Some(&token) = token else { return Ok(None) };
        // Only libvirt's files show a VM that a command has left to libvirtd.
        let is_hidden = domain.is_none() && vm.strays.get(worker) == Some(&Stray::Detached);
        match with_variables(&marks(id, worker, token)).join(" ") {
            left if left.is_empty() => Ok(Some(token).filter(|_| presence == Presence::Absent && !is_hidden)),
            left if vm.host.as_deref() == Some(worker) => {
                Err(Error::Failed(format!("VM {id} already runs on this host, in these processes: {left}")))
            }
            left => Err(Error::Failed(format!("VM {id} still runs here without a lease: end it with `kill {left}`"))),
        }
    }

    async fn report_earlier_run(&self, vm: &Vm, presence: Presence, until: Deadline) -> Result<(), Error> {
        let Some(token) = self.earlier_run(vm, presence)? else { return Ok(()) };
        let Candidacy { nodes, id, worker, .. } = self.candidacy;
        let request = &VmStopRequest { worker: worker.to_owned(), token, supervisor: true, crash: None };
        match nodes.within(until, |client: Client| async move { client.vms().stop(id, request).await }).await {
            Ok(_) => self.output.say(format!("reported that VM {id} no longer runs here under the token {token}")),
            Err(error) if error.status() == Some(409) => {}
            Err(error) => return Err(error.into()),
        }
        Ok(())
    }
}
