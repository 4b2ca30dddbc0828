//! Tests a disk that fills up while the backend writes. A node prevents this with a reserve of free space, so this test
//! opens the store without the reserve.

use std::fs;
use std::ops::ControlFlow;
use std::process::Command;

use folkmoot_core::engine::rows::persist::{StoreTree, WriteBatch};

use super::open::open_raw_backend;
use super::{Store, StoreError, StoreKind, WriteEffect};

#[test]
#[ignore = "needs root and `mount`"]
fn a_full_disk_takes_writes_again_when_there_is_room() {
    let disk = SmallDisk::mount();
    for kind in [StoreKind::Sled, StoreKind::Redb] {
        let dir = tempfile::tempdir_in(disk.0.path()).unwrap();
        let ballast = dir.path().join("ballast");
        let store_dir = dir.path().join("store");
        fs::write(&ballast, vec![1; 64 << 20]).unwrap();
        fs::create_dir(&store_dir).unwrap();
        let open = || {
            let store_dir = store_dir.clone();
            Store::open(Box::new(move || open_raw_backend(&store_dir, kind)), None, None).unwrap()
        };
        let mut store = open();
        let (full_at, error) = (0..1000)
            .find_map(|n| Some((n, write(&mut store, n).err()?)))
            .expect("the disk is too large for this test");
        println!("{kind}: full after {full_at} batches: {error}");
        assert!(full_at > 3);
        assert!(matches!(error, StoreError::Full { changed: WriteEffect::Unknown, .. }), "{error}");
        fs::remove_file(&ballast).unwrap();
        (full_at..full_at + 5).for_each(|n| write(&mut store, n).unwrap());
        check(&store, full_at + 5);
        drop(store);
        check(&open(), full_at + 5);
    }
}

struct SmallDisk(tempfile::TempDir);

impl SmallDisk {
    fn mount() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let mount = Command::new("mount").args(["-t", "tmpfs", "-o", "size=192m", "tmpfs"]).arg(dir.path()).status();
        assert!(mount.is_ok_and(|status| status.success()), "this test needs root and `mount`");
        Self(dir)
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("-l").arg(self.0.path()).status();
    }
}

fn write(store: &mut Store, n: u32) -> Result<(), StoreError> {
    let mut batch = WriteBatch::default();
    for part in 0..16u32 {
        batch.put(StoreTree::Cells, [n.to_be_bytes(), part.to_be_bytes()].concat(), vec![n as u8; 20_000]);
    }
    store.apply(&batch)
}

fn check(store: &Store, batches: u32) {
    let mut seen = 0;
    let visit = &mut |key: &[u8], value: &[u8]| {
        assert!(value == vec![key[3]; 20_000]);
        seen += 1;
        ControlFlow::Continue(())
    };
    store.scan(StoreTree::Cells, visit).unwrap();
    assert_eq!(seen, batches * 16);
}
