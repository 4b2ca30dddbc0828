//! Keeps a list of the locks whose [warning](crate::engine::paxos::Warning) this node has seen, and decides when the
//! node checks whether the missing writes have arrived. The check itself is in `session/warnings.rs`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::Consensus;
use crate::engine::Now;
use crate::engine::paxos::handover::SeenWarning;
use crate::engine::paxos::request::DOCUMENT_REGISTER_PREFIX;
use crate::engine::paxos::{Lock, Tenure};

/// The voters keep at most this many unused locks for their warnings. A lock that is dropped from the watch returns
/// with its next use.
const WATCHED_MAX: usize = 16_384;
/// The most warnings that one tick checks. A check can visit all members.
const CHECKED_AT_ONCE: usize = 16;
/// Each voter waits this much longer than the one before until its first check, in ms.
const STAGGER_MS: u64 = 300;
/// The pause between two checks is a quarter of the time for which the warning has been watched, within these limits.
const PAUSE_MS_MIN: u64 = 100;
const PAUSE_MS_MAX: u64 = 60_000;

/// The locks with a warning that this node has seen, each with the time of its next check.
#[derive(Debug, Default)]
pub(super) struct WarningWatch {
    by_name: BTreeMap<Arc<str>, WatchedWarning>,
    by_time: BTreeSet<(u64, Arc<str>)>,
}

/// The warning of one lock, with the monotonic times at which this node first saw it and checks it next, in ms.
#[derive(Debug)]
struct WatchedWarning {
    seen: SeenWarning,
    since_ms: u64,
    due_ms: u64,
}

impl WarningWatch {
    /// Call this with each answer of the voters about a lock.
    pub fn on_decided(&mut self, name: &str, lock: &Lock, now: Now) {
        self.record(name, lock, Some(now.mono_ms()), now.mono_ms(), now);
    }

    /// The time of the next check, in µs.
    pub fn due_us(&self) -> u64 {
        self.by_time.first().map_or(u64::MAX, |(due_ms, _)| due_ms.saturating_mul(1_000))
    }

    /// The number of locks with a warning.
    pub fn count(&self) -> usize {
        self.by_name.len()
    }

    pub fn forget(&mut self, name: &str) {
        self.remove(name);
    }

    fn record(&mut self, name: &str, lock: &Lock, decided_ms: Option<u64>, due_ms: u64, now: Now) {
        let earlier = self.remove(name);
        let Some(warning) = lock.handover.warning.clone() else { return };
        let seen = SeenWarning { tenure: Tenure::of(lock), warning, writes: lock.handover.writes.clone(), decided_ms };
        let watched = match earlier.filter(|it| it.seen.tenure == seen.tenure && it.seen.warning == seen.warning) {
            Some(earlier) if earlier.seen.decided_ms.is_some() || decided_ms.is_none() => {
                WatchedWarning { seen: SeenWarning { decided_ms: earlier.seen.decided_ms, ..seen }, ..earlier }
            }
            _ => WatchedWarning { seen, since_ms: now.mono_ms(), due_ms },
        };
        if self.by_name.len() >= WATCHED_MAX
            && let Some((_, least_urgent)) = self.by_time.pop_last()
        {
            self.by_name.remove(&least_urgent);
        }
        self.insert(name.into(), watched);
    }

    fn insert(&mut self, name: Arc<str>, watched: WatchedWarning) {
        self.by_time.insert((watched.due_ms, name.clone()));
        self.by_name.insert(name, watched);
    }

    fn remove(&mut self, name: &str) -> Option<WatchedWarning> {
        let (name, watched) = self.by_name.remove_entry(name)?;
        self.by_time.remove(&(watched.due_ms, name));
        Some(watched)
    }
}

impl Consensus {
    /// Call this with each lock that this voter has accepted.
    pub(super) fn watch_accepted_warning(&mut self, name: &str, lock: &Lock, now: Now) {
        if lock.handover.warning.is_none() {
            return self.warnings.forget(name);
        }
        let turn = 1 + self.position(&self.id.node).unwrap_or_default() as u64;
        self.warnings.record(name, lock, None, now.mono_ms() + STAGGER_MS * turn, now);
    }

    /// The warnings to check now. Plans their next checks.
    pub(in crate::engine) fn warnings_due(&mut self, now: Now) -> Vec<(Arc<str>, SeenWarning)> {
        let due = self.warnings.by_time.iter().take_while(|(due_ms, _)| *due_ms <= now.mono_ms());
        let names = Vec::from_iter(due.take(CHECKED_AT_ONCE).map(|(_, name)| name.clone()));
        let mut checked = Vec::new();
        for name in names {
            let Some(mut watched) = self.warnings.remove(&name) else { continue };
            let age_ms = now.mono_ms().saturating_sub(watched.since_ms);
            let pause_ms = (age_ms / 4).clamp(PAUSE_MS_MIN, PAUSE_MS_MAX);
            // Round the time, so that an idle node wakes once for many old warnings.
            watched.due_ms = (now.mono_ms() + pause_ms).next_multiple_of(pause_ms.next_power_of_two() / 4);
            // On a slow link, the requests of several checks must not pile up in front of the holder's.
            let running = self.running.get(format!("{DOCUMENT_REGISTER_PREFIX}{name}").as_str());
            if running.is_none_or(|running| running.queue.is_empty()) {
                checked.push((name.clone(), watched.seen.clone()));
            }
            self.warnings.insert(name, watched);
        }
        checked
    }
}
