//! The garbage collection of the agents' shared knowledge. It removes conflicts between statements that have no effect
//! any more, merged statements (*replacements*) whose decision was taken back, and the embedding vectors of deleted
//! observations.
//!
//! The task keeps its own copy of the conflicts and statements, because the node's copy is locked during each search.
//! This copy has only the statements that a conflict or a vector names.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use folkmoot_core::conflict::knowledge::{DISPUTES, PAIR, Statement};
use folkmoot_core::document::address::collection_of;
use folkmoot_core::document::{Address, DocumentView, Edit, Write};
use folkmoot_core::engine::Replica;

use super::UpkeepHost;
use super::sweep::{STEP_EVERY, local_age_ms, stagger_rank};
use super::waiting::{has_documents, until_documents};
use crate::knowledge::conflicts::{DisputeAction, KnowledgeConflict, KnowledgeConflicts, KnowledgeView};
use crate::knowledge::schedule::{DelayQueue, STAGGER_DELAY};
use crate::knowledge::statement::{
    EMBEDDINGS, OWNER, REPLACEMENTS, compared_text, document_of, is_knowledge_document, plan_removal, statements_in,
    vector_document_of,
};
use crate::knowledge::{Class, Options, compare};

const COLLECTIONS: [&str; 2] = [DISPUTES, EMBEDDINGS];
/// A decision without its statements stays this long after its conflict arrived. An import writes the conflicts first.
const GRACE_MS: u64 = 600_000;
/// A step reads for about this long, and then checks for about this long. Other tasks share its thread.
const STEP_MAX: Duration = Duration::from_millis(5);
/// The time until work that could not start is tried again.
const RETRY: Duration = Duration::from_millis(250);
/// The time until a write that was refused is tried again.
const REFUSED_RETRY: Duration = Duration::from_secs(30);
/// The longest sleep while nothing changes.
const WAIT_MAX: Duration = Duration::from_secs(86_400);

pub(super) async fn remove_needless<H: UpkeepHost>(host: H) {
    loop {
        until_documents(&host, &COLLECTIONS).await;
        let mut follower = KnowledgeCleanup::new(host.clone());
        while has_documents(&host, &COLLECTIONS) && follower.step().await {
            host.sleep(STEP_EVERY).await;
        }
    }
}

/// The state of the background task that removes obsolete conflicts, merged statements and embedding vectors from the
/// agents' shared knowledge. It has its own copy of the conflicts, the vectors and their statements, and a queue of
/// those that it must check.
struct KnowledgeCleanup<H: UpkeepHost> {
    host: H,
    /// The position in the changes of the host.
    changes: u64,
    /// The documents to read, each with true if it has statements. These come last, so that a large entity is read once
    /// for all its vectors.
    unread: BTreeSet<(bool, String)>,
    conflicts: KnowledgeConflicts,
    /// The observation of each vector.
    vectors: BTreeMap<String, String>,
    /// By their documents, and then by their names.
    statements: BTreeMap<String, BTreeMap<String, Statement>>,
    /// The conflicts, vectors and statements that the reads have changed.
    changed: BTreeSet<String>,
    checks: DelayQueue<H::Time>,
}

impl<H: UpkeepHost> KnowledgeCleanup<H> {
    fn new(host: H) -> Self {
        let changes = host.change_count();
        let names = COLLECTIONS.into_iter().flat_map(|collection| host.document_names(&format!("{collection}/")));
        let unread = names.map(|name| (false, name.to_string())).collect();
        Self {
            host,
            changes,
            unread,
            conflicts: KnowledgeConflicts::default(),
            vectors: BTreeMap::new(),
            statements: BTreeMap::new(),
            changed: BTreeSet::new(),
            checks: DelayQueue::default(),
        }
    }

    /// Waits for work, and does some of it. Returns false if the copy has missed changes.
    async fn step(&mut self) -> bool {
        let first = self.checks.next_due();
        let now = self.host.monotonic_now();
        let is_due = first.is_some_and(|at| at <= now) && self.may_remove();
        let wait = match first {
            _ if is_due || !self.unread.is_empty() => Duration::ZERO,
            Some(at) if at > now => at - now,
            Some(_) => RETRY,
            None => WAIT_MAX,
        };
        let Some(names) = self.host.wait_for_matching_changes(&mut self.changes, is_knowledge_document, wait).await
        else {
            return false;
        };
        self.unread.extend(names.iter().map(|name| (!COLLECTIONS.contains(&collection_of(name)), name.to_string())));
        self.read_some();
        if self.unread.is_empty() {
            self.schedule_checks();
            if is_due {
                self.check_some(now);
            }
        }
        true
    }

    /// False while this node cannot write, or may be outdated. After a freeze, another member may have done the work.
    /// And a new policy changes the conflicts in portions, so some of them may not show it yet.
    fn may_remove(&self) -> bool {
        let now = self.host.now();
        self.host.can_write()
            && self
                .host
                .read_replica(|replica| replica.membership().is_up_to_date(now) && !replica.conflicts().is_behind())
    }

    fn read_some(&mut self) {
        let until = self.host.monotonic_now() + STEP_MAX;
        while self.host.monotonic_now() < until {
            let Some((has_statements, name)) = self.unread.pop_first() else { return };
            let view = self.host.read_view(&name).unwrap_or_default();
            match collection_of(&name) {
                _ if has_statements => self.load_statements(&name, &view),
                DISPUTES => self.load_conflict(&name, &view),
                _ => self.load_vector(&name, &view),
            }
        }
    }

    fn load_conflict(&mut self, name: &str, view: &DocumentView) {
        let new = KnowledgeConflict::of(name, view);
        if new.as_ref() == self.conflicts.by_name.get(name) {
            return;
        }
        let old = self.conflicts.remove(name);
        for conflict in old.iter().chain(&new) {
            self.unread.extend(conflict.statement_names().map(|it| (true, document_of(it).to_owned())));
            self.changed.extend(affected_by(conflict));
        }
        self.changed.insert(name.to_owned());
        if let Some(new) = new {
            self.conflicts.insert(name, new);
        }
    }

    fn load_vector(&mut self, name: &str, view: &DocumentView) {
        let new =
            view.fields.get(OWNER).and_then(|owner| owner.as_str()).filter(|owner| vector_document_of(owner) == name);
        let old = self.vectors.remove(name);
        self.unread.extend(new.or(old.as_deref()).map(|owner| (true, document_of(owner).to_owned())));
        self.vectors.extend(new.map(|owner| (name.to_owned(), owner.to_owned())));
        self.changed.insert(name.to_owned());
    }

    fn load_statements(&mut self, document: &str, view: &DocumentView) {
        let is_named = |name: &str| {
            self.conflicts.by_statement.contains_key(name) || self.vectors.contains_key(&vector_document_of(name))
        };
        let named = statements_in(document, &view.fields).into_iter().filter(|it| is_named(it.name()));
        let new: BTreeMap<String, Statement> = named.map(|it| (it.name().to_owned(), it)).collect();
        let old = self.statements.remove(document).unwrap_or_default();
        for name in old.keys().chain(new.keys()).filter(|name| old.get(*name) != new.get(*name)) {
            self.changed.extend([name.clone(), vector_document_of(name)]);
            self.changed.extend(self.conflicts.involving(name).flat_map(|(_, conflict)| affected_by(conflict)));
        }
        if !new.is_empty() {
            self.statements.insert(document.to_owned(), new);
        }
    }

    fn schedule_checks(&mut self) {
        if self.changed.is_empty() {
            return;
        }
        let at = self.host.monotonic_now() + STAGGER_DELAY * self.host.read_replica(stagger_rank) as u32;
        for name in std::mem::take(&mut self.changed) {
            if self.conflicts.by_name.contains_key(&name) || self.vectors.contains_key(&name) {
                self.checks.add(&name, at);
            }
            for (conflict, _) in self.conflicts.involving(&name) {
                self.checks.add(conflict, at);
            }
        }
    }

    fn check_some(&mut self, now: H::Time) {
        let until = self.host.monotonic_now() + STEP_MAX;
        while self.host.monotonic_now() < until {
            let Some(name) = self.checks.pop_due(now) else { return };
            if let Some(delay) = self.check(&name) {
                self.checks.add(&name, self.host.monotonic_now() + delay);
            }
        }
    }

    /// Checks a vector or a conflict. If it must be checked again, returns the time until then.
    fn check(&self, name: &str) -> Option<Duration> {
        if let Some(owner) = self.vectors.get(name) {
            return if self.statement(owner).is_none() { self.delete(name, OWNER, 0) } else { None };
        }
        let conflict = self.conflicts.by_name.get(name)?;
        match self.next_action(conflict) {
            DisputeAction::Withdraw(old) => self.withdraw(name, old),
            DisputeAction::Delete => self.delete(name, PAIR, if conflict.is_decided { GRACE_MS } else { 0 }),
            DisputeAction::Undecided if self.is_mistaken(conflict) => self.delete(name, PAIR, 0),
            DisputeAction::Undecided | DisputeAction::Replace(_) | DisputeAction::Done => None,
        }
    }

    /// True for an untouched contradiction that this version does not see. Version 0.2 recorded many of them. Vectors
    /// have no influence on contradictions.
    fn is_mistaken(&self, conflict: &KnowledgeConflict) -> bool {
        if conflict.class != Class::Contradiction.name() || conflict.successor.is_some() || conflict.is_reopened {
            return false;
        }
        let texts = conflict.pair.each_ref().map(|it| self.statement(it.name()).map(compared_text));
        let [Some(one), Some(other)] = texts else { return false };
        compare(&one, &other, None, &Options::default()).is_none_or(|verdict| verdict.class != Class::Contradiction)
    }

    fn withdraw(&self, name: &str, old: &str) -> Option<Duration> {
        // A replacement of this replacement must go first. It would stay if one of its pair were gone.
        if self
            .conflicts
            .involving(old)
            .any(|(other, it)| other != name && matches!(self.next_action(it), DisputeAction::Withdraw(_)))
        {
            return Some(RETRY);
        }
        let forget = Edit::Remove { field: REPLACEMENTS.to_owned(), value: old.into() };
        let mut writes = vec![(Address::parse(name).ok()?, Write::Edits(vec![forget]))];
        writes.extend(self.statement(old).and_then(|_| plan_removal(old)));
        self.write(name, writes)
    }

    /// Deletes a document whose field is older than `age_ms`. Its statements can come from another member, and arrive
    /// later. So the age counts only up to the time until which this node has the writes of its peers.
    fn delete(&self, name: &str, field: &str, age_ms: u64) -> Option<Duration> {
        let now = self.host.now();
        let held =
            |it: &Replica| local_age_ms(it, it.state().document(name)?, field, it.membership().synced_until(now)?);
        match age_ms.checked_sub(self.host.read_replica(held).unwrap_or(0)) {
            Some(rest_ms) => Some(Duration::from_millis(rest_ms) + RETRY),
            None => self.write(name, vec![(Address::parse(name).ok()?, Write::Delete)]),
        }
    }

    /// Writes unless the conflict or the vector `name` has changed since the copy was read, or one of its statements.
    fn write(&self, name: &str, writes: Vec<(Address, Write)>) -> Option<Duration> {
        // A timer must not overrule a person who has to resolve a frozen conflict.
        let is_frozen = |replica: &Replica| {
            writes.iter().any(|(address, _)| replica.conflicts().frozen_in(address.as_str()).next().is_some())
        };
        if self.host.read_replica(is_frozen) {
            return Some(REFUSED_RETRY);
        }
        let mut documents = vec![name];
        documents.extend(self.vectors.get(name).map(|owner| document_of(owner)));
        documents
            .extend(self.conflicts.by_name.get(name).into_iter().flat_map(|it| it.statement_names()).map(document_of));
        let mut is_overtaken = false;
        let written = self.host.write_with(|_| {
            is_overtaken = documents.iter().any(|it| self.host.next_changed(&mut { self.changes }, it) != Ok(None));
            if is_overtaken { Vec::new() } else { writes }
        });
        if let Err(error) = written {
            tracing::debug!(%error, name, "cannot remove needless knowledge yet");
            return Some(REFUSED_RETRY);
        }
        is_overtaken.then_some(STEP_EVERY)
    }
}

impl<H: UpkeepHost> KnowledgeView for KnowledgeCleanup<H> {
    fn statement(&self, name: &str) -> Option<&Statement> {
        self.statements.get(document_of(name))?.get(name)
    }

    fn conflicts(&self) -> &KnowledgeConflicts {
        &self.conflicts
    }
}

/// The statements whose other conflicts depend on this one. Without a decision or a replacement, there are none.
fn affected_by(conflict: &KnowledgeConflict) -> Vec<String> {
    let has_effect = conflict.successor.is_some() || !conflict.replacements.is_empty();
    conflict.statement_names().filter(|_| has_effect).map(str::to_owned).collect()
}
