//! Finds the collections whose data a conflict shows. The API uses them to decide who may see the conflict.

use std::collections::BTreeMap;

use folkmoot_core::conflict::Conflict;
use folkmoot_core::conflict::knowledge::is_knowledge_conflict;
use folkmoot_core::document::address::collection_of;
use folkmoot_core::engine::Replica;
use parking_lot::Mutex;

use crate::runtime::sources::DataSources;

/// Remembers, by a conflict's id, the second collection whose data the conflict shows, because the API needs it to
/// decide who may see the conflict. Usually the conflict is a broken schema rule that counts the documents of another
/// collection (its `over`). The schema alone is not enough: a conflict ends a moment after its rule is removed, and in
/// that moment the schema no longer names the collection.
#[derive(Debug, Default)]
pub(crate) struct ConflictSourceCache(Mutex<BTreeMap<String, String>>);

impl ConflictSourceCache {
    pub fn sources(&self, replica: &Replica, conflict: &Conflict) -> DataSources {
        if let Some((first, rest)) = conflict.others.split_first().filter(|_| is_knowledge_conflict(&conflict.document))
        {
            let over = rest.first().map(|other| collection_of(other)).filter(|other| *other != collection_of(first));
            return DataSources { document: first.clone(), over: over.map(str::to_owned) };
        }
        let over = conflict.rule.as_ref().and_then(|name| {
            let (schema, _) = replica.schemas().of(collection_of(&conflict.document));
            let declared = schema.rules.iter().find(|rule| rule.name == *name).and_then(|rule| rule.over.as_ref());
            declared.map(|over| over.collection.clone()).or_else(|| self.0.lock().get(&conflict.id).cloned())
        });
        DataSources { document: conflict.document.clone(), over }
    }

    /// Call it whenever a conflict begins, changes or ends. Returns the sources of the conflict.
    pub fn update(&self, replica: &Replica, conflict: &Conflict, ended: bool) -> DataSources {
        let sources = self.sources(replica, conflict);
        match &sources.over {
            Some(_) if ended => _ = self.0.lock().remove(&conflict.id),
            Some(over) => _ = self.0.lock().insert(conflict.id.clone(), over.clone()),
            None => {}
        }
        sources
    }
}
