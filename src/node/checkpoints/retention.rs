//! Chooses the checkpoints that a retention rule deletes.

use crate::contract::{CheckpointView, KeepCheckpoints};
use crate::ordered::OrderedSet;

const HOUR_MS: u64 = 3_600_000;
pub(super) const DAY_MS: u64 = 24 * HOUR_MS;

/// The ids that `keep` does not keep. `series` and the result have the newest first, so a parent follows its child.
///
/// The rule counts back from `latest`, and always keeps it. Later ids stay, and so do unreadable files, which a newer
/// version of this program may have written.
pub(super) fn expired(series: &[CheckpointView], latest: &str, keep: KeepCheckpoints) -> Vec<String> {
    let (counted, exempt): (Vec<_>, Vec<_>) =
        series.iter().partition(|view| view.unreadable.is_none() && view.id.as_str() <= latest);
    let mut kept: OrderedSet<&str> =
        counted.iter().take(keep.last.max(1)).chain(&exempt).map(|view| view.id.as_str()).collect();
    for (count, period_ms) in [(keep.hourly, HOUR_MS), (keep.daily, DAY_MS)] {
        let periods = counted.chunk_by(|a, b| a.at / period_ms == b.at / period_ms);
        kept.extend(periods.take(count).map(|period| period[0].id.as_str()));
    }
    let mut expired = Vec::new();
    for view in series {
        match kept.contains(view.id.as_str()) {
            true => kept.extend(view.parent.as_deref()),
            false => expired.push(view.id.clone()),
        }
    }
    expired
}

#[cfg(test)]
mod tests {
    use super::super::catalog::new_id;
    use super::*;

    /// Applies a rule to the checkpoints 0 to 99, two in each hour. Returns the numbers of the remaining ones.
    fn kept(chain_files: u64, latest: u64, [last, hourly, daily]: [usize; 3]) -> Vec<u64> {
        let id = |n| new_id(n, "a");
        let view = |n: u64| {
            let parent = (!n.is_multiple_of(chain_files)).then(|| id(n - 1));
            CheckpointView { id: id(n), at: n * HOUR_MS / 2, parent, ..CheckpointView::default() }
        };
        let series: Vec<_> = (0..100).rev().map(view).collect();
        let expired = expired(&series, &id(latest), KeepCheckpoints { last, hourly, daily });
        (0..100).filter(|n| !expired.contains(&id(*n))).collect()
    }

    #[test]
    fn each_part_of_the_rule_keeps_the_newest_of_its_periods() {
        assert_eq!(kept(1, 99, [2, 0, 0]), [98, 99]);
        assert_eq!(kept(1, 99, [0, 3, 0]), [95, 97, 99]);
        assert_eq!(kept(1, 99, [2, 2, 7]), [47, 95, 97, 98, 99]);
    }

    #[test]
    fn a_kept_checkpoint_keeps_its_chain() {
        assert_eq!(kept(3, 99, [1, 0, 3]), [45, 46, 47, 93, 94, 95, 99]);
    }

    #[test]
    fn the_latest_stays_under_every_rule_and_after_the_clock_was_set_back() {
        assert_eq!(kept(1, 99, [0, 0, 0]), [99]);
        assert_eq!(kept(1, 97, [1, 0, 0]), [97, 98, 99]);
    }
}
