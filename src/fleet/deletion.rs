//! Asks the voters before a built-in document with decided fields is deleted.
//!
//! The voters keep their decisions under the name of the document, so these would apply to the next document with that
//! name. A user's document [owns](folkmoot_core::engine::consensus::owners) its decisions. That does not work here,
//! because both sides of a partition can create the same task or VM, and must share the decisions about it. So one last
//! decision comes first, which the voters order with all claims and reports:
//!
//! | document | its last decision |
//! |---|---|
//! | a task | ends its retention. An unfinished task is cancelled, and its worker loses the lock |
//! | a VM | ends its orders, and says that nobody may start this VM any more. It fails while a worker has the lock |
//! | the record of a job, or a capacity | empties it |
//!
//! The lock's fencing token stays. If the deletion fails after the decision, its repeat needs no further decision.

use folkmoot_core::document::Address;
use folkmoot_core::engine::paxos::Decision;

use crate::deciding::{DecideError, decide};
use crate::host::{Host, read_fields};
use crate::tasks::{self, foreign_fields, retention};
use crate::{capacity, runs, vms};

/// True if the deletion of this document may need a decision.
pub fn may_need_decision(address: &Address) -> bool {
    match address.collection() {
        tasks::COLLECTION => tasks::is_task(address.id()),
        collection => [vms::COLLECTION, runs::COLLECTION, capacity::COLLECTION].contains(&collection),
    }
}

/// The decision that must come before the deletion of the document, or `None` if it can be deleted now.
pub fn plan<H: Host>(host: &H, address: &Address) -> Option<Decision> {
    if !may_need_decision(address) {
        return None;
    }
    let (fields, _) = read_fields(host, address)?;
    let clear = |field: &str| {
        let tests = vec![(field.to_owned(), Some(fields.get(field)?.clone()))];
        Some(Decision { tests, set: vec![(field.to_owned(), None)], ..Decision::default() })
    };
    match address.collection() {
        tasks::COLLECTION => {
            let task = host.read_replica(|replica| foreign_fields::read(replica, address.id(), &fields, Vec::new()));
            retention::last_decision(host, &task)
        }
        vms::COLLECTION => vms::last_decision(host, address, &fields),
        runs::COLLECTION => clear(runs::FIELD),
        _ => clear(capacity::ESCROW),
    }
}

/// Proposes the decision of [`plan`]. Returns false if the document has changed meanwhile, so that it needs a new plan.
pub async fn propose<H: Host>(host: &H, address: &Address, decision: Decision) -> Result<bool, DecideError> {
    let mut decided = decide(host, host.new_request_id(), address, &decision).await;
    if let Err(DecideError::Held { token, .. }) = decided
        && address.collection() == tasks::COLLECTION
    {
        let releasing = Decision { token: Some(token), release: true, ..decision };
        decided = decide(host, host.new_request_id(), address, &releasing).await;
    }
    match decided {
        Ok(_) => Ok(true),
        Err(DecideError::Differs { .. } | DecideError::NotHolder { .. } | DecideError::NotFound(_)) => Ok(false),
        Err(error) => Err(error),
    }
}
