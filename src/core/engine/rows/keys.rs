//! The layout of a node's key-value store on disk: which rows each of its trees has, and how their keys are built.
//!
//! | tree | key | value |
//! |---|---|---|
//! | `meta` | `cluster` | cluster id, 16 bytes |
//! | `meta` | `replica/` slot u32 BE | replica id, seq, its chain's head (seq and hash), seq in the floor, recency u32 |
//! | `meta` | `log` | the [`LogFileHeader`](super::log::LogFileHeader) of the first log file that the store lacks |
//! | `meta` | `latest` | the latest stamp of any op, u64 |
//! | `meta` | `digest` | clock digest, state digest, digest of the tombstones, number of entries |
//! | `meta` | `restored` | the id of the checkpoint from which this store was restored, if any |
//! | `cells` | document, 0, page id u32 BE | the page's bytes |
//! | `history` | see [`ledger`](crate::history::ledger) | one of several concurrent values |
//! | `audit` | see [`row`](crate::history::audit::row) | a record or a [signed head](crate::engine::audit::signed_heads) |
//! | `ballots` | see [`consensus`](crate::engine::consensus) | the promises and votes of this node as a voter |
//! | `aside` | slot u32 BE, first seq u64 BE | a signed batch beyond a fence, with full replica ids |
//! | `aside` | `wrote/` incarnation | empty. This incarnation of the node wrote into this store |
//! | `aside` | `estate` | ignored. Versions up to 0.4 listed the replicas that had stopped cleanly |
//! | `aside` | `has-data` | u8. 1 if the store has got the data of its cluster, otherwise 0 |
//! | `aside` | `level` | the [feature level](crate::engine::members::gate) that the data requires, from 3 on |
//!
//! The digests are written in the same atomic step as the pages. So if the disk silently loses a page, the node notices
//! the loss at its next start.

use crate::clock::Slot;
use crate::document::codec::DecodeError;

/// The cluster id is stored under this key in `meta`.
pub const CLUSTER: &[u8] = b"cluster";
/// The position of the store in the log is stored under this key in `meta`.
pub const POSITION: &[u8] = b"log";
/// The id of the checkpoint from which the store was restored is stored under this key in `meta`.
pub(in crate::engine) const RESTORED: &[u8] = b"restored";
/// The key of the row that tells whether the store has the data of its cluster. The row changes in the same commit that
/// stores this data.
pub(in crate::engine) const HAS_DATA: &[u8] = b"has-data";
/// The key of the row with the feature level that a program needs to read the data.
pub(in crate::engine) const REQUIRED_LEVEL: &[u8] = b"level";
/// The key prefix of the rows that store `Fences::wrote`.
pub(in crate::engine) const WROTE: &[u8] = b"wrote/";
/// The key of a row that versions up to 0.4 wrote. A replay of their log can bring it, and the next rewrite drops it.
pub(in crate::engine) const STOPPED: &[u8] = b"estate";

pub(in crate::engine) fn page_key(name: &str, page: u32) -> Vec<u8> {
    let mut key = Vec::with_capacity(name.len() + 5);
    key.extend_from_slice(name.as_bytes());
    key.push(0);
    key.extend_from_slice(&page.to_be_bytes());
    key
}

pub(in crate::engine) fn replica_key(slot: Slot) -> Vec<u8> {
    [b"replica/".as_slice(), &slot.0.to_be_bytes()].concat()
}

/// The key of the quarantined batch that starts at `first`.
pub(in crate::engine) fn batch_key(slot: Slot, first: u64) -> Vec<u8> {
    [slot.0.to_be_bytes().as_slice(), &first.to_be_bytes()].concat()
}

pub(in crate::engine) fn read_batch_key(key: &[u8]) -> Result<(Slot, u64), DecodeError> {
    let (slot, first) = key.split_first_chunk::<4>().ok_or(DecodeError::Truncated)?;
    let first = first.try_into().map_err(|_| DecodeError::Bounds("a batch's key"))?;
    let slot = Slot(u32::from_be_bytes(*slot));
    if slot.0 > Slot::MAX { Err(DecodeError::Bounds("a slot")) } else { Ok((slot, u64::from_be_bytes(first))) }
}
