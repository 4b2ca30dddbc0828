//! Waits until a supervisor gets its VM.
//!
//! A standby reads the VM from the memory of its node, and asks the voters only if the VM may be free. So it does not
//! compete with the renewals of the host. A stale read is harmless, because the voters decide.

use std::time::Duration;

use folkmoot_client::{Client, Deadline, Failover, Holding, Leased};
use folkmoot_contract::boot_clock::boot_time;
use folkmoot_contract::{Vm, VmRunRequest, VmStopRequest};
use folkmoot_core::engine::paxos::LeaseState;
use folkmoot_fleet::vms::VmError;
use folkmoot_system::descendants::with_variables;
use folkmoot_terminal::children::guard::FENCING_TOKEN;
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

/// The variables of a VM's command. They also identify its processes after the death of supervisor and guard.
pub fn marks(id: &str, worker: &str, token: u64) -> [(&'static str, String); 3] {
    [(VM, id.to_owned()), (WORKER, worker.to_owned()), (FENCING_TOKEN, token.to_string())]
}

/// Reads the VM. This also lists the worker, so that an operator can drain it, or migrate a VM to it.
pub async fn look(client: Client, id: &str, worker: &str) -> Result<Vm, folkmoot_client::Error> {
    client.vms().heartbeat(id, worker, &host_name()).await
}

/// All times are boot times.
pub struct Standby<'a> {
    nodes: &'a Failover,
    id: &'a str,
    worker: &'a str,
    lease: Duration,
    /// The time since which the VM is free, but meant for another worker.
    yields_since: Option<Duration>,
    /// The time from which a doubtful read leads to a request.
    verify_at: Duration,
    output: Output,
}

impl<'a> Standby<'a> {
    pub fn new(nodes: &'a Failover, id: &'a str, worker: &'a str, lease: Duration, output: Output) -> Self {
        Self { nodes, id, worker, lease, yields_since: None, verify_at: Duration::ZERO, output }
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
        let Self { nodes, id, lease, .. } = *self;
        let vm = nodes.within(until, |client| look(client, id, self.worker)).await?;
        let is_host = vm.host.as_deref() == Some(self.worker);
        // A lease of this worker must run out first: it may belong to another supervisor with the same name.
        if !is_host {
            self.report_earlier_run(&vm, until).await?;
        }
        // A request makes a restarted node time the lease. It also moves the client away from a node without a quorum.
        let is_doubtful = !vm.stale.is_empty() || vm.lease == Some(LeaseState::Unknown);
        let must_ask = is_last || is_doubtful && vm.migration.is_none() && boot_time() >= self.verify_at;
        if let Some(obstacle) = self.obstacle(&vm).filter(|_| !must_ask) {
            return Err(Error::Failed(obstacle));
        }
        self.verify_at = boot_time() + lease;
        if is_host {
            self.earlier_run(&vm)?;
        }
        let worker = self.worker.to_owned();
        let lease_ms = lease.as_millis() as u64;
        let request = &VmRunRequest { worker, lease_ms, wait_ms: 0, supervisor: true };
        let run = |client: Client| async move {
            let asked = boot_time();
            let run = client.vms().run(id, request).await?;
            Ok(Holding::new(nodes, Leased::Vm, id, run.token, asked, lease).following(run.failover))
        };
        Ok(nodes.within(until, run).await?)
    }

    /// The reason why this worker should not ask for the VM now.
    fn obstacle(&mut self, vm: &Vm) -> Option<String> {
        let id = self.id;
        let since = self.yields_since.take().unwrap_or_else(boot_time);
        match (&vm.host, &vm.migration) {
            _ if vm.keep_stopped => Some(VmError::KeptStopped(id.to_owned()).to_string()),
            (Some(host), _) if !vm.failover.is_auto() => {
                (host != self.worker).then(|| format!("{host} has VM {id}, and its failover is manual"))
            }
            (None, _) if vm.pinned_to.is_some() => {
                let other = vm.pinned_to.clone().filter(|pinned_to| pinned_to != self.worker);
                other.map(|worker| VmError::Pinned { id: id.to_owned(), worker }.to_string())
            }
            (Some(host), None) if vm.lease != Some(LeaseState::Expired) => Some(format!("{host} has VM {id}")),
            (Some(host), Some(_)) if vm.lease == Some(LeaseState::Held) => Some(format!("{host} has VM {id}")),
            (_, Some(migration)) if migration.to != self.worker => {
                self.yields_since = Some(since);
                let is_early = boot_time() < since + self.lease.max(TARGET_TIME_MIN);
                is_early.then(|| format!("VM {id} moves to {}", migration.to))
            }
            _ => None,
        }
    }

    /// The token of a supervised run on this worker whose stop nobody has reported. Fails if a process of it is left.
    fn earlier_run(&self, vm: &Vm) -> Result<Option<u64>, Error> {
        let Self { id, worker, .. } = *self;
        let token = vm.running_under.get(worker).filter(|_| vm.supervised_on.contains(worker));
        let Some(&token) = token else { return Ok(None) };
        match with_variables(&marks(id, worker, token)).join(" ") {
            left if left.is_empty() => Ok(Some(token)),
            left if vm.host.as_deref() == Some(worker) => {
                Err(Error::Failed(format!("VM {id} already runs on this host, in these processes: {left}")))
            }
            left => Err(Error::Failed(format!("VM {id} still runs here without a lease: end it with `kill {left}`"))),
        }
    }

    async fn report_earlier_run(&self, vm: &Vm, until: Deadline) -> Result<(), Error> {
        let Some(token) = self.earlier_run(vm)? else { return Ok(()) };
        let id = self.id;
        let request = &VmStopRequest { worker: self.worker.to_owned(), token, supervisor: true };
        match self.nodes.within(until, |client: Client| async move { client.vms().stop(id, request).await }).await {
            Ok(_) => self.output.say(format!("reported that VM {id} no longer runs here under the token {token}")),
            Err(error) if error.status() == Some(409) => {}
            Err(error) => return Err(error.into()),
        }
        Ok(())
    }
}
