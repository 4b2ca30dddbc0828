//! Detects repeats of *numbered writes*: a client gets a ticket from this node, and gives each write a sequence number
//! instead of an idempotency key. The rules are in [`folkmoot_fleet::repeats`]. This module issues the tickets, and
//! prepares the node for such a write.

use std::time::Duration;

use folkmoot_core::clock::HybridTime;
use folkmoot_core::engine::Replica;
use folkmoot_fleet::Host;
use folkmoot_fleet::repeats::{Admission, ClientRetention, NumberedWrite, Refusal, Ticket, plan_expiry};

use super::KeyRetention;
use crate::data::DataNode;
use crate::data::write::WriteError;

/// The nodes remember one client for this many idempotency keys. By default, 50,000 records take about 20 MB.
const KEYS_PER_CLIENT: usize = 10;
/// With fewer records, the clients of a small fleet would keep replacing each other.
const CLIENTS_MIN: usize = 100;
/// A request with a ticket from before the start asks the members for clock reports this often, for 2 s in total.
const ASKS_MAX: usize = 4;
const ASK_EVERY: Duration = Duration::from_millis(500);

/// Returns a ticket with which a client can number its writes to this node.
pub fn issue_ticket(node: &DataNode, previous: Option<Ticket>) -> Ticket {
    Ticket::issue(&node.inner.replica.read(), previous, rand::random(), node.now())
}

pub(super) fn admit(node: &DataNode, replica: &Replica, write: &NumberedWrite) -> Result<Admission, Refusal> {
    write.admit(replica, millis(node.inner.started.elapsed()), node.now())
}

/// Waits a moment for the members if this node has restarted. Makes room if the client is new.
pub(super) async fn prepare(node: &DataNode, write: &NumberedWrite) -> Result<(), WriteError> {
    let admission = || admit(node, &node.inner.replica.read(), write);
    let is_decided = || admission() != Err(Refusal::CatchingUp);
    for _ in 0..ASKS_MAX {
        if is_decided() {
            break;
        }
        node.inner.with_replica(|replica, now| replica.request_clock_reports(HybridTime::from_ms(now.wall_ms), now))?;
        node.inner.wait_until(ASK_EVERY, is_decided).await;
    }
    let is_of_new_client = write.is_of_new_client(&node.inner.replica.read());
    if is_of_new_client && admission() == Ok(Admission::New) {
        let KeyRetention { age, keys_max } = node.state.idempotency.retention;
        let retention =
            ClientRetention { clients_max: (keys_max / KEYS_PER_CLIENT).max(CLIENTS_MIN), idle_ms: millis(age) };
        node.write_with(|replica| plan_expiry(replica, retention, node.now()))?;
    }
    Ok(())
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}
