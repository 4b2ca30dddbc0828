//! Keeps two hosts with the same worker name from acting as one worker for a VM.
//!
//! A worker may do things that others may not. With manual failover it starts the VM again when its own lease has
//! ended, and a new supervisor reports the stop of an earlier run if it finds no process of it. Both are safe only on
//! the host that ran the VM. So the decision that grants a VM also records where the request came from.
//!
//! A request from the node's own host comes from that node, and any other from its IP address. Both outlast a reboot.
//! But clones with a copied data directory share their node, and hosts behind a NAT share their address. So a
//! supervisor also names its *machine*, which is a list of ids from the hardware.

use std::collections::{BTreeMap, BTreeSet};

use folkmoot_base::shell;
use folkmoot_base::vms::report_stop_command;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value as Json, json};

use super::{Vm, VmCaller, VmError};

/// The decided field with the [`Origin`] of the last grant.
pub(super) const ORIGIN: &str = "granted_to";
/// The field that keeps the host of each run until its stop is reported, which can be after the next grant.
pub(super) const RUNNING_FROM: &str = "running_from";
/// Separates the two parts of an [`Origin::host`].
pub(super) const ON_MACHINE: &str = " on machine ";
pub(super) const MACHINE_BYTES_MAX: usize = 256;

/// A worker, and the host from which it has asked for a VM.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Origin {
    /// The name of the worker.
    pub worker: String,
    /// `node ID` for the host of a node, or `address IP` for a host that uses the node of another. If the caller
    /// has named its machine, `on machine ID` follows.
    pub host: String,
}

/// The decided field with this origin, or with none.
pub(super) fn origin_field(origin: Option<&Origin>) -> (String, Option<Json>) {
    (ORIGIN.to_owned(), origin.map(|origin| json!(origin)))
}

pub(super) fn hosts_in(map: Map<String, Json>) -> BTreeMap<String, String> {
    map.into_iter().filter_map(|(worker, host)| Some((worker, host.as_str()?.to_owned()))).collect()
}

/// Splits an [`Origin::host`] into its node or address, and its machine.
fn parts(host: &str) -> (&str, Option<&str>) {
    host.split_once(ON_MACHINE).map_or((host, None), |(route, machine)| (route, Some(machine)))
}

/// A caller that names no machine may be on any. A host can gain or lose a card. But one common id is not enough,
/// because the management cards of some servers all have the same address.
fn is_same_machine(known: Option<&str>, asking: Option<&str>) -> bool {
    let known = BTreeSet::from_iter(known.into_iter().flat_map(|ids| ids.split('-')));
    let asking = BTreeSet::from_iter(asking.into_iter().flat_map(|ids| ids.split('-')));
    known.is_subset(&asking) || asking.is_subset(&known)
}

impl Vm {
    /// The host that has got the VM last under this worker name, if that still matters.
    pub fn host_of(&self, worker: &str) -> Option<&str> {
        let granted = self.origin.as_ref().filter(|origin| origin.worker == worker).map(|origin| &origin.host);
        granted.or(self.running_from.get(worker)).map(String::as_str)
    }

    /// The id of the node on the host of [`Vm::host_of`], unless that host has used the node of another.
    pub fn node_of(&self, worker: &str) -> Option<&str> {
        parts(self.host_of(worker)?).0.strip_prefix("node ")
    }

    /// Fails if the VM belongs to another host with the same worker name. With automatic failover, only a supervisor
    /// draws conclusions from its name, so other callers may come from anywhere. And the hardware matters only while
    /// the worker has the lease or a stray copy, because the VM ends with its lease.
    pub fn check_origin(&self, caller: VmCaller, asking: &Origin) -> Result<(), VmError> {
        let Origin { worker, host } = asking;
        let Some(other) = self.host_of(worker) else { return Ok(()) };
        let (other_route, other_machine) = parts(other);
        let (route, machine) = parts(host);
        let is_auto = self.failover.is_auto();
        let is_host = self.host.as_ref() == Some(worker);
        let has_ended = is_auto && !is_host && !self.strays.contains_key(worker);
        let is_same_host = route == other_route && (has_ended || is_same_machine(other_machine, machine));
        if is_same_host || is_auto && caller == VmCaller::Other {
            return Ok(());
        }
        let id = self.id.clone();
        let advice = if is_auto && is_host {
            // A report of the stop would now order the VM to stay stopped.
            "wait until its lease has ended".to_owned()
        } else if is_host || self.running_on.contains(worker) {
            let token = self.running_under.get(worker).copied().or(self.lease_ended.map(|end| end.token));
            let report = format!("report the stop with `{}`", report_stop_command(&id, worker, token));
            let lock = format!("vms/{id}");
            match token {
                Some(_) => report,
                // The grant has not reached the document, or the stop was reported without a quorum.
                None => format!("{report}, and the --token that `folkmoot lock show {}` prints", shell::operand(&lock)),
            }
        } else if self.pinned_to.as_ref() == Some(worker) {
            format!("run `folkmoot vm migrate {}`", shell::operand_with(&id, &shell::option("--to", worker)))
        } else {
            return Ok(());
        };
        let worker = worker.clone();
        let host = other.to_owned();
        if route == other_route {
            return Err(VmError::OtherHardware { id, worker, host, advice });
        }
        Err(VmError::Namesake { id, worker, host, advice })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refusal(mut fields: Json, known: &str, asking: &str) -> Option<String> {
        fields[ORIGIN] = json!({ "worker": "ash", "host": known });
        let asking = Origin { worker: "ash".to_owned(), host: asking.to_owned() };
        let vm = Vm::of("db", fields.as_object().unwrap(), Vec::new());
        vm.check_origin(VmCaller::Supervisor, &asking).err().map(|error| error.to_string())
    }

    #[test]
    fn hosts_differ_by_their_node_or_by_their_machine() {
        let is_refused = |known, asking| refusal(json!({ "host": "ash" }), known, asking).is_some();
        assert!(is_refused("node a on machine 1", "node a on machine 2"));
        assert!(is_refused("node a on machine 1", "node b on machine 1"));
        assert!(!is_refused("node a on machine 1", "node a on machine 1"));
        assert!(!is_refused("node a on machine 1", "node a"));
        assert!(!is_refused("node a", "node a on machine 1"));
        assert!(!is_refused("node a on machine 2", "node a on machine 1-2"));
        assert!(!is_refused("node a on machine 1-2", "node a on machine 2"));
        assert!(is_refused("node a on machine 1-2", "node a on machine 1-3"));
    }

    #[test]
    fn the_advice_names_the_token_or_the_command_that_prints_it() {
        let advice = |mut fields: Json| {
            fields["failover"] = json!("manual");
            refusal(fields, "node a", "node b").unwrap()
        };
        assert!(advice(json!({ "host": "ash", "running_under": { "ash": 7 } })).ends_with("--token 7`"));
        assert!(advice(json!({ "host": "ash", "lease_ended": { "token": 8, "renewal": 0 } })).ends_with("--token 8`"));
        assert!(advice(json!({ "host": "ash" })).contains("`folkmoot lock show vms/db`"));
    }
}
