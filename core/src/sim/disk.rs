//! A simulated disk. Its writes take time and can fail. The disk can fill up, lose data that was not synced, and damage
//! or lose rows.
//!
//! It models both the store and the physical disk. Writes are atomic. Each row has a checksum over its tree, its key
//! and its bytes, as in `store/checked.rs`. A checksum cannot detect an old version of a row; only the engine's own
//! digest can.

use std::sync::Arc;

use xxhash_rust::xxh3::Xxh3;

use super::rng::Rng;
use crate::clock::ClusterId;
use crate::engine::disk::persist::{Tree, WriteBatch};
use crate::engine::disk::rows::salvage_outbox;
use crate::engine::{LoadError, Loaded, Loader, Ticket};
use crate::ordered::OrderedMap;

type Place = (Tree, Vec<u8>);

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

/// A snapshot of all rows.
#[derive(Clone, Debug, Default)]
pub struct Image {
    rows: OrderedMap<Place, Row>,
}

#[derive(Debug, Default)]
pub struct Disk {
    image: Image,
    /// The previous version of each replaced or removed row. [`Disk::lose_write`] brings one back.
    before: OrderedMap<Place, Row>,
    pub in_flight: Option<(Ticket, Arc<WriteBatch>)>,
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
    /// Removes the rows of one tree.
    pub fn forget(&mut self, tree: Tree) {
        self.rows.retain(|place, _| place.0 != tree);
    }
}

impl Disk {
    pub fn start(&mut self, ticket: Ticket, rows: Arc<WriteBatch>) {
        self.in_flight = Some((ticket, rows));
    }

    /// Completes the write in flight. Returns `false` if `ticket` is not that write.
    pub fn finish(&mut self, ticket: Ticket) -> bool {
        let Some((_, rows)) = self.in_flight.take_if(|(under_way, _)| *under_way == ticket) else { return false };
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
        true
    }

    /// Fails the write in flight and keeps nothing of it. Returns `false` if `ticket` is not that write.
    pub fn fail(&mut self, ticket: Ticket) -> bool {
        self.in_flight.take_if(|(under_way, _)| *under_way == ticket).is_some()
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
        (self.image, self.in_flight) = (image, None);
        self.before.clear();
        self.epoch += 1;
    }

    pub fn wipe(&mut self) {
        self.restore(Image::default());
    }

    /// Flips one bit of a random row.
    pub fn flip_bit(&mut self, rng: &mut Rng) {
        if let Some(row) = self.any_row(rng) {
            let mut bytes = row.bytes.to_vec();
            if !bytes.is_empty() {
                let at = rng.index(bytes.len());
                bytes[at] ^= 1 << rng.below(8);
                row.bytes = bytes.into();
            }
            self.epoch += 1;
        }
    }

    /// Overwrites one row with another, as a misdirected write does.
    pub fn misdirect(&mut self, rng: &mut Rng) {
        let Some(row) = self.any_row(rng).map(|row| row.clone()) else { return };
        if let Some(other) = self.any_row(rng) {
            *other = row;
            self.epoch += 1;
        }
    }

    /// Undoes an acknowledged write: one row returns to its previous version. Its checksum still matches.
    pub fn lose_write(&mut self, rng: &mut Rng) {
        let cells: Vec<Place> = self.before.keys().filter(|(tree, _)| *tree == Tree::Cells).cloned().collect();
        if let Some(place) = rng.pick(&cells)
            && let Some(old) = self.before.remove(place)
        {
            self.image.rows.insert(place.clone(), old);
            self.epoch += 1;
        }
    }

    fn any_row(&mut self, rng: &mut Rng) -> Option<&mut Row> {
        let at = rng.index(self.image.rows.len());
        self.image.rows.values_mut().nth(at)
    }

    fn tree(&self, tree: Tree) -> impl Iterator<Item = (&Place, &Row)> {
        self.image.rows.range((tree, Vec::new())..).take_while(move |(place, _)| place.0 == tree)
    }

    /// The rows of one tree, in the order of their keys.
    pub fn rows(&self, tree: Tree) -> impl Iterator<Item = (&[u8], &[u8])> {
        self.tree(tree).map(|(place, row)| (place.1.as_slice(), &*row.bytes))
    }

    /// Reads all rows, as a node does at its start.
    pub fn load(&self) -> Result<Loaded, Damage> {
        let mut loader = Loader::default();
        for tree in Tree::LOADED {
            for (place, row) in self.tree(tree) {
                if checksum(place, &row.bytes) != row.checksum {
                    return Err(Damage::Checksum(tree.name()));
                }
                loader.row(tree, &place.1, &row.bytes)?;
            }
        }
        Ok(loader.finish()?)
    }

    /// Wipes a damaged disk, except for readable audit rows. Returns the data that the node starts with: its cluster
    /// id, the readable batches of its outbox, and the audit.
    pub fn quarantine(&mut self) -> Loaded {
        let readable = |tree: Tree| -> Vec<(Vec<u8>, Vec<u8>)> {
            let intact = self.tree(tree).filter(|(place, row)| checksum(place, &row.bytes) == row.checksum);
            intact.map(|(place, row)| (place.1.clone(), row.bytes.to_vec())).collect()
        };
        let (meta, outbox) = (readable(Tree::Meta), readable(Tree::Outbox));
        let cluster = meta.iter().find(|(key, _)| key == b"cluster").and_then(|(_, id)| id.as_slice().try_into().ok());
        let salvaged = salvage_outbox(&meta, outbox);
        let audit = readable(Tree::Audit);
        self.wipe();
        // Keep the readable part of the audit: a chain with a gap tells more than no chain.
        let mut loader = Loader::default();
        for (key, bytes) in audit {
            // Loading an audit row cannot fail.
            let _ = loader.row(Tree::Audit, &key, &bytes);
            let place = (Tree::Audit, key);
            self.image.rows.insert(place.clone(), Row { checksum: checksum(&place, &bytes), bytes: bytes.into() });
        }
        let mut loaded = loader.finish().unwrap_or_default();
        (loaded.cluster, loaded.salvaged) = (cluster.map(ClusterId), salvaged);
        loaded
    }
}
