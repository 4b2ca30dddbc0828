//! Works out which statements of the shared knowledge are superseded. A *knowledge conflict* is a pair of statements
//! that contradict, repeat or overlap each other. Its decision can keep one of them, or replace both by a new text.
//!
//! Each such decision is an edge from a superseded statement to its successor. Concurrent decisions can form a cycle.
//! The edges of a cycle do not count, so some statement always stays.

use std::collections::{BTreeMap, BTreeSet};

use folkmoot_core::conflict::knowledge::{self, KnowledgeDecision, Statement, StatementPair, statements};
use folkmoot_core::document::DocumentView;
use serde_json::json;

use super::statement::{REPLACEMENTS, hash, replacement_name, replacement_prefix, strings_in};

/// Two statements that contradict, repeat or overlap each other, and the decision about them, as read from a document
/// of the collection `disputes`.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct KnowledgeConflict {
    /// `contradiction`, `duplicate` or `overlap`.
    pub class: String,
    /// The newer statement comes first.
    pub pair: [Statement; 2],
    /// The statement that supersedes the pair, or the rest of it.
    pub successor: Option<String>,
    /// The text of the successor, if it is a replacement.
    pub text: Option<String>,
    /// True if the decision is stored. Otherwise it comes from a resolver.
    pub is_decided: bool,
    /// True if only a person may decide.
    pub is_reopened: bool,
    /// The statements that were written to replace the pair.
    pub replacements: Vec<String>,
    /// The tag of the document. It is empty unless the reader sets it, for a conditional write.
    pub etag: String,
}

impl KnowledgeConflict {
    /// The name of the document for the conflict between two statements. Each node gives a pair the same name. A
    /// changed text makes another pair.
    pub fn name_of(pair: [&Statement; 2]) -> String {
        let parts = BTreeSet::from(pair.map(|it| (it.name(), &it.kind, &it.content)));
        format!("{}/{}", knowledge::DISPUTES, hash(&json!(parts)))
    }

    /// `None` if the document is malformed.
    pub fn of(name: &str, view: &DocumentView) -> Option<Self> {
        let StatementPair { class, siblings, .. } = StatementPair::from_fields(&view.fields)?;
        let pair = statements(&siblings)?;
        let (successor, text) = match KnowledgeDecision::from_value(view.fields.get(&class)?, &siblings) {
            Ok(KnowledgeDecision::Keep(index)) => (Some(pair[index].name().to_owned()), None),
            Ok(KnowledgeDecision::Replace(text)) => (Some(replacement_name(name, &pair, &text)), Some(text)),
            Ok(KnowledgeDecision::KeepBoth) | Err(_) => (None, None),
        };
        let mut replacements = strings_in(view.fields.get(REPLACEMENTS));
        replacements.retain(|name| name.starts_with(&replacement_prefix(&pair)));
        let is_decided = !view.siblings.contains_key(&class);
        let is_reopened = knowledge::is_reopened(name, view);
        Some(Self { is_decided, is_reopened, class, pair, successor, text, replacements, etag: String::new() })
    }

    /// The statements on which the conflict depends: the pair, its replacements and the successor. A name can repeat.
    pub fn statement_names(&self) -> impl Iterator<Item = &str> {
        let others = self.replacements.iter().chain(&self.successor);
        self.pair.iter().map(Statement::name).chain(others.map(String::as_str))
    }

    fn successor_of(&self, name: &str) -> Option<&str> {
        self.successor.as_deref().filter(|it| *it != name && self.pair.iter().any(|it| it.name() == name))
    }

    /// True if the decision asks for a replacement, and a node has written it.
    fn is_replaced(&self) -> bool {
        self.successor.as_ref().is_some_and(|it| self.replacements.contains(it))
    }
}

/// All pairs of statements that contradict, repeat or overlap each other, indexed by statement. The decisions about
/// these pairs form a graph that tells which statement supersedes which.
#[derive(Debug, Default)]
pub struct KnowledgeConflicts {
    /// By the names of their documents.
    pub by_name: BTreeMap<String, KnowledgeConflict>,
    /// The conflicts that [name](KnowledgeConflict::statement_names) each statement.
    pub by_statement: BTreeMap<String, BTreeSet<String>>,
    /// The conflicts that can supersede each statement. They are kept apart from `by_statement`, because one statement
    /// can be in thousands of other conflicts.
    against: BTreeMap<String, BTreeSet<String>>,
    /// A superset of the statements that are in a cycle. So a read need not follow each long chain to its end.
    near_cycles: BTreeSet<String>,
}

impl KnowledgeConflicts {
    /// The conflicts that name a statement.
    pub fn involving<'a>(
        &'a self,
        statement: &str,
    ) -> impl Iterator<Item = (&'a String, &'a KnowledgeConflict)> + use<'a> {
        self.by_statement.get(statement).into_iter().flatten().filter_map(|name| self.by_name.get_key_value(name))
    }

    /// The conflicts that can supersede a statement.
    pub fn superseding<'a>(&'a self, statement: &str) -> impl Iterator<Item = &'a KnowledgeConflict> + use<'a> {
        self.against.get(statement).into_iter().flatten().filter_map(|name| self.by_name.get(name))
    }

    /// Adds a conflict. Remove its earlier version first.
    pub fn insert(&mut self, name: &str, conflict: KnowledgeConflict) {
        for statement in conflict.statement_names() {
            self.by_statement.entry(statement.to_owned()).or_default().insert(name.to_owned());
            if conflict.successor_of(statement).is_some() || conflict.replacements.iter().any(|it| it == statement) {
                self.against.entry(statement.to_owned()).or_default().insert(name.to_owned());
            }
        }
        let successor = conflict.successor.clone();
        self.by_name.insert(name.to_owned(), conflict);
        let Some(successor) = successor else { return };
        let reached = self.reached_from(&successor);
        if reached.contains(successor.as_str()) {
            let reached: Vec<String> = reached.into_iter().map(str::to_owned).collect();
            self.near_cycles.extend(reached);
        }
    }

    /// Takes a conflict out, and returns it.
    pub fn remove(&mut self, name: &str) -> Option<KnowledgeConflict> {
        let conflict = self.by_name.remove(name)?;
        for statement in conflict.statement_names() {
            if self.against.get_mut(statement).is_some_and(|all| all.remove(name) && all.is_empty()) {
                self.against.remove(statement);
            }
            if self.by_statement.get_mut(statement).is_some_and(|all| all.remove(name) && all.is_empty()) {
                self.by_statement.remove(statement);
                self.near_cycles.remove(statement);
            }
        }
        Some(conflict)
    }

    fn is_in_cycle(&self, statement: &str, successor: &str) -> bool {
        self.near_cycles.contains(statement) && self.leads_to(successor, statement)
    }

    fn leads_to(&self, from: &str, to: &str) -> bool {
        self.reached_from(from).contains(to)
    }

    fn reached_from<'a>(&'a self, start: &'a str) -> BTreeSet<&'a str> {
        let mut reached = BTreeSet::new();
        let mut open = vec![start];
        while let Some(name) = open.pop() {
            open.extend(
                self.superseding(name).filter_map(|it| it.successor_of(name)).filter(|next| reached.insert(*next)),
            );
        }
        reached
    }
}

/// The next step in carrying out the decision about a *knowledge conflict*: two statements that contradict, repeat or
/// overlap each other. A background task does the removals, and the node that compares the statements does the writes.
/// A *replacement* is a new statement that supersedes both.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DisputeAction<'a> {
    /// The decision for the replacement with this name no longer holds, so the replacement must go.
    Withdraw(&'a str),
    /// The conflict has no effect any more, and must go.
    Delete,
    /// The decision asks for a replacement with this text, and no node has written it yet.
    Replace(&'a str),
    /// No decision is stored, so resolvers still read the conflict's copies of the statements.
    Undecided,
    /// Nothing is left to do.
    Done,
}

/// Access to an in-memory copy of the *knowledge conflicts* (pairs of statements that contradict, repeat or overlap
/// each other), and of at least the statements that they name. The provided methods work out from this copy which
/// statements are superseded, and what each conflict needs next.
pub trait KnowledgeView {
    /// Finds a statement by its name.
    fn statement(&self, name: &str) -> Option<&Statement>;

    /// All conflicts.
    fn conflicts(&self) -> &KnowledgeConflicts;

    /// True if the statement still exists with this text.
    fn has_unchanged(&self, then: &Statement) -> bool {
        self.statement(then.name()).is_some_and(|now| (&now.kind, &now.content) == (&then.kind, &then.content))
    }

    /// The statement that supersedes this one, by the conflicts that `counts` accepts. It always exists, so a deletion
    /// of the winner brings the loser back.
    fn successor(&self, name: &str, counts: impl Fn(&KnowledgeConflict) -> bool) -> Option<&Statement> {
        let conflicts = self.conflicts();
        conflicts.superseding(name).filter(|conflict| counts(conflict)).find_map(|conflict| {
            if conflict.replacements.iter().any(|it| it == name && self.is_withdrawn(conflict, it)) {
                return self.statement(conflict.pair[0].name());
            }
            let next = conflict.successor_of(name).filter(|next| !conflicts.is_in_cycle(name, next))?;
            let mut involved = conflict.pair.iter().filter(|it| [name, next].contains(&it.name()));
            self.statement(next).filter(|_| involved.all(|it| self.has_unchanged(it)))
        })
    }

    /// True if the statement exists, and is not superseded.
    fn is_current(&self, name: &str) -> bool {
        self.statement(name).is_some() && self.successor(name, |_| true).is_none()
    }

    /// True if both statements of the pair are current, and unchanged.
    fn are_current(&self, conflict: &KnowledgeConflict) -> bool {
        conflict.pair.iter().all(|it| self.has_unchanged(it) && self.is_current(it.name()))
    }

    /// True if the decision for a replacement no longer holds. If one of the pair is gone, the replacement stays,
    /// because it has that text.
    fn is_withdrawn(&self, conflict: &KnowledgeConflict, replacement: &str) -> bool {
        conflict.successor.as_deref() != Some(replacement)
            // The pair may have lost against this very replacement, in another conflict.
            && conflict.pair.iter().all(|it| {
                self.has_unchanged(it) && !self.conflicts().leads_to(it.name(), replacement)
            })
    }

    /// Decides what a conflict needs next, by comparing it with the current statements.
    fn next_action<'a>(&self, conflict: &'a KnowledgeConflict) -> DisputeAction<'a> {
        if let Some(old) = conflict.replacements.iter().find(|it| self.is_withdrawn(conflict, it)) {
            return DisputeAction::Withdraw(old);
        }
        let left = conflict.pair.iter().filter(|it| self.has_unchanged(it)).count();
        if left == 0 || left == 1 && !conflict.is_replaced() {
            return DisputeAction::Delete;
        }
        let has_effect = conflict.successor.is_some() && conflict.text.is_none();
        match &conflict.text {
            _ if conflict.is_replaced() => DisputeAction::Done,
            Some(text) if self.are_current(conflict) => DisputeAction::Replace(text),
            _ if conflict.is_decided => DisputeAction::Done,
            _ if has_effect || self.are_current(conflict) => DisputeAction::Undecided,
            // Another decision has superseded one of the pair. If that is undone, the pair is found again.
            _ => DisputeAction::Delete,
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn each_superseded_statement_leads_to_one_that_stays(
            steps in proptest::collection::vec((0..6u8, 0..6u8), 0..30),
        ) {
            let mut conflicts = KnowledgeConflicts::default();
            for (loser, winner) in steps {
                let name = format!("{} {}", loser.min(winner), loser.max(winner));
                let pair = [loser, winner].map(|n| Statement { document: n.to_string(), ..Statement::default() });
                conflicts.remove(&name);
                let successor = Some(winner.to_string());
                conflicts.insert(&name, KnowledgeConflict { pair, successor, ..KnowledgeConflict::default() });
            }
            let stays = |name: &str| {
                let mut successors = conflicts.involving(name).filter_map(|(_, it)| it.successor_of(name));
                successors.all(|next| conflicts.is_in_cycle(name, next))
            };
            for name in conflicts.by_statement.keys() {
                prop_assert!(stays(name) || conflicts.reached_from(name).into_iter().any(stays));
            }
        }
    }
}
