//! Reads the counters in which a share has *inherited* others.
//!
//! Up to version 0.4, a replica added the shares of its node's earlier starts to its own, and removed them. No replica
//! does that any more, because the copies of a concurrent removal did not match the heir's share. But a stored
//! assignment may still have copies of inherited shares, which must not count as the growth of their heir.

use std::collections::BTreeSet;

use super::Share;

/// The sum of the shares that an assignment has `seen`, and that a `live` share has inherited since.
pub(super) fn sum(seen: &[Share], live: &[Share], removed: &[Share]) -> i128 {
    let writers: BTreeSet<u64> = live.iter().map(|share| share.writer).collect();
    let nodes: BTreeSet<u64> = live.iter().map(|share| share.node).collect();
    let mut sum = 0;
    for copy in seen {
        if writers.contains(&copy.writer) || !nodes.contains(&copy.node) {
            continue;
        }
        let was_removed = removed.iter().any(|share| share.node == copy.node);
        if !was_removed && live.iter().any(|share| may_contain(share, copy)) {
            sum += copy.net;
        }
    }
    sum
}

/// False if `heir` cannot have taken over the share of the copy.
fn may_contain(heir: &Share, copy: &Share) -> bool {
    heir.node == copy.node
        && heir.origin.is_none_or(|origin| origin.has_inherited && (origin.has_fallen || heir.net >= copy.net))
}
