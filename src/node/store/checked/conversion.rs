//! Brings the store of an older version to the present layout when it is opened, so that no other code of a running
//! node needs to know the old one.
//!
//! Up to version 0.3, each row of the tree `cells` was a record of its own, a *loose* row. Versions 0.4 and 0.5 moved
//! such rows into [runs](crate::store::runs) bit by bit, so their stores can have both, though never with the same key.
//! A [rewrite](super::rewrite) now moves all that are left. After a crash, the next start finds either the old store,
//! and begins again, or the new one. The rescue reads loose rows by itself, because it must not change a store.

use std::ops::ControlFlow;
use std::path::Path;

use folkmoot_core::engine::members::gate::LEVEL_OF_0_5;
use folkmoot_core::engine::rows::persist::{RowRef, StoreTree, WriteBatch};

use super::flush::{FlushStep, bytes_of_rows};
use super::rewrite::rewrite_bytes;
use super::{RESERVE_BYTES, Store, check_free_space};
use crate::store::StoreError;
use crate::store::open::{raise_format, store_dir};

/// Gives the store at least the format of version 0.5. If the disk is too full for that, or a record that must move is
/// damaged, the store stays as it is.
pub(in crate::store) fn convert(
    store: &mut Store,
    data_dir: &Path,
    on_step: &mut dyn FnMut(FlushStep),
) -> Result<(), StoreError> {
    if !has_loose_rows(store)? {
        return raise_format(data_dir, LEVEL_OF_0_5);
    }
    tracing::info!("converting the store to the layout of this version");
    let all = read_all_rows(store)?;
    let mut rows = Vec::from_iter(all.writes.iter().map(RowRef::Write));
    check_free_space(&store_dir(data_dir), RESERVE_BYTES + rewrite_bytes(bytes_of_rows(&rows)))?;
    // The format comes first, because version 0.3 would take a store with runs for a damaged one.
    raise_format(data_dir, LEVEL_OF_0_5)?;
    rows.retain(|row| !StoreTree::KEPT_IN_REWRITE.contains(&row.tree()));
    store.rewrite(rows, on_step)?;
    Ok(())
}

fn has_loose_rows(store: &Store) -> Result<bool, StoreError> {
    Ok(store.trusted_checksum(StoreTree::Cells)?.count > 0)
}

/// Also reads the trees that a rewrite copies by itself, because it would skip their damaged records.
fn read_all_rows(store: &Store) -> Result<WriteBatch, StoreError> {
    let mut rows = WriteBatch::default();
    for tree in StoreTree::ALL {
        let mut add = |key: &[u8], value: &[u8]| {
            rows.put(tree, key, value);
            ControlFlow::Continue(())
        };
        store.scan_records(tree, &mut add)?;
        if tree == StoreTree::Cells {
            store.scan_runs(&mut add)?;
        }
    }
    Ok(rows)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::fs;
    use std::process::Command;

    use super::*;
    use crate::store::checked::FlatWrites;
    use crate::store::conformance_tests::cipher;
    use crate::store::open::{open_raw_backend, open_unconverted};
    use crate::store::record::flat_key;
    use crate::store::{Cipher, OpenError, StoreKind, disk_id, format_of, open};

    type Rows = BTreeMap<(StoreTree, Vec<u8>), Vec<u8>>;

    /// Creates a store of version 0.4 with a row in each tree, and with pages of this size, half of them loose.
    fn old_store(data_dir: &Path, kind: StoreKind, cipher: Option<&Cipher>, page_bytes: usize) -> Rows {
        let mut store = open(data_dir, kind, cipher).unwrap();
        let mut rows = Rows::new();
        let mut batch = WriteBatch::default();
        let mut loose = FlatWrites::new();
        StoreTree::ALL.into_iter().for_each(|tree| batch.put(tree, "key", tree.name()));
        for key in (0..20).step_by(2) {
            batch.put(StoreTree::Cells, [key], vec![key; page_bytes]);
            let page = vec![key + 1; page_bytes];
            store.add_record(&mut loose, StoreTree::Cells, vec![key + 1], Some(&page));
            rows.insert((StoreTree::Cells, vec![key + 1]), page);
        }
        store.apply(&batch).unwrap();
        store.write(loose).unwrap();
        batch.writes.iter().for_each(|write| write.apply_to(&mut rows));
        for name in ["store/FORMAT", "store/FORMAT.copy"] {
            let path = data_dir.join(name);
            fs::write(&path, fs::read_to_string(&path).unwrap().replacen(" 9 ", " 8 ", 1)).unwrap();
        }
        rows
    }

    fn version(data_dir: &Path) -> u32 {
        format_of(data_dir).unwrap().unwrap().version
    }

    fn assert_opens_whole(data_dir: &Path, kind: StoreKind, cipher: Option<&Cipher>, expected: &Rows) {
        let store = open(data_dir, kind, cipher).unwrap();
        let mut found = Rows::new();
        for tree in StoreTree::ALL {
            let mut add = |key: &[u8], value: &[u8]| {
                found.insert((tree, key.to_vec()), value.to_vec());
                ControlFlow::Continue(())
            };
            store.scan(tree, &mut add).unwrap();
        }
        assert!(found == *expected, "{kind}, {data_dir:?}");
        assert!(!has_loose_rows(&store).unwrap());
        assert_eq!(version(data_dir), 9);
    }

    #[test]
    fn an_old_store_opens_with_all_its_rows_and_keeps_the_disk_id_of_its_votes() {
        for (kind, cipher) in [(StoreKind::Sled, cipher(false)), (StoreKind::Redb, cipher(true))] {
            let dir = tempfile::tempdir().unwrap();
            let rows = old_store(dir.path(), kind, cipher.as_ref(), 100);
            let id = disk_id(dir.path());
            assert_opens_whole(dir.path(), kind, cipher.as_ref(), &rows);
            assert_eq!(disk_id(dir.path()), id);
        }
    }

    #[test]
    fn an_old_store_that_has_lost_a_record_is_damaged_and_stays_as_it_is() {
        for (tree, key) in [(StoreTree::Cells, &[1][..]), (StoreTree::Audit, &b"key"[..])] {
            let dir = tempfile::tempdir().unwrap();
            old_store(dir.path(), StoreKind::Redb, None, 100);
            let mut backend = open_raw_backend(&store_dir(dir.path()), StoreKind::Redb).unwrap();
            backend.write(&[(flat_key(tree, key), None)].into()).unwrap();
            drop(backend);
            assert!(matches!(open(dir.path(), StoreKind::Redb, None), Err(OpenError::Damaged { .. })));
            assert_eq!(version(dir.path()), 8);
        }
    }

    /// A copy of the files is what a killed process leaves behind.
    #[test]
    #[ignore = "slow"]
    fn a_kill_in_each_step_of_a_conversion_loses_nothing() {
        for (kind, cipher) in [(StoreKind::Sled, cipher(true)), (StoreKind::Redb, cipher(false))] {
            let dir = tempfile::tempdir().unwrap();
            let data = dir.path().join("data");
            let rows = old_store(&data, kind, cipher.as_ref(), 150_000);
            let mut store = open_unconverted(&data, kind, cipher.as_ref()).unwrap();
            let mut copies = Vec::new();
            let mut copy_files = || {
                let copy = data.with_extension(copies.len().to_string());
                assert!(Command::new("cp").arg("-a").args([&data, &copy]).status().unwrap().success());
                copies.push(copy);
            };
            convert(&mut store, &data, &mut |_| copy_files()).unwrap();
            copy_files();
            assert!(copies.len() > 3);
            for copy in copies {
                assert_eq!(version(&copy), 9);
                assert_opens_whole(&copy, kind, cipher.as_ref(), &rows);
            }
        }
    }
}
