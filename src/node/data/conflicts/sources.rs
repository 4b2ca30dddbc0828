//! Finds the collections whose data a conflict shows. The API uses them to decide who may see the conflict.

use std::collections::BTreeMap;
use std::fmt;

use folkmoot_core::conflict::Conflict;
use folkmoot_core::conflict::dispute::is_dispute;
use folkmoot_core::document::address::collection_of;
use folkmoot_core::engine::Replica;
use parking_lot::Mutex;

/// The origin of the data in a conflict, or in a message that quotes a document.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DataSources {
    /// The data can also come from other documents of this document's collection.
    pub document: String,
    /// The other collection that a rule reads, if the rule has `over`. Or the collection of the other statement.
    pub over: Option<String>,
}

impl DataSources {
    /// The one or two collections that the data comes from.
    pub fn collections(&self) -> impl Iterator<Item = &str> {
        std::iter::once(collection_of(&self.document)).chain(self.over.as_deref())
    }
}

/// A message stores this text as its `about`: `hosts/oak`, or `servers hosts/oak` for a rule over `servers`.
impl fmt::Display for DataSources {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.over.iter().try_for_each(|over| write!(f, "{over} "))?;
        f.write_str(&self.document)
    }
}

impl From<&str> for DataSources {
    fn from(text: &str) -> Self {
        // Only the id of a document can contain a space.
        match text.split_once(' ').filter(|(over, _)| !over.contains('/')) {
            Some((over, document)) => Self { document: document.to_owned(), over: Some(over.to_owned()) },
            None => Self { document: text.to_owned(), over: None },
        }
    }
}

/// The `over` collection of each current conflict that has one, by the conflict's id. A conflict ends a moment after
/// its rule is removed. In that moment, the schema no longer names the collection.
#[derive(Debug, Default)]
pub(crate) struct OverConflicts(Mutex<BTreeMap<String, String>>);

impl OverConflicts {
    pub fn sources(&self, replica: &Replica, conflict: &Conflict) -> DataSources {
        if let Some((first, rest)) = conflict.others.split_first().filter(|_| is_dispute(&conflict.document)) {
            let over = rest.first().map(|other| collection_of(other)).filter(|other| *other != collection_of(first));
            return DataSources { document: first.clone(), over: over.map(str::to_owned) };
        }
        let over = conflict.rule.as_ref().and_then(|name| {
            let (schema, _) = replica.schema(collection_of(&conflict.document));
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_space_in_an_id_does_not_change_the_sources() {
        for over in [None, Some("servers".to_owned())] {
            let sources = DataSources { document: "hosts/old oak/1".to_owned(), over };
            assert_eq!(DataSources::from(sources.to_string().as_str()), sources);
        }
    }
}
