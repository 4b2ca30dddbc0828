//! Reads the headers of stored Automerge snapshots and changes, which takes microseconds, whereas loading a document
//! can take a second.
//!
//! ```text
//! chunk      magic 4 | checksum 4 | type 1 | length | body            numbers are LEB128
//! snapshot   number of actors | (length | actor)… | number of heads | hash 32… | columns…    as body of type 0
//! ```

use std::collections::BTreeSet;

use automerge::{Change, ChangeHash};

use super::history::HistoryId;
use crate::crdt::FieldKind;

const TYPE_AT: usize = 8;
const SNAPSHOT_TYPE: u8 = 0;

/// What a snapshot says about itself.
#[derive(Debug, Default)]
pub(super) struct SnapshotHeader {
    /// Usually there is one. Version 0.5 saves the histories that it has loaded together in one snapshot.
    pub histories: BTreeSet<HistoryId>,
    /// The changes on which no other change of the snapshot depends.
    pub heads: Vec<ChangeHash>,
}

impl SnapshotHeader {
    /// Empty if the entry is no snapshot.
    pub fn of(entry: &[u8]) -> Self {
        Self::parse(entry).unwrap_or_default()
    }

    fn parse(entry: &[u8]) -> Option<Self> {
        let (mut body, _) = snapshot_body(entry)?;
        let mut header = Self::default();
        for _ in 0..take_number(&mut body)? {
            header.histories.extend(HistoryId::of_actor(take_slice(&mut body)?));
        }
        for _ in 0..take_number(&mut body)? {
            header.heads.push(ChangeHash(body.split_off(..32)?.try_into().ok()?));
        }
        Some(header)
    }
}

/// The body of a snapshot, and what follows it: the changes that wait for their dependencies.
fn snapshot_body(entry: &[u8]) -> Option<(&[u8], &[u8])> {
    let (&SNAPSHOT_TYPE, mut rest) = entry.get(TYPE_AT..)?.split_first()? else { return None };
    let body = take_slice(&mut rest)?;
    Some((body, rest))
}

/// The bytes before and after the columns of a snapshot. `None` if the entry is no snapshot.
pub(super) fn without_columns(entry: &[u8]) -> Option<[&[u8]; 2]> {
    let (mut body, after) = snapshot_body(entry)?;
    for _ in 0..take_number(&mut body)? {
        take_slice(&mut body)?;
    }
    let heads = take_number(&mut body)?;
    let columns = body.get(heads.checked_mul(32)?..)?;
    Some([&entry[..entry.len() - after.len() - columns.len()], after])
}

/// The changes in one entry of the changes cell, in their order. An edit that sets a value and then edits it has two.
pub(super) fn changes_in(mut entry: &[u8]) -> impl Iterator<Item = Change> {
    std::iter::from_fn(move || {
        let mut rest = entry.get(TYPE_AT + 1..)?;
        take_slice(&mut rest)?;
        Change::try_from(entry.split_off(..entry.len() - rest.len())?).ok()
    })
}

/// False if these entries of a field certainly give one value that has all their edits. Concurrent snapshots of one
/// history do not count, because the state finds them by itself, like the siblings of a register.
pub fn may_have_lost_edits(kind: FieldKind, snapshots: &[&[u8]], changes: &[&[u8]]) -> bool {
    let headers = Vec::from_iter(snapshots.iter().copied().map(SnapshotHeader::of));
    let changes = Vec::from_iter(changes.iter().copied().flat_map(changes_in));

    // The change of a text names the object that it edits, and so its history.
    let named = changes.iter().flat_map(Change::actors).filter_map(|actor| HistoryId::of_actor(actor.to_bytes()));
    let histories = BTreeSet::from_iter(headers.iter().flat_map(|it| it.histories.iter().copied()).chain(named));
    if histories.len() > 1 {
        return true;
    }
    if !kind.can_lose_changes() || changes.is_empty() {
        return false;
    }
    let mut heads = BTreeSet::from_iter(headers.iter().flat_map(|it| it.heads.iter().copied()));
    heads.extend(changes.iter().map(Change::hash));
    for dependency in changes.iter().flat_map(Change::deps) {
        heads.remove(dependency);
    }
    heads.len() > 1
}

fn take_slice<'a>(bytes: &mut &'a [u8]) -> Option<&'a [u8]> {
    let len = take_number(bytes)?;
    bytes.split_off(..len)
}

fn take_number(bytes: &mut &[u8]) -> Option<usize> {
    let len = bytes.iter().take(4).position(|byte| *byte < 0x80)? + 1;
    let digits = bytes.split_off(..len)?;
    Some(digits.iter().rev().fold(0, |number, byte| (number << 7) | usize::from(byte & 0x7f)))
}
