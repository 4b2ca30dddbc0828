//! The decisions of a quorum about a document form one history. All nodes report the same content for a version. A
//! write is applied once, and only if its tests were true just before. A write with an old token is refused once
//! another holder has a newer token. Nodes read only decided values.

use std::collections::{BTreeMap, BTreeSet};

use folkmoot_core::document::decided::latest_decision;
use folkmoot_core::document::exists;
use folkmoot_core::engine::Replica;
use folkmoot_core::engine::paxos::lock::RequestId;
use folkmoot_core::engine::paxos::{DecidedFields, FieldsChange, FieldsOutcome, FieldsVerdict};

use super::{Verdict, wrong};

/// A question, and the newest state of the document that any client knew when the question was asked.
#[derive(Clone, Debug)]
pub struct DecisionRequest {
    pub document: String,
    pub change: FieldsChange,
    version: u64,
    token: u64,
}

/// The decisions that clients received, by document.
#[derive(Debug, Default)]
pub struct DecisionHistory {
    documents: BTreeMap<String, Decided>,
    /// The collections whose documents were all read through a quorum at the end of the run. These documents must show
    /// the last decision.
    pub complete: Vec<&'static str>,
}

#[derive(Debug, Default)]
struct Decided {
    /// The decided fields, by version.
    contents: BTreeMap<u64, DecidedFields>,
    version: u64,
    token: u64,
    /// The version when the document was last deleted. A new document with its name need not show this version.
    deleted: Option<u64>,
    /// The version that each write made.
    made: BTreeMap<RequestId, u64>,
}

impl DecisionHistory {
    pub fn asks(&self, document: &str, change: FieldsChange) -> DecisionRequest {
        let (version, token) = self.documents.get(document).map_or((0, 0), |decided| (decided.version, decided.token));
        DecisionRequest { document: document.to_owned(), change, version, token }
    }

    pub fn on_deleted(&mut self, document: &str) {
        self.documents.get_mut(document).into_iter().for_each(|decided| decided.deleted = Some(decided.version));
    }

    pub fn was_deleted(&self, document: &str) -> bool {
        self.documents.get(document).is_some_and(|decided| decided.deleted.is_some())
    }

    pub fn knows(&self, document: &str) -> bool {
        self.documents.get(document).is_some_and(|decided| decided.version > 0)
    }

    /// The decided fields of a document, by version. Includes only the versions that a client received.
    pub fn of(&self, document: &str) -> impl Iterator<Item = (u64, &DecidedFields)> {
        let decided = self.documents.get(document).into_iter();
        decided.flat_map(|decided| &decided.contents).map(|(version, fields)| (*version, fields))
    }

    pub fn answered(&mut self, asked: &DecisionRequest, verdict: &FieldsVerdict) -> Verdict {
        let at = &asked.document;
        let fields = &verdict.register.fields;
        let lock = &verdict.register.lock;
        if fields.version < asked.version || lock.token < asked.token {
            let text = format!(
                "an answer gave version {} and token {} for {at}, but an earlier answer gave {} and {}",
                fields.version, lock.token, asked.version, asked.token
            );
            return wrong("ballots", text);
        }
        let decided = self.documents.entry(at.clone()).or_default();
        decided.version = decided.version.max(fields.version);
        decided.token = decided.token.max(lock.token);
        let known = decided.contents.entry(fields.version).or_insert_with(|| fields.clone());
        if known != fields {
            let text =
                format!("{at} has two different contents for version {}: {known:?} and {fields:?}", fields.version);
            return wrong("ballots", text);
        }
        for (request, version) in fields.recent() {
            let first = *decided.made.entry(request).or_insert(version);
            if first != version {
                return wrong(
                    "ballots",
                    format!("one write of {at} was applied twice, as version {first} and as version {version}"),
                );
            }
        }
        decided.check_outcome(asked, verdict)
    }

    /// Checks that a node reads only decided values. For the collections in `complete`, it must read the latest values.
    pub fn check_published(&self, replica: &Replica) -> Verdict {
        for (at, Decided { contents, deleted, .. }) in &self.documents {
            let Some(shown) = replica.state().document(at).filter(|shown| exists(shown)) else { continue };
            let is_complete = self.complete.iter().any(|collection| at.split('/').next() == Some(*collection));
            let names: BTreeSet<&str> =
                contents.values().flat_map(|fields| fields.iter().map(|(field, _)| field)).collect();
            for field in names {
                let read = latest_decision(shown, replica.state().replica_table(), field);
                let (version, value) = read.map_or((0, None), |decided| (decided.version, decided.value));
                if contents.get(&version).is_some_and(|content| content.get(field) != value) {
                    let text = format!(
                        "a read of {at} returns a {field} of version {version} that differs from the decided one"
                    );
                    return wrong("ballots", text);
                }
                let last = contents.values().next_back();
                let due = last.and_then(|fields| fields.iter().find(|(name, _)| *name == field));
                let due = due.map_or(0, |(_, decided)| decided.version);
                if is_complete && version < due && Some(due) > *deleted {
                    let text = format!(
                        "a read of {at} returns {field} of version {version}, although version {due} was acknowledged"
                    );
                    return wrong("ballots", text);
                }
            }
        }
        Ok(())
    }
}

impl Decided {
    fn check_outcome(&self, asked: &DecisionRequest, verdict: &FieldsVerdict) -> Verdict {
        let at = &asked.document;
        let change = &asked.change;
        let so =
            |fields: &DecidedFields| change.tests.iter().all(|(field, value)| fields.get(field) == value.as_deref());
        match &verdict.outcome {
            FieldsOutcome::Done => {
                if change.token.is_some_and(|token| token < asked.token) {
                    let text = format!(
                        "{at} was written with an old token, after the token {} had been granted: {change:?}",
                        asked.token
                    );
                    return wrong("ballots", text);
                }
                let made = self.made.get(&change.request).copied();
                if made.and_then(|made| self.contents.get(&(made - 1))).is_none_or(so) {
                    return Ok(());
                }
                wrong("ballots", format!("a write of {at} was applied although its test was false: {change:?}"))
            }
            FieldsOutcome::Differs(_) if so(&verdict.register.fields) => {
                wrong("ballots", format!("a write of {at} was refused although all its tests were true: {change:?}"))
            }
            _ => Ok(()),
        }
    }
}
