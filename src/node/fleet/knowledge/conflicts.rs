//! The conflicts by statement. Each decision is an edge from a superseded statement to its successor. Decisions from
//! several sides can form a cycle. The edges of a cycle do not count, so some statement always stays.

use std::collections::{BTreeMap, BTreeSet};

use folkmoot_core::conflict::knowledge::{self, Decision, Pair, Statement, statements};
use serde_json::json;

use super::Knowledge;
use super::statement::{hash, replacement_name, replacement_prefix, texts};
use crate::ResolvedDocument;

/// The set of the statements that were written to replace the pair.
pub(super) const REPLACEMENTS: &str = "replacements";

#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct KnowledgeConflict {
    pub class: String,
    /// The newer statement comes first.
    pub pair: [Statement; 2],
    /// The statement that supersedes the pair, or the rest of it.
    pub successor: Option<String>,
    /// The text of the successor, if it is a replacement.
    pub text: Option<String>,
    /// True if the decision is stored. Otherwise it comes from a resolver.
    pub is_decided: bool,
    pub is_reopened: bool,
    pub replacements: Vec<String>,
    pub etag: String,
}

impl KnowledgeConflict {
    /// Each node gives a pair the same name. A changed text makes another pair.
    pub fn name_of(pair: [&Statement; 2]) -> String {
        let parts = BTreeSet::from(pair.map(|it| (it.name(), &it.kind, &it.content)));
        format!("{}/{}", knowledge::DISPUTES, hash(&json!(parts)))
    }

    pub fn of(name: &str, ResolvedDocument { view, etag, .. }: ResolvedDocument) -> Option<Self> {
        let Pair { class, siblings, .. } = Pair::of(&view.fields)?;
        let pair = statements(&siblings)?;
        let (successor, text) = match Decision::of(view.fields.get(&class)?, &siblings) {
            Ok(Decision::Keep(index)) => (Some(pair[index].name().to_owned()), None),
            Ok(Decision::Replace(text)) => (Some(replacement_name(name, &pair, &text)), Some(text)),
            Ok(Decision::KeepBoth) | Err(_) => (None, None),
        };
        let mut replacements = texts(view.fields.get(REPLACEMENTS));
        replacements.retain(|name| name.starts_with(&replacement_prefix(&pair)));
        let (is_decided, is_reopened) = (!view.siblings.contains_key(&class), knowledge::is_reopened(name, &view));
        Some(Self { is_decided, is_reopened, class, pair, successor, text, replacements, etag })
    }

    pub fn is_visible_to(&self, caller: &Knowledge) -> bool {
        self.pair.iter().all(|statement| caller.may_read(statement))
    }

    /// The pair and its replacements.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.pair.iter().map(Statement::name).chain(self.replacements.iter().map(String::as_str))
    }

    pub fn successor_of(&self, name: &str) -> Option<&str> {
        self.successor.as_deref().filter(|it| *it != name && self.pair.iter().any(|it| it.name() == name))
    }

    /// True if the decision asks for a replacement, and a node has written it.
    pub fn is_replaced(&self) -> bool {
        self.successor.as_ref().is_some_and(|it| self.replacements.contains(it))
    }
}

#[derive(Debug, Default)]
pub(super) struct KnowledgeConflicts {
    pub by_name: BTreeMap<String, KnowledgeConflict>,
    pub by_statement: BTreeMap<String, BTreeSet<String>>,
    /// The conflicts that can supersede each statement. One statement can be in thousands of other ones.
    against: BTreeMap<String, BTreeSet<String>>,
    /// Has at least the statements in cycles. So a read need not follow each long chain to its end.
    near_cycles: BTreeSet<String>,
}

impl KnowledgeConflicts {
    pub fn of<'a>(&'a self, statement: &str) -> impl Iterator<Item = (&'a String, &'a KnowledgeConflict)> + use<'a> {
        self.by_statement.get(statement).into_iter().flatten().filter_map(|name| self.by_name.get_key_value(name))
    }

    pub fn against<'a>(&'a self, statement: &str) -> impl Iterator<Item = &'a KnowledgeConflict> + use<'a> {
        self.against.get(statement).into_iter().flatten().filter_map(|name| self.by_name.get(name))
    }

    pub fn insert(&mut self, name: &str, conflict: KnowledgeConflict) {
        for statement in conflict.names() {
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

    pub fn remove(&mut self, name: &str) -> Option<KnowledgeConflict> {
        let conflict = self.by_name.remove(name)?;
        for statement in conflict.names() {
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

    pub fn is_in_cycle(&self, statement: &str, successor: &str) -> bool {
        self.near_cycles.contains(statement) && self.leads_to(successor, statement)
    }

    pub fn leads_to(&self, from: &str, to: &str) -> bool {
        self.reached_from(from).contains(to)
    }

    fn reached_from<'a>(&'a self, start: &'a str) -> BTreeSet<&'a str> {
        let (mut reached, mut open) = (BTreeSet::new(), vec![start]);
        while let Some(name) = open.pop() {
            open.extend(self.against(name).filter_map(|it| it.successor_of(name)).filter(|next| reached.insert(*next)));
        }
        reached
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
                let mut successors = conflicts.of(name).filter_map(|(_, it)| it.successor_of(name));
                successors.all(|next| conflicts.is_in_cycle(name, next))
            };
            for name in conflicts.by_statement.keys() {
                prop_assert!(stays(name) || conflicts.reached_from(name).into_iter().any(stays));
            }
        }
    }
}
