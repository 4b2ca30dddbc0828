//! Reads an exported chain line by line. Each line is verified immediately, and the first faulty one ends the import.

use folkmoot_base::ParseError;

use super::chain::Head;
use super::hash::{Hash, from_hex};
use super::import::{ImportError, Imported, SIGNED_HEADS_MAX};
use super::line::{ExportHeader, ExportLine, ExportTrailer, FORMAT, LINE_BYTES_MAX, RecordLine, read_record};
use super::row::{AuditRow, BASE_KEY, imported_key, key_of};
use super::signed_head::{SignedHead, VerifySignatureFn};
use super::verifier::ChainVerifier;
use crate::clock::NodeId;
use crate::document::json;

/// A callback that returns the newest record of a node's audit chain that an earlier import has stored. The new import
/// must contain the same record, so that it cannot hide earlier ones. If the callback returns an error, the import is
/// refused.
pub(super) type StoredHead<'a> = &'a dyn Fn(&NodeId) -> Result<Option<Head>, ImportError>;

pub(super) struct ExportReader<I> {
    pub lines: I,
    /// The number of the last line that was read.
    pub line: u64,
}

impl<L: AsRef<str>, I: Iterator<Item = L>> ExportReader<I> {
    pub fn read_chain(
        mut self,
        known: &[SignedHead],
        check: VerifySignatureFn<'_>,
        held: StoredHead<'_>,
        keep: &mut dyn FnMut(AuditRow),
    ) -> Result<Imported, ImportError> {
        let (node, base) = self.header()?;
        let held = held(&node)?;
        let (mut signed_heads, mut next) = self.signed_heads(&node, check)?;
        let own = signed_heads.iter().map(|signed_head| signed_head.index).max();
        signed_heads.extend(known.iter().filter(|signed_head| signed_head.node == node));
        let mut walk = ChainVerifier::new(node, &signed_heads, check);
        self.refuse_findings(&walk)?;
        if let Some(base) = base {
            walk.check_row(BASE_KEY, &base);
            self.refuse_findings(&walk)?;
            keep(AuditRow { key: imported_key(&node, BASE_KEY), bytes: base });
        }
        let mut is_joined = self.has_reached(&walk, held)?;
        let mut records = 0;
        let mut last = None;
        let end = loop {
            match next {
                ExportLine::Record(record) => {
                    let (row, hash) = self.record(*record, &mut walk)?;
                    is_joined |= self.has_reached(&walk, held)?;
                    keep(AuditRow { key: imported_key(&node, &row.key), bytes: row.bytes });
                    records += 1;
                    last = Some(hash);
                }
                ExportLine::End(end) => break end,
                _ => return Err(ImportError::Order { line: self.line, wanted: "a record or the end line" }),
            }
            next = self.line()?;
        };
        self.end(&end, records, last)?;
        if let Some(held) = held.filter(|_| !is_joined) {
            return Err(ImportError::NotBeyond { held: held.index });
        }
        let base = walk.base();
        let head = walk.head();
        // A signed head from `known` may be newer than the last record of the file. One in the file must not be.
        let report = walk.finish_copy(own);
        match report.findings.first() {
            Some(finding) => Err(ImportError::Found { line: self.line, finding: finding.clone() }),
            None => Ok(Imported { node, base, head, signed_heads, report }),
        }
    }

    fn line(&mut self) -> Result<ExportLine, ImportError> {
        let Some(text) = self.lines.next() else { return Err(ImportError::CutShort { line: self.line }) };
        self.line += 1;
        let text = text.as_ref();
        let line = self.line;
        if text.len() > LINE_BYTES_MAX {
            return Err(ImportError::Long { line });
        }
        json::parse(text).map_err(|error| ImportError::Malformed { line, error: error.to_string() })
    }

    fn malformed(&self, error: &str) -> ImportError {
        ImportError::Malformed { line: self.line, error: error.to_owned() }
    }

    fn header(&mut self) -> Result<(NodeId, Option<Vec<u8>>), ImportError> {
        let ExportLine::Header(ExportHeader { format, node, base }) = self.line()? else {
            return Err(ImportError::Order { line: self.line, wanted: "the header" });
        };
        if format != FORMAT {
            return Err(self.malformed(&format!("format {format} is unknown (this version reads format {FORMAT})")));
        }
        let node = node.parse().map_err(|error: ParseError| self.malformed(&error.to_string()))?;
        let base = base.map(|hex| from_hex(&hex).ok_or_else(|| self.malformed("the base is not hex"))).transpose()?;
        Ok((node, base))
    }

    /// Reads the signed heads. Also returns the first line that is not a signed head.
    fn signed_heads(
        &mut self,
        node: &NodeId,
        check: VerifySignatureFn<'_>,
    ) -> Result<(Vec<SignedHead>, ExportLine), ImportError> {
        let mut signed_heads = Vec::new();
        loop {
            let hex = match self.line()? {
                ExportLine::Anchor(hex) => hex,
                next => return Ok((signed_heads, next)),
            };
            let signed_head = SignedHead::from_hex(&hex).map_err(|error| self.malformed(&error.to_string()))?;
            if signed_head.node != *node || !signed_head.verify(check) {
                return Err(ImportError::ForeignSignedHead { line: self.line });
            }
            if signed_heads.len() == SIGNED_HEADS_MAX {
                return Err(ImportError::ManySignedHeads { line: self.line });
            }
            signed_heads.push(signed_head);
        }
    }

    fn record(&self, record: RecordLine, walk: &mut ChainVerifier<'_>) -> Result<(AuditRow, Hash), ImportError> {
        let index = record.index;
        let (entry, previous, claimed) =
            read_record(record).ok_or_else(|| self.malformed("the kind or a hash of the record is not valid"))?;
        let (bytes, hash) = entry.encode(index, &previous);
        if hash != claimed {
            return Err(ImportError::Edited { line: self.line, index });
        }
        let key = key_of(index);
        walk.check_row(&key, &bytes);
        self.refuse_findings(walk)?;
        Ok((AuditRow { key: key.to_vec(), bytes }, hash))
    }

    fn refuse_findings(&self, walk: &ChainVerifier<'_>) -> Result<(), ImportError> {
        match walk.report().findings.first() {
            Some(finding) => Err(ImportError::Found { line: self.line, finding: finding.clone() }),
            None => Ok(()),
        }
    }

    /// Returns true if the walk has reached the stored record `held`. Returns an error if the import has a different
    /// record there.
    fn has_reached(&self, walk: &ChainVerifier<'_>, held: Option<Head>) -> Result<bool, ImportError> {
        let Some(held) = held else { return Ok(true) };
        match walk.head().filter(|head| head.index == held.index) {
            None => Ok(false),
            Some(head) if head.hash == held.hash => Ok(true),
            Some(_) => Err(ImportError::Contradicts { line: self.line, index: held.index }),
        }
    }

    fn end(&mut self, end: &ExportTrailer, records: u64, last: Option<Hash>) -> Result<(), ImportError> {
        if end.records != records || end.hash != last.map(hex::encode) {
            return Err(ImportError::WrongEnd { line: self.line });
        }
        match self.lines.next() {
            Some(_) => {
                Err(ImportError::Order { line: self.line + 1, wanted: "removed, because it follows the end line" })
            }
            None => Ok(()),
        }
    }
}
