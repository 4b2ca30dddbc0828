//! Chooses the old checkpoints (backups) to delete. The retention rule keeps the newest few, one for each recent hour
//! and day, and all those that a kept checkpoint builds on.

use std::collections::BTreeSet;

use folkmoot_contract::{CheckpointView, KeepCheckpoints};

pub(super) const HOUR_MS: u64 = 3_600_000;
pub(super) const DAY_MS: u64 = 24 * HOUR_MS;

/// Returns the ids to delete. `series` and the result are sorted newest first, so a parent follows its child.
///
/// The rule counts back from `latest`, and always keeps it. Later ids stay, and so do unreadable files, which a newer
/// version of this program may have written. The newest checkpoint with a quorum stays too: a node without a quorum
/// may have lost its data.
pub(super) fn expired_ids(series: &[CheckpointView], latest: &str, keep: KeepCheckpoints) -> Vec<String> {
    let (counted, exempt): (Vec<_>, Vec<_>) =
        series.iter().partition(|view| view.unreadable.is_none() && view.id.as_str() <= latest);
    let mut kept: BTreeSet<&str> =
        counted.iter().take(keep.last.max(1)).chain(&exempt).map(|view| view.id.as_str()).collect();
    kept.extend(counted.iter().find(|view| view.quorum).map(|view| view.id.as_str()));
    // An unreadable file may be intact, and may build on the file before it.
    kept.extend(series.windows(2).filter(|pair| pair[0].unreadable.is_some()).map(|pair| pair[1].id.as_str()));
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
        let expired = expired_ids(&series, &id(latest), KeepCheckpoints { last, hourly, daily });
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

    /// Applies `keep_last = 1` to the checkpoints 0 to 5, in chains of two. Returns the numbers of the expired ones.
    fn expired_with(change: impl Fn(&mut CheckpointView, u64)) -> Vec<u64> {
        let id = |n| new_id(n, "a");
        let view = |n: u64| {
            let mut view = CheckpointView { id: id(n), parent: (n % 2 == 1).then(|| id(n - 1)), ..Default::default() };
            change(&mut view, n);
            view
        };
        let expired = expired_ids(&Vec::from_iter((0..6).rev().map(view)), &id(5), KeepCheckpoints::default());
        (0..6).filter(|n| expired.contains(&id(*n))).collect()
    }

    #[test]
    fn checkpoints_without_a_quorum_do_not_replace_the_last_one_with_a_quorum() {
        assert_eq!(expired_with(|view, n| view.quorum = n <= 3), [0, 1]);
    }

    #[test]
    fn an_unreadable_file_keeps_the_file_before_it() {
        let unreadable = |view: &mut CheckpointView, n| {
            if n == 1 {
                view.unreadable = Some(String::new());
                view.parent = None;
            }
        };
        assert_eq!(expired_with(unreadable), [2, 3]);
    }

    #[test]
    fn the_latest_stays_under_every_rule_and_after_the_clock_was_set_back() {
        assert_eq!(kept(1, 99, [0, 0, 0]), [99]);
        assert_eq!(kept(1, 97, [1, 0, 0]), [97, 98, 99]);
    }
}
