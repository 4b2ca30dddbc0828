//! Keeps track of the audit chains that were exported from other nodes and imported here. They are read-only, and each
//! is stored separately from all other chains.

use std::collections::BTreeMap;

use super::chain::Head;
use super::finding::Report;
use super::import::{ImportError, Imported};
use super::reader::ExportReader;
use super::record::RecordRef;
use super::row::{AuditRow, imported_key, split_imported};
use super::signed_head::{SignedHead, VerifySignatureFn};
use super::verifier::ChainVerifier;
use crate::clock::NodeId;

/// The range of records that this node stores of another node's audit chain, after an import.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ImportedChain {
    /// The index of the first stored record.
    pub first: u64,
    /// The newest record. `None` if the chain is empty.
    pub head: Option<Head>,
}

impl ImportedChain {
    /// Returns the range of stored indexes, for [`Query::page`](super::Query::page). The end is exclusive.
    pub fn index_range(&self) -> (u64, u64) {
        (self.first, self.head.map_or(self.first, |head| head.index + 1))
    }
}

/// The audit chains of other nodes that were imported here. It knows the range of each chain, and the caller stores the
/// records.
#[derive(Clone, Debug)]
pub struct ImportedChainRanges {
    own: NodeId,
    chains: BTreeMap<NodeId, ImportedChain>,
}

impl ImportedChainRanges {
    /// An empty archive of the node `own`.
    pub fn new(own: NodeId) -> Self {
        Self { own, chains: BTreeMap::new() }
    }

    /// Loads the imported chains. `rows` must be sorted by key. Rows that belong to no imported chain are skipped. Also
    /// returns a damage report for each chain. `seen` is called with every readable record and its node.
    pub fn load<K: AsRef<[u8]>, V: AsRef<[u8]>>(
        own: NodeId,
        rows: impl IntoIterator<Item = (K, V)>,
        check: VerifySignatureFn<'_>,
        mut seen: impl FnMut(&NodeId, &RecordRef<'_>),
    ) -> (Self, BTreeMap<NodeId, Report>) {
        let mut walks: BTreeMap<NodeId, ChainVerifier<'_>> = BTreeMap::new();
        for (key, bytes) in rows {
            let Some((node, key)) = split_imported(key.as_ref()) else { continue };
            let walk = walks.entry(node).or_insert_with(|| ChainVerifier::new(node, &[], check));
            if let Some(record) = walk.check_row(key, bytes.as_ref()) {
                seen(&node, &record);
            }
        }
        let chains = walks.iter().map(|(node, walk)| (*node, ImportedChain::of(walk.base(), walk.head()))).collect();
        let reports = walks.into_iter().map(|(node, walk)| (node, walk.finish())).collect();
        (Self { own, chains }, reports)
    }

    /// Imports a chain like [`import`](super::import()). If the archive already has a chain of the same node, the new
    /// chain must contain the newest record of the old chain. So an import cannot hide records of an earlier import. In
    /// one atomic step, the caller must remove the old rows (see [`imported_key_range`]) and store the new rows.
    pub fn import<L: AsRef<str>>(
        &mut self,
        lines: impl IntoIterator<Item = L>,
        known: &[SignedHead],
        check: VerifySignatureFn<'_>,
        keep: &mut dyn FnMut(AuditRow),
    ) -> Result<Imported, ImportError> {
        let held = |node: &NodeId| match *node == self.own {
            true => Err(ImportError::Own),
            false => Ok(self.chains.get(node).and_then(|chain| chain.head)),
        };
        let imported = ExportReader { lines: lines.into_iter(), line: 0 }.read_chain(known, check, &held, keep)?;
        self.chains.insert(imported.node, ImportedChain::of(imported.base, imported.head));
        Ok(imported)
    }

    /// The stored chains, by node.
    pub fn chains(&self) -> &BTreeMap<NodeId, ImportedChain> {
        &self.chains
    }

    /// Removes a node's chain. The caller must also remove its rows. [`imported_key_range`] returns their key range.
    pub fn remove(&mut self, node: &NodeId) -> bool {
        self.chains.remove(node).is_some()
    }
}

/// Returns the key range of a node's imported chain. The end is exclusive.
pub fn imported_key_range(node: &NodeId) -> (Vec<u8>, Vec<u8>) {
    // Within a chain, every key starts with the byte 0.
    (imported_key(node, &[0]), imported_key(node, &[1]))
}

impl ImportedChain {
    fn of(base: Option<super::Base>, head: Option<Head>) -> Self {
        Self { first: base.map_or(0, |base| base.signed_head.index + 1), head }
    }
}

#[cfg(test)]
mod tests {
    use super::super::test_chain::{TestChain, check, entry};
    use super::super::{AuditIndex, Query, export};
    use super::*;

    fn lines(world: &TestChain) -> Vec<String> {
        export(world.node(), &world.rows, &world.signed_heads).collect::<Result<_, _>>().unwrap()
    }

    fn import(
        archive: &mut ImportedChainRanges,
        world: &TestChain,
        disk: &mut BTreeMap<Vec<u8>, Vec<u8>>,
    ) -> Result<Imported, ImportError> {
        let mut rows = Vec::new();
        let imported = archive.import(lines(world), &[], &check, &mut |row| rows.push(row))?;
        let (first, end) = imported_key_range(&imported.node);
        disk.retain(|key, _| *key < first || *key >= end);
        disk.extend(rows.into_iter().map(|row| (row.key, row.bytes)));
        Ok(imported)
    }

    #[test]
    fn imported_chains_are_stored_separately_from_the_local_chain() {
        let own = TestChain::with(3);
        let mut bob = TestChain::of(2);
        let mut carol = TestChain::of(3);
        (0..5).for_each(|n| bob.append(entry(n)));
        (0..7).for_each(|n| carol.append(entry(n)));
        let mut archive = ImportedChainRanges::new(own.node());
        let mut disk = own.rows.clone();
        import(&mut archive, &bob, &mut disk).unwrap();
        import(&mut archive, &carol, &mut disk).unwrap();
        assert_eq!(import(&mut archive, &own, &mut disk), Err(ImportError::Own));

        let mut index = AuditIndex::default();
        let of_carol = |node: &NodeId, record: &RecordRef<'_>| {
            if *node == carol.node() {
                index.insert(record)
            }
        };
        let (loaded, reports) = ImportedChainRanges::load(own.node(), &disk, &check, of_carol);
        assert_eq!(loaded.chains(), archive.chains());
        assert!(reports.len() == 2 && reports.values().all(Report::is_whole), "{reports:?}");
        let read = |at: u64| disk.get(&imported_key(&carol.node(), &at.to_be_bytes())).cloned();
        let span = loaded.chains()[&carol.node()].index_range();
        assert_eq!((span, Query::default().page(span, &index, &read).records.len()), ((0, 7), 7));
    }

    #[test]
    fn an_import_must_continue_the_previous_import() {
        let mut bob = TestChain::of(2);
        (0..5).for_each(|n| bob.append(entry(n)));
        let mut archive = ImportedChainRanges::new(TestChain::new().node());
        let mut disk = BTreeMap::new();
        import(&mut archive, &bob, &mut disk).unwrap();
        let older = bob.clone();
        (5..9).for_each(|n| bob.append(entry(n)));
        let signed_head = bob.sign_head();
        bob.append(entry(9));
        import(&mut archive, &bob, &mut disk).unwrap();
        assert_eq!(import(&mut archive, &older, &mut disk), Err(ImportError::NotBeyond { held: 9 }));
        let mut other = TestChain::of(2);
        (1..12).for_each(|n| other.append(entry(n)));
        assert_eq!(import(&mut archive, &other, &mut disk), Err(ImportError::Contradicts { line: 11, index: 9 }));
        bob.cut(&signed_head);
        import(&mut archive, &bob, &mut disk).unwrap();
        assert_eq!(archive.chains()[&bob.node()].index_range(), (9, 11));
        assert!(
            ImportedChainRanges::load(TestChain::new().node(), &disk, &check, |_, _| {})
                .1
                .values()
                .all(Report::is_whole)
        );
        (1..3).for_each(|n| bob.append(entry(n)));
        let beyond = bob.sign_head();
        bob.cut(&beyond);
        assert_eq!(
            import(&mut archive, &bob, &mut disk),
            Err(ImportError::NotBeyond { held: 10 }),
            "nothing in common"
        );
        assert!(archive.remove(&bob.node()) && import(&mut archive, &bob, &mut disk).is_ok());
    }
}
