//! Stores audit chains that were imported from other nodes. They are read-only, and their total size is limited.

use std::collections::BTreeMap;

use super::rows::AuditWriteBuffer;
use crate::clock::NodeId;
use crate::history::audit::imported_chains::{ImportedChainRanges, imported_key_range};
use crate::history::audit::row::{BASE_KEY, imported_key, key_of, split_imported};
use crate::history::audit::{ImportError, Imported, SignedHead, VerifySignatureFn};

/// The maximum total size of all imported chains. They are kept in memory, like this node's own chain.
pub const IMPORTED_BYTES_MAX: usize = 64 << 20;

type ImportedRows = BTreeMap<Vec<u8>, Vec<u8>>;

#[derive(Debug)]
pub struct ImportedChains {
    archive: ImportedChainRanges,
    /// Rows by their keys in the tree `audit`.
    rows: ImportedRows,
    bytes: usize,
}

/// The reason why the exported audit log of another node could not be imported into this node. Nothing was stored.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ChainImportError {
    /// The file is not a valid export.
    #[error(transparent)]
    Import(#[from] ImportError),
    /// The imported chains would exceed their size limit.
    #[error(
        "with this audit, the imported audits would have {bytes} bytes, and at most {IMPORTED_BYTES_MAX} are allowed: \
         check the file with `folkmoot timeline verify FILE` instead"
    )]
    Full {
        /// The size that does not fit.
        bytes: usize,
    },
}

impl ImportedChains {
    pub(super) fn load(own: NodeId, rows: ImportedRows, check: VerifySignatureFn<'_>) -> Self {
        let (archive, _) = ImportedChainRanges::load(own, &rows, check, |_, _| {});
        let bytes = rows.values().map(Vec::len).sum();
        Self { archive, rows, bytes }
    }

    pub fn archive(&self) -> &ImportedChainRanges {
        &self.archive
    }

    /// The imported chain of `node`. The keys are the same as in the store of `node` itself.
    pub fn chain(&self, node: &NodeId) -> impl Iterator<Item = (&[u8], &[u8])> {
        let (first, end) = imported_key_range(node);
        let own_key = |key| split_imported(key).map_or(BASE_KEY, |(_, key)| key);
        self.rows.range(first..end).map(move |(key, row)| (own_key(key), row.as_slice()))
    }

    pub(super) fn row(&self, node: &NodeId, index: u64) -> Option<Vec<u8>> {
        self.rows.get(&imported_key(node, &key_of(index))).cloned()
    }

    pub(super) fn import(
        &mut self,
        text: &str,
        known: &[SignedHead],
        check: VerifySignatureFn<'_>,
        rows: &mut AuditWriteBuffer,
    ) -> Result<Imported, ChainImportError> {
        let mut kept = Vec::new();
        let mut archive = self.archive.clone();
        let imported = archive.import(text.lines(), known, check, &mut |row| kept.push(row))?;
        let (first, end) = imported_key_range(&imported.node);
        let before: Vec<Vec<u8>> = self.rows.range(first..end).map(|(key, _)| key.clone()).collect();
        let freed: usize = before.iter().filter_map(|key| self.rows.get(key)).map(Vec::len).sum();
        let bytes = self.bytes - freed + kept.iter().map(|row| row.bytes.len()).sum::<usize>();
        if bytes > IMPORTED_BYTES_MAX {
            return Err(ChainImportError::Full { bytes });
        }
        for key in before {
            self.rows.remove(&key);
            rows.remove(key);
        }
        for row in kept {
            self.rows.insert(row.key.clone(), row.bytes.clone());
            rows.put(row.key, row.bytes);
        }
        self.archive = archive;
        self.bytes = bytes;
        Ok(imported)
    }
}
