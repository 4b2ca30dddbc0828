//! Models of ballots and locks. They use the same types as a node. Where possible, they try every order of messages,
//! losses, repetitions and crashes. Each broken variant of a model must fail.

mod consensus;
mod fence;
mod leases;
mod reconfiguration;
mod restarts;
mod sweep;
mod walk;

use folkmoot_core::clock::{Incarnation, NodeId, ReplicaId};
use folkmoot_core::engine::paxos::{ChangeResult, RegisterChange, StoreId, Voter};

/// Adds a name to the list, if it is not there yet. `None` lets the voters accept the list again, unchanged.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Add(Option<u8>);

impl RegisterChange for Add {
    type Verdict = Vec<u8>;

    fn apply(&self, current: Option<&[u8]>) -> ChangeResult<Vec<u8>> {
        let mut list = current.unwrap_or_default().to_vec();
        match self.0 {
            Some(name) if !list.contains(&name) => list.push(name),
            None if current.is_some() => {}
            _ => return ChangeResult::Keep(list),
        }
        ChangeResult::Write(list.clone(), list)
    }
}

fn voter(n: u8) -> Voter {
    Voter { node: NodeId([n; 32]), store: StoreId([n; 16]) }
}

/// The id of a proposer.
fn by(n: u8) -> ReplicaId {
    ReplicaId { node: NodeId([100 + n; 32]), incarnation: Incarnation([n; 16]) }
}
