//! A simulated disk. Its writes take time and can fail. The disk can fill up, lose data that was not synced, and damage
//! or lose rows.
//!
//! The log consists of the same bytes as on a real disk. An interrupted append leaves some of its sectors. The store is
//! a model with atomic writes. Each row has a checksum over its tree, its key and its bytes, as in `store/checked.rs`.
//! A checksum cannot detect an old version of a row; only the engine's own digest can.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;

use folkmoot_core::clock::NodeId;
use folkmoot_core::engine::disk::salvage::Salvage;
use folkmoot_core::engine::hooks::Hooks;
use folkmoot_core::engine::rows::journal::JournalChange;
use folkmoot_core::engine::rows::keys::POSITION;
use folkmoot_core::engine::rows::log::{LogAppend, LogFileContents, LogFileHeader, SECTOR_BYTES};
use folkmoot_core::engine::rows::persist::{DiskWrite, Flush, StoreTree, WriteBatch};
use folkmoot_core::engine::{DiskWriteId, LoadError, LoadedStore, Mutant, StoreLoader};
use folkmoot_core::history::archive::MemoryFiles;
use xxhash_rust::xxh3::Xxh3;

use super::rng::Rng;

type Place = (StoreTree, Vec<u8>);

#[derive(Clone, Debug)]
struct Row {
    bytes: Arc<[u8]>,
    checksum: u64,
}

fn checksum(place: &Place, bytes: &[u8]) -> u64 {
    let mut hash = Xxh3::new();
    hash.update(&[place.0 as u8]);
    hash.update(&place.1);
    hash.update(bytes);
    hash.digest()
}

/// The current fault of a disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum DiskFault {
    #[default]
    None,
    Full,
    /// About half of the writes fail.
    Failing,
    /// A write takes 50 times as long.
    Slow,
}

/// A snapshot of the store and the log.
#[derive(Clone, Debug, Default)]
pub struct Image {
    rows: BTreeMap<Place, Row>,
    log: BTreeMap<u64, Vec<u8>>,
    /// The voter's rows as of the last durable commit. Only the oracle reads them.
    ballots: BTreeMap<Vec<u8>, Vec<u8>>,
    /// True if a fault has changed the data.
    is_tampered: bool,
}

#[derive(Debug, Default)]
pub struct Disk {
    image: Image,
    /// The previous version of each replaced or removed row. [`Disk::lose_write`] brings one back.
    before: BTreeMap<Place, Row>,
    pub in_flight: BTreeMap<DiskWriteId, DiskWrite>,
    /// The flush whose redo file is synced. A start would finish it, so the model of the store has its rows already.
    redo: Option<Arc<Flush>>,
    /// The files of the archive. They stay when the store is rebuilt or restored.
    pub history: Arc<MemoryFiles>,
    /// The position of the next record in the current log file.
    log_end: usize,
    /// The number of the last record that was synced. A power cut can reset it.
    pub watermark: u64,
    pub fault: DiskFault,
    /// Goes up whenever the disk loses or changes acknowledged data. Acknowledgements from an earlier epoch no longer
    /// count.
    pub epoch: u64,
    /// The disk id. It changes whenever the content is replaced by data from elsewhere.
    pub id: u64,
}

/// The error for a disk that has damaged rows. The failed read does not change the disk.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Damage {
    #[error("the checksum of a row in `{0}` does not match")]
    Checksum(&'static str),
    #[error(transparent)]
    Load(#[from] LoadError),
}

impl Image {
    /// Keeps only the state and the cluster id, so that another node can start from the image.
    pub fn shared(mut self) -> Self {
        self.rows.retain(|(tree, key), _| !matches!(tree, StoreTree::Audit | StoreTree::Ballots) && key != POSITION);
        Self { rows: self.rows, ..Self::default() }
    }

    fn note_committed(&mut self, tree: StoreTree, key: &[u8], value: Option<&[u8]>) {
        match (tree, value) {
            (StoreTree::Ballots, Some(value)) => self.ballots.insert(key.to_vec(), value.to_vec()),
            (StoreTree::Ballots, None) => self.ballots.remove(key),
            _ => None,
        };
    }
}

impl Disk {
    /// Completes a write. Returns `false` if it is not in flight.
    pub fn finish(&mut self, ticket: DiskWriteId) -> bool {
        match self.in_flight.remove(&ticket) {
            None => return false,
            Some(DiskWrite::Append(append)) => {
                self.write_log(&append, &append.sectors());
                self.log_end += append.bytes();
                self.watermark = append.number;
                for change in JournalChange::read_all(&append.record) {
                    if let Ok(JournalChange::Row { tree, key, value }) = change {
                        self.image.note_committed(tree, key, value);
                    }
                }
            }
            Some(DiskWrite::Flush(flush)) => {
                if !self.redo.take().is_some_and(|redo| Arc::ptr_eq(&redo, &flush)) {
                    self.write_flush(&flush);
                }
                self.image.log.retain(|first, _| *first >= flush.keep_from);
            }
        }
        true
    }

    /// Syncs the redo file of a flush, which stays in flight. Returns `false` if the write has no such step left.
    pub fn sync_redo(&mut self, ticket: DiskWriteId) -> bool {
        let Some(DiskWrite::Flush(flush)) = self.in_flight.get(&ticket).cloned() else { return false };
        let is_new = !self.redo.replace(flush.clone()).is_some_and(|redo| Arc::ptr_eq(&redo, &flush));
        if is_new {
            self.write_flush(&flush);
        }
        is_new
    }

    fn write_flush(&mut self, flush: &Flush) {
        if flush.is_rewrite {
            self.image.rows.retain(|(tree, _), _| StoreTree::KEPT_IN_REWRITE.contains(tree));
        }
        let rows = flush.rows();
        self.write_rows(&rows);
        for write in rows.writes.iter().filter(|_| flush.is_commit && !flush.are_votes_logged) {
            self.image.note_committed(write.tree, &write.key, write.value.as_deref());
        }
    }

    fn write_log(&mut self, append: &LogAppend, sectors: &[u8]) {
        if append.starts_file() {
            self.log_end = 0;
        }
        let file = self.image.log.entry(append.file.first).or_default();
        file.truncate(self.log_end);
        file.extend(sectors);
    }

    fn write_rows(&mut self, rows: &WriteBatch) {
        for write in &rows.writes {
            let place = (write.tree, write.key.clone());
            let old = match &write.value {
                Some(value) => {
                    let row = Row { checksum: checksum(&place, value), bytes: value.as_slice().into() };
                    self.image.rows.insert(place.clone(), row)
                }
                None => self.image.rows.remove(&place),
            };
            if let Some(old) = old {
                self.before.insert(place, old);
            }
        }
    }

    /// Interrupts a write. An append loses at least one sector. Returns `false` if the write is not in flight.
    pub fn fail(&mut self, ticket: DiskWriteId, rng: &mut Rng) -> bool {
        let Some(write) = self.in_flight.remove(&ticket) else { return false };
        if let DiskWrite::Append(append) = write {
            let mut sectors = append.sectors();
            let lost = rng.index(sectors.len() / SECTOR_BYTES);
            for (index, sector) in sectors.chunks_mut(SECTOR_BYTES).enumerate() {
                if index == lost || rng.happens(0.2) {
                    sector.fill(if rng.happens(0.1) { 0xa5 } else { 0 });
                }
            }
            self.write_log(&append, &sectors);
        }
        true
    }

    pub fn image(&self) -> Image {
        self.image.clone()
    }

    /// Replaces the content by an image: an earlier state, or a copy of another disk. The result counts as another
    /// disk.
    pub fn restore(&mut self, image: Image) {
        self.rewind(image);
        self.id += 1;
    }

    /// Returns to an earlier image without changing the disk id, so that nothing on the disk shows the rollback.
    pub fn rewind(&mut self, image: Image) {
        self.image = image;
        self.watermark = 0;
        self.in_flight.clear();
        self.before.clear();
        self.epoch += 1;
    }

    pub fn wipe(&mut self) {
        self.restore(Image::default());
    }

    /// Flips one bit of a random row, or of the log.
    pub fn flip_bit(&mut self, rng: &mut Rng) {
        if let Some(sector) = self.maybe_sector(rng) {
            sector[rng.index(SECTOR_BYTES)] ^= 1 << rng.below(8);
            self.note_tampered();
        } else if let Some(row) = self.any_row(rng) {
            let mut bytes = row.bytes.to_vec();
            if !bytes.is_empty() {
                let at = rng.index(bytes.len());
                bytes[at] ^= 1 << rng.below(8);
                row.bytes = bytes.into();
            }
            self.note_tampered();
        }
    }

    /// Overwrites one row or sector with another, as a misdirected write does.
    pub fn misdirect(&mut self, rng: &mut Rng) {
        if let Some(sector) = self.maybe_sector(rng).map(|sector| sector.to_vec())
            && let Some(other) = self.maybe_sector(rng)
        {
            other.copy_from_slice(&sector);
            return self.note_tampered();
        }
        let Some(row) = self.any_row(rng).map(|row| row.clone()) else { return };
        if let Some(other) = self.any_row(rng) {
            *other = row;
            self.note_tampered();
        }
    }

    /// Undoes an acknowledged write. A sector becomes empty, or a row returns to its previous version and checksum.
    pub fn lose_write(&mut self, rng: &mut Rng) {
        if let Some(sector) = self.maybe_sector(rng) {
            sector.fill(0);
            return self.note_tampered();
        }
        let cells: Vec<Place> = self.before.keys().filter(|(tree, _)| *tree == StoreTree::Cells).cloned().collect();
        if let Some(place) = rng.pick(&cells)
            && let Some(old) = self.before.remove(place)
        {
            self.image.rows.insert(place.clone(), old);
            self.note_tampered();
        }
    }

    fn note_tampered(&mut self) {
        self.image.is_tampered = true;
        self.epoch += 1;
    }

    /// In half of the calls, returns a sector of a log file that the next start must replay.
    fn maybe_sector(&mut self, rng: &mut Rng) -> Option<&mut [u8]> {
        let position =
            LogFileHeader::decode(&self.image.rows.get(&(StoreTree::Meta, POSITION.to_vec()))?.bytes).ok()?;
        let file = self.image.log.get_mut(&position.first).filter(|_| rng.happens(0.5))?;
        let index = rng.index(file.len() / SECTOR_BYTES);
        file.chunks_mut(SECTOR_BYTES).nth(index)
    }

    fn any_row(&mut self, rng: &mut Rng) -> Option<&mut Row> {
        let at = rng.index(self.image.rows.len());
        self.image.rows.values_mut().nth(at)
    }

    fn tree(&self, tree: StoreTree) -> impl Iterator<Item = (&Place, &Row)> {
        self.image.rows.range((tree, Vec::new())..).take_while(move |(place, _)| place.0 == tree)
    }

    pub fn log_records(&self) -> impl Iterator<Item = Cow<'_, [u8]>> {
        self.image.log.iter().flat_map(|(first, file)| LogFileContents::read(*first, file).records)
    }

    pub fn is_tampered(&self) -> bool {
        self.image.is_tampered
    }

    /// The promises and votes that a start must find, unless the disk was tampered with.
    pub fn committed_ballots(&self) -> &BTreeMap<Vec<u8>, Vec<u8>> {
        &self.image.ballots
    }

    /// Reads the store and replays the log, as a node does at its start.
    pub fn load(&self, hooks: &Hooks) -> Result<LoadedStore, Damage> {
        let mut loader = StoreLoader::default();
        for tree in StoreTree::LOADED {
            for (place, row) in self.tree(tree) {
                if checksum(place, &row.bytes) != row.checksum {
                    return Err(Damage::Checksum(tree.name()));
                }
                loader.load_row(tree, &place.1, &row.bytes)?;
            }
        }
        let mut replay = loader.into_replay(hooks.clone())?;
        self.image.log.iter().try_for_each(|(first, file)| replay.apply_file(*first, file))?;
        Ok(replay.finish(self.watermark)?)
    }

    /// Replaces a damaged store by a new one, and loads it with the data that could be recovered.
    pub fn quarantine(&mut self, node: NodeId, hooks: &Hooks) -> Result<LoadedStore, Damage> {
        let mut salvage = Salvage::new(node);
        let rows = Salvage::TREES.into_iter().flat_map(|tree| self.tree(tree));
        let intact = rows.filter(|(place, row)| checksum(place, &row.bytes) == row.checksum);
        intact.for_each(|((tree, key), row)| salvage.add_row(*tree, key, &row.bytes));
        let log = std::mem::take(&mut self.image.log);
        log.iter().for_each(|(first, file)| salvage.add_file(*first, file));
        self.wipe();
        if hooks.planted(Mutant::LogOutlivesStore) {
            self.image.log = log;
        }
        self.write_rows(&salvage.take_rows());
        let mut loaded = self.load(hooks)?;
        loaded.salvaged = salvage.batches;
        Ok(loaded)
    }
}
