//! Virtual machines: the fields of their documents, and the valid changes.
//!
//! | field | merges | rule |
//! |---|---|---|
//! | `host`, `migration` | decided by a quorum, under the lock of the VM's document | one owner, one token |
//! | `keep_stopped` | decided by a quorum | while it is set, no worker gets the VM |
//! | `failover` | decided by a quorum | while it is set, no worker takes the VM from its host: see `failover` |
//! | `pinned_to` | decided by a quorum | while it is set, only this worker gets the VM: see `failover` |
//! | `granted_to` | decided by a quorum | no second host acts as the VM's worker: see `namesakes` |
//! | `deleted_creations` | decided by a quorum | no worker starts a deleted VM: see `deletion` |
//! | `standbys` | `orset`, of workers | each start empties it: see `supervision` |
//! | `crashes` | `lww` | a long series of crashes stops the VM: see `supervision` |
//! | `strays` | `map`, by worker | no other worker gets the VM meanwhile: see `supervision` |
//! | `lease_ended` | `lww` | tells the members that do not vote: see `upkeep` |
//! | `standby_call` | `lww` | asks the target of a migration whether it has a standby |
//! | `power_state` | `contested`, `running` over `paused` over `stopped` | another node's write does not stop a running VM |
//! | `size` | `contested`, resolved by `max` | concurrent resizes keep the most cores and the most memory |
//! | `disks` | `map` of `max`, MiB by id | a disk only grows |
//! | `network` | `map`, by interface | each interface merges separately |
//! | `snapshots`, `hidden_snapshots` | `gset` | added and hidden, never removed |
//! | `running_on` | `orset`, of hosts | two hosts at once are a critical conflict |
//! | `running_under` | `map` of `max`, by host | the token under which each host runs the VM |
//! | `running_from` | `map`, by host | tells hosts with one name apart: see `namesakes` |
//! | `supervised_under` | `map` of `max`, by host | the same token, if a supervisor runs the VM or ran it last |
//! | `restarts` | `pncounter` | increments on both sides of a partition add up |

mod deletion;
mod error;
mod failover;
mod namesakes;
mod reservations;
pub mod running;
mod supervision;
mod upkeep;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::str::FromStr;

pub(crate) use deletion::last_decision;
pub use error::VmError;
pub use failover::{VmRenewer, decision_of_backup, from_backup};
pub use folkmoot_base::vms::{Crashes, FailoverMode, Migration, Size, Stray, VmSpec};
use folkmoot_core::document::Edit;
use folkmoot_core::document::collections::VM_LEASE_ENDED;
use folkmoot_core::engine::paxos::{Decision, LeaseState, Take};
pub use namesakes::Origin;
use namesakes::RUNNING_FROM;
pub use running::{VmCaller, VmRun, VmStop, Vms};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value as Json, json};
pub use supervision::Heartbeat;

use super::name::{check_name, shortened};
use crate::leases::LeaseEnd;

/// The collection with one document for each VM.
pub const COLLECTION: &str = "vms";
/// The name of a rule in the built-in schema. The rule is violated if two hosts report that they run the same VM.
pub const ONE_HOST: &str = "one host runs a vm";
/// The maximum number of disks of one VM. The same limit applies to its interfaces and its visible snapshots.
pub const PARTS_MAX: usize = 64;
/// The state of a VM after its host's lease ended.
pub const EXPIRED: &str = "expired";

/// The power state of a VM.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Power {
    /// The VM is off.
    Stopped,
    /// The VM is suspended.
    Paused,
    /// The VM is on.
    Running,
}

impl Power {
    /// The spelling in JSON and on the command line.
    pub fn name(self) -> &'static str {
        match self {
            Self::Stopped => "stopped",
            Self::Paused => "paused",
            Self::Running => "running",
        }
    }
}

impl fmt::Display for Power {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl FromStr for Power {
    type Err = VmError;

    fn from_str(name: &str) -> Result<Self, VmError> {
        let known = [Self::Stopped, Self::Paused, Self::Running].into_iter().find(|power| power.name() == name);
        known.ok_or_else(|| VmError::Power(shortened(name)))
    }
}

/// Records the target of the migration. Only the host that runs the VM under this token can do so.
pub fn migration_decision(migration: &Migration, token: u64) -> Decision {
    let set = vec![("migration".to_owned(), Some(json!(migration)))];
    Decision { token: Some(token), set, ..Decision::default() }
}

/// A VM as read from its document.
#[derive(Clone, Debug, PartialEq)]
pub struct Vm {
    /// The name of the VM.
    pub id: String,
    /// The power state of a VM.
    pub power: Power,
    /// The host to which a quorum assigned the VM, if any.
    pub host: Option<String>,
    /// The move to another worker, if one is in progress.
    pub migration: Option<Migration>,
    /// True if an operator has ordered a stop. No worker gets the VM until an operator starts it.
    pub keep_stopped: bool,
    /// The reaction to a host that cannot renew the lease.
    pub failover: FailoverMode,
    /// The only worker that may start the VM. It is set only with manual failover, while the VM has no host.
    pub pinned_to: Option<String>,
    /// The worker that got the VM last, and the host from which it asked.
    pub origin: Option<Origin>,
    /// The workers on which a standby has waited for the VM since its last start.
    pub standbys: BTreeSet<String>,
    /// The last series of crashes, unless an operator has stopped or started the VM since.
    pub crashes: Option<Crashes>,
    /// The workers on which the VM may run out of control. No other worker gets it meanwhile.
    pub strays: BTreeMap<String, Stray>,
    /// The cores and the memory, if they are known.
    pub size: Option<Size>,
    /// The size of each disk in MiB, by its name.
    pub disks: BTreeMap<String, u64>,
    /// The network settings, by key.
    pub network: BTreeMap<String, Json>,
    /// Snapshots that are not hidden.
    pub snapshots: BTreeSet<String>,
    /// The names of the snapshots that were hidden. They cannot be used again.
    pub hidden_snapshots: BTreeSet<String>,
    /// The restarts after crashes, and those that clients have counted.
    pub restarts: i64,
    /// The hosts that report that they run the VM. If there are several, the VM has a split brain.
    pub running_on: BTreeSet<String>,
    /// The token under which each host in `running_on` runs the VM.
    pub running_under: BTreeMap<String, u64>,
    /// The [`Origin::host`] of each host in `running_on`, unless version 0.4 has started the VM there.
    pub running_from: BTreeMap<String, String>,
    /// The hosts in `running_on` where a supervisor runs the VM.
    pub supervised_on: BTreeSet<String>,
    /// The hosts where a supervisor has stopped the VM, if nobody has started it since.
    pub last_supervised_on: BTreeSet<String>,
    /// The state of the host's lease, as the answering node knows it; `None` if there is no host.
    pub lease: Option<LeaseState>,
    /// The end of a lease, as a voter has recorded it. The host may have renewed the lease since.
    pub lease_ended: Option<LeaseEnd>,
    /// Decided fields that may be outdated, because this node reaches no quorum.
    pub stale: Vec<String>,
}

/// The fields of the new VM's document.
pub fn fields_of(spec: &VmSpec) -> Result<Map<String, Json>, VmError> {
    if spec.cpus == 0 || spec.memory_mb == 0 {
        return Err(VmError::Size);
    }
    check_parts("a disk", "disks", spec.disks.keys())?;
    check_parts("an interface", "interfaces", spec.network.keys())?;
    if spec.disks.values().any(|mb| *mb == 0) {
        return Err(VmError::NoDisk);
    }
    let fields = json!({
        "power_state": Power::Stopped.name(), "size": { "cpus": spec.cpus, "memory_mb": spec.memory_mb },
        "disks": spec.disks, "network": spec.network,
    });
    let Json::Object(fields) = fields else { return Ok(Map::new()) };
    Ok(fields)
}

impl Vm {
    /// Reads a VM from its document. Missing fields are empty.
    pub fn of(id: &str, fields: &Map<String, Json>, stale: Vec<String>) -> Self {
        let text = |field: &str| fields.get(field).and_then(Json::as_str);
        let names =
            |field: &str| fields.get(field).and_then(Json::as_array).into_iter().flatten().filter_map(Json::as_str);
        let map = |field: &str| fields.get(field).and_then(Json::as_object).cloned().unwrap_or_default();
        let hidden: BTreeSet<String> = names("hidden_snapshots").map(str::to_owned).collect();
        let tokens = map("running_under");
        let (supervised, ended): (Vec<_>, Vec<_>) =
            map("supervised_under").into_iter().partition(|(host, token)| tokens.get(host) == Some(token));
        // Version 0.3 may have started the VM, or changed its mode, without clearing the pin.
        let mode = failover::mode_in(fields);
        let pinned_to = text(failover::PINNED_TO).filter(|_| mode == FailoverMode::Manual && text("host").is_none());
        Self {
            id: id.to_owned(),
            power: text("power_state").and_then(|name| name.parse().ok()).unwrap_or(Power::Stopped),
            host: text("host").map(str::to_owned),
            migration: fields.get("migration").and_then(|json| Migration::deserialize(json).ok()),
            keep_stopped: fields.get("keep_stopped").and_then(Json::as_bool).unwrap_or_default(),
            failover: mode,
            pinned_to: pinned_to.map(str::to_owned),
            origin: fields.get(namesakes::ORIGIN).and_then(|json| Origin::deserialize(json).ok()),
            standbys: names(supervision::STANDBYS).map(str::to_owned).collect(),
            crashes: fields.get(supervision::CRASHES).and_then(|json| Crashes::deserialize(json).ok()),
            strays: supervision::strays_in(map(supervision::STRAYS)),
            size: fields.get("size").and_then(|json| Size::deserialize(json).ok()),
            disks: map("disks").into_iter().filter_map(|(disk, mb)| Some((disk, mb.as_u64()?))).collect(),
            network: map("network").into_iter().collect(),
            snapshots: names("snapshots").filter(|name| !hidden.contains(*name)).map(str::to_owned).collect(),
            hidden_snapshots: hidden,
            restarts: fields.get("restarts").and_then(Json::as_i64).unwrap_or_default(),
            running_on: names("running_on").map(str::to_owned).collect(),
            running_from: namesakes::hosts_in(map(RUNNING_FROM)),
            supervised_on: supervised.into_iter().map(|(host, _)| host).collect(),
            last_supervised_on: ended.into_iter().map(|(host, _)| host).collect(),
            running_under: tokens.into_iter().filter_map(|(host, of)| Some((host, of.as_u64()?))).collect(),
            lease: None,
            lease_ended: fields.get(VM_LEASE_ENDED).and_then(|json| LeaseEnd::deserialize(json).ok()),
            stale,
        }
    }

    /// True if two hosts report that they run the VM.
    pub fn is_split(&self) -> bool {
        self.running_on.len() > 1
    }

    /// True if the lease of the last host ended before that host reported a stop. With automatic failover, another
    /// worker can now take the VM.
    pub fn is_expired(&self) -> bool {
        match self.host {
            Some(_) => self.lease == Some(LeaseState::Expired),
            None => !self.running_on.is_empty(),
        }
    }

    /// True if no other worker can take the VM now.
    pub fn is_held(&self) -> bool {
        self.host.is_some() && (self.lease != Some(LeaseState::Expired) || !self.failover.is_auto())
    }

    /// True if no worker has the VM, although it was supervised, pinned or migrating, and nobody has ordered a stop.
    pub fn is_down(&self) -> bool {
        let should_run = !self.last_supervised_on.is_empty() || self.migration.is_some() || self.pinned_to.is_some();
        should_run && !self.keep_stopped && self.host.is_none() && self.running_on.is_empty()
    }

    /// The state in one word: `expired`, or the power state.
    pub fn state(&self) -> &'static str {
        if self.is_expired() { EXPIRED } else { self.power.name() }
    }

    /// True if this host runs the VM under this token. Only such a host may report a stop. Returns `None` if the host
    /// has no recorded token, as after a direct write to `running_on`.
    pub fn runs_under(&self, host: &str, token: u64) -> Option<bool> {
        match self.running_under.get(host) {
            _ if !self.running_on.contains(host) => Some(false),
            under => under.map(|under| *under == token),
        }
    }

    /// Creates a disk, or makes it larger.
    pub fn grow(&self, disk: &str, mb: u64) -> Result<Vec<Edit>, VmError> {
        check_name("a disk", disk)?;
        match self.disks.get(disk) {
            _ if mb == 0 => return Err(VmError::NoDisk),
            Some(now) if *now > mb => return Err(VmError::Shrinks { disk: disk.to_owned(), now: *now, asked: mb }),
            None if self.disks.len() >= PARTS_MAX => return Err(VmError::TooMany("disks")),
            _ => {}
        }
        Ok(vec![Edit::SetKey { field: "disks".into(), key: disk.to_owned(), value: mb.into() }])
    }

    /// The edits that record a new snapshot. Its name must be unused.
    pub fn snapshot(&self, name: &str) -> Result<Vec<Edit>, VmError> {
        check_name("a snapshot", name)?;
        if self.snapshots.contains(name) || self.hidden_snapshots.contains(name) {
            return Err(VmError::Snapshot(name.to_owned()));
        }
        if self.snapshots.len() >= PARTS_MAX {
            return Err(VmError::TooMany("snapshots"));
        }
        Ok(vec![Edit::Add { field: "snapshots".into(), value: name.into() }])
    }

    /// Hides a snapshot. It is not removed, because somebody may be restoring it.
    pub fn hide_snapshot(&self, name: &str) -> Result<Vec<Edit>, VmError> {
        match self.snapshots.contains(name) {
            true => Ok(vec![Edit::Add { field: "hidden_snapshots".into(), value: name.into() }]),
            false => Err(VmError::NoSnapshot(shortened(name))),
        }
    }

    /// Plans a migration from the host of the VM, or from the worker to which it is pinned.
    pub fn migrate(&self, to: &str) -> Result<Migration, VmError> {
        check_worker(to)?;
        let from = self.host.clone().or_else(|| self.pinned_to.clone()).ok_or(VmError::NotRunning)?;
        if from == to && self.host.is_some() {
            Err(VmError::There(from))
        } else {
            Ok(Migration { from, to: to.to_owned() })
        }
    }

    /// Assigns the VM to a worker for the duration of a lease, unless it must stay stopped. Clears any migration,
    /// and any pin.
    pub fn run(take: Take) -> Decision {
        let host = ("host".to_owned(), Some(take.holder.as_str().into()));
        let set = vec![host, ("migration".to_owned(), None), failover::pin_field(None)];
        let tests = vec![("keep_stopped".to_owned(), None), failover::mode_field(FailoverMode::Auto)];
        Decision { take: Some(take), tests, set, ..Decision::default() }
    }

    /// Like [`Vm::run`], with the mode of this VM. Without automatic failover, only its own host can follow a lease
    /// that has ended, for example after a reboot. And if the VM is pinned, only that worker gets it.
    pub fn claim(&self, take: Take) -> Decision {
        let own = self.host.clone().filter(|host| *host == take.holder).map(Json::from);
        let own_pin = failover::pin_field(self.pinned_to.as_deref().filter(|worker| *worker == take.holder));
        let heeds_pin = self.failover == FailoverMode::Manual && own.is_none();
        let mut decision = Self::run(take);
        if !self.failover.is_auto() {
            decision.tests.splice(1.., [failover::mode_field(self.failover), ("host".to_owned(), own)]);
        }
        decision.tests.extend(heeds_pin.then_some(own_pin));
        if let FailoverMode::BecomingAuto(_) = self.failover {
            decision.set.push(failover::mode_field(FailoverMode::Auto));
        }
        decision
    }

    /// Takes the VM from a host whose lease ended. The VM has the state `expired` until another host runs it, or until
    /// the last host reports a stop.
    pub fn lapse(&self, take: Take) -> Option<Decision> {
        let host = self.host.as_deref().filter(|_| self.failover.is_auto())?;
        let tests = vec![("host".to_owned(), Some(host.into())), failover::mode_field(FailoverMode::Auto)];
        let set = vec![("host".to_owned(), None)];
        Some(Decision { take: Some(take), tests, set, release: true, ..Decision::default() })
    }

    /// Releases the VM. The decision applies only if this worker holds the VM under this token.
    pub fn free(worker: &str, token: u64) -> Decision {
        let tests = vec![("host".to_owned(), Some(worker.into()))];
        let set = vec![("host".to_owned(), None)];
        Decision { token: Some(token), tests, set, release: true, ..Decision::default() }
    }
}

/// Fields that only the host of a VM writes, or a voter on its behalf.
pub const OF_ITS_HOST: [&str; 7] = folkmoot_core::document::collections::VM_FIELDS_OF_HOST;

/// True if a quorum has assigned the VM to a host, or if a host reports that it runs the VM.
pub fn has_host(fields: &Map<String, Json>) -> bool {
    let is_set = |field: &str| fields.get(field).is_some_and(|json| json != &json!([]) && !json.is_null());
    is_set("host") || is_set("running_on")
}

/// Returns the fields to store when a write replaces the whole document. If a host runs the VM, the fields in
/// [`OF_ITS_HOST`] keep their values, unless the write sets them.
pub fn keep_host_fields(mut fields: Map<String, Json>, here: &Map<String, Json>) -> Map<String, Json> {
    if has_host(here) {
        for field in OF_ITS_HOST {
            if let (false, Some(said)) = (fields.contains_key(field), here.get(field)) {
                fields.insert(field.to_owned(), said.clone());
            }
        }
    }
    fields
}

/// Adjusts the fields of a VM that is restored from an earlier state. If a host was running it, it becomes `stopped`
/// and loses its host. Any other VM keeps its power state.
pub fn restored(mut fields: Map<String, Json>) -> Map<String, Json> {
    if has_host(&fields) {
        fields.insert("power_state".to_owned(), Power::Stopped.name().into());
    }
    let of_run = ["running_on", "running_under", RUNNING_FROM, "supervised_under", VM_LEASE_ENDED];
    let of_hosts = ["host", "migration", failover::PINNED_TO, namesakes::ORIGIN, deletion::DELETED_CREATIONS];
    for field in of_hosts.into_iter().chain(of_run).chain(supervision::FIELDS) {
        fields.remove(field);
    }
    fields
}

/// Returns the edits that mark the VM as running on a host. The stop of the previous run may be reported concurrently,
/// even for the same worker, and must not win. Unchanged values would not be written, so the edits first remove them.
pub fn started(vm: &Vm, worker: &str, token: u64) -> Vec<Edit> {
    let field = || "power_state".to_owned();
    let anew = [
        (vm.power == Power::Running).then(|| Edit::Unset { field: field() }),
        vm.running_on.contains(worker).then(|| Edit::Remove { field: "running_on".into(), value: worker.into() }),
        vm.running_from.get(worker).map(|_| Edit::UnsetKey { field: RUNNING_FROM.into(), key: worker.to_owned() }),
    ];
    let runs = [
        Edit::Set { field: field(), value: Power::Running.name().into() },
        Edit::Add { field: "running_on".into(), value: worker.into() },
        Edit::SetKey { field: "running_under".into(), key: worker.to_owned(), value: token.into() },
    ];
    let forget = |host: &String| Edit::UnsetKey { field: "supervised_under".into(), key: host.clone() };
    let forgotten = vm.last_supervised_on.iter().map(forget);
    anew.into_iter().flatten().chain(runs).chain(forgotten).chain(supervision::after_start(vm, worker)).collect()
}

/// Returns the edits that mark the VM as stopped on a host. The power state stays unchanged if another host
/// reports that it runs the VM.
pub fn stopped(vm: &Vm, worker: &str) -> Vec<Edit> {
    let mut edits = vec![Edit::Remove { field: "running_on".into(), value: worker.into() }];
    if vm.running_under.contains_key(worker) {
        edits.push(Edit::UnsetKey { field: "running_under".into(), key: worker.to_owned() });
    }
    if vm.running_from.contains_key(worker) {
        edits.push(Edit::UnsetKey { field: RUNNING_FROM.into(), key: worker.to_owned() });
    }
    if vm.running_on.iter().all(|host| host == worker) {
        edits.push(Edit::Set { field: "power_state".into(), value: Power::Stopped.name().into() });
    }
    edits.extend(supervision::after_stop(vm, worker));
    edits
}

/// Refuses a name that is empty, is too long, or has control characters.
pub fn check_worker(worker: &str) -> Result<(), VmError> {
    Ok(check_name("a worker", worker)?)
}

fn check_parts<'n>(
    what: &'static str,
    many: &'static str,
    names: impl ExactSizeIterator<Item = &'n String>,
) -> Result<(), VmError> {
    if names.len() > PARTS_MAX {
        return Err(VmError::TooMany(many));
    }
    Ok(names.into_iter().try_for_each(|name| check_name(what, name))?)
}

#[cfg(test)]
mod tests {
    use folkmoot_core::document::builtin;

    use super::*;

    fn vm(fields: Json) -> Vm {
        Vm::of("7", fields.as_object().unwrap(), Vec::new())
    }

    #[test]
    fn every_field_of_a_vm_is_declared() {
        let spec = VmSpec { cpus: 2, memory_mb: 512, disks: [("root".into(), 10)].into(), ..VmSpec::default() };
        let schema = builtin(COLLECTION).unwrap();
        let more = ["host", "migration", "snapshots", "hidden_snapshots", "restarts", "running_on", "running_under"];
        let fields = fields_of(&spec).unwrap();
        let names: Vec<&str> = fields.keys().map(String::as_str).chain(more).collect();
        assert!(names.iter().all(|name| schema.field(name).is_some()), "{names:?}");
        assert!(schema.rules.iter().any(|rule| rule.name == ONE_HOST));
        assert_eq!(vm(Json::Object(fields)).size, Some(Size { cpus: 2, memory_mb: 512 }));
    }

    #[test]
    fn a_disk_only_grows() {
        let vm = vm(json!({ "disks": { "root": 10 } }));
        assert!(vm.grow("root", 20).is_ok() && vm.grow("data", 1).is_ok());
        assert_eq!(vm.grow("root", 5), Err(VmError::Shrinks { disk: "root".into(), now: 10, asked: 5 }));
        assert_eq!(vm.grow("root", 0), Err(VmError::NoDisk));
        assert!(vm.grow("", 5).unwrap_err().to_string().contains("valid name for a disk"));
    }

    #[test]
    fn a_snapshot_is_added_and_hidden_and_its_name_is_not_given_twice() {
        let full: Vec<String> = (0..PARTS_MAX).map(|n| n.to_string()).collect();
        assert_eq!(vm(json!({ "snapshots": full })).snapshot("c"), Err(VmError::TooMany("snapshots")));
        assert!(vm(json!({ "snapshots": full, "hidden_snapshots": [full[0]] })).snapshot("c").is_ok());
        let vm = vm(json!({ "snapshots": ["a", "b"], "hidden_snapshots": ["b"] }));
        assert_eq!(vm.snapshots, ["a".to_owned()].into());
        assert_eq!(vm.snapshot("a"), Err(VmError::Snapshot("a".into())));
        assert_eq!(vm.snapshot("b"), Err(VmError::Snapshot("b".into())), "a hidden snapshot keeps its name");
        assert!(vm.snapshot("c").is_ok() && vm.hide_snapshot("a").is_ok());
        assert_eq!(vm.hide_snapshot("b"), Err(VmError::NoSnapshot("b".into())));
    }

    #[test]
    fn a_vm_is_split_if_two_hosts_report_running_it() {
        let one = vm(json!({ "running_on": ["ash"], "host": "ash" }));
        let two = vm(json!({ "running_on": ["ash", "oak"] }));
        assert!(!one.is_split() && two.is_split());
        assert_eq!(one.migrate("oak"), Ok(Migration { from: "ash".into(), to: "oak".into() }));
        assert_eq!(one.migrate("ash"), Err(VmError::There("ash".into())));
        assert_eq!(two.migrate("elm"), Err(VmError::NotRunning), "no quorum decided on a host");
        assert_eq!(stopped(&one, "ash").len(), 2);
        assert_eq!(
            (started(&one, "oak", 1).len(), started(&vm(json!({ "power_state": "running" })), "ash", 1).len()),
            (3, 4)
        );
        let removal = Edit::Remove { field: "running_on".into(), value: "ash".into() };
        assert_eq!(started(&one, "ash", 2)[0], removal, "a worker that starts it again is added anew");
        assert_eq!(stopped(&two, "ash").len(), 1, "oak reports that it runs the VM");
    }

    #[test]
    fn reporting_a_stop_needs_the_token_under_which_the_host_runs_the_vm() {
        let vm = vm(json!({ "running_on": ["ash", "old"], "running_under": { "ash": 3 } }));
        assert_eq!([3, 2, 99].map(|token| vm.runs_under("ash", token)), [true, false, false].map(Some));
        assert_eq!(vm.runs_under("oak", 3), Some(false));
        assert_eq!(vm.runs_under("old", 3), None, "a direct write records no token");
        assert_eq!(stopped(&vm, "ash").len(), 2);
    }

    #[test]
    fn a_vm_whose_lease_ran_out_is_expired_until_its_host_says_that_it_stopped() {
        let of = |host: Option<&str>, running_on: &[&str], lease| {
            let fields = json!({ "host": host, "power_state": "running", "running_on": running_on });
            Vm { lease, ..vm(fields) }.state()
        };
        assert_eq!(of(Some("ash"), &["ash"], Some(LeaseState::Held)), "running");
        assert_eq!(of(Some("ash"), &["ash"], Some(LeaseState::Unknown)), "running", "its lease is unknown");
        assert_eq!(of(Some("ash"), &["ash"], Some(LeaseState::Expired)), EXPIRED);
        assert_eq!(of(None, &["ash"], None), EXPIRED, "the voters took it back");
        assert_eq!(of(None, &[], None), "running", "a user wrote this state, not a worker");
    }

    #[test]
    fn a_vm_is_down_if_it_was_supervised_or_migrating_and_nobody_has_ordered_a_stop() {
        let ended = json!({ "supervised_under": { "ash": 3 } });
        assert!(vm(ended.clone()).is_down() && vm(json!({ "migration": { "from": "ash", "to": "oak" } })).is_down());
        for (field, value) in [("keep_stopped", json!(true)), ("host", json!("oak")), ("supervised_under", json!({}))] {
            let mut fields = ended.clone();
            fields[field] = value;
            assert!(!vm(fields).is_down(), "{field}");
        }
        let forgotten = Edit::UnsetKey { field: "supervised_under".into(), key: "ash".into() };
        assert!(started(&vm(ended), "oak", 4).contains(&forgotten), "the next worker may have no supervisor");
    }

    #[test]
    fn a_pin_counts_only_with_manual_failover_and_while_the_vm_has_no_host() {
        let pinned = json!({ "failover": "manual", "pinned_to": "ash" });
        assert!(vm(pinned.clone()).is_down());
        assert_eq!(vm(pinned.clone()).migrate("oak"), Ok(Migration { from: "ash".into(), to: "oak".into() }));
        for (field, value) in [("failover", Json::Null), ("host", json!("oak"))] {
            let mut fields = pinned.clone();
            fields[field] = value;
            assert_eq!(vm(fields).pinned_to, None, "{field}");
        }
    }

    #[test]
    fn a_write_of_the_whole_vm_leaves_it_running() {
        let put = |here: Json| Json::Object(keep_host_fields(Map::new(), here.as_object().unwrap()));
        let runs = json!({ "power_state": "running", "running_on": ["ash"], "running_under": { "ash": 7 } });
        let mut here = runs.clone();
        here["host"] = json!("ash");
        here["note"] = json!("old");
        assert_eq!(put(here), runs);
        assert_eq!(put(json!({ "power_state": "running", "note": "by hand" })), json!({}));
        let named = json!({ "power_state": "paused" }).as_object().unwrap().clone();
        assert_eq!(keep_host_fields(named, runs.as_object().unwrap())["power_state"], "paused");
    }

    #[test]
    fn a_vm_is_restored_stopped_and_free() {
        let restore = |fields: Json| Json::Object(restored(fields.as_object().unwrap().clone()));
        let ran = json!({ "power_state": "paused", "host": "ash", "running_on": ["ash"], "running_under": { "ash": 7 },
                          "migration": { "from": "ash", "to": "oak" }, "size": { "cpus": 1, "memory_mb": 2 },
                          "pinned_to": "ash", "lease_ended": { "token": 7, "renewal": 0 } });
        assert_eq!(restore(ran), json!({ "power_state": "stopped", "size": { "cpus": 1, "memory_mb": 2 } }));
        let noted = json!({ "power_state": "running", "note": "by hand" });
        assert_eq!(restore(noted.clone()), noted);
    }

    #[test]
    fn a_backup_pins_a_vm_with_manual_failover_to_the_worker_that_had_it() {
        let pin = |fields: Json| vm(from_backup(fields.as_object().unwrap().clone()).into()).pinned_to;
        assert_eq!(pin(json!({ "failover": "manual", "host": "ash" })).as_deref(), Some("ash"));
        assert_eq!(pin(json!({ "failover": "manual", "pinned_to": "oak" })).as_deref(), Some("oak"));
        assert_eq!(pin(json!({ "failover": { "becoming_auto": 1 }, "host": "ash" })).as_deref(), Some("ash"));
        assert_eq!(pin(json!({ "failover": "manual" })), None);
        assert_eq!(pin(json!({ "host": "ash" })), None);
    }

    #[test]
    fn an_invalid_vm_is_refused_with_the_reason() {
        assert_eq!(fields_of(&VmSpec::default()), Err(VmError::Size));
        let spec = VmSpec { cpus: 1, memory_mb: 1, disks: [("d".into(), 0)].into(), ..VmSpec::default() };
        assert_eq!(fields_of(&spec), Err(VmError::NoDisk));
        assert!("resting".parse::<Power>().unwrap_err().to_string().contains("`resting`"));
    }
}
