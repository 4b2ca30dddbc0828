//! Finds out which nodes were on which side of a partition.
//!
//! A *loss* is a period in which an observer could not reach another node. The *widest moment* of a partition is the
//! moment with the highest number of losses. The sides are computed for this moment. Two nodes are on the same side if
//! they reached each other, directly or through other nodes.
//!
//! Most pairs of a large cluster have no link, and a node that restarts forgets what it saw. So there can be groups of
//! which nobody says whether they reached each other. They are put on one side, and the report calls this *uncertain*.
//!
//! The report also lists one-way losses, and losses between two nodes of the same side.

use std::collections::{BTreeMap, BTreeSet};

pub use folkmoot_base::partitions::{OneWay, Side};

use super::reports::ObservationSummary;

/// This margin is added at both ends of each loss. Hosts have different clocks, and they notice a partition at
/// different times.
const BLUR_MS: u64 = 1_000;
/// A partition can end before a node has noticed each of its broken links, unless it lasts this long, in ms. A link
/// that stays silent is closed after 7 s.
const NOTICED_MS: u64 = 8_000;

/// An observer, and a node that it lost or reached.
type Pair<'a> = (&'a str, &'a str);

/// The sides of a network partition at its *widest moment*, when the most pairs of nodes could not reach each other. It
/// also lists the broken links that the sides do not explain.
#[derive(Debug, Default)]
pub(super) struct WidestSplit {
    pub sides: Vec<Side>,
    /// The nodes whose side is a guess.
    pub uncertain: Vec<String>,
    pub one_way: Vec<OneWay>,
    /// Pairs of nodes that lost direct contact, but stayed connected through other nodes of their side.
    pub apart_within: Vec<[String; 2]>,
}

impl WidestSplit {
    pub fn of(summaries: &[ObservationSummary]) -> Self {
        let losses = widest_losses(summaries);
        let mut all_losses = BTreeSet::new();
        let mut reached = BTreeSet::new();
        for summary in summaries {
            all_losses.extend(summary.lost.iter().map(|lost| (summary.observer.as_str(), lost.node.as_str())));
            reached.extend(summary.reached.iter().map(|node| (summary.observer.as_str(), node.as_str())));
        }
        let observers = BTreeSet::from_iter(summaries.iter().map(|summary| summary.observer.as_str()));
        let nodes = BTreeSet::from_iter(all_losses.iter().chain(&reached).flat_map(|(by, of)| [*by, *of]));
        let is_short = summaries.iter().all(|summary| summary.until_ms.saturating_sub(summary.from_ms) < NOTICED_MS);
        let is_apart = |(a, b): Pair<'_>| losses.contains(&(a, b)) || losses.contains(&(b, a));
        let is_link = |&(by, of): &Pair<'_>| {
            let is_confirmed = !is_short || !observers.contains(of) || reached.contains(&(of, by));
            is_confirmed && !is_apart((by, of))
        };
        let proven = connected(nodes, reached.iter().copied().filter(is_link));
        let (groups, mut uncertain) = join_unseparated(proven, &losses);

        let group_of: BTreeMap<&str, usize> =
            groups.iter().enumerate().flat_map(|(n, group)| group.iter().map(move |node| (*node, n))).collect();
        let mut apart_within = BTreeSet::new();
        for &(by, of) in all_losses.iter().filter(|(by, of)| group_of[by] == group_of[of]) {
            // If the loss was at another time, the sides have changed. In a short partition, the links that seem to
            // connect the two nodes may have been broken as well.
            if is_short || !is_apart((by, of)) {
                uncertain.extend([by, of]);
            } else {
                apart_within.insert([by.min(of), by.max(of)]);
            }
        }
        let is_one_way = |&&(by, of): &&Pair<'_>| !is_short && reached.contains(&(of, by));
        let one_way = losses.iter().filter(is_one_way);
        let one_way = one_way.map(|(by, of)| OneWay { node: (*by).to_owned(), could_not_reach: (*of).to_owned() });
        Self {
            sides: sides(&groups, summaries),
            uncertain: uncertain.into_iter().map(str::to_owned).collect(),
            one_way: one_way.collect(),
            apart_within: apart_within.into_iter().map(|pair| pair.map(str::to_owned)).collect(),
        }
    }
}

fn sides(groups: &[BTreeSet<&str>], summaries: &[ObservationSummary]) -> Vec<Side> {
    let mut sides = Vec::from_iter(groups.iter().map(|group| side(group, groups.len(), summaries)));
    // Two sides cannot both have had a quorum, so one of them has not noticed all of its losses.
    if sides.iter().filter(|side| side.quorum == Some(true)).count() > 1 {
        sides.iter_mut().for_each(|side| side.quorum = side.quorum.filter(|has_quorum| !has_quorum));
    }
    sides
}

fn side(members: &BTreeSet<&str>, sides: usize, summaries: &[ObservationSummary]) -> Side {
    let is_member = |summary: &&ObservationSummary| members.contains(summary.observer.as_str());
    let of_side: Vec<&ObservationSummary> = summaries.iter().filter(is_member).collect();
    let here = of_side.iter().map(|summary| summary.here);
    // If there are only two sides, all changes that the other side received came from this side.
    let learned = summaries.iter().filter(|summary| sides == 2 && !is_member(summary)).map(|summary| summary.there);
    Side {
        members: members.iter().map(|node| (*node).to_owned()).collect(),
        quorum: (!of_side.is_empty()).then(|| of_side.iter().any(|summary| summary.quorum)),
        changed: here.chain(learned).max().unwrap_or_default(),
    }
}

/// Returns the losses at the widest moment, as pairs `(observer, lost node)`. In a tie, the earliest moment wins.
fn widest_losses(summaries: &[ObservationSummary]) -> BTreeSet<Pair<'_>> {
    let mut events: Vec<(u64, bool, Pair<'_>)> = Vec::new();
    for summary in summaries {
        for lost in &summary.lost {
            let pair = (summary.observer.as_str(), lost.node.as_str());
            // If a loss ends when another begins, count the end first.
            events.push((lost.from_ms.saturating_sub(BLUR_MS), true, pair));
            events.push((lost.until_ms.saturating_add(BLUR_MS), false, pair));
        }
    }
    events.sort_unstable();
    let mut lasting: BTreeMap<Pair<'_>, usize> = BTreeMap::new();
    let mut widest = BTreeSet::new();
    for (_, begins, pair) in events {
        // The widest moment is just before a loss ends. A copy at each beginning would take quadratic time.
        if !begins && lasting.len() > widest.len() {
            widest = lasting.keys().copied().collect();
        }
        let count = lasting.entry(pair).or_default();
        *count = if begins { *count + 1 } else { count.saturating_sub(1) };
        if *count == 0 {
            lasting.remove(&pair);
        }
    }
    widest
}

/// Groups the `nodes` that the `links` connect, directly or through others. The largest group comes first.
fn connected<'a>(mut nodes: BTreeSet<&'a str>, links: impl Iterator<Item = Pair<'a>>) -> Vec<BTreeSet<&'a str>> {
    let neighbours = by_node(links);
    let mut groups = Vec::new();
    while let Some(first) = nodes.pop_first() {
        let mut group = BTreeSet::new();
        let mut found = vec![first];
        while let Some(node) = found.pop() {
            group.insert(node);
            found.extend(neighbours.get(node).into_iter().flatten().filter(|other| nodes.remove(*other)));
        }
        groups.push(group);
    }
    sort_largest_first(&mut groups);
    groups
}

/// Adds each group to the first earlier one from which no loss separates it. Also returns the nodes that were added.
fn join_unseparated<'a>(
    groups: Vec<BTreeSet<&'a str>>,
    losses: &BTreeSet<Pair<'a>>,
) -> (Vec<BTreeSet<&'a str>>, BTreeSet<&'a str>) {
    let separated_from = by_node(losses.iter().copied());
    let mut sides: Vec<BTreeSet<&str>> = Vec::new();
    let mut guessed = BTreeSet::new();
    for group in groups {
        let others = BTreeSet::from_iter(group.iter().filter_map(|node| separated_from.get(node)).flatten().copied());
        match sides.iter_mut().find(|side| side.is_disjoint(&others)) {
            Some(side) => {
                guessed.extend(&group);
                side.extend(group);
            }
            None => sides.push(group),
        }
    }
    sort_largest_first(&mut sides);
    (sides, guessed)
}

/// For each node, the nodes with which it forms a pair in either direction.
fn by_node<'a>(pairs: impl Iterator<Item = Pair<'a>>) -> BTreeMap<&'a str, Vec<&'a str>> {
    let mut partners: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for (a, b) in pairs {
        partners.entry(a).or_default().push(b);
        partners.entry(b).or_default().push(a);
    }
    partners
}

fn sort_largest_first(groups: &mut [BTreeSet<&str>]) {
    groups.sort_unstable_by(|a, b| b.len().cmp(&a.len()).then_with(|| a.cmp(b)));
}
