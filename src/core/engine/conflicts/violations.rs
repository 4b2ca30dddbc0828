//! Counts the documents that break each rule, and chooses those that are listed as conflicts.
//!
//! A wrong rule can be broken by every document, and would then flood the list and the audit. So a rule lists only its first
//! documents by name, and one more conflict has the number of the others. Nodes with equal clocks choose the same
//! documents. An unlisted document takes about 60 bytes, however many rules it breaks.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

use crate::conflict::detect::cross_document::LISTED_MAX;
use crate::conflict::detect::unlisted_violations_conflict;
use crate::conflict::{Conflict, ConflictDetector};
use crate::document::address::collection_of;
use crate::engine::schemas::Schemas;

/// The maximum number of documents that one rule lists. The rules of a schema also share [`LISTED_MAX`] evenly, so that
/// a wrong rule cannot hide what the others find.
pub const LISTED_PER_RULE_MAX: usize = 1_024;

/// Tracks which documents break which rules of their schema, for each collection. It covers only the rules that apply
/// to a single document.
#[derive(Debug, Default)]
pub(super) struct Violations {
    tables: BTreeMap<Box<str>, CollectionViolations>,
    /// The collections whose numbers have changed since [`Violations::next_overflow_summaries`].
    changed: BTreeSet<Box<str>>,
}

/// The broken rules of one collection, by document and by rule.
#[derive(Debug)]
struct CollectionViolations {
    detector: Arc<ConflictDetector>,
    /// The bit `n` is set if the document breaks the rule `n`.
    broken: BTreeMap<Arc<str>, u128>,
    by_rule: Vec<RuleViolators>,
}

/// The documents that break one rule of a schema: the names of the first ones, which are listed as conflicts, and the
/// number of the others.
#[derive(Clone, Debug, Default)]
struct RuleViolators {
    listed: BTreeSet<Arc<str>>,
    unlisted: usize,
}

/// The other documents that leave or enter the list of conflicts when one document starts or stops breaking a rule.
/// This happens because each rule has a limited number of places in the list.
#[derive(Debug, Default)]
pub(super) struct ListingChanges {
    /// These documents still break the named rule, but have lost their place.
    pub displaced: Vec<(Arc<str>, String)>,
    /// These documents have got a place, and need a check to fill it.
    pub promoted: Vec<Arc<str>>,
}

impl Violations {
    /// Notes which rules a document breaks, and removes the conflicts that have no place in the list. `conflicts` must
    /// be in the order of the rules.
    pub fn record(&mut self, name: &Arc<str>, conflicts: &mut Vec<Arc<Conflict>>, schemas: &Schemas) -> ListingChanges {
        let collection = collection_of(name);
        if !self.tables.contains_key(collection) && conflicts.iter().any(|conflict| conflict.rule.is_some()) {
            let detector = schemas.detector(collection);
            let by_rule = vec![RuleViolators::default(); detector.rules().len()];
            self.tables.insert(collection.into(), CollectionViolations { detector, broken: BTreeMap::new(), by_rule });
        }
        let Some(table) = self.tables.get_mut(collection) else { return ListingChanges::default() };
        let numbers = table.rule_numbers(conflicts);
        let mut bits = 0;
        for number in numbers.iter().flatten() {
            bits |= 1 << number;
        }
        let moves = table.set(name, bits);
        if moves.is_some() {
            self.changed.insert(collection.into());
        }

        let mut numbers = numbers.into_iter();
        conflicts.retain(|_| match numbers.next().flatten() {
            Some(number) => table.by_rule[number].listed.contains(name),
            // Only the rules have a limited number of places.
            None => true,
        });
        moves.unwrap_or_default()
    }

    /// Forgets the collections whose rules have changed. All their documents must be checked again.
    pub fn forget_outdated(&mut self, schemas: &Schemas) {
        let is_outdated = |collection: &str, table: &CollectionViolations| {
            let old = table.detector.rules();
            let new = schemas.detector(collection);
            !old.iter().map(|ready| &ready.rule).eq(new.rules().iter().map(|ready| &ready.rule))
        };
        let outdated = self.tables.extract_if(.., |collection, table| is_outdated(collection, table));
        self.changed.extend(outdated.map(|(collection, _)| collection));
    }

    /// A collection whose numbers have changed, with one conflict for each rule that has unlisted documents.
    pub fn next_overflow_summaries(&mut self) -> Option<(Box<str>, Vec<Arc<Conflict>>)> {
        let collection = self.changed.pop_first()?;
        let rules = self.tables.get(&collection).into_iter().flat_map(|it| it.detector.rules().iter().zip(&it.by_rule));
        let counts = rules.filter(|(_, breakers)| breakers.unlisted > 0).filter_map(|(ready, breakers)| {
            Some(Arc::new(unlisted_violations_conflict(&ready.rule, breakers.listed.first()?, breakers.unlisted)))
        });
        let counts = counts.collect();
        Some((collection, counts))
    }
}

impl CollectionViolations {
    /// For each conflict, the number of the rule that it breaks, if any.
    fn rule_numbers(&self, conflicts: &[Arc<Conflict>]) -> Vec<Option<usize>> {
        // The conflicts are in the order of the rules, so each search continues where the last one ended.
        let mut rules = self.detector.rules().iter().enumerate();
        let mut numbers = Vec::with_capacity(conflicts.len());
        for conflict in conflicts {
            let found = conflict.rule.as_deref().and_then(|rule| rules.find(|(_, ready)| ready.rule.name == rule));
            numbers.push(found.map(|(number, _)| number));
        }
        numbers
    }

    /// Returns `None` if the document has broken the same rules before.
    fn set(&mut self, name: &Arc<str>, bits: u128) -> Option<ListingChanges> {
        let before = if bits == 0 { self.broken.remove(name) } else { self.broken.insert(name.clone(), bits) };
        let changed = Some(before.unwrap_or(0) ^ bits).filter(|changed| *changed != 0)?;
        let places = (LISTED_MAX / self.by_rule.len()).min(LISTED_PER_RULE_MAX);
        let mut moves = ListingChanges::default();
        for (number, RuleViolators { listed, unlisted }) in self.by_rule.iter_mut().enumerate() {
            let has_bit = |bits: u128| (bits >> number) & 1 == 1;
            if !has_bit(changed) {
                continue;
            }
            if has_bit(bits) {
                listed.insert(name.clone());
                if listed.len() > places {
                    *unlisted += 1;
                    let displaced = listed.pop_last().filter(|last| last != name);
                    moves.displaced.extend(displaced.map(|it| (it, self.detector.rules()[number].rule.name.clone())));
                }
            } else if !listed.remove(name) {
                *unlisted -= 1;
            } else if *unlisted > 0 {
                *unlisted -= 1;
                let last: &str = listed.last().unwrap_or(name);
                let mut later = self.broken.range::<str, _>((Bound::Excluded(last), Bound::Unbounded));
                let next = later.find(|(_, bits)| has_bit(**bits)).map(|(next, _)| next.clone());
                listed.extend(next.clone());
                moves.promoted.extend(next);
            }
        }
        Some(moves)
    }
}
