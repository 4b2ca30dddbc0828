//! Keeps two hosts with the same worker name from acting as one worker for a VM.
//!
//! A worker may do things that others may not. With manual failover it starts the VM again when its own lease has
//! ended, and a new supervisor reports the stop of an earlier run if it finds no process of it. Both are safe only on
//! the host that ran the VM. So the decision that grants a VM also records where the request came from.
//!
//! A request from the node's own host comes from that node, and any other from its IP address. Both outlast a reboot,
//! and both differ between cloned hosts, which often share their host name and their machine id.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value as Json, json};

use super::{Vm, VmCaller, VmError};

/// The decided field with the [`Origin`] of the last grant.
pub(super) const ORIGIN: &str = "granted_to";
/// The field that keeps the host of each run until its stop is reported, which can be after the next grant.
pub(super) const RUNNING_FROM: &str = "running_from";

/// A worker, and the host from which it has asked for a VM.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Origin {
    /// The name of the worker.
    pub worker: String,
    /// `node ID` for the host of a node, or `address IP` for a host that uses the node of another.
    pub host: String,
}

/// The decided field with this origin, or with none.
pub(super) fn origin_field(origin: Option<&Origin>) -> (String, Option<Json>) {
    (ORIGIN.to_owned(), origin.map(|origin| json!(origin)))
}

pub(super) fn hosts_in(map: Map<String, Json>) -> BTreeMap<String, String> {
    map.into_iter().filter_map(|(worker, host)| Some((worker, host.as_str()?.to_owned()))).collect()
}

impl Vm {
    /// The host that has got the VM last under this worker name, if that still matters.
    pub fn host_of(&self, worker: &str) -> Option<&str> {
        let granted = self.origin.as_ref().filter(|origin| origin.worker == worker).map(|origin| &origin.host);
        granted.or(self.running_from.get(worker)).map(String::as_str)
    }

    /// Fails if the VM belongs to another host with the same worker name. With automatic failover, only a supervisor
    /// draws conclusions from its name, so other callers may come from anywhere.
    pub fn check_origin(&self, caller: VmCaller, asking: &Origin) -> Result<(), VmError> {
        let Origin { worker, host } = asking;
        let Some(other) = self.host_of(worker).filter(|known| known != host) else { return Ok(()) };
        if self.failover.is_auto() && caller == VmCaller::Other {
            return Ok(());
        }
        let id = self.id.clone();
        let advice = if self.host.as_ref() == Some(worker) || self.running_on.contains(worker) {
            let token = self.running_under.get(worker).map_or_else(|| "TOKEN".to_owned(), u64::to_string);
            format!("report the stop with `folkmoot vm stop {id} --worker {worker} --token {token}`")
        } else if self.pinned_to.as_ref() == Some(worker) {
            format!("run `folkmoot vm migrate {id} --to {worker}`")
        } else {
            return Ok(());
        };
        Err(VmError::Namesake { id, worker: worker.clone(), host: other.to_owned(), advice })
    }
}
