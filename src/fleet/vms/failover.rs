//! Switches a VM between automatic and manual failover. Manual failover lets a VM keep running on its host when the
//! cluster has lost its quorum.
//!
//! With manual failover, nobody takes the VM from its host. So the *supervisor*, the program that runs the VM there,
//! needs no lease, and keeps the VM running while it cannot renew. Each change of the mode happens in the order that is
//! safe:
//!
//! - **To manual.** The voters decide first. The supervisor learns it from its grant or from a renewal, and only then
//!   ignores its lease.
//! - **To auto.** The voters decide [`FailoverMode::BecomingAuto`], under which nobody takes the VM either. The
//!   supervisor learns it from a renewal, heeds its lease again, and confirms that with its next renewal. It names the
//!   change that it confirms, so a delayed renewal cannot confirm a later one.
//!
//! Only a person moves such a VM. So when its supervisor reports a stop, the decision that releases the VM also *pins*
//! it: to the target of a migration if there is one, and otherwise to the same worker. No other worker can start it.

use std::sync::Mutex;

use folkmoot_core::document::collections::VM_FAILOVER;
use folkmoot_core::engine::hooks::Mutant;
use folkmoot_core::engine::paxos::{Decision, QuorumError};
use serde::Deserialize;
use serde_json::{Map, Value as Json, json};

use super::deletion::DELETED_CREATIONS;
use super::namesakes::origin_field;
use super::running::{ORDER_ATTEMPTS_MAX, address};
use super::{FailoverMode, Vm, VmCaller, VmError, Vms, restored};
use crate::deciding::{DecideError, decide, read_decided};
use crate::host::{Host, locked};
use crate::leases::{Grant, LockError, NotRenewed, Renewer, read_lock};

/// The decided field with the only worker that may start the VM.
pub(super) const PINNED_TO: &str = "pinned_to";

/// The mode in the fields of a VM. A value of a later version counts as manual, because that is safe.
pub(super) fn mode_in(fields: &Map<String, Json>) -> FailoverMode {
    let value = fields.get(VM_FAILOVER).filter(|value| !value.is_null());
    value.map_or(FailoverMode::Auto, |value| FailoverMode::deserialize(value).unwrap_or(FailoverMode::Manual))
}

/// The decided field with this mode.
pub(super) fn mode_field(mode: FailoverMode) -> (String, Option<Json>) {
    (VM_FAILOVER.to_owned(), (mode != FailoverMode::Auto).then(|| json!(mode)))
}

/// The decided field that pins the VM to this worker, or to none.
pub(super) fn pin_field(worker: Option<&str>) -> (String, Option<Json>) {
    (PINNED_TO.to_owned(), worker.map(Json::from))
}

/// Like [`Vm::free`], and pins a VM with manual failover. The decision tests the `fields` from which the pin follows.
pub(super) fn free_and_pin(fields: &Map<String, Json>, caller: VmCaller, worker: &str, token: u64) -> Decision {
    let unchanged = |field: &str| (field.to_owned(), fields.get(field).filter(|value| !value.is_null()).cloned());
    let mut decision = Vm::free(worker, token);
    decision.tests.push(unchanged(VM_FAILOVER));
    if mode_in(fields) != FailoverMode::Manual {
        // Only a pin gives the worker's name a meaning after its stop.
        decision.set.push(origin_field(None));
    } else {
        let target = fields.get("migration").and_then(|migration| migration["to"].as_str());
        decision.tests.push(unchanged("migration"));
        decision.set.push(pin_field(target.or((caller == VmCaller::Supervisor).then_some(worker))));
    }
    decision
}

/// Like [`restored`], for an export or a checkpoint. Only a person moves a VM with manual failover, so such a VM is
/// pinned to the worker that had it.
pub fn from_backup(fields: Map<String, Json>) -> Map<String, Json> {
    let vm = Vm::of("", &fields, Vec::new());
    let mut fields = restored(fields);
    if !vm.failover.is_auto() {
        // No supervisor is left that could confirm a change to automatic failover.
        fields.insert(VM_FAILOVER.to_owned(), json!(FailoverMode::Manual));
        fields.extend(vm.host.or(vm.pinned_to).map(|worker| (PINNED_TO.to_owned(), worker.into())));
    }
    fields
}

/// The decision that gives an imported VM its failover, its pin and its order to stay stopped. `set` has the decided
/// fields of [`from_backup`], and `here` the fields in this cluster. A VM that exists here keeps its own decisions.
pub fn decision_of_backup(mut set: Vec<(String, Option<Json>)>, here: &Map<String, Json>) -> Decision {
    if !here.is_empty() || set.is_empty() {
        return Decision::default();
    }
    set.push((DELETED_CREATIONS.to_owned(), None));
    Decision { tests: vec![("host".to_owned(), None)], set, ..Decision::default() }
}

impl<H: Host> Vms<H> {
    /// Fails if the voters cannot decide a mode now.
    pub fn check_quorum(&self) -> Result<(), VmError> {
        Ok(self.host.read_replica(|replica| replica.membership().check_quorum()).map_err(DecideError::from)?)
    }

    /// Asks a quorum to change the mode, also while the VM runs. Returns the decided mode, which is
    /// [`FailoverMode::BecomingAuto`] until a supervisor has confirmed the end of manual failover.
    pub async fn set_failover(&self, id: &str, wanted: FailoverMode) -> Result<FailoverMode, VmError> {
        let address = address(id)?;
        self.get(id)?;
        self.check_quorum()?;
        for _ in 0..ORDER_ATTEMPTS_MAX {
            let lock = read_lock(&self.host, address.as_str()).await?;
            let now = mode_in(&read_decided(&self.host, &address).await?.fields);
            let vm = self.get(id)?;
            let may_be_supervised = lock.held.as_ref().is_some_and(|held| {
                vm.supervised_on.contains(&held.holder) || vm.runs_under(&held.holder, lock.token) != Some(true)
            });
            let next = match (wanted, now) {
                (FailoverMode::Manual, _) => wanted,
                _ if !may_be_supervised || self.host.planted(Mutant::AutoAtOnce) => FailoverMode::Auto,
                (_, FailoverMode::Manual) => FailoverMode::BecomingAuto(self.host.new_request_id().0 as u32),
                _ => now,
            };
            let token = lock.held.is_some().then_some(lock.token);
            let set = [mode_field(next)].into_iter().chain((next != now).then(|| pin_field(None))).collect();
            let change = Decision { token, tests: vec![mode_field(now)], set, ..Decision::default() };
            match decide(&self.host, self.host.new_request_id(), &address, &change).await {
                Ok(_) => return Ok(next),
                Err(DecideError::Held { .. } | DecideError::NotHolder { .. } | DecideError::Differs { .. }) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Err(DecideError::Quorum(QuorumError::Unknown).into())
    }

    /// Like [`Vms::renew`], for a supervisor. `followed` is the mode that the previous call has returned, or at first
    /// the mode of the run. Only while that is `Manual` may the VM run beyond its lease. Make one call at a time.
    pub async fn renew_supervised(
        &self,
        id: &str,
        token: u64,
        followed: FailoverMode,
    ) -> Result<(Grant<H::Time>, FailoverMode), VmError> {
        let grant = self.renew(id, token).await?;
        // This node may be behind. That is harmless here, because the supervisor goes on heeding its lease.
        let is_wanted = |vm: Vm| vm.failover != FailoverMode::Auto && vm.supervised_on.contains(&grant.holder);
        if followed == FailoverMode::Auto && !self.get(id).is_ok_and(is_wanted) {
            return Ok((grant, followed));
        }
        let address = address(id)?;
        let read = Decision { token: Some(token), ..Decision::default() };
        let mode = mode_in(&decide(&self.host, self.host.new_request_id(), &address, &read).await?.fields);
        if mode != followed || !matches!(mode, FailoverMode::BecomingAuto(_)) {
            return Ok((grant, mode));
        }
        let confirm = Decision { tests: vec![mode_field(mode)], set: vec![mode_field(FailoverMode::Auto)], ..read };
        let is_confirmed = decide(&self.host, self.host.new_request_id(), &address, &confirm).await.is_ok();
        Ok((grant, if is_confirmed { FailoverMode::Auto } else { mode }))
    }
}

/// Renews the lease of a VM for the program that supervises it. Each renewal also picks up changes of the failover
/// mode, which decides whether the VM must stop when its lease runs out.
#[derive(Debug)]
pub struct VmRenewer<H> {
    vms: Vms<H>,
    followed: Mutex<FailoverMode>,
}

impl<H> VmRenewer<H> {
    /// Use it for one run of one VM. `failover` is the [mode of that run](super::VmRun::failover).
    pub fn new(vms: Vms<H>, failover: FailoverMode) -> Self {
        Self { vms, followed: Mutex::new(failover) }
    }
}

impl<H: Host> Renewer for VmRenewer<H> {
    type Time = H::Time;

    fn time(&self) -> H::Time {
        self.vms.host.monotonic_now()
    }

    fn wait_until(&self, at: H::Time) -> impl Future<Output = ()> + Send {
        self.vms.host.sleep_until(at)
    }

    async fn renew(&self, name: &str, token: u64) -> Result<H::Time, NotRenewed> {
        let id = name.split_once('/').map_or(name, |(_, id)| id);
        let followed = *locked(&self.followed);
        match self.vms.renew_supervised(id, token, followed).await {
            Ok((grant, mode)) => {
                *locked(&self.followed) = mode;
                Ok(grant.expires)
            }
            Err(VmError::Lock(error @ (LockError::NotHolder { .. } | LockError::Held { .. }))) => {
                Err(NotRenewed::Refused(error))
            }
            Err(VmError::Lock(error)) => Err(NotRenewed::Failed(error)),
            Err(error) => Err(NotRenewed::Failed(LockError::Invalid(error.to_string()))),
        }
    }

    fn is_lasting(&self) -> bool {
        *locked(&self.followed) == FailoverMode::Manual
    }

    fn hides_loss(&self) -> bool {
        self.vms.host.planted(Mutant::OwnerGoesOn)
    }
}
