//! Verifies and restores a *chain* of checkpoints: a full one, and the incremental ones that follow it. The files are
//! read side by side in the order of the documents' names, so only a restore has to keep the documents in memory.
//!
//! Each way of reading makes the same checks as a node that loads its store: the pages must be valid, the clock must
//! cover every dot, and the digests must match.

use std::collections::BTreeMap;
use std::io::BufRead;
use std::sync::Arc;

use super::cursor::{CheckpointCursor, CheckpointPreamble, SavedPage, damaged, fill_unchanged_pages};
use super::format::{BlockWriter, CheckpointRecord, DamageReason, FileWriter};
use super::{CheckpointError, CheckpointHeader};
use crate::clock::Dot;
use crate::document::Document;
use crate::document::codec::encode_serde;
use crate::engine::StoreLoader;
use crate::engine::fingerprint::{cell_hash, document_hash};
use crate::engine::hooks::Hooks;
use crate::engine::paxos::Registers;
use crate::engine::rows::persist::StoreTree;
use crate::engine::state::State;

type Result<T> = std::result::Result<T, CheckpointError>;

const MISMATCH: &str = "its contents do not match its header";

/// The state and the consensus registers that were restored into memory from a full checkpoint and its incremental
/// ones, and have passed all checks.
#[derive(Debug)]
pub struct Checkpoint {
    pub(in crate::engine) header: CheckpointHeader,
    pub(in crate::engine) state: State,
    pub(in crate::engine) registers: Arc<Registers>,
}

impl Checkpoint {
    /// Restores a chain into memory and verifies it. Pass the full checkpoint first.
    pub fn load(chain: &[impl AsRef<[u8]>]) -> Result<Self> {
        CheckpointChain::of(chain)?.load()
    }

    /// The header of the last file.
    pub fn header(&self) -> &CheckpointHeader {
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
}

/// A reader over the open files of a full checkpoint and the incremental ones that follow it. It can verify them, load
/// them into memory, or merge them into one full checkpoint.
#[derive(Debug)]
pub struct CheckpointChain<R> {
    /// The header of the last checkpoint.
    header: CheckpointHeader,
    rows: CheckpointPreamble,
    cursors: Vec<CheckpointCursor<R>>,
    /// The documents in the shipped changes. These are too many checkpoints to read side by side.
    changes: BTreeMap<String, Vec<SavedPage>>,
}

impl<'a> CheckpointChain<&'a [u8]> {
    /// Opens files that are in memory. Pass the full checkpoint first.
    pub fn of(files: &'a [impl AsRef<[u8]>]) -> Result<Self> {
        let none = || CheckpointError::BrokenChain("there is no checkpoint".to_owned());
        let (full, others) = files.split_first().ok_or_else(none)?;
        let mut chain = Self::open(full.as_ref())?;
        others.iter().try_for_each(|file| chain.push(file.as_ref()))?;
        Ok(chain)
    }
}

impl<R: BufRead> CheckpointChain<R> {
    /// Begins with a full checkpoint.
    pub fn open(full: R) -> Result<Self> {
        let mut cursor = CheckpointCursor::open(full)?;
        let mut rows = CheckpointPreamble::default();
        check_parent(&cursor.header, None)?;
        cursor.read_rows(&mut rows)?;
        Ok(Self { header: cursor.header.clone(), rows, cursors: vec![cursor], changes: BTreeMap::new() })
    }

    /// Adds the next incremental checkpoint. Add all of them before any shipped changes.
    pub fn push(&mut self, file: R) -> Result<()> {
        let cursor = self.follow(file)?;
        self.cursors.push(cursor);
        Ok(())
    }

    /// Reads the next file of shipped changes, up to the checkpoint `last_id`.
    pub fn push_changes(&mut self, mut file: R, last_id: &str) -> Result<()> {
        loop {
            let mut cursor = self.follow(&mut file)?;
            while let Some((name, mut pages)) = cursor.next_document()? {
                if let Some(previous) = self.changes.get(&name) {
                    fill_unchanged_pages(&mut pages, previous).map_err(|damage| self.damaged(&damage))?;
                }
                self.changes.insert(name, pages);
            }
            if self.header.id == last_id {
                return Ok(());
            }
            if cursor.is_at_end_of_file() {
                return Err(self.damaged(&format!("its file ends before {last_id}")));
            }
        }
    }

    /// Restores the chain into memory.
    pub fn load(mut self) -> Result<Checkpoint> {
        let mut loader = self.loader()?;
        while let Some((name, document)) = self.next_document(loader.state())? {
            loader.state().load_document(name.into(), document);
        }
        let loaded = loader.into_replay(Hooks::default()).and_then(|replay| replay.finish(0));
        let state = loaded.map_err(|error| self.damaged(&error))?.state;
        if state.digest() != self.header.digest {
            return Err(self.damaged(&MISMATCH));
        }
        Ok(Checkpoint { header: self.header, state, registers: Arc::new(self.rows.registers) })
    }

    /// Makes the checks of [`CheckpointChain::load`], but keeps no document. Returns the header for
    /// [`CheckpointChain::merge_into_full`].
    pub fn verify(self) -> Result<CheckpointHeader> {
        self.read(|_, _| ())
    }

    /// Passes the whole chain to `write` as one full checkpoint, in small pieces.
    pub fn merge_into_full(self, header: &CheckpointHeader, mut write: impl FnMut(Vec<u8>)) -> Result<()> {
        let mut file = FileWriter::new(header);
        let mut blocks = BlockWriter::default();
        self.rows.meta.iter().for_each(|(key, value)| blocks.push(CheckpointRecord::Meta { key, value }));
        for (name, value) in &self.rows.registers {
            blocks.push(CheckpointRecord::Register { name, value: Some(&encode_serde(value)) });
        }
        self.read(|name, document| {
            blocks.push(CheckpointRecord::Document(name));
            document.pages().iter().for_each(|page| blocks.push(CheckpointRecord::Page(page.bytes())));
            file.append(&blocks.take());
            let piece = file.take();
            if !piece.is_empty() {
                write(piece);
            }
        })?;
        file.append(&blocks.finish());
        write(file.finish());
        Ok(())
    }

    fn read(mut self, mut visit: impl FnMut(&str, &Document)) -> Result<CheckpointHeader> {
        let mut loader = self.loader()?;
        let mut changed = 0;
        let mut values = 0u128;
        let mut records = 0u128;
        let mut entries = 0;
        while let Some((name, document)) = self.next_document(loader.state())? {
            let name_hash = document_hash(&name);
            for cell in document.cells() {
                for entry in cell.entries() {
                    let sum = if entry.value.is_some() { &mut values } else { &mut records };
                    *sum =
                        sum.wrapping_add(loader.state().entry_hash(&entry, cell.key, cell_hash(name_hash, cell.key)));
                    entries += 1;
                }
            }
            visit(&name, &document);
            changed += 1;
        }
        if values != self.header.digest || !loader.matches_digests(values, records, entries) {
            return Err(self.damaged(&MISMATCH));
        }
        Ok(CheckpointHeader { parent: None, changed, ..self.header })
    }

    fn follow<F: BufRead>(&mut self, file: F) -> Result<CheckpointCursor<F>> {
        let mut cursor = CheckpointCursor::open(file)?;
        check_parent(&cursor.header, Some(&self.header.id))?;
        cursor.read_rows(&mut self.rows)?;
        self.header = cursor.header.clone();
        Ok(cursor)
    }

    fn loader(&mut self) -> Result<StoreLoader> {
        let mut loader = StoreLoader::default();
        for (key, value) in std::mem::take(&mut self.rows.meta) {
            loader.load_row(StoreTree::Meta, &key, &value).map_err(|error| self.damaged(&error))?;
        }
        let has_registers = self.rows.registers.len() as u64 == self.header.registers.unwrap_or_default();
        if has_registers { Ok(loader) } else { Err(self.damaged(&MISMATCH)) }
    }

    /// The last version of the next document that is not empty. `state` has the clock of the chain.
    fn next_document(&mut self, state: &State) -> Result<Option<(String, Document)>> {
        loop {
            for mut cursor in self.cursors.extract_if(.., |cursor| cursor.name.is_none()) {
                if !cursor.is_at_end_of_file() {
                    return Err(damaged(&cursor.header, &"bytes follow its end"));
                }
            }
            let names = self.cursors.iter().flat_map(|cursor| &cursor.name).chain(self.changes.keys().next());
            let Some(name) = names.min().cloned() else { return Ok(None) };
            let mut last = Vec::new();
            for cursor in self.cursors.iter_mut().filter(|cursor| cursor.name.as_ref() == Some(&name)) {
                let (_, mut pages) = cursor.next_document()?.unwrap_or_default();
                fill_unchanged_pages(&mut pages, &last).map_err(|damage| damaged(&cursor.header, &damage))?;
                last = pages;
            }
            if let Some(mut pages) = self.changes.remove(&name) {
                fill_unchanged_pages(&mut pages, &last).map_err(|damage| self.damaged(&damage))?;
                last = pages;
            }
            let document = document_of(last, state).map_err(|damage| self.damaged(&damage))?;
            if !document.is_empty() {
                return Ok(Some((name, document)));
            }
        }
    }

    fn damaged(&self, damage: &impl ToString) -> CheckpointError {
        damaged(&self.header, damage)
    }
}

fn document_of(saved: Vec<SavedPage>, state: &State) -> std::result::Result<Document, DamageReason> {
    let mut pages = Vec::with_capacity(saved.len());
    for (saved, id) in saved.into_iter().zip(0..) {
        let SavedPage::Page(mut page) = saved else { return Err("a page is missing".into()) };
        let is_known = |dot: Dot| state.clock().covers(dot) && dot.slot().index() < state.replica_table().len();
        if !page.cells().flat_map(|cell| cell.entries()).all(|entry| is_known(entry.dot)) {
            return Err("a dot is beyond the clock".into());
        }
        page.id = id;
        pages.push(page);
    }
    Ok(Document::from_pages(pages).ok_or("the pages of a document overlap")?)
}

fn check_parent(header: &CheckpointHeader, previous: Option<&String>) -> Result<()> {
    Err(CheckpointError::BrokenChain(match &header.parent {
        parent if parent.as_ref() == previous => return Ok(()),
        Some(parent) => format!("checkpoint {} needs checkpoint {parent}", header.id),
        None => format!("checkpoint {} begins another chain", header.id),
    }))
}
