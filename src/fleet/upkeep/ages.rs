//! Remembers the age of ops across restarts, without a wall clock. Otherwise a long time to live would never end in a
//! cluster that is restarted regularly.
//!
//! The node adds up its running time over all its incarnations. At intervals, it saves a *sample*: its vector clock and
//! this running time. An op is at least as old as the first sample that covers it. This stays true if the file is old
//! or was copied from another node.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

use folkmoot_core::clock::{Clock, Slot};
use folkmoot_core::document::{Document, EntryRef};
use folkmoot_core::engine::{Now, Replica};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use super::expiry::expiring_collections;
use super::sweep::local_age_ms;
use super::waiting::{is_voter, wait_at_most};
use super::{StateFile, UpkeepHost, records};
use crate::host::{either, locked};
use crate::{messages, tasks};

/// The time between two samples. After a restart, an op can look younger by up to twice this time.
const SAMPLE_EVERY: Duration = Duration::from_secs(300);
/// The time of the first sample after a start.
const FIRST_SAMPLE_AFTER: Duration = Duration::from_millis(500);
/// An old sample is dropped if no op then looks younger by more than 1 / `PART` of its age. So a replica has about 100
/// samples after a year.
const PART: u64 = 8;

/// Gives a lower bound for the age of any write, across restarts and without a wall clock. For that, it keeps samples
/// of how far this node's vector clock had come at points of its total running time. Times to live and retentions are
/// measured with it.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct WriteAges {
    /// The running time of all earlier incarnations.
    earlier_ms: u64,
    /// For each replica: a seq, and the total running time at which this node had it. The oldest comes first.
    notes: BTreeMap<String, Vec<(u64, u64)>>,
    /// The monotonic time from which this incarnation counts, in ms.
    #[serde(skip)]
    started_ms: u64,
    /// The clock at the last sample of this incarnation, and the replicas that have samples.
    #[serde(skip)]
    noted: (Clock, BTreeSet<Slot>),
}

/// Takes samples while the node has data whose age matters.
pub(super) async fn record_samples<H: UpkeepHost>(host: H) {
    let started = host.monotonic_now();
    let mut ages = WriteAges::decode(host.load(StateFile::Ages), host.now());
    let are_needed = |replica: &Replica| {
        let state = replica.state();
        let has_any = |collections: &[&str]| collections.iter().any(|it| state.visible_in(it).next().is_some());
        has_any(&[messages::COLLECTION, tasks::COLLECTION])
            || is_voter(replica) && has_any(&records::COLLECTIONS)
            || state.leftovers_from(Bound::Unbounded).next().is_some()
            || expiring_collections(replica).next().is_some()
    };
    loop {
        *locked(&host.upkeep_state().ages) = Arc::new(ages.clone());
        // The pause doubles after a start, so that a short run counts too.
        host.sleep(((host.monotonic_now() - started) / 2).clamp(FIRST_SAMPLE_AFTER, SAMPLE_EVERY)).await;
        let changes = (host.change_count(), host.member_change_count());
        if !host.read_replica(are_needed) {
            let changed =
                async { _ = either(host.wait_for_change(changes.0), host.wait_for_member_change(changes.1)).await };
            wait_at_most(&host, SAMPLE_EVERY, changed).await;
        }
        if host.read_replica(are_needed) {
            // The time is read under the lock, so that no op is newer than its sample.
            host.read_replica(|replica| ages.record_sample(replica, host.now()));
            if let Err(error) = host.save(StateFile::Ages, ages.encode(host.now())).await {
                tracing::warn!(error, "after a restart, documents with `ttl_delete` may stay longer");
            }
        }
    }
}

impl WriteAges {
    /// Reads what an earlier incarnation has saved. Missing or damaged samples only delay deletions.
    pub fn decode(bytes: Option<Vec<u8>>, now: Now) -> Self {
        let parse = |bytes: Vec<u8>| {
            let (body, sum) = bytes.split_last_chunk()?;
            serde_json::from_slice(body).ok().filter(|_| xxh3_64(body) == u64::from_le_bytes(*sum))
        };
        Self { started_ms: now.mono_ms(), ..bytes.and_then(parse).unwrap_or_default() }
    }

    /// The samples as JSON, and a checksum.
    pub fn encode(&self, now: Now) -> Vec<u8> {
        let saved = serde_json::json!({ "earlier_ms": self.total_ms(now), "notes": self.notes });
        let mut bytes = saved.to_string().into_bytes();
        bytes.extend(xxh3_64(&bytes).to_le_bytes());
        bytes
    }

    /// Records the vector clock of this node, with the running time.
    pub fn record_sample(&mut self, replica: &Replica, now: Now) {
        let total_ms = self.total_ms(now);
        let state = replica.state();
        let mut earlier = std::mem::take(&mut self.notes);
        let (clock, slots) = &mut self.noted;
        slots.extend(state.clock().above(clock).map(|(slot, _)| slot));
        clock.clone_from(state.clock());
        // In an old cluster, most replicas are forgotten, or have no entries left whose age could matter.
        let is_forgotten = |slot| replica.members().is_forgotten(&state.replica_table().id(slot).node);
        slots.retain(|slot| state.has_entries_of(*slot) && !is_forgotten(*slot));
        for (slot, seq) in slots.iter().map(|slot| (*slot, clock.get(*slot))) {
            let name = state.replica_table().name(slot);
            let notes = self.notes.entry(name.to_owned()).or_insert(earlier.remove(name).unwrap_or_default());
            if notes.last().is_none_or(|(last, _)| *last < seq) {
                notes.push((seq, total_ms));
            }
            thin(notes, total_ms);
        }
    }

    /// The newest write of a field is at least this old, by the samples or by its arrival in this process. No wall
    /// clock can change the result. `None` if the field has no value.
    pub fn field_age_ms(&self, replica: &Replica, document: &Document, field: &str, now: Now) -> Option<u64> {
        let entries = document.cells_of(field).flat_map(|cell| cell.live_entries());
        let noted_ms = entries.map(|entry| self.entry_age_ms(replica, &entry, now)).min().unwrap_or(0);
        Some(local_age_ms(replica, document, field, now)?.max(noted_ms))
    }

    /// An entry is at least this old.
    pub(super) fn entry_age_ms(&self, replica: &Replica, entry: &EntryRef<'_>, now: Now) -> u64 {
        let table = replica.state().replica_table();
        let marks = replica.members().forgotten();
        // A forgotten node has no samples. What it wrote before its mark is at least as old as that.
        let mark = marks.mark_of(&table.id(entry.dot.slot()).node).and_then(|number| marks.write_of_mark(number));
        let dot = mark.filter(|(at, _)| entry.at < *at).map_or(entry.dot, |(_, dot)| dot);
        let notes = self.notes.get(table.name(dot.slot()));
        let note = notes.and_then(|notes| notes.get(notes.partition_point(|(seq, _)| *seq < dot.seq())));
        note.map_or(0, |(_, at_ms)| self.total_ms(now).saturating_sub(*at_ms))
    }

    fn total_ms(&self, now: Now) -> u64 {
        self.earlier_ms.saturating_add(now.mono_ms().saturating_sub(self.started_ms))
    }
}

/// Drops old samples that lie close to their neighbours. The ops of a dropped sample get the time of the next sample,
/// so they look younger.
fn thin(notes: &mut Vec<(u64, u64)>, total_ms: u64) {
    let mut n = 1;
    while let Some([(_, before_ms), _, (_, next_ms)]) = notes.get(n - 1..n + 2) {
        if next_ms.saturating_sub(*before_ms) < total_ms.saturating_sub(*next_ms) / PART {
            notes.remove(n);
        } else {
            n += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_year_needs_few_notes_and_no_op_looks_older_than_it_is() {
        let mut notes = Vec::new();
        let step_ms = SAMPLE_EVERY.as_millis() as u64;
        let last = 105_120;
        for seq in 1..=last {
            notes.push((seq, seq * step_ms));
            thin(&mut notes, seq * step_ms);
        }
        assert!(notes.len() < 150, "{}", notes.len());
        for seq in 1..=last {
            let (noted, _) = notes[notes.partition_point(|(noted, _)| *noted < seq)];
            assert!(noted >= seq && noted - seq <= (last - seq) / PART, "{seq}: {noted}");
        }
    }
}
