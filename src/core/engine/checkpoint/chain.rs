//! Loads a chain of files into memory. The rows go through the same [`Loader`] as the rows of a store. So a chain that
//! loads has passed the checks of a start: valid pages, a clock that covers every dot, and the right digests.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::format::{Damage, FileReader, Record};
use super::{CheckpointError, Header, Snapshot};
use crate::document::codec::decode_serde;
use crate::engine::Loader;
use crate::engine::consensus::{Accepted, Registers};
use crate::engine::disk::persist::Tree;
use crate::engine::disk::rows::page_key;
use crate::engine::hooks::Hooks;
use crate::engine::state::State;

/// A verified chain, in memory.
#[derive(Debug)]
pub struct Checkpoint {
    pub(super) header: Header,
    pub(super) state: State,
    pub(super) registers: Arc<Registers>,
}

impl Checkpoint {
    /// Restores a chain into memory and verifies it. Pass the full checkpoint first.
    pub fn load(chain: &[impl AsRef<[u8]>]) -> Result<Self, CheckpointError> {
        let files = chain.iter().map(|file| FileReader::open(file.as_ref())).collect::<Result<Vec<_>, _>>()?;
        let last = check_order(files.iter().map(|(header, _)| header))?.clone();
        let mut rows = NewestRows::default();
        for (age, (header, file)) in files.into_iter().rev().enumerate() {
            rows.read(file, age == 0, header.parent.is_none()).map_err(|damage| damaged(&header, &damage))?;
        }
        rows.finish(last.clone()).map_err(|damage| damaged(&last, &damage))
    }

    /// The header of the last file.
    pub fn header(&self) -> &Header {
        &self.header
    }

    /// The saved documents.
    pub fn state(&self) -> &State {
        &self.state
    }

    /// The saved locks and decisions of the voters.
    pub fn registers(&self) -> &Registers {
        &self.registers
    }

    /// The whole chain as one full checkpoint with the same id.
    pub fn fold(&self) -> Snapshot {
        Snapshot::of(&self.header, &self.state, self.registers.clone())
    }
}

/// Checks that each file follows its parent. Returns the last header.
fn check_order<'a>(headers: impl Iterator<Item = &'a Header>) -> Result<&'a Header, CheckpointError> {
    let mut last: Option<&Header> = None;
    for header in headers {
        if header.parent.as_ref() != last.map(|last| &last.id) {
            return Err(CheckpointError::BrokenChain(match &header.parent {
                Some(parent) => format!("checkpoint {} needs checkpoint {parent}", header.id),
                None => format!("checkpoint {} begins another chain", header.id),
            }));
        }
        last = Some(header);
    }
    last.ok_or_else(|| CheckpointError::BrokenChain("there is no checkpoint".to_owned()))
}

fn damaged(header: &Header, damage: &Damage) -> CheckpointError {
    CheckpointError::Damaged { id: header.id.clone(), reason: damage.to_string() }
}

/// Reads files from the newest to the oldest, and takes each document and register from the first file that names it.
#[derive(Default)]
struct NewestRows {
    loader: Loader,
    /// The documents in the incremental files so far.
    named: BTreeSet<String>,
    registers: BTreeMap<String, Option<Accepted>>,
}

impl NewestRows {
    fn read(&mut self, file: FileReader<'_>, is_newest: bool, is_oldest: bool) -> Result<(), Damage> {
        let (mut document, mut pages, mut is_wanted) = (String::new(), 0, false);
        file.read(|record| {
            match record {
                Record::Meta { key, value } if is_newest => self.loader.row(Tree::Meta, key, value)?,
                Record::Register { name, value } => {
                    self.registers.entry(name.to_owned()).or_insert(value.map(decode_serde).transpose()?);
                }
                Record::Document(name) if name <= document.as_str() => return Err("documents are out of order".into()),
                Record::Document(name) => {
                    is_wanted = if is_oldest { !self.named.contains(name) } else { self.named.insert(name.to_owned()) };
                    name.clone_into(&mut document);
                    pages = 0;
                }
                Record::Page(bytes) if is_wanted => {
                    self.loader.row(Tree::Cells, &page_key(&document, pages), bytes)?;
                    pages += 1;
                }
                Record::Meta { .. } | Record::Page(_) => {}
            }
            Ok(())
        })
    }

    fn finish(self, header: Header) -> Result<Checkpoint, Damage> {
        let state = self.loader.replay(Hooks::default())?.finish(0)?.state;
        let registers: Registers = self.registers.into_iter().filter_map(|(name, last)| Some((name, last?))).collect();
        if state.digest() != header.digest || registers.len() as u64 != header.registers.unwrap_or_default() {
            return Err("its contents do not match its header".into());
        }
        Ok(Checkpoint { header, state, registers: Arc::new(registers) })
    }
}
