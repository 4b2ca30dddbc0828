//! Keeps the documents that were recently read or edited. The cache changes only the speed, because the entries alone
//! determine the loaded document.
//!
//! A copy of a document costs more the longer its history is. So an edit takes the document out of the cache, and puts
//! its result in. Readers of the earlier state still find its value.

use std::collections::{BTreeSet, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use automerge::{AutoCommit, AutomergeError, ObjType};

use super::loading::{self, Reading};
use super::{AutomergeCells, AutomergeContent, EntryHash, EntryHashes};

/// The limits of the cache: the number of loaded states, and the total size of their entries.
const LOADED_MAX: usize = 64;
const LOADED_BYTES_MAX: usize = 16 << 20;

/// The most recently used state comes last.
static LOADED: Mutex<VecDeque<LoadedState>> = Mutex::new(VecDeque::new());

/// One state of a field.
#[derive(Debug)]
pub(super) struct LoadedState {
    /// Tells a text from a JSON value.
    pub empty: ObjType,
    /// The entries that make up the state, and their size.
    pub hashes: EntryHashes,
    pub bytes: usize,
    pub reading: Arc<Reading>,
    /// `None` after an edit has taken it.
    pub document: Option<Arc<AutoCommit>>,
}

impl LoadedState {
    fn is(&self, empty: ObjType, hashes: &EntryHashes) -> bool {
        self.empty == empty && self.hashes == *hashes
    }

    /// True if the other state has only got further changes since this one.
    fn leads_to(&self, empty: ObjType, hashes: &EntryHashes) -> bool {
        self.empty == empty
            && self.hashes.snapshots == hashes.snapshots
            && self.hashes.changes.is_subset(&hashes.changes)
    }
}

fn lock() -> MutexGuard<'static, VecDeque<LoadedState>> {
    LOADED.lock().unwrap_or_else(PoisonError::into_inner)
}

pub(super) fn contains(hashes: &EntryHashes) -> bool {
    lock().iter().any(|state| state.hashes == *hashes)
}

/// Loads the cells if they are not cached. `hashes` are those of their entries.
pub(super) fn reading<C: AutomergeContent>(
    cells: &AutomergeCells<'_>,
    hashes: &EntryHashes,
) -> Result<Arc<Reading>, AutomergeError> {
    if let Some(reading) = find(C::EMPTY, hashes) {
        return Ok(reading);
    }
    let extended = closest(C::EMPTY, hashes)
        .and_then(|(document, known)| loading::extend::<C>(Arc::unwrap_or_clone(document), &known, cells));
    let (document, reading) = match extended {
        Some(extended) => extended,
        None => loading::load::<C>(cells)?,
    };
    let reading = Arc::new(reading);
    insert(LoadedState {
        empty: C::EMPTY,
        hashes: hashes.clone(),
        bytes: cells.bytes(),
        reading: reading.clone(),
        document: Some(Arc::new(document)),
    });
    Ok(reading)
}

/// Takes the document of the cells for an edit.
pub(super) fn take_document<C: AutomergeContent>(
    cells: &AutomergeCells<'_>,
    hashes: &EntryHashes,
) -> Result<AutoCommit, AutomergeError> {
    let cached = lock().iter_mut().find(|state| state.is(C::EMPTY, hashes)).and_then(|state| state.document.take());
    match cached {
        Some(document) => Ok(Arc::unwrap_or_clone(document)),
        None => Ok(loading::load::<C>(cells)?.0),
    }
}

fn find(empty: ObjType, hashes: &EntryHashes) -> Option<Arc<Reading>> {
    let mut all = lock();
    let at = all.iter().rposition(|state| state.is(empty, hashes))?;
    let state = all.remove(at)?;
    let reading = state.reading.clone();
    all.push_back(state);
    Some(reading)
}

/// The cached document that lacks the fewest changes, and the changes that it has.
fn closest(empty: ObjType, hashes: &EntryHashes) -> Option<(Arc<AutoCommit>, BTreeSet<EntryHash>)> {
    let all = lock();
    let usable = all.iter().filter(|it| it.document.is_some() && !it.reading.is_derived && it.leads_to(empty, hashes));
    let state = usable.max_by_key(|state| state.hashes.changes.len())?;
    Some((state.document.clone()?, state.hashes.changes.clone()))
}

/// Also drops the earlier states of the field except for the last, so that one busy field does not fill the cache.
pub(super) fn insert(new: LoadedState) {
    let mut all = lock();
    all.retain(|state| !state.is(new.empty, &new.hashes));
    let is_earlier = |state: &LoadedState| state.leads_to(new.empty, &new.hashes);
    let last = all.iter().filter(|state| is_earlier(state)).map(|state| state.hashes.changes.len()).max();
    all.retain(|state| !is_earlier(state) || Some(state.hashes.changes.len()) == last);
    all.push_back(new);
    while all.len() > LOADED_MAX || all.iter().map(|state| state.bytes).sum::<usize>() > LOADED_BYTES_MAX {
        all.pop_front();
    }
}
