//! Remembers the authors of siblings, so that repeated reads of a document need not search the history.

use std::collections::{BTreeMap, HashMap};
use std::time::{Duration, Instant};

use folkmoot_core::document::{Address, Sibling};
use folkmoot_core::history::authors::has_authors;
use parking_lot::Mutex;

use crate::History;
use crate::runtime::supervisor::run_blocking;

/// Beyond this number, all are forgotten. Each takes about 250 bytes.
const SIBLINGS_MAX: usize = 16_384;
/// An unknown author is searched again after this time, because the history may have got the write meanwhile.
const SEARCH_AGAIN: Duration = Duration::from_secs(2);

/// The results of the searches for authors, by the dots of the siblings.
#[derive(Debug, Default)]
pub(in crate::data) struct SiblingAuthors(Mutex<HashMap<String, Searched>>);

#[derive(Debug)]
struct Searched {
    author: Option<String>,
    at: Instant,
}

impl History {
    /// Fills in the remembered authors. Returns the siblings that need [`History::search_authors`].
    #[doc(hidden)]
    pub fn add_remembered_authors(
        &self,
        address: &Address,
        siblings: &mut BTreeMap<String, Vec<Sibling>>,
    ) -> Vec<Sibling> {
        let mut missing = Vec::new();
        if !has_authors(address.collection()) {
            return missing;
        }
        let remembered = self.node.state.sibling_authors.0.lock();
        for sibling in siblings.values_mut().flatten() {
            match remembered.get(&sibling.dot).filter(|it| it.author.is_some() || it.at.elapsed() < SEARCH_AGAIN) {
                Some(searched) => sibling.author.clone_from(&searched.author),
                None => missing.push(sibling.clone()),
            }
        }
        missing
    }

    /// Searches the history for the authors of these siblings, and remembers them.
    #[doc(hidden)]
    pub async fn search_authors(&self, address: &Address, mut siblings: Vec<Sibling>) {
        let (history, address) = (self.clone(), address.clone());
        // The history can wait for the disk, and the caller may run on the thread that answers all quick requests.
        let siblings = run_blocking(move || {
            history.add_authors_to([(address.as_str(), &mut siblings[..])]);
            siblings
        })
        .await;
        let mut remembered = self.node.state.sibling_authors.0.lock();
        if remembered.len() > SIBLINGS_MAX {
            remembered.clear();
        }
        for Sibling { dot, author, .. } in siblings {
            remembered.insert(dot, Searched { author, at: Instant::now() });
        }
    }
}
