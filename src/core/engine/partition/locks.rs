//! Finds the locks that got a new holder during a partition, from a voter's tokens before and after it.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::PartitionContext;
use super::observation::{Moved, NAMES_MAX};

/// The maximum number of locks in a snapshot. It is enough for a large fleet. Each lock takes 100 bytes.
const TOKENS_MAX: usize = 4_096;
/// The maximum number of snapshots. Together they take 1.6 MB.
const SNAPSHOTS_MAX: usize = 4;
/// A node notices a loss within this time, in ms. A later snapshot was taken for another loss.
const NOTICE_MS: u64 = 7_000;

type Tokens = BTreeMap<Arc<str>, u64>;

/// The tokens of this voter's locks at the last times when it lost members. One snapshot would not do, because a member
/// that has been off for a week says nothing about today's partition.
#[derive(Debug, Default)]
pub(super) struct LockSnapshots {
    /// By the time at which they were taken, in ms.
    taken: Vec<(u64, Tokens)>,
}

impl LockSnapshots {
    /// Takes a snapshot for a loss that began at `since_ms`, unless there is one since then.
    pub fn take(&mut self, since_ms: u64, cx: &PartitionContext<'_>) {
        if self.taken.last().is_some_and(|(taken_ms, _)| *taken_ms >= since_ms) {
            return;
        }
        if self.taken.len() == SNAPSHOTS_MAX {
            // The oldest one stays. It stands in for the dropped ones, so a report lists too many locks, not too few.
            self.taken.remove(1);
        }
        self.taken.push((cx.now.mono_ms(), tokens(cx)));
    }

    /// The locks whose token has risen since a loss that began at `since_ms`.
    pub fn moved_since(&self, since_ms: u64, cx: &PartitionContext<'_>) -> Vec<Moved> {
        let (earlier, later) = self.taken.split_at(self.taken.partition_point(|(taken_ms, _)| *taken_ms < since_ms));
        let of_loss = later.first().filter(|(taken_ms, _)| *taken_ms <= since_ms + NOTICE_MS);
        let Some((_, before)) = of_loss.or(earlier.last()).or(later.first()) else { return Vec::new() };
        let moved = tokens(cx).into_iter().filter(|(name, token)| before.get(name).is_none_or(|before| before < token));
        moved.take(NAMES_MAX).map(|(name, token)| Moved { name: name.to_string(), token }).collect()
    }
}

/// The tokens of all locks that this voter knows.
fn tokens(cx: &PartitionContext<'_>) -> Tokens {
    let tokens = cx.acceptor.document_registers().map(|(name, guard)| (name, guard.lock.token));
    tokens.filter(|(_, token)| *token > 0).take(TOKENS_MAX).collect()
}
