//! Combines the observations of many nodes into one report for each network partition. An *observation* is one node's
//! record of which members it could not reach, and when.
//!
//! Two observations belong to the same partition if their times overlap and both name the same node. This node can be
//! the observer or an unreachable node. Times that almost overlap count too, unless one node has told the two
//! partitions apart by writing an observation of each.
//!
//! An observation in which all unreachable nodes came back as new processes is combined only with others of its kind.
//! Such a node may have been down for weeks, and must not stretch the partitions that it missed.
//!
//! A report has the id of its earliest observation. You can also find the report by the id of any of its other
//! observations.

use std::collections::{BTreeMap, BTreeSet};

pub use folkmoot_base::partitions::{Counted, ObservationSummary, Partition};
use folkmoot_core::clock::NodeId;
use folkmoot_core::engine::partition::{ConflictRef, Moved, Observation};

use super::sides::WidestSplit;

/// The maximum time gap between two observations of the same partition. Hosts notice a partition up to two seconds
/// late, and their clocks differ.
pub const TOLERANCE_MS: u64 = 2_500;
/// The maximum length of each list of documents, locks or conflicts in a report.
pub const NAMES_MAX: usize = 256;

/// Combines pairs of id and observation into reports. The oldest partition comes first.
pub fn combine_observations(observations: &[(String, Observation)]) -> Vec<Partition> {
    let mut ordered: Vec<&(String, Observation)> = observations.iter().collect();
    ordered.sort_by(|(a, observed), (b, other)| (observed.from_ms, a).cmp(&(other.from_ms, b)));
    let (of_restarts, of_cuts): (Vec<_>, Vec<_>) =
        ordered.into_iter().partition(|(_, observed)| observed.lost.iter().all(|lost| lost.restarted));
    let groups = grouped(&of_restarts).into_iter().chain(grouped(&of_cuts));
    let mut partitions = Vec::from_iter(groups.map(|group| partition_of(&group)));
    partitions.sort_unstable_by(|a, b| (a.from_ms, &a.id).cmp(&(b.from_ms, &b.id)));
    partitions
}

/// Groups observations that are sorted by time.
fn grouped<'a>(ordered: &[&'a (String, Observation)]) -> Vec<Vec<&'a (String, Observation)>> {
    let mut groups = UnionFind { parents: (0..ordered.len()).collect() };
    for (earlier, later) in near_in_time(ordered, 0) {
        groups.union(earlier, later);
    }
    let mut observers: BTreeMap<usize, BTreeSet<&str>> = BTreeMap::new();
    for (at, (_, observed)) in ordered.iter().enumerate() {
        observers.entry(groups.find(at)).or_default().insert(&observed.observer);
    }
    for (earlier, later) in near_in_time(ordered, TOLERANCE_MS) {
        let pair = [groups.find(earlier), groups.find(later)];
        if observers[&pair[0]].is_disjoint(&observers[&pair[1]]) {
            groups.union(earlier, later);
            let both = pair.iter().filter_map(|group| observers.remove(group)).flatten().collect();
            observers.insert(groups.find(earlier), both);
        }
    }
    let mut by_first: BTreeMap<usize, Vec<&'a (String, Observation)>> = BTreeMap::new();
    for (at, observed) in ordered.iter().enumerate() {
        by_first.entry(groups.find(at)).or_default().push(observed);
    }
    by_first.into_values().collect()
}

/// The indexes of pairs of observations that name the same node, and are at most `gap_ms` apart. Each observation is
/// compared only with the earlier one that ends last.
fn near_in_time(ordered: &[&(String, Observation)], gap_ms: u64) -> Vec<(usize, usize)> {
    let mut pairs = Vec::new();
    let mut last: BTreeMap<&str, (u64, usize)> = BTreeMap::new();
    for (at, (_, observed)) in ordered.iter().enumerate() {
        for node in observed.lost.iter().map(|lost| lost.node.as_str()).chain([observed.observer.as_str()]) {
            let (until_ms, longest) = last.entry(node).or_insert((observed.until_ms, at));
            if observed.from_ms <= until_ms.saturating_add(gap_ms) {
                pairs.push((*longest, at));
            }
            if observed.until_ms >= *until_ms {
                *until_ms = observed.until_ms;
                *longest = at;
            }
        }
    }
    pairs
}

/// A union-find structure that groups the nodes' records of unreachable members (*observations*) by the network
/// partition to which they belong. It works on their indexes, and the lowest index represents each set.
struct UnionFind {
    parents: Vec<usize>,
}

impl UnionFind {
    fn find(&mut self, mut at: usize) -> usize {
        while self.parents[at] != at {
            self.parents[at] = self.parents[self.parents[at]];
            at = self.parents[at];
        }
        at
    }

    fn union(&mut self, a: usize, b: usize) {
        let a = self.find(a);
        let b = self.find(b);
        self.parents[a.max(b)] = a.min(b);
    }
}

/// Combines one or more observations, sorted by time.
fn partition_of(group: &[&(String, Observation)]) -> Partition {
    let observed: Vec<ObservationSummary> = group.iter().map(|(id, observed)| summary_of(id, observed)).collect();
    let all = || group.iter().map(|(_, observed)| observed);
    let observers: BTreeSet<&str> = all().map(|observed| observed.observer.as_str()).collect();
    let lost: BTreeSet<&str> = all().flat_map(|observed| &observed.lost).map(|lost| lost.node.as_str()).collect();
    let named = |node: &&str| !observers.contains(node) && !lost.contains(node);
    let away: BTreeSet<&str> = all().flat_map(|observed| &observed.away).map(String::as_str).filter(named).collect();
    let owned = |nodes: BTreeSet<&str>| nodes.into_iter().map(str::to_owned).collect::<Vec<String>>();
    let silent = owned(lost.difference(&observers).copied().collect());
    let WidestSplit { sides, uncertain, one_way, apart_within } = WidestSplit::of(&observed);
    let unrelated: BTreeSet<&String> = all().flat_map(|observed| &observed.unrelated).collect();
    let is_unrelated = |example: &&ConflictRef| unrelated.contains(&example.id);
    let examples = all().flat_map(|observed| &observed.examples).filter(|example| !is_unrelated(example));
    let examples: BTreeSet<ConflictRef> = examples.cloned().collect();
    let count = |observed: &Observation| {
        observed.conflicts.saturating_sub(observed.examples.iter().filter(is_unrelated).count() as u64)
    };
    Partition {
        id: observed.first().map(|observed| observed.id.clone()).unwrap_or_default(),
        from_ms: all().map(|observed| observed.from_ms).min().unwrap_or_default(),
        until_ms: all().map(|observed| observed.until_ms).max().unwrap_or_default(),
        complete: silent.is_empty(),
        silent,
        sides,
        uncertain,
        one_way,
        apart_within,
        away: owned(away),
        findings: BTreeMap::new(),
        overruled_values: Vec::new(),
        overruled_documents: counted(all().map(|observed| (observed.overruled, &observed.overruled_names))),
        diverged: counted(all().map(|observed| (observed.both, &observed.diverged))),
        work: counted(all().map(|observed| (observed.work, &observed.work_names))),
        locks: locks(all()),
        conflict_count: all().map(count).max().unwrap_or_default().max(examples.len() as u64),
        conflicts: Vec::new(),
        names: BTreeMap::new(),
        observations: observed,
        examples: examples.into_iter().take(NAMES_MAX).collect(),
    }
}

/// Adds the names of all members in the report.
pub fn set_names(partition: &mut Partition, name: impl Fn(&NodeId) -> Option<String>) {
    let of_sides = partition.sides.iter().flat_map(|side| &side.members);
    let named = of_sides.chain(&partition.away).filter_map(|id| Some((id.clone(), name(&id.parse().ok()?)?)));
    partition.names = named.collect();
}

/// No node sees everything. So use the largest reported count, or the number of names if that is larger.
fn counted<'a>(observed: impl Iterator<Item = (u64, &'a Vec<String>)>) -> Counted {
    let mut most = 0;
    let mut names = BTreeSet::new();
    for (count, some) in observed {
        most = most.max(count);
        names.extend(some.iter().cloned());
    }
    Counted { count: most.max(names.len() as u64), names: names.into_iter().take(NAMES_MAX).collect() }
}

fn summary_of(id: &str, observed: &Observation) -> ObservationSummary {
    let Observation { observer, from_ms, until_ms, lost, reached, away, quorum, here, there, both, .. } =
        observed.clone();
    ObservationSummary {
        id: id.to_owned(),
        observer,
        from_ms,
        until_ms,
        lost,
        reached,
        away,
        quorum,
        here,
        there,
        both,
    }
}

/// Returns each lock with the highest token that any node reported for it.
fn locks<'a>(observed: impl Iterator<Item = &'a Observation>) -> Vec<Moved> {
    let mut tokens: BTreeMap<&str, u64> = BTreeMap::new();
    for Moved { name, token } in observed.flat_map(|observed| &observed.locks) {
        let highest = tokens.entry(name).or_default();
        *highest = (*highest).max(*token);
    }
    tokens.into_iter().take(NAMES_MAX).map(|(name, token)| Moved { name: name.to_owned(), token }).collect()
}

#[cfg(test)]
mod tests {
    use folkmoot_base::partitions::{Lost, OneWay};

    use super::*;

    fn node(n: u8) -> String {
        NodeId([n; 32]).to_string()
    }

    fn nodes(of: &[u8]) -> Vec<String> {
        let mut nodes: Vec<String> = of.iter().map(|n| node(*n)).collect();
        nodes.sort_unstable();
        nodes
    }

    /// The observation of one node: which nodes it lost and which it reached.
    fn observed(by: u8, from_ms: u64, until_ms: u64, lost: &[u8], reached: &[u8]) -> (String, Observation) {
        let lost =
            nodes(lost).into_iter().map(|node| Lost { node, from_ms, until_ms, restarted: false }).collect::<Vec<_>>();
        let observation = Observation {
            observer: node(by),
            from_ms,
            until_ms,
            lost,
            reached: nodes(reached),
            away: Vec::new(),
            quorum: reached.len() > 1,
            here: u64::from(by),
            there: 0,
            both: 0,
            diverged: Vec::new(),
            work: 0,
            work_names: Vec::new(),
            locks: Vec::new(),
            conflicts: 0,
            examples: Vec::new(),
            unrelated: Vec::new(),
            overruled: 0,
            overruled_names: Vec::new(),
        };
        (format!("{from_ms:013}-{by}"), observation)
    }

    fn sides(partition: &Partition) -> Vec<Vec<String>> {
        partition.sides.iter().map(|side| side.members.clone()).collect()
    }

    #[test]
    fn five_observations_of_one_cut_give_the_same_report_in_any_order() {
        let mut all = vec![
            observed(1, 10_000, 20_000, &[3, 4, 5], &[2]),
            observed(2, 10_400, 20_300, &[3, 4, 5], &[1]),
            observed(3, 9_700, 19_800, &[1, 2], &[4, 5]),
            observed(4, 10_000, 20_100, &[1, 2], &[3, 5]),
            observed(5, 10_900, 20_000, &[1, 2], &[3, 4]),
        ];
        let accounts_before = combine_observations(&all);
        let [partition] = &accounts_before[..] else { panic!("{accounts_before:?}") };
        assert_eq!((partition.id.as_str(), partition.from_ms, partition.until_ms), ("0000000009700-3", 9_700, 20_300));
        assert_eq!(sides(partition), [nodes(&[3, 4, 5]), nodes(&[1, 2])]);
        assert_eq!(partition.sides.iter().map(|side| side.quorum).collect::<Vec<_>>(), [Some(true), Some(false)]);
        assert!(partition.complete && partition.one_way.is_empty() && partition.apart_within.is_empty());
        assert!(partition.is_called("0000000010900-5"));
        all.reverse();
        assert_eq!(combine_observations(&all), accounts_before);
    }

    #[test]
    fn nodes_without_a_link_do_not_join_the_sides_of_a_large_cluster() {
        // Only nodes 1 and 3 have links to all others.
        let all = [
            observed(1, 0, 9_000, &[3, 4], &[2]),
            observed(2, 0, 9_000, &[3], &[1]),
            observed(3, 0, 9_000, &[1, 2], &[4]),
            observed(4, 0, 9_000, &[1], &[3]),
        ];
        assert_eq!(sides(&combine_observations(&all)[0]), [nodes(&[1, 2]), nodes(&[3, 4])]);
    }

    #[test]
    fn a_node_without_an_observation_does_not_join_the_sides() {
        // Node 5 had no link to node 1, and says nothing about it.
        let all = [
            observed(1, 0, 5_000, &[3], &[2]),
            observed(2, 0, 5_000, &[3, 5], &[1]),
            observed(3, 0, 5_000, &[1, 2], &[4, 5]),
        ];
        let partition = combine_observations(&all).remove(0);
        assert_eq!(sides(&partition), [nodes(&[3, 4, 5]), nodes(&[1, 2])]);
        assert_eq!(partition.uncertain, nodes(&[]));
    }

    #[test]
    fn a_side_that_no_observation_proves_is_uncertain() {
        // Nodes 4 and 5 had no link. They may have been cut off together, or each by itself.
        let all = [
            observed(1, 0, 9_000, &[4, 5], &[2, 3]),
            observed(4, 0, 9_000, &[1], &[]),
            observed(5, 0, 9_000, &[1], &[]),
        ];
        let partition = combine_observations(&all).remove(0);
        assert_eq!(sides(&partition), [nodes(&[1, 2, 3]), nodes(&[4, 5])]);
        assert_eq!(partition.uncertain.len(), 1);
    }

    #[test]
    fn a_link_whose_loss_nobody_noticed_in_a_short_partition_is_no_proof() {
        let cut = |reached_by_3: &[u8]| {
            let all = [
                observed(1, 0, 3_000, &[3, 4], &[2]),
                observed(2, 0, 3_000, &[4], &[1, 3]),
                observed(3, 0, 3_000, &[1], reached_by_3),
                observed(4, 0, 3_000, &[1, 2], &[3]),
            ];
            combine_observations(&all).remove(0)
        };
        assert_eq!(sides(&cut(&[4])).len(), 2, "node 3 has noticed it");
        let unnoticed = cut(&[2, 4]);
        assert_eq!(unnoticed.uncertain, nodes(&[1, 2, 3, 4]));
        assert!(unnoticed.apart_within.is_empty(), "nobody knows that others reached both");
    }

    #[test]
    fn no_report_shows_a_quorum_on_two_sides() {
        let all = [observed(1, 0, 9_000, &[4], &[2, 3]), observed(4, 0, 9_000, &[1], &[5, 6])];
        let partition = combine_observations(&all).remove(0);
        assert_eq!(Vec::from_iter(partition.sides.iter().map(|side| side.quorum)), [None, None]);
    }

    #[test]
    fn the_absence_of_a_node_that_was_down_does_not_stretch_a_partition() {
        let mut absence = observed(1, 0, 90_000, &[4], &[2, 3]);
        absence.1.lost[0].restarted = true;
        let all = [
            absence,
            observed(1, 30_000, 40_000, &[3], &[2]),
            observed(2, 30_000, 40_000, &[3], &[1]),
            observed(3, 30_000, 40_000, &[1, 2], &[]),
        ];
        let [_, cut] = &combine_observations(&all)[..] else { panic!("not two reports") };
        assert_eq!((cut.from_ms, cut.until_ms, cut.complete), (30_000, 40_000, true));
    }

    #[test]
    fn nodes_that_changed_sides_are_uncertain() {
        // First node 1 is cut off, and then node 3. Node 1 reports both cuts at once.
        let mut both = observed(1, 0, 30_000, &[2, 3], &[]);
        both.1.lost.iter_mut().filter(|lost| lost.node == node(2)).for_each(|lost| lost.until_ms = 10_000);
        let all = [both, observed(2, 15_000, 30_000, &[3], &[1]), observed(3, 15_000, 30_000, &[1, 2], &[])];
        let partition = combine_observations(&all).remove(0);
        assert_eq!(sides(&partition), [nodes(&[1, 2]), nodes(&[3])]);
        assert_eq!(partition.uncertain, nodes(&[1, 2]));
    }

    #[test]
    fn cuts_far_apart_in_time_or_without_a_common_node_are_separate_partitions() {
        let all = [
            observed(1, 10_000, 20_000, &[2], &[3]),
            observed(2, 10_000, 20_000, &[1], &[3]),
            observed(1, 20_001 + TOLERANCE_MS, 30_000, &[2], &[3]),
            observed(7, 11_000, 19_000, &[8], &[]),
        ];
        let found: Vec<usize> =
            combine_observations(&all).iter().map(|partition| partition.observations.len()).collect();
        assert_eq!(found, [2, 1, 1]);
    }

    #[test]
    fn a_cut_soon_after_a_reported_one_is_a_partition_of_its_own() {
        let all = [
            observed(1, 10_000, 20_000, &[2], &[]),
            observed(2, 10_000, 20_000, &[1], &[]),
            observed(1, 21_700, 22_700, &[2], &[]),
            // The clock of this node is ahead, so its observation overlaps no other.
            observed(2, 23_000, 24_000, &[1], &[]),
        ];
        let partitions = combine_observations(&all);
        let spans = Vec::from_iter(partitions.iter().map(|partition| (partition.from_ms, partition.until_ms)));
        assert_eq!(spans, [(10_000, 20_000), (21_700, 24_000)]);
    }

    #[test]
    fn a_report_lists_nodes_without_an_observation() {
        let all = [observed(1, 0, 9_000, &[3], &[2]), observed(2, 0, 9_000, &[3], &[1])];
        let partition = combine_observations(&all).remove(0);
        assert_eq!((partition.complete, partition.silent.clone()), (false, nodes(&[3])));
        assert_eq!(sides(&partition), [nodes(&[1, 2]), nodes(&[3])]);
        assert_eq!(partition.sides[1].quorum, None);
    }

    #[test]
    fn one_way_cuts_and_bridged_cuts_are_reported_separately() {
        // Node 3 reaches both sides. Node 1 lost node 2, but node 2 did not lose node 1. Nodes 4 and 5 lost each other.
        let all = [
            observed(1, 0, 9_000, &[2], &[3]),
            observed(4, 0, 9_000, &[5, 2], &[3]),
            observed(5, 0, 9_000, &[4], &[3]),
            observed(2, 0, 9_000, &[4], &[1, 3]),
        ];
        let partition = combine_observations(&all).remove(0);
        assert_eq!(sides(&partition), [nodes(&[1, 2, 3, 4, 5])]);
        assert_eq!(partition.one_way, [OneWay { node: node(1), could_not_reach: node(2) }]);
        assert_eq!(partition.apart_within.len(), 3, "{:?}", partition.apart_within);
    }

    #[test]
    fn the_sides_come_from_the_moment_with_the_most_separated_pairs() {
        // First, only node 1 is cut off. Twenty seconds later, nodes 1 and 2 are cut off from nodes 3 and 4. This
        // separates more pairs of nodes.
        let first = |mut observed: (String, Observation), n: u8| {
            observed.1.lost.push(Lost { node: node(n), from_ms: 30_000, until_ms: 40_000, restarted: false });
            (observed.0, Observation { until_ms: 40_000, ..observed.1 })
        };
        let all = [
            first(observed(3, 10_000, 40_000, &[1], &[4]), 2),
            first(observed(4, 10_000, 40_000, &[1], &[3]), 2),
            observed(2, 30_000, 40_000, &[3, 4], &[1]),
            observed(1, 30_000, 40_000, &[3, 4], &[2]),
        ];
        let partition = combine_observations(&all).remove(0);
        let mut expected = vec![nodes(&[1, 2]), nodes(&[3, 4])];
        expected.sort();
        assert_eq!(sides(&partition), expected);
    }

    #[test]
    fn a_report_has_the_highest_token_of_each_lock_and_all_document_names() {
        let mut all = [observed(1, 0, 9_000, &[2], &[]), observed(2, 0, 9_000, &[1], &[])];
        for (n, (_, observed)) in all.iter_mut().enumerate() {
            observed.locks = vec![Moved { name: "vms/7".into(), token: 4 + n as u64 }];
            observed.both = 1;
            observed.diverged = vec![format!("tasks/{n}")];
        }
        let partition = combine_observations(&all).remove(0);
        assert_eq!(partition.locks, [Moved { name: "vms/7".into(), token: 5 }]);
        assert_eq!((partition.diverged.count, partition.diverged.names.len()), (2, 2));
    }
}
