//! Writes the report of a partition once it is over. The same transaction removes the oldest of this node's own
//! reports.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::cuts::{AGAIN_MS, Back, Changed, Found, Names};
use super::observation::{self, ConflictRef, Lost, MEMBERS_MAX, Moved, NAMES_MAX, Observation};
use super::{COLLECTION, FIELD};
use crate::clock::NodeId;
use crate::crdt::FieldKind;
use crate::document::{Address, Document, Write};
use crate::engine::conflicts::collection_of;
use crate::engine::members::detector::Liveness;
use crate::engine::{Awaited, Mutant, Now, Replica};

/// The maximum number of reports to keep for each node. A report is rarely larger than 4 KB. In a full mesh of 32
/// members, the reports take 8 MB.
pub const OBSERVATIONS_MAX: usize = 64;
/// The number of ids to try for a report. If the clock was set back, an earlier report may already have the same id.
const IDS_TRIED: u64 = 64;

impl Replica {
    /// Runs on every tick. Finds the documents that members had changed before they came back, and forgets the members
    /// that cannot come back.
    pub(in crate::engine) fn tick_cuts(&mut self) {
        if self.cuts.is_empty() {
            return;
        }
        // A member that left or was evicted does not come back. Neither does a former neighbour that runs again.
        let mut away = std::mem::take(&mut self.cuts.away);
        away.retain(|node, _| {
            let is_elsewhere = !self.tree_due && self.liveness(node) != self.link_liveness(node);
            self.members.get(node).is_some_and(|member| !member.left) && !is_elsewhere
        });
        self.cuts.away = away;
        self.find_remote_changes();
        // If a member restarted and has no changes, it was only down. Do not report this as a partition.
        self.cuts.back.retain(|_, back| !(back.restarted && back.met && back.changed.there.is_empty()));
        if self.cuts.is_empty() {
            self.cuts.found.clear();
        }
    }

    /// Returns the id for this node's next partition report, or `None` if no report is due.
    pub(in crate::engine) fn observation_due(&self, now: Now) -> Option<String> {
        let member = || self.members.get(&self.id.node).is_some_and(|member| !member.left);
        if !self.cuts.is_due(!self.conflicts.is_behind(), now.mono_ms()) || self.cluster().is_none() || !member() {
            return None;
        }
        let since_ms = self.cuts.back.values().map(|back| back.since_ms).min()?;
        let from_ms = wall_ms(since_ms, now);
        let mut ids = (from_ms..from_ms + IDS_TRIED).map(|ms| observation::id(ms, &self.id.node));
        ids.find(|id| self.state.find(&format!("{COLLECTION}/{id}")).is_none())
    }

    /// The documents that the report changes.
    pub(in crate::engine) fn documents_of_report(&self, id: &str) -> Vec<String> {
        let mut names = self.outdated();
        names.push(format!("{COLLECTION}/{id}"));
        names
    }

    pub(in crate::engine) fn tell_observation(&mut self, id: &str, now: Now) {
        let unseen: Vec<NodeId> = self.cuts.back.iter().filter(|(_, back)| !back.met).map(|(node, _)| *node).collect();
        unseen.into_iter().for_each(|node| self.look_at_what_came_of(node));
        let Ok(address) = Address::new(COLLECTION, id) else { return };
        let outdated =
            self.outdated().into_iter().filter_map(|name| Some((Address::parse(&name).ok()?, Write::Delete)));
        let mut writes: Vec<(Address, Write)> = outdated.collect();
        writes.push((address, Write::Put(self.observation(now).fields())));
        if self.write(&writes, Awaited::Here, now).is_err() {
            // The write fails if this node is fenced.
            self.cuts.not_before_ms = now.mono_ms() + AGAIN_MS;
            return;
        }
        self.cuts.back.clear();
        self.cuts.found.clear();
        self.cuts.tokens = if self.cuts.is_empty() { BTreeMap::new() } else { self.tokens() };
    }

    /// The old reports that this node must delete so that its next report does not exceed the limit.
    fn outdated(&self) -> Vec<String> {
        let names = self.state.visible_in(COLLECTION).map(|(name, _)| name);
        let own = names.filter(|name| observation::is_of(name, &self.id.node) && self.is_own(name));
        let own: Vec<&Arc<str>> = own.collect();
        let beyond = (own.len() + 1).saturating_sub(OBSERVATIONS_MAX);
        own.into_iter().take(beyond).map(|name| name.to_string()).collect()
    }

    /// True if this node wrote the report. Compares the full node id, because the short ids of two nodes may be equal.
    fn is_own(&self, name: &str) -> bool {
        let told = self.view(name).and_then(|view| Observation::of(&view.fields));
        told.is_some_and(|told| told.observer == self.id.node.to_string())
    }

    fn observation(&self, now: Now) -> Observation {
        let cuts = &self.cuts;
        let lost = |(node, back): (&NodeId, &Back)| Lost {
            node: node.to_string(),
            from_ms: wall_ms(back.since_ms, now),
            until_ms: wall_ms(back.until_ms, now),
            restarted: back.restarted,
        };
        let mut lost: Vec<Lost> = cuts.back.iter().map(lost).take(MEMBERS_MAX / 2).collect();
        if self.config.hooks.planted(Mutant::CutForgotten) && lost.len() > 1 {
            lost.pop();
        }
        let others = self.wanted_links();
        let reached = others.iter().filter(|node| !cuts.is_apart(node) && self.liveness(node) != Liveness::Down);
        // In a cluster too large for a full mesh, a member that is away may not be a neighbour any more.
        let away = self.unreachable.iter().filter(|node| cuts.away.contains_key(node));
        let changed = cuts.changed();
        let both: Names = changed.here.intersection(&changed.there).cloned().collect();
        let (work, work_names) = self.work(&changed);
        let (conflicts, examples) = self.conflicts_between(&changed, &both);
        Observation {
            observer: self.id.node.to_string(),
            from_ms: lost.iter().map(|lost| lost.from_ms).min().unwrap_or(now.wall_ms),
            until_ms: lost.iter().map(|lost| lost.until_ms).max().unwrap_or(now.wall_ms),
            reached: reached.take(MEMBERS_MAX / 4).map(NodeId::to_string).collect(),
            away: away.take(MEMBERS_MAX / 4).map(NodeId::to_string).collect(),
            quorum: self.had_quorum(),
            here: changed.here.len() as u64,
            there: changed.there.len() as u64,
            both: both.len() as u64,
            diverged: shown(both.iter()),
            work,
            work_names,
            locks: self.locks_moved(),
            conflicts,
            examples,
            lost,
        }
    }

    /// Returns true if this node and the members that it could reach were a quorum.
    fn had_quorum(&self) -> bool {
        let reached = |node: &NodeId| *node == self.id.node || !self.cuts.is_apart(node);
        self.consensus.voters().is_some_and(|voters| voters.is_quorum(|voter| reached(&voter.node)))
    }

    /// Counts the changed work documents, such as tasks. Also returns some of their names.
    fn work(&self, changed: &Changed) -> (u64, Vec<String>) {
        let mut decided = BTreeMap::new();
        let mut is_work = |name: &str| {
            let collection = collection_of(name);
            let decides = || self.schema(collection).0.fields.values().any(|field| field.kind == FieldKind::Quorum);
            *decided.entry(collection.to_owned()).or_insert_with(decides)
        };
        let work: Vec<&Arc<str>> = changed.here.union(&changed.there).filter(|name| is_work(name)).collect();
        (work.len() as u64, shown(work.iter().copied()))
    }

    fn locks_moved(&self) -> Vec<Moved> {
        let before = &self.cuts.tokens;
        let now = self.tokens();
        let moved = now.iter().filter(|(name, token)| before.get(*name).is_none_or(|before| before < *token));
        moved.take(NAMES_MAX).map(|(name, token)| Moved { name: name.to_string(), token: *token }).collect()
    }

    /// Counts the conflicts between the writes of the two sides, and returns some of them. This includes conflicts that
    /// were resolved since the sides met again.
    fn conflicts_between(&self, changed: &Changed, both: &Names) -> (u64, Vec<ConflictRef>) {
        let Changed { here, there } = changed;
        let has = |side: &Names, found: &Found| found.documents.iter().any(|name| side.contains(name.as_str()));
        let between = |found: &Found| match &found.documents[..] {
            [document] => both.contains(document.as_str()),
            _ => has(here, found) && has(there, found),
        };
        let within = both.iter().flat_map(|name| self.conflicts.of(name)).map(|conflict| &**conflict);
        let across = self.conflicts.iter().filter(|conflict| !conflict.others.is_empty());
        let listed = within.chain(across).map(Found::of).filter(between).map(|found| found.reference);
        let settled = self.cuts.found.values().filter(|found| between(found)).map(|found| found.reference.clone());
        let all: BTreeMap<String, ConflictRef> = listed.chain(settled).map(|found| (found.id.clone(), found)).collect();
        (all.len() as u64, all.into_values().take(NAMES_MAX).collect())
    }

    /// The reports of all nodes, by their ids.
    pub fn observations(&self) -> Vec<(String, Observation)> {
        let told = |(name, document): (&Arc<str>, &Document)| {
            let view = self.show(name, document).filter(|view| view.fields.contains_key(FIELD))?;
            Some((name[COLLECTION.len() + 1..].to_owned(), Observation::of(&view.fields)?))
        };
        self.state.visible_in(COLLECTION).filter_map(told).collect()
    }
}

fn shown<'a>(names: impl Iterator<Item = &'a Arc<str>>) -> Vec<String> {
    names.take(NAMES_MAX).map(|name| name.to_string()).collect()
}

/// Converts a time of the monotonic clock to the wall clock.
fn wall_ms(mono_ms: u64, now: Now) -> u64 {
    now.wall_ms.saturating_sub(now.mono_ms().saturating_sub(mono_ms))
}
