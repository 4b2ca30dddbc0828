//! Exports an audit chain as JSON lines, with everything that is needed to verify it elsewhere.

use std::fmt;
use std::iter::Peekable;

use super::hash::Hash;
use super::line::{ExportHeader, ExportLine, ExportTrailer, FORMAT, RecordLine};
use super::record::{Record, RecordError};
use super::row::{BASE_KEY, index_of};
use super::signed_head::SignedHead;
use crate::clock::NodeId;

/// The error for a stored record of the audit log that is damaged, and so cannot be exported. The export continues with
/// the other lines, but an import will refuse the result.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{} cannot be exported: {error}; verify the chain to see what else is wrong", row(.index))]
pub struct ExportError {
    /// `None` if the row's key is not an index either.
    pub index: Option<u64>,
    /// Why the record cannot be read.
    pub error: RecordError,
}

fn row(index: &Option<u64>) -> String {
    index.map_or("a row that is not a record".to_owned(), |index| format!("record {index}"))
}

/// Exports a node's audit log as JSON lines, so that it can be verified elsewhere. It yields a header, the signed heads
/// of the hash chain, the records, and an end line, all without line breaks.
pub struct Export<'a, I: Iterator> {
    node: NodeId,
    rows: Peekable<I>,
    signed_heads: std::slice::Iter<'a, SignedHead>,
    records: u64,
    last: Option<Hash>,
    began: bool,
    ended: bool,
}

impl<I: Iterator> fmt::Debug for Export<'_, I> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Export").field("node", &self.node).field("records", &self.records).finish_non_exhaustive()
    }
}

/// Exports the chain of `node`. `rows` must be sorted by key. `signed_heads` are those that other nodes store.
pub fn export<K: AsRef<[u8]>, V: AsRef<[u8]>, R>(
    node: NodeId,
    rows: R,
    signed_heads: &[SignedHead],
) -> Export<'_, R::IntoIter>
where
    R: IntoIterator<Item = (K, V)>,
{
    Export {
        node,
        rows: rows.into_iter().peekable(),
        signed_heads: signed_heads.iter(),
        records: 0,
        last: None,
        began: false,
        ended: false,
    }
}

impl<K: AsRef<[u8]>, V: AsRef<[u8]>, I: Iterator<Item = (K, V)>> Iterator for Export<'_, I> {
    type Item = Result<String, ExportError>;

    fn next(&mut self) -> Option<Self::Item> {
        if !std::mem::replace(&mut self.began, true) {
            return Some(Ok(self.header()));
        }
        if let Some(signed_head) = self.signed_heads.next() {
            return Some(Ok(text_of(&ExportLine::Anchor(signed_head.to_hex()))));
        }
        if let Some((key, bytes)) = self.rows.next() {
            return Some(self.record(key.as_ref(), bytes.as_ref()));
        }
        let end = ExportTrailer { records: self.records, hash: self.last.map(hex::encode) };
        (!std::mem::replace(&mut self.ended, true)).then(|| Ok(text_of(&ExportLine::End(end))))
    }
}

impl<K: AsRef<[u8]>, V: AsRef<[u8]>, I: Iterator<Item = (K, V)>> Export<'_, I> {
    fn header(&mut self) -> String {
        let base = self.rows.next_if(|(key, _)| key.as_ref() == BASE_KEY);
        let base = base.map(|(_, bytes)| hex::encode(bytes.as_ref()));
        text_of(&ExportLine::Header(ExportHeader { format: FORMAT, node: self.node.to_string(), base }))
    }

    fn record(&mut self, key: &[u8], bytes: &[u8]) -> Result<String, ExportError> {
        let record = Record::decode(bytes).map_err(|error| ExportError { index: index_of(key), error })?;
        self.records += 1;
        self.last = Some(record.hash);
        Ok(text_of(&ExportLine::Record(Box::new(RecordLine::from(record)))))
    }
}

/// Serializes a line. Only a bug can make this fail. In that case, the result is an empty line, which imports refuse.
fn text_of(line: &ExportLine) -> String {
    serde_json::to_string(line).unwrap_or_default()
}
