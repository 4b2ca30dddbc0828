//! Continues a filtered watch that the node has forgotten, for example after a restart.
//!
//! After the event `gap`, all matching documents enter again. The client compares them with the documents that the
//! caller holds, and passes on only the differences.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};

use folkmoot_contract::{DocumentLeft, DocumentPut, Event};

/// The position of the events during a resync. No node accepts it. If a caller resumed from the real position, it would
/// get some documents twice, and would miss some `leave` events.
const NO_POSITION: &str = "00000000-0";

/// The documents that the caller holds. The node limits their number.
#[derive(Debug, Default)]
pub(super) struct Held {
    collection: String,
    /// The hash of each document that the current watch has sent, by id.
    current: BTreeMap<String, u64>,
    /// The documents of a forgotten watch that the current watch has not sent yet.
    earlier: BTreeMap<String, u64>,
    /// True until the watch that replaces a forgotten one is synced.
    is_resyncing: bool,
}

impl Held {
    /// Call this before a new watch replaces the current one.
    pub(super) fn restart(&mut self) {
        self.earlier.append(&mut self.current);
        self.is_resyncing = true;
    }

    /// Converts an event of the node into the events for the caller.
    pub(super) fn translate(&mut self, event: Event) -> Vec<Event> {
        match event {
            Event::Enter(put) | Event::Update(put) => self.put(put).into_iter().collect(),
            Event::Leave(mut left) => {
                self.current.remove(&left.id);
                self.hide(&mut left.position);
                vec![Event::Leave(left)]
            }
            Event::Synced(_) => {
                self.is_resyncing = false;
                let left = |id| {
                    let collection = self.collection.clone();
                    let position = NO_POSITION.to_owned();
                    DocumentLeft { collection, id, deleted: None, position }
                };
                std::mem::take(&mut self.earlier).into_keys().map(left).map(Event::Leave).chain([event]).collect()
            }
            event => vec![event],
        }
    }

    fn put(&mut self, mut put: DocumentPut) -> Option<Event> {
        let id = &put.document.id;
        let mut hasher = DefaultHasher::new();
        put.document.fields.hash(&mut hasher);
        put.document.expired_fields.hash(&mut hasher);
        put.document.siblings.values().flatten().for_each(|sibling| sibling.dot.hash(&mut hasher));
        let before = self.current.insert(id.clone(), hasher.finish()).or_else(|| self.earlier.remove(id));
        self.collection.clone_from(&put.collection);
        self.hide(&mut put.position);
        match before {
            None => Some(Event::Enter(put)),
            Some(before) => (before != hasher.finish()).then_some(Event::Update(put)),
        }
    }

    fn hide(&self, position: &mut String) {
        if self.is_resyncing {
            NO_POSITION.clone_into(position);
        }
    }
}
