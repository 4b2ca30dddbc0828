//! Reads one checkpoint, document by document.

use std::collections::BTreeMap;
use std::io::BufRead;

use super::format::{CheckpointRecord, DamageReason, FileReader};
use super::{CheckpointError, CheckpointHeader};
use crate::document::batch::check_name;
use crate::document::codec::decode_serde;
use crate::document::page::CellPage;
use crate::engine::paxos::Registers;

/// No document has this many pages. It would take at least 32 GiB.
const PAGES_MAX: usize = 1 << 24;

/// The part of a checkpoint that comes before its documents: the rows of the store's tree `meta` (the clock and the
/// digests), and the consensus registers. Each file of a chain updates those of its parent.
#[derive(Debug, Default)]
pub(super) struct CheckpointPreamble {
    pub meta: BTreeMap<Vec<u8>, Vec<u8>>,
    pub registers: Registers,
}

/// A page of a document as a checkpoint file has it: either the page itself or, in an incremental checkpoint, a
/// reference to an unchanged page of the previous version.
#[derive(Clone, Debug)]
pub(super) enum SavedPage {
    Page(CellPage),
    /// The page at this position in the previous version of the document.
    Unchanged(usize),
}

/// Takes the unchanged pages from the previous version.
pub(super) fn fill_unchanged_pages(pages: &mut [SavedPage], previous: &[SavedPage]) -> Result<(), DamageReason> {
    for page in pages {
        if let SavedPage::Unchanged(position) = *page {
            *page = previous.get(position).ok_or("a page is missing")?.clone();
        }
    }
    Ok(())
}

/// Reads one checkpoint file, document by document.
#[derive(Debug)]
pub(super) struct CheckpointCursor<R> {
    pub header: CheckpointHeader,
    file: FileReader<R>,
    /// The document whose pages come next. `None` at the end.
    pub name: Option<String>,
}

impl<R: BufRead> CheckpointCursor<R> {
    /// Reads only the header. Continue with [`CheckpointCursor::read_rows`].
    pub fn open(input: R) -> Result<Self, CheckpointError> {
        FileReader::open(input).map(|(header, file)| Self { header, file, name: None })
    }

    /// Updates the rows of the parent.
    pub fn read_rows(&mut self, rows: &mut CheckpointPreamble) -> Result<(), CheckpointError> {
        if self.header.registers.is_none() {
            rows.registers.clear();
        }
        self.name = read_rows(&mut self.file, rows).map_err(|damage| damaged(&self.header, &damage))?;
        Ok(())
    }

    pub fn next_document(&mut self) -> Result<Option<(String, Vec<SavedPage>)>, CheckpointError> {
        let Some(name) = self.name.take() else { return Ok(None) };
        let pages = self.read_pages(&name).map_err(|damage| damaged(&self.header, &damage))?;
        Ok(Some((name, pages)))
    }

    /// True if no bytes follow.
    pub fn is_at_end_of_file(&mut self) -> bool {
        self.file.input.fill_buf().is_ok_and(<[u8]>::is_empty)
    }

    fn read_pages(&mut self, name: &str) -> Result<Vec<SavedPage>, DamageReason> {
        check_name(name)?;
        let mut pages = Vec::with_capacity(1);
        while let Some(record) = self.file.next_record()? {
            match record {
                CheckpointRecord::Page(bytes) => pages.push(SavedPage::Page(CellPage::from_bytes(0, bytes)?)),
                CheckpointRecord::Unchanged { first, count } if pages.len() + (count as usize) < PAGES_MAX => {
                    let positions = first as usize..first as usize + count as usize;
                    pages.extend(positions.map(SavedPage::Unchanged));
                }
                CheckpointRecord::Document(next) if next > name => {
                    self.name = Some(next.to_owned());
                    break;
                }
                _ => return Err("records are out of order".into()),
            }
        }
        Ok(pages)
    }
}

/// Returns the name of the first document.
fn read_rows(
    file: &mut FileReader<impl BufRead>,
    rows: &mut CheckpointPreamble,
) -> Result<Option<String>, DamageReason> {
    while let Some(record) = file.next_record()? {
        match record {
            CheckpointRecord::Meta { key, value } => _ = rows.meta.insert(key.to_vec(), value.to_vec()),
            CheckpointRecord::Register { name, value: Some(value) } => {
                rows.registers.insert(name.to_owned(), decode_serde(value)?);
            }
            CheckpointRecord::Register { name, value: None } => _ = rows.registers.remove(name),
            CheckpointRecord::Document(name) => return Ok(Some(name.to_owned())),
            CheckpointRecord::Page(_) | CheckpointRecord::Unchanged { .. } => {
                return Err("records are out of order".into());
            }
        }
    }
    Ok(None)
}

/// Checks the checksums, records and pages of a file, without its parents. A file of shipped changes can have several
/// checkpoints. Returns the header of the last one that is not later than `until_ms`, or else of the first one.
pub fn check_file(mut file: impl BufRead, until_ms: u64) -> Result<CheckpointHeader, CheckpointError> {
    let mut last = None;
    loop {
        let mut cursor = CheckpointCursor::open(&mut file)?;
        if let Some(last) = last.filter(|_| cursor.header.at_ms > until_ms) {
            return Ok(last);
        }
        cursor.read_rows(&mut CheckpointPreamble::default())?;
        while cursor.next_document()?.is_some() {}
        if cursor.is_at_end_of_file() {
            return Ok(cursor.header);
        }
        last = Some(cursor.header);
    }
}

pub(super) fn damaged(header: &CheckpointHeader, damage: &impl ToString) -> CheckpointError {
    CheckpointError::Damaged { id: header.id.clone(), reason: damage.to_string() }
}
