//! Limits the number of records with which the cluster recognizes repeated writes, by deleting those of the oldest
//! clients.
//!
//! The id of a client contains the time at which it was issued. The *horizon*, in the document `repeats/horizon`, is
//! the newest such time among all deleted records. A client whose id is not newer must get a new one. So a deletion is
//! safe at any time, and a wrong clock can do no harm. Only a new client makes a node delete records, so there is no
//! timer.

use folkmoot_core::document::{Address, Document, Write};
use folkmoot_core::engine::{Mutant, Now, Replica};
use serde_json::json;

use super::COLLECTION;
use super::record::{LAST, RECORDS, fields_of, highest, issued_ms_of};

const HORIZON: &str = "repeats/horizon";
/// One new client deletes at most this many records. That holds the replica's lock for about a millisecond.
const DELETIONS_MAX: usize = 128;

/// The limits on the records that recognize repeated writes: how many clients the cluster remembers, and for how long.
#[derive(Clone, Copy, Debug)]
pub struct ClientRetention {
    /// With this many records, a new client replaces the one with the oldest id.
    pub clients_max: usize,
    /// Below that limit, a record stays for at least this long after its last write.
    pub idle_ms: u64,
}

/// The number of clients that this node remembers.
pub fn client_count(replica: &Replica) -> usize {
    let documents = replica.state().collections().find(|(name, _)| *name == COLLECTION).map_or(0, |(_, count)| count);
    documents.saturating_sub(usize::from(replica.state().is_visible(HORIZON)))
}

/// Plans the transaction that makes room for a new client. It is empty if no record has to go.
pub fn plan_expiry(replica: &Replica, retention: ClientRetention, now: Now) -> Vec<(Address, Write)> {
    let planted = |mutant| replica.config().hooks.planted(mutant);
    let surplus = (client_count(replica) + 1).saturating_sub(retention.clients_max);
    let surplus = if planted(Mutant::ClientsPileUp) { 0 } else { surplus };
    let synced = replica.membership().synced_until(now);
    let is_idle = |record: &Document| {
        synced
            .and_then(|then| replica.arrival_times().age_ms(record, LAST, then))
            .is_some_and(|age| age >= retention.idle_ms)
    };
    // Stop at the first active client, because the horizon would end its id too.
    let oldest = replica.state().visible(RECORDS, None).take(DELETIONS_MAX).enumerate();
    let expired = oldest.take_while(|(index, (_, record))| *index < surplus || is_idle(record));
    let mut writes: Vec<_> =
        expired.filter_map(|(_, (name, _))| Some((Address::parse(name).ok()?, Write::Delete))).collect();
    let newest_ms = writes.iter().filter_map(|(address, _)| issued_ms_of(address.as_str())).max();
    if let (Some(newest_ms), Ok(address)) = (newest_ms, Address::parse(HORIZON))
        && !planted(Mutant::HorizonStays)
    {
        // The serial number makes each batch carry the horizon, even an unchanged one. Otherwise a node could apply
        // these deletions before the batch that raised the horizon.
        let (old_ms, serial) = read(replica);
        writes.push((address, Write::Put(fields_of(json!([old_ms.max(newest_ms), serial.wrapping_add(1)])))));
    }
    writes
}

/// The ids up to this time have expired.
pub(super) fn horizon_ms(replica: &Replica) -> u64 {
    read(replica).0
}

/// The time in a new id. A wrong clock may have moved the horizon into the future.
pub(super) fn issue_ms(replica: &Replica, now: Now) -> u64 {
    now.wall_ms.max(horizon_ms(replica).saturating_add(1))
}

fn read(replica: &Replica) -> (u64, u64) {
    replica.state().document(HORIZON).and_then(highest).map_or((0, 0), |(value, _)| value)
}
