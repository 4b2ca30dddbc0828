//! Decides which attempts and leases a partition may have harmed, and writes their [records](super::findings).
//!
//! No clock decides whether a task ran twice. Two attempts have the same number only if neither knew of the other, and
//! the voters take a lease back only from a worker that they have not heard.

use folkmoot_base::attempts::{ATTEMPTS, Attempt, Outcome};
use folkmoot_core::clock::NodeId;
use folkmoot_core::crdt::{Value, map};
use folkmoot_core::document::address::collection_of;
use folkmoot_core::document::collections::{self, PARTITION_FINDINGS};
use folkmoot_core::document::view::EXISTENCE_KEY;
use folkmoot_core::document::{Address, CellKey, CellRef, Document, Write};
use folkmoot_core::engine::members::gate::LEVEL_OF_0_6;
use folkmoot_core::engine::partition::{COLLECTION as REPORTS, FIELD};
use folkmoot_core::engine::paxos::Lock;
use folkmoot_core::engine::paxos::lock::{DRIFT, LEASE_MS_MAX, LockChange};
use folkmoot_core::engine::paxos::{QuorumReply, QuorumRequest};
use folkmoot_core::engine::{Liveness, Now, Replica};
use serde_json::{Map, json};
use xxhash_rust::xxh3::xxh3_64;

use super::findings::{FindingKind, LostLease, Record};
use crate::host::Host;
use crate::tasks::attempts::unrecorded_loss;
use crate::tasks::offline::OFFLINE_AFTER;
use crate::tasks::{self, Task};
use crate::vms;

/// The id of a record begins with this many bytes of the name of its task, VM or lock.
const NAME_BYTES_KEPT: usize = 480;
/// A request that is checked now may reach the engine this much later, and then take a lock over.
const REQUEST_DELAY_US: u64 = 200_000;

/// False if no partition can have harmed this task.
pub fn is_remarkable(task: &Task) -> bool {
    task.attempts.iter().any(is_suspect) || unrecorded_loss(task).is_some()
}

fn is_suspect(attempt: &Attempt) -> bool {
    attempt.offline || attempt.lease_lost || attempt.overruled || attempt.of_other_task
}

/// Brings the records of a task up to date. The task may be deleted.
pub fn record_task<H: Host>(host: &H, id: &str) {
    let name = format!("{}/{id}", tasks::COLLECTION);
    let writes = |replica: &Replica| writes_for_task(replica, &name, host.now());
    if !host.read_replica(writes).is_empty()
        && let Err(error) = host.write_with(writes)
    {
        tracing::warn!(task = id, %error, "the report of a partition may lack this task");
    }
}

fn writes_for_task(replica: &Replica, name: &str, now: Now) -> Vec<(Address, Write)> {
    let Some(document) = replica.state().document(name) else { return Vec::new() };
    let records = match replica.view(name) {
        Some(view) => {
            let creations = document.cell(EXISTENCE_KEY).map_or(0, |cell| cell.live_entries().count());
            records_of_task(name, &Task::of("", &view.fields, Vec::new()), creations > 1)
        }
        None => saved_successes(document).map(|attempt| lost_to_deletion(name, &attempt)).collect(),
    };
    records.into_iter().filter_map(|record| write_for_attempt(replica, record, now)).collect()
}

/// One record for each suspect attempt. Its `kinds` are empty if the attempt has come to no harm.
fn records_of_task(name: &str, task: &Task, is_created_twice: bool) -> Vec<Record> {
    // If both sides have created the task, they meant the same work.
    let is_own = |attempt: &Attempt| is_created_twice || !attempt.of_other_task;
    let has_run = |attempt: &&Attempt| attempt.started_ms.is_some() && attempt.outcome != Outcome::GivenBack;
    let mut records = Vec::new();
    for attempt in task.attempts.iter().filter(|it| is_suspect(it) && it.started_ms.is_some()) {
        if !is_own(attempt) {
            records.extend((attempt.outcome == Outcome::Done).then(|| lost_to_deletion(name, attempt)));
            continue;
        }
        let others = task.attempts.iter().filter(has_run).filter(|other| other.id != attempt.id && is_own(other));
        let is_last = others.clone().all(|other| (other.round, other.number) < (attempt.round, attempt.number));
        let is_rival = |other: &&Attempt| is_duplicated_by(attempt, other) || is_restarted_by(attempt, other);
        let rivals = Vec::from_iter(others.filter(is_rival).map(without_result));
        let is_restart = !rivals.is_empty() && !rivals.iter().any(|rival| is_duplicated_by(attempt, rival));
        let kinds = [
            (FindingKind::RanTwice, !rivals.is_empty()),
            (FindingKind::LostLease, attempt.outcome == Outcome::Lost && !attempt.offline && is_last),
            (FindingKind::Overruled, attempt.overruled || rivals.iter().any(|rival| rival.overruled)),
            (FindingKind::InputLost, attempt.input_lost),
        ];
        let kinds = kinds.into_iter().filter_map(|(kind, holds)| holds.then_some(kind)).collect();
        records.push(Record { kinds, rivals, ..record_of(name, without_result(attempt), is_restart) });
    }
    records
}

/// True if `other` began without knowing how `attempt` would end.
fn is_duplicated_by(attempt: &Attempt, other: &Attempt) -> bool {
    if other.round != attempt.round || attempt.outcome == Outcome::GivenBack {
        return false;
    }
    if other.number == attempt.number {
        return attempt.offline;
    }
    // A node without a quorum begins a further attempt only if it has seen the last one end.
    if other.number < attempt.number || other.offline || !attempt.lease_lost {
        return false;
    }
    match attempt.outcome {
        Outcome::Done | Outcome::Running => true,
        // The node of an offline attempt has heard the worker until it died.
        Outcome::Lost => !attempt.offline,
        Outcome::Failed => attempt.details.is_final,
        Outcome::GivenBack | Outcome::Cancelled => false,
    }
}

/// True if `other` began because the worker of `attempt` was lost.
fn is_restarted_by(attempt: &Attempt, other: &Attempt) -> bool {
    let is_lost = attempt.lease_lost && matches!(attempt.outcome, Outcome::Lost | Outcome::Done);
    is_lost && other.round == attempt.round && other.number > attempt.number
}

fn without_result(attempt: &Attempt) -> Attempt {
    Attempt { result: None, ..attempt.clone() }
}

fn lost_to_deletion(name: &str, attempt: &Attempt) -> Record {
    Record { kinds: [FindingKind::LostToDeletion].into(), ..record_of(name, attempt.clone(), false) }
}

fn record_of(name: &str, attempt: Attempt, is_restart: bool) -> Record {
    let started_ms = attempt.started_ms.unwrap_or_default();
    let ended_ms = attempt.ended_ms.unwrap_or(started_ms);
    let (from_ms, until_ms) = if attempt.offline && !is_restart {
        // Its node had been without a quorum for a while. The middle of that time is far from both edges.
        let middle_ms = started_ms.saturating_sub(OFFLINE_AFTER.as_millis() as u64 / 2);
        (middle_ms, middle_ms)
    } else if attempt.outcome == Outcome::Lost {
        // The voters wait for one lease, or for two if they have had no quorum themselves.
        let renewed_ms = ended_ms.saturating_sub(attempt.details.lease_ms.saturating_mul(2));
        (renewed_ms.max(started_ms).min(ended_ms), ended_ms)
    } else {
        (started_ms, ended_ms)
    };
    Record { name: name.to_owned(), from_ms, until_ms, is_restart, attempt: Some(attempt), ..Record::default() }
}

/// The provisional successes that have outlived the deletion of their task.
fn saved_successes(deleted: &Document) -> impl Iterator<Item = Attempt> {
    let attempt = |cell: CellRef<'_>| {
        let (_, key) = map::decode_key(CellKey::decode(cell.key)?.sub)?;
        let value = Value::decode(cell.live_entries().next()?.value?).ok()?;
        Attempt::of_entry(key, &value.into_json())
    };
    deleted.cells_of(ATTEMPTS).filter_map(attempt).filter(|it| it.provisional && it.outcome == Outcome::Done)
}

/// The write that stores or removes the record of an attempt, unless that changes nothing.
fn write_for_attempt(replica: &Replica, record: Record, now: Now) -> Option<(Address, Write)> {
    let attempt = record.attempt.as_ref()?;
    let address = address_of(&record.name, &attempt.id)?;
    let Some(stored) = Record::read(replica, address.as_str()) else {
        if record.kinds.is_empty() {
            return None;
        }
        let mut members = replica.members().present_entries();
        let node = members.find(|(_, member)| attempt.host.as_ref() == Some(&member.name)).map(|(node, _)| *node);
        let is_wanted = attempt.offline || attempt.provisional || may_be_partitioned(replica, None, now);
        return is_wanted.then(|| (address, put(&at_node(replica, node, record))));
    };
    if record.kinds.is_empty() {
        return Some((address, Write::Delete));
    }
    let record = updated(stored.clone(), record);
    (json!(record) != json!(stored)).then(|| (address, put(&record)))
}

/// Keeps what the task no longer shows. A late report replaces the time at which the lease was lost, a settlement drops
/// the result, and a deletion all other attempts.
fn updated(stored: Record, mut record: Record) -> Record {
    if record.kinds.contains(&FindingKind::LostToDeletion) {
        record.kinds.extend(stored.kinds.into_iter().filter(|kind| *kind != FindingKind::LostLease));
        record.rivals = stored.rivals;
        record.is_restart = stored.is_restart;
        if let Some((attempt, earlier)) = record.attempt.as_mut().zip(stored.attempt) {
            attempt.result = attempt.result.take().or(earlier.result);
            attempt.lease_lost |= earlier.lease_lost;
        }
    }
    let Record { node, from_ms, until_ms, node_ahead_ms, .. } = stored;
    Record { node, from_ms, until_ms, node_ahead_ms, ..record }
}

fn at_node(replica: &Replica, node: Option<NodeId>, record: Record) -> Record {
    let node_ahead_ms = node.map_or(0, |node| replica.clock_reports().clock_ahead_ms(&node));
    Record { node: node.map(|node| node.to_string()), node_ahead_ms, ..record }
}

/// False if no partition explains a lease that ends now, so that crashed workers leave no records in a healthy cluster.
/// `node` has served the holder, if that is known.
pub fn may_be_partitioned(replica: &Replica, node: Option<NodeId>, now: Now) -> bool {
    let is_away = |node: NodeId| replica.membership().liveness(&node) != Liveness::Alive;
    let is_recent = |report: &Document| replica.arrival_times().age_ms(report, FIELD, now) < Some(LEASE_MS_MAX);
    node.map_or_else(|| replica.members().present().any(is_away), is_away)
        || replica.partitions().has_unreported()
        || replica.state().visible_in(REPORTS).any(|(_, report)| is_recent(report))
}

/// The VMs and locks whose leases this voter has seen begin and run out, and that still need a record.
pub fn unrecorded_leases(replica: &Replica, now: Now, limit: usize) -> Vec<String> {
    let timers = replica.consensus().lease_timers();
    let kept_us = replica.config().limits.departed_ms.saturating_mul(1_000);
    let is_unrecorded = |name: &&str| {
        let Some(register) = replica.consensus().acceptor().document_register(name) else { return false };
        timers.remaining_ms(name, &register.lock, now.mono_us).is_some()
            && timers.expired(name, now.mono_us.saturating_sub(kept_us)).is_none()
            && write_for_lease(replica, name, &register.lock, now).is_some()
    };
    let expired = timers.all_expired("", now.mono_us).filter(|name| is_of_user(name));
    expired.filter(is_unrecorded).take(limit).map(str::to_owned).collect()
}

/// Records the lease of a VM or a lock if it has run out. Call this before a takeover too, which leaves no trace of it.
pub async fn record_lost_lease<H: Host>(host: &H, name: &str) {
    let may_need_record = |replica: &Replica| {
        let now = host.now();
        let soon_us = now.mono_us + REQUEST_DELAY_US;
        let Some(expired) = replica.consensus().lease_timers().expired(name, soon_us) else { return false };
        unused_address(replica, name, expired.token).is_some()
            && replica.membership().has_quorum()
            && may_be_partitioned(replica, None, now)
    };
    if !is_of_user(name) || !host.read_replica(may_need_record) {
        return;
    }
    // This node may have missed a renewal or a release.
    let Ok(QuorumReply::Lock(verdict)) = host.propose(name, QuorumRequest::Lock(LockChange::Read)).await else {
        return;
    };
    let write = host.read_replica(|replica| write_for_lease(replica, name, verdict.lock(), host.now()));
    if let Some(write) = write
        && let Err(error) = host.write_with(|_| vec![write])
    {
        tracing::debug!(lock = name, %error, "the lost lease is not recorded");
    }
}

/// False for a task, whose attempts say more, and for the locks that the nodes take for themselves.
fn is_of_user(name: &str) -> bool {
    let collection = collection_of(name);
    let has_own_decisions = collections::CollectionProperty::OwnDecisions.holds_for(collection);
    collection == vms::COLLECTION || !has_own_decisions || collection == name
}

fn write_for_lease(replica: &Replica, name: &str, lock: &Lock, now: Now) -> Option<(Address, Write)> {
    let timers = replica.consensus().lease_timers();
    let held = lock.held.as_ref().filter(|held| !held.unclaimed)?;
    // The lease has run out a little before others may take it over.
    let margin_us = held.lease_ms / DRIFT * 1_000;
    if timers.expired(name, now.mono_us + margin_us) != Some(held.as_expired(lock.token)) {
        return None;
    }
    let address = unused_address(replica, name, lock.token)?;
    let node = lock.handover.holder_nodes.last().copied();
    let until_ms = now.wall_ms.saturating_sub(now.mono_us.saturating_sub(timers.takeable_us(name)?) / 1_000);
    let record = Record {
        name: name.to_owned(),
        kinds: [FindingKind::LostLease].into(),
        from_ms: until_ms.saturating_sub(held.takeover_wait_us() / 1_000),
        until_ms,
        lease: Some(LostLease { holder: held.holder.clone(), token: lock.token }),
        ..Record::default()
    };
    may_be_partitioned(replica, node, now).then(|| (address, put(&at_node(replica, node, record))))
}

/// The address for the record of a lease, unless it exists, or members of version 0.5 may run.
fn unused_address(replica: &Replica, name: &str, token: u64) -> Option<Address> {
    let address = address_of(name, &token.to_string())?;
    (replica.members().is_gate_open(LEVEL_OF_0_6) && !replica.state().is_visible(address.as_str())).then_some(address)
}

fn address_of(name: &str, key: &str) -> Option<Address> {
    let hash = xxh3_64(format!("{name}\n{key}").as_bytes());
    let start = &name[..name.floor_char_boundary(NAME_BYTES_KEPT)];
    Address::new(PARTITION_FINDINGS, &format!("{start} {hash:016x}")).ok()
}

fn put(record: &Record) -> Write {
    Write::Put(Map::from_iter([(FIELD.to_owned(), json!(record))]))
}

#[cfg(test)]
mod tests {
    use FindingKind::{InputLost, LostLease, LostToDeletion, Overruled, RanTwice};
    use serde_json::Value as Json;

    use super::*;

    /// The kinds of a task whose result is that of the attempt `won`. Each entry is its key, its number and its flags.
    fn kinds(entries: &[(&str, u32, &str)], is_created_twice: bool) -> Vec<FindingKind> {
        let entry = |(key, number, flags): &(&str, u32, &str)| {
            let mut entry = json!({ "number": number, "started_ms": 1 });
            for flag in flags.split_whitespace() {
                entry[flag] = if ["round", "task_ms"].contains(&flag) { json!(1) } else { json!(true) };
            }
            ((*key).to_owned(), entry)
        };
        let fields =
            json!({ "state": "done", "attempt_id": "won", ATTEMPTS: Json::from_iter(entries.iter().map(entry)) });
        let task = Task::of("t", fields.as_object().unwrap(), Vec::new());
        let kinds = records_of_task("tasks/t", &task, is_created_twice).into_iter().flat_map(|record| record.kinds);
        std::collections::BTreeSet::from_iter(kinds).into_iter().collect()
    }

    #[test]
    fn a_task_ran_twice_if_it_ran_on_both_sides_or_its_worker_was_lost() {
        let check = |first, second, expected: &[FindingKind]| assert_eq!(kinds(&[first, second], false), expected);
        check(("a.lost", 1, "lease_lost"), ("won.done", 2, ""), &[RanTwice]);
        check(("a.done", 1, "lease_lost"), ("won.done", 2, ""), &[RanTwice, Overruled]);
        check(("a.failed", 1, "lease_lost is_final"), ("won.done", 2, ""), &[RanTwice]);
        check(("a.done", 1, "offline"), ("won.done", 1, ""), &[RanTwice, Overruled]);
        check(("a.done", 1, ""), ("won.done", 1, "offline"), &[RanTwice, Overruled]);
        check(("a.lost", 1, "offline lease_lost"), ("won.done", 1, "offline"), &[RanTwice]);
        check(("a.lost", 1, "lease_lost"), ("won.done", 2, "offline"), &[RanTwice]);
        check(("a.lost", 1, "offline lease_lost"), ("won.done", 2, ""), &[RanTwice]);
    }

    #[test]
    fn a_retry_and_a_task_that_was_given_back_are_no_findings() {
        let check = |first, second| assert_eq!(kinds(&[first, second], false), [], "{first:?} {second:?}");
        check(("a.failed", 1, ""), ("won.done", 2, ""));
        check(("a.failed", 1, "lease_lost"), ("won.done", 2, ""));
        check(("a.failed", 1, "offline"), ("won.done", 2, "offline"));
        check(("a.given_back", 1, "lease_lost"), ("won.done", 2, ""));
        check(("a.given_back", 1, "offline"), ("won.done", 1, ""));
        check(("a.given_back", 1, ""), ("won.done", 1, "offline"));
        check(("a.failed", 1, "offline"), ("won.done", 1, "round"));
    }

    #[test]
    fn a_lost_lease_and_a_lost_input_are_findings_without_a_second_attempt() {
        assert_eq!(kinds(&[("a.lost", 1, "lease_lost")], false), [LostLease]);
        assert_eq!(kinds(&[("won.done", 1, "lease_lost")], false), []);
        assert_eq!(kinds(&[("won.done", 1, "offline input_lost")], false), [InputLost]);
    }

    #[test]
    fn the_success_of_another_task_is_lost_to_its_deletion_unless_both_sides_created_the_task() {
        let entries = [("a.done", 1, "offline task_ms"), ("won.done", 1, "")];
        assert_eq!(kinds(&entries, false), [LostToDeletion]);
        assert_eq!(kinds(&entries, true), [RanTwice, Overruled]);
    }
}
