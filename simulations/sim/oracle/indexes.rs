//! After every step, each index equals a full scan of its collection. The scan reads whole documents, as clients do.
//!
//! While an index is behind, only the documents that it lists as pending may differ. An index that searches may use has
//! no such documents.

use std::sync::Arc;

use folkmoot_core::conflict::detector::id_of;
use folkmoot_core::document::Document;
use folkmoot_core::engine::Replica;
use folkmoot_core::engine::indexes::FieldIndex;
use folkmoot_core::query::SortKey;

use super::{Verdict, wrong};
use crate::probe::{Probe, Probes};

/// The indexes that a collection has in every scenario, unless its schema declares some. Declaring them in the schemas
/// would change all runs, and no recorded seed would find its bug any more.
pub const EXTRA: &[(&str, &[&str])] = &[
    ("things", &["state", "host", "shape"]),
    ("contested", &["max", "manual", "deep_merge.a", "advisor"]),
    ("counters", &["n"]),
    ("load", &["n"]),
    ("tasks", &["state", "worker"]),
    ("vms", &["power_state", "host"]),
];

/// The last scan of one process.
#[derive(Debug, Default)]
pub struct Scan {
    /// The digest of the state, the number of rule changes and the version of the indexes.
    seen: (u128, u64, u64),
    /// The documents by their numbers, with their keys. An unchanged document is not read again.
    read: Vec<Option<Scanned>>,
}

type Scanned = (Arc<str>, Document, Vec<SortKey>);

impl Scan {
    pub fn check(&mut self, replica: &Replica, probes: &mut Probes) -> Verdict {
        let now = (replica.state().digest(), replica.schemas().rule_changes(), replica.indexes().version());
        let before = std::mem::replace(&mut self.seen, now);
        if before == now {
            return Ok(());
        }
        if before.1 != now.1 {
            self.read.clear();
        }
        for (collection, schema) in replica.state().collections().map(|(name, _)| (name, replica.schemas().of(name).0))
        {
            let kept =
                replica.indexes().iter().filter(|(name, _)| *name == collection).flat_map(|(_, indexes)| indexes);
            if !schema.index.is_empty() && !kept.map(|field| field.path.to_string()).eq(schema.index.iter().cloned()) {
                return wrong("indexes", format!("{collection} lacks some of the indexes {:?}", schema.index));
            }
        }
        replica.indexes().iter().try_for_each(|(name, indexes)| self.check_collection(replica, name, indexes, probes))
    }

    fn check_collection(&mut self, replica: &Replica, name: &str, all: &[FieldIndex], probes: &mut Probes) -> Verdict {
        let is_used = !replica.indexes().of(name, replica.documents()).is_empty();
        let prefix = format!("{name}/");
        let mut documents = 0;
        for (name, number) in replica.state().numbers_with_prefix(&prefix, None) {
            if !is_used && replica.indexes().is_pending(name, number, replica.documents()) {
                continue;
            }
            let scanned = self.keys(replica, number, all);
            documents += usize::from(!scanned.is_empty());
            for (at, field) in all.iter().enumerate() {
                let kept = field.index.key_of(number);
                if kept != scanned.get(at) && !(kept.is_some_and(SortKey::is_unread) && at < scanned.len()) {
                    let kept = kept.map(SortKey::value);
                    let scanned = scanned.get(at).map(SortKey::value);
                    return wrong("indexes", format!("{name} {}: indexed {kept:?}, scanned {scanned:?}", field.path));
                }
            }
        }
        probes.reached_if(Probe::IndexBehind, !is_used);
        probes.reached_if(Probe::IndexScanned, is_used && documents > 0);
        probes.reached_if(
            Probe::IndexDeclared,
            is_used && documents > 0 && !replica.schemas().of(name).0.index.is_empty(),
        );
        match all.iter().find(|field| is_used && !has_only(field, documents)) {
            Some(field) => wrong("indexes", format!("{name} has {documents} documents, but its index is {field:?}")),
            None => Ok(()),
        }
    }

    /// The keys of a document, one for each index. Empty if readers do not see the document.
    fn keys(&mut self, replica: &Replica, number: u32, indexes: &[FieldIndex]) -> &[SortKey] {
        let Some((name, document)) = replica.state().visible_by_number(number) else { return &[] };
        self.read.resize_with(self.read.len().max(number as usize + 1), || None);
        let read = &mut self.read[number as usize];
        read.take_if(|(known, copy, _)| !Arc::ptr_eq(known, name) || !copy.ptr_eq(document));
        let scan = || {
            let fields = replica.documents().view_of(name, document).unwrap_or_default().fields;
            let whole = (name.split('/').next().unwrap_or_default(), id_of(name), &fields);
            let keys = indexes.iter().map(|field| SortKey::of(&field.path.read(&whole)));
            (name.clone(), document.clone(), keys.collect())
        };
        &read.get_or_insert_with(scan).2
    }
}

/// Returns true if the index lists this many documents, each under its own key.
fn has_only(field: &FieldIndex, documents: usize) -> bool {
    let mut listed = field.index.groups().flat_map(|(key, numbers)| numbers.iter().map(move |number| (key, *number)));
    listed.try_fold(0, |count, (key, number)| (field.index.key_of(number) == Some(key)).then_some(count + 1))
        == Some(documents)
}
