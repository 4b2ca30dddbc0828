//! What supervisors tell the cluster besides their starts and stops: that a standby waits, that the VM has crashed or
//! is paused, and that it may run out of their control.

use std::collections::BTreeMap;
use std::time::Duration;

use folkmoot_core::document::Edit;
use folkmoot_core::engine::Replica;
use serde::Deserialize;
use serde_json::{Map, Value as Json, json};

use super::running::{POLL_INTERVAL, address, keep_stopped_decision};
use super::{Crashes, Power, Stray, Vm, VmCaller, VmError, Vms};
use crate::deciding::decide;
use crate::host::{Host, read_fields};

pub(super) const STANDBYS: &str = "standbys";
pub(super) const CRASHES: &str = "crashes";
pub(super) const STRAYS: &str = "strays";
/// The field with the worker whose standby must answer, until it has.
const STANDBY_CALL: &str = "standby_call";
/// The fields of this module. They describe the present, so a restore leaves them out.
pub(super) const FIELDS: [&str; 4] = [STANDBYS, CRASHES, STRAYS, STANDBY_CALL];

/// The longest wait for the answer of a standby. A standby reads its VM twice a second, and may ask libvirt first.
const STANDBY_WAIT: Duration = Duration::from_secs(5);
/// A series of crashes ends after this time without one.
const SERIES_GAP_MS: u64 = 600_000;
/// A VM stays stopped after this many crashes in a series.
const CRASHES_MAX: u32 = 5;
/// But the series must also have lasted this long. After a failover, starts fail until the storage has dropped the
/// locks of the dead host, which takes NFS 90 s.
const SERIES_MS_MIN: u64 = 90_000;
const CAUSE_CHARS_MAX: usize = 300;

/// What a supervisor says each time that it reads its VM.
#[derive(Clone, Copy, Debug)]
pub struct Heartbeat<'a> {
    /// The worker of the supervisor.
    pub worker: &'a str,
    /// Set while the VM may run on that worker out of control.
    pub stray: Option<Stray>,
    /// False if the standby must first check that it could start the VM.
    pub answers_call: bool,
    /// Whether the hypervisor has paused the guest, if the worker runs the VM and knows that.
    pub paused: Option<bool>,
}

impl<H: Host> Vms<H> {
    /// Records a heartbeat. It writes only if something has changed. Returns true if a migration waits for the answer
    /// of this standby. Fails if another host has the VM under the same worker name.
    pub fn record_heartbeat(&self, vm: &Vm, heartbeat: Heartbeat<'_>) -> Result<bool, VmError> {
        let Heartbeat { worker, stray, answers_call, paused } = heartbeat;
        let address = address(&vm.id)?;
        vm.check_origin(VmCaller::Supervisor, &self.origin_of(worker))?;
        let mut edits = Vec::new();
        if vm.host.as_deref() != Some(worker) && !vm.standbys.contains(worker) {
            edits.push(Edit::Add { field: STANDBYS.into(), value: worker.into() });
        }
        let is_host = vm.host.as_deref() == Some(worker) && vm.running_on.contains(worker);
        let power = paused.map(|paused| if paused { Power::Paused } else { Power::Running });
        if let Some(power) = power.filter(|power| is_host && *power != vm.power) {
            edits.push(Edit::Set { field: "power_state".into(), value: power.name().into() });
        }
        let known = vm.strays.get(worker).copied();
        let is_second = known == Some(Stray::Duplicate) || vm.running_on.iter().any(|other| other != worker);
        let stray = stray.map(|stray| if stray == Stray::Unleased && is_second { Stray::Duplicate } else { stray });
        match (known, stray) {
            (known, Some(stray)) if known != Some(stray) => {
                edits.push(Edit::SetKey { field: STRAYS.into(), key: worker.to_owned(), value: json!(stray) });
            }
            // The other kinds belong to a run, so they end with the report of its stop.
            (Some(Stray::Unleased | Stray::Duplicate), None) => edits.extend(end_of_stray(vm, worker)),
            _ => {}
        }
        if !edits.is_empty()
            && let Err(error) = self.host.edit(&address, edits)
        {
            tracing::debug!(id = vm.id, worker, %error, "cannot record the heartbeat of a supervisor");
        }
        if answers_call {
            self.answer_standby_ping(&vm.id, worker);
        }
        Ok(self.is_called(&vm.id, worker))
    }

    /// Fails unless a standby on this worker waits for the VM. Call this before the migration of a supervised VM,
    /// because its supervisor stops it at once.
    pub async fn ping_standby(&self, id: &str, worker: &str) -> Result<(), VmError> {
        let address = address(id)?;
        let deadline = self.host.monotonic_now() + STANDBY_WAIT;
        let call = |replica: &Replica| replica.view(address.as_str())?.fields.remove(STANDBY_CALL);
        self.host.edit(&address, vec![Edit::Set { field: STANDBY_CALL.into(), value: worker.into() }])?;
        while self.host.read_replica(call).is_some() {
            if self.host.monotonic_now() >= deadline {
                // A standby that is only unable to start the VM adds itself again.
                let unlist = Edit::Remove { field: STANDBYS.into(), value: worker.into() };
                self.host.edit(&address, vec![Edit::Unset { field: STANDBY_CALL.into() }, unlist])?;
                return Err(VmError::NoStandby(worker.to_owned()));
            }
            self.host.sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Shows that a standby on this worker waits for the VM, if [`Vms::ping_standby`] asks for that.
    pub fn answer_standby_ping(&self, id: &str, worker: &str) {
        let Ok(address) = address(id) else { return };
        if self.is_called(id, worker)
            && let Err(error) = self.host.edit(&address, vec![Edit::Unset { field: STANDBY_CALL.into() }])
        {
            tracing::warn!(id, worker, %error, "cannot tell that a standby waits for the VM");
        }
    }

    fn is_called(&self, id: &str, worker: &str) -> bool {
        let fields = address(id).ok().and_then(|address| read_fields(&self.host, &address));
        fields.is_some_and(|(fields, _)| fields.get(STANDBY_CALL).is_some_and(|called| called == worker))
    }

    /// Counts the crash of the run with this token, once. At the limit, it also orders the VM to stay stopped. Call it
    /// before you report the stop, so that no standby gets the VM in between.
    pub async fn record_crash(&self, id: &str, worker: &str, token: u64, cause: &str) -> Result<(), VmError> {
        let address = address(id)?;
        let vm = self.get(id)?;
        let is_counted = vm.crashes.as_ref().is_some_and(|crashes| crashes.token == token);
        if vm.runs_under(worker, token) != Some(true) || is_counted {
            return Ok(());
        }
        let mut crashes = vm.with_crash(worker, token, cause, self.host.now().wall_ms);
        if has_reached_limit(&crashes) {
            // Without a quorum, the next crash tries again.
            let order = keep_stopped_decision(Some(token), true);
            crashes.gave_up = decide(&self.host, self.host.new_request_id(), &address, &order).await.is_ok();
        }
        let mut edits = vec![Edit::Set { field: CRASHES.into(), value: json!(crashes) }];
        if !crashes.gave_up {
            edits.push(Edit::Incr { field: "restarts".into(), by: 1 });
        }
        Ok(self.host.edit(&address, edits)?)
    }

    /// An operator has stopped or started the VM, so the next crash begins a new series.
    pub(super) fn forget_crashes(&self, id: &str) -> Result<(), VmError> {
        if self.get(id)?.crashes.is_some() {
            self.host.edit(&address(id)?, vec![Edit::Unset { field: CRASHES.into() }])?;
        }
        Ok(())
    }
}

impl Vm {
    /// The series of crashes that an operator should hear of: one that goes on, or has left the VM stopped. A single
    /// crash is only counted.
    pub fn crash_loop(&self, wall_ms: u64) -> Option<&Crashes> {
        let is_down = |crashes: &&Crashes| crashes.gave_up && self.keep_stopped;
        self.crashes.as_ref().filter(is_down).or(self.ongoing_crashes(wall_ms).filter(|crashes| crashes.count > 1))
    }

    /// Fails if the VM may run out of control on a worker for which `matters` is true.
    pub fn check_strays(&self, matters: impl Fn(&str, Stray) -> bool) -> Result<(), VmError> {
        let Some((worker, _)) = self.strays.iter().find(|(worker, stray)| matters(worker, **stray)) else {
            return Ok(());
        };
        let token = self.running_under.get(worker).copied().unwrap_or_default();
        Err(VmError::Stray { id: self.id.clone(), worker: worker.clone(), token })
    }

    fn ongoing_crashes(&self, wall_ms: u64) -> Option<&Crashes> {
        self.crashes.as_ref().filter(|crashes| !crashes.gave_up && wall_ms.abs_diff(crashes.last_ms) < SERIES_GAP_MS)
    }

    fn with_crash(&self, worker: &str, token: u64, cause: &str, wall_ms: u64) -> Crashes {
        let earlier = self.ongoing_crashes(wall_ms);
        Crashes {
            count: earlier.map_or(1, |earlier| earlier.count.saturating_add(1)),
            first_ms: earlier.map_or(wall_ms, |earlier| earlier.first_ms),
            last_ms: wall_ms,
            worker: worker.to_owned(),
            token,
            cause: cause.chars().filter(|c| !c.is_control()).take(CAUSE_CHARS_MAX).collect(),
            gave_up: false,
        }
    }
}

fn has_reached_limit(crashes: &Crashes) -> bool {
    crashes.count >= CRASHES_MAX && crashes.last_ms.saturating_sub(crashes.first_ms) >= SERIES_MS_MIN
}

/// A reason of a later version counts like the one that lasts until a person reports the stop.
pub(super) fn strays_in(map: Map<String, Json>) -> BTreeMap<String, Stray> {
    map.into_iter().map(|(worker, reason)| (worker, Stray::deserialize(reason).unwrap_or(Stray::Detached))).collect()
}

/// The edits that go with a start. Emptying the standbys is what removes those that were killed.
pub(super) fn after_start(vm: &Vm, worker: &str) -> impl Iterator<Item = Edit> {
    let unlist = (!vm.standbys.is_empty()).then(|| Edit::Unset { field: STANDBYS.into() });
    unlist.into_iter().chain(end_of_stray(vm, worker))
}

/// The edits that go with the report of a stop.
pub(super) fn after_stop(vm: &Vm, worker: &str) -> impl Iterator<Item = Edit> {
    let unlist = vm.standbys.contains(worker).then(|| Edit::Remove { field: STANDBYS.into(), value: worker.into() });
    unlist.into_iter().chain(end_of_stray(vm, worker))
}

pub(super) fn end_of_stray(vm: &Vm, worker: &str) -> Option<Edit> {
    vm.strays.contains_key(worker).then(|| Edit::UnsetKey { field: STRAYS.into(), key: worker.to_owned() })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The VM after crashes at these times, in seconds.
    fn crashed_at(seconds: &[u64]) -> Vm {
        let mut vm = Vm::of("web", &Map::new(), Vec::new());
        for (token, second) in (1..).zip(seconds) {
            vm.crashes = Some(vm.with_crash("ash", token, "was ended by signal 9", second * 1_000));
        }
        vm
    }

    #[test]
    fn a_vm_stays_down_after_five_crashes_in_a_row_that_span_a_minute_and_a_half() {
        let stays_down = |seconds: &[u64]| has_reached_limit(&crashed_at(seconds).crashes.unwrap());
        assert!(stays_down(&[0, 10, 20, 30, 90]));
        assert!(stays_down(&[0, 599, 1_198, 1_797, 2_396]));
        assert!(!stays_down(&[0, 100, 200, 300]));
        assert!(!stays_down(&[0, 1, 3, 7, 15, 31, 63, 89]), "the storage may still hold the locks of a dead host");
        assert!(!stays_down(&[0, 100, 200, 300, 900]), "ten quiet minutes end a series");
    }

    #[test]
    fn a_crash_loop_begins_with_the_second_crash_and_lasts_for_ten_minutes_or_while_the_vm_is_down() {
        assert_eq!(crashed_at(&[0]).crash_loop(1_000), None);
        let mut vm = crashed_at(&[0, 10]);
        assert_eq!([609_000, 610_000].map(|now| vm.crash_loop(now).is_some()), [true, false]);
        vm.crashes.as_mut().unwrap().gave_up = true;
        vm.keep_stopped = true;
        assert!(vm.crash_loop(u64::MAX).is_some());
    }
}
