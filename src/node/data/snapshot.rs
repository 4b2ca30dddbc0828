//! Reads many documents from one state of the node, although it holds the replica's lock only briefly.
//!
//! The names and the indexes exist only for the present state. So a reader copies a slice of documents from the present,
//! and then *rewinds* it: it puts back the earlier version of each document that has changed since the snapshot began.
//! It finds these by comparing [versions of the state](StateVersion), which it does without the lock. So a reader never
//! has to start again, however much is written meanwhile.
//!
//! A snapshot leaves out the documents whose time to live had ended when it began: see [`expiry`].

use std::borrow::BorrowMut;
use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use folkmoot_core::document::{Document, exists};
use folkmoot_core::engine::Replica;
use folkmoot_core::engine::schemas::Schemas;
use folkmoot_core::engine::state::StateVersion;
use folkmoot_fleet::upkeep::expiry::RequestExpiry;
use parking_lot::Mutex;

use crate::data::{DataNode, expiry};
use crate::runtime::replica_lock::{ReplicaReadGuard, block_in_place};

/// A reader releases the lock once it has copied this many pages. Most documents have one.
pub(super) const PAGES_AT_ONCE: usize = 256;
/// It takes a few milliseconds to go through this many documents. For more, other tasks move to another thread.
pub(super) const QUICK_DOCUMENTS_MAX: usize = 4_096;

/// The name of a document, and a copy that shares its pages with the original.
pub(crate) type DocumentCopy = (Arc<str>, Document);

/// The documents under a prefix as they were at one moment, with the schemas and policies of that moment. It keeps
/// the documents in memory that are replaced afterwards, so no client may hold one for as long as it likes.
#[derive(Debug)]
pub(crate) struct Snapshot {
    scope: String,
    pub rules: Arc<Schemas>,
    /// The newest version of the state that was compared.
    compared: StateVersion,
    /// The documents that differ in `compared`, as they were at the beginning. `None` for one that is new.
    earlier: BTreeMap<Arc<str>, Option<Document>>,
    /// `None` if no document in the scope can expire.
    expiry: Option<RequestExpiry>,
}

/// The newest copy of the schemas and policies, which all snapshots share until one of these changes.
#[derive(Debug, Default)]
pub(super) struct SharedRules(Mutex<Option<Arc<Schemas>>>);

impl SharedRules {
    fn current(&self, schemas: &Schemas) -> Arc<Schemas> {
        let mut shared = self.0.lock();
        shared.take_if(|rules| rules.rule_changes() != schemas.rule_changes());
        shared.get_or_insert_with(|| Arc::new(schemas.clone())).clone()
    }
}

impl Snapshot {
    /// The documents whose names start with `scope`, as they are now.
    pub fn take(node: &DataNode, scope: &str) -> Self {
        Self::of(node, &node.inner.replica.read(), scope)
    }

    /// Like [`Snapshot::take`], for a caller that holds the lock.
    pub fn of(node: &DataNode, replica: &Replica, scope: &str) -> Self {
        Self {
            scope: scope.to_owned(),
            rules: node.state.rules.current(replica.schemas()),
            compared: StateVersion::of(replica.state()),
            earlier: BTreeMap::new(),
            expiry: expiry::of_scope(node, replica, scope),
        }
    }

    /// False if a schema or a policy has changed since, so that the indexes may have other values for any document.
    pub fn has_rules_of(&self, replica: &Replica) -> bool {
        self.rules.rule_changes() == replica.schemas().rule_changes()
    }

    /// Releases the lock, and rewinds the `copies` that were made under it. They must be all wanted documents with the
    /// `prefix` whose names come after `after`, up to and including `last`. The result is sorted by name. It has every
    /// changed document of that range, so the caller must test again which ones it wants.
    pub fn rewind(
        &mut self,
        node: &DataNode,
        replica: ReplicaReadGuard<'_>,
        mut copies: Vec<DocumentCopy>,
        prefix: &str,
        after: Option<&str>,
        last: Option<&str>,
    ) -> Vec<DocumentCopy> {
        self.compare(replica);
        copies.retain(|(name, _)| !self.earlier.contains_key(name));
        let start = after.filter(|after| *after >= prefix).map_or(Bound::Included(prefix), Bound::Excluded);
        let changed = self.earlier.range::<str, _>((start, Bound::Unbounded));
        let is_in_range = |name: &str| name.starts_with(prefix) && last.is_none_or(|last| name <= last);
        copies.extend(changed.take_while(|(name, _)| is_in_range(name)).filter_map(visible_copy));
        copies.sort_unstable_by(|a, b| a.0.cmp(&b.0));
        self.without_expired(node, copies)
    }

    /// Copies the documents with these names, in the same order. Leaves out those that did not exist.
    pub fn copy<'n>(&mut self, node: &DataNode, names: impl IntoIterator<Item = &'n Arc<str>>) -> Vec<DocumentCopy> {
        let mut names = names.into_iter().peekable();
        let mut copies = Vec::new();
        while names.peek().is_some() {
            let replica = node.inner.replica.read();
            let mut present = Vec::new();
            let mut pages = 0;
            while pages < PAGES_AT_ONCE
                && let Some(name) = names.next()
            {
                let document = replica.state().document(name).cloned();
                pages += document.as_ref().map_or(1, |document| document.pages().len());
                present.push((name, document));
            }
            self.compare(replica);
            for (name, document) in present {
                let document = self.earlier.get(name).cloned().unwrap_or(document);
                copies.extend(document.filter(exists).map(|document| (name.clone(), document)));
            }
        }
        self.without_expired(node, copies)
    }

    /// Copies the documents that have changed or were deleted since, sorted by name.
    pub fn copy_changed(&mut self, node: &DataNode) -> Vec<DocumentCopy> {
        self.compare(node.inner.replica.read());
        self.without_expired(node, self.earlier.iter().filter_map(visible_copy).collect())
    }

    fn without_expired(&self, node: &DataNode, mut copies: Vec<DocumentCopy>) -> Vec<DocumentCopy> {
        if let Some(expiry) = &self.expiry {
            expiry::remove_due(node, expiry, &mut copies);
        }
        copies
    }

    /// Releases the lock, and notes the documents that have changed since the last call.
    fn compare(&mut self, replica: ReplicaReadGuard<'_>) {
        let present = StateVersion::of(replica.state());
        drop(replica);
        let before = std::mem::replace(&mut self.compared, present);
        let difference = before.difference(&self.compared);
        let is_quick = difference.replaced.len() + difference.written.len() <= QUICK_DOCUMENTS_MAX;
        let note = || {
            for (name, document) in difference.replaced.into_iter().filter(|(name, _)| name.starts_with(&self.scope)) {
                // A new document is noted again below, unless it is gone. So short-lived documents do not add up.
                if self.earlier.entry(name.clone()).or_insert_with(|| Some(document.clone())).is_none() {
                    self.earlier.remove(name);
                }
            }
            for name in difference.written.into_iter().filter(|name| name.starts_with(&self.scope)) {
                self.earlier.entry(name.clone()).or_insert(None);
            }
        };
        if is_quick { note() } else { block_in_place(note) }
    }
}

/// Copies the documents of a snapshot whose names start with `prefix` and come after `after`, in order. Each hold of
/// the lock copies about `pages_at_once` pages. The iterator ends early if the node breaks.
pub(crate) fn walk<'n, S: BorrowMut<Snapshot>>(
    node: &'n DataNode,
    mut snapshot: S,
    prefix: &str,
    after: Option<&str>,
    pages_at_once: usize,
) -> impl Iterator<Item = DocumentCopy> + use<'n, S> {
    let prefix = prefix.to_owned();
    let mut after: Option<Arc<str>> = after.map(Arc::from);
    let mut is_over = false;
    let slices = std::iter::from_fn(move || {
        let replica = (!is_over).then(|| node.inner.replica.read_intact())?.ok()?;
        let mut copies = Vec::new();
        let mut pages = 0;
        let mut last = None;
        for (name, document) in replica.state().visible(&prefix, after.as_deref()) {
            copies.push((name.clone(), document.clone()));
            pages += document.pages().len();
            if pages >= pages_at_once {
                last = Some(name.clone());
                break;
            }
        }
        let snapshot: &mut Snapshot = snapshot.borrow_mut();
        let copies = snapshot.rewind(node, replica, copies, &prefix, after.as_deref(), last.as_deref());
        is_over = last.is_none();
        after = last;
        Some(copies)
    });
    slices.flatten()
}

fn visible_copy((name, document): (&Arc<str>, &Option<Document>)) -> Option<DocumentCopy> {
    Some((name.clone(), document.as_ref().filter(|document| exists(document))?.clone()))
}
