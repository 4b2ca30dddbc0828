use serde_json::{Value as Json, json};

use super::super::catalog::new_id;
use super::*;
use crate::Node;
use crate::cluster::lock::RawLock;

#[tokio::test]
async fn a_new_checkpoint_sorts_after_one_from_a_clock_that_was_ahead() {
    let dir = tempfile::tempdir().unwrap();
    let schedule = Schedule { destination: Some(dir.path().display().to_string()), ..Schedule::default() };
    let node = Node::builder().checkpoints(schedule).start().await.unwrap();
    let ahead = new_id(node.wall_ms() + DAY_MS, "a");
    std::fs::write(dir.path().join(file_name(&ahead).unwrap()), "").unwrap();
    assert!(node.checkpoints().create(true, Duration::ZERO).await.unwrap().id > ahead);
}

#[tokio::test]
async fn a_step_of_the_clock_does_not_age_a_checkpoint() {
    let dir = tempfile::tempdir().unwrap();
    let schedule = Schedule { destination: Some(dir.path().display().to_string()), ..Schedule::default() };
    let node = Node::builder().checkpoints(schedule).start().await.unwrap();
    node.checkpoints().create(true, Duration::ZERO).await.unwrap();
    node.chaos().set_clock_offset(DAY_MS as i64);
    let age = node.checkpoints().age().unwrap();
    assert!(age.age_ms < age.every_ms, "{} ms", age.age_ms);
}

#[tokio::test]
async fn an_old_file_that_cannot_be_read_does_not_stop_checkpoints() {
    let dir = tempfile::tempdir().unwrap();
    let schedule = Schedule { destination: Some(dir.path().display().to_string()), every: None, ..Schedule::default() };
    let node = Node::builder().checkpoints(schedule).start().await.unwrap();
    let old = new_id(1, &checkpoint_series(node.data()).unwrap());
    std::fs::create_dir(dir.path().join(file_name(&old).unwrap())).unwrap();
    node.checkpoints().create(true, Duration::ZERO).await.unwrap();
    let listed = node.checkpoints().list(None, 9).await.unwrap().items;
    assert_eq!(Vec::from_iter(listed.iter().map(|view| view.unreadable.is_some())), [false, true]);
}

#[tokio::test]
async fn a_chain_of_the_maximum_length_continues_from_its_full_checkpoint() {
    let dir = tempfile::tempdir().unwrap();
    let destination = Some(dir.path().display().to_string());
    let schedule = Schedule { destination, every: None, keep: KeepCheckpoints::default() };
    let node = Node::builder().checkpoints(schedule).start().await.unwrap();
    for files in (1..=CHAIN_FILES_MAX).chain([2]) {
        let view = scheduled(&node).await;
        assert_eq!((view.parent.is_none(), dir.path().read_dir().unwrap().count()), (files == 1, files));
    }
}

/// Writes a checkpoint as the schedule does.
async fn scheduled(node: &Node) -> CheckpointView {
    let writer = node.checkpoints().writer().unwrap().clone();
    writer.create(node.data(), &mut *writer.series.lock().await, Origin::Schedule, None).await.unwrap()
}

#[tokio::test]
async fn manual_checkpoints_outlast_the_retention_and_share_no_chain_with_the_schedule() {
    let dir = tempfile::tempdir().unwrap();
    let destination = Some(dir.path().display().to_string());
    let schedule = Schedule { destination, every: None, keep: KeepCheckpoints::default() };
    let node = Node::builder().checkpoints(schedule).start().await.unwrap();
    let checkpoints = node.checkpoints();
    let old = scheduled(&node).await;
    let first = checkpoints.create(false, Duration::ZERO).await.unwrap();
    assert_eq!(scheduled(&node).await.parent, Some(old.id));
    let second = checkpoints.create(false, Duration::ZERO).await.unwrap();
    assert_eq!((&first.parent, second.parent.as_ref()), (&None, Some(&first.id)));
    checkpoints.writer().unwrap().series.lock().await.chain = None;
    let new = scheduled(&node).await;
    assert_eq!(checkpoints.list(None, 9).await.unwrap().items, [new, second.clone(), first]);
    checkpoints.verify(&second.id).await.unwrap();
}

#[tokio::test]
async fn a_departed_member_leaves_only_its_manual_checkpoints() {
    let dir = tempfile::tempdir().unwrap();
    let schedule = Schedule { destination: Some(dir.path().display().to_string()), every: None, ..Schedule::default() };
    let builder = || Node::builder().checkpoints(schedule.clone()).listen("/ip4/127.0.0.1/tcp/0");
    let ash = builder().trust_loopback(false).start().await.unwrap();
    let oak = builder().name("oak").join(ash.keys().invite().unwrap().reveal()).start().await.unwrap();
    let manual = oak.checkpoints().create(false, Duration::from_secs(60)).await.unwrap();
    let series = checkpoint_series(oak.data()).unwrap();
    let old = [Origin::Schedule, Origin::Manual]
        .map(|origin| dir.path().join(file_name(&origin.new_id(1, &series)).unwrap()));
    for file in &old {
        std::fs::copy(&manual.file, file).unwrap();
    }
    oak.cluster().leave().await.unwrap();
    let has_left = || ash.data().read_replica(|replica| replica.members().has_left(&oak.id()));
    ash.data().inner.wait_until(Duration::from_secs(60), has_left).await;
    let latest = CheckpointView { at: ash.wall_ms(), quorum: true, ..CheckpointView::default() };
    ash.checkpoints().writer().unwrap().delete_departed(ash.data(), &latest).await.unwrap();
    assert_eq!(old.map(|file| file.exists()), [false, true]);
}

#[tokio::test]
async fn a_deleted_full_checkpoint_is_replaced_after_the_next_change() {
    let dir = tempfile::tempdir().unwrap();
    let schedule = Schedule { destination: Some(dir.path().display().to_string()), ..Schedule::default() };
    let node = Node::builder().checkpoints(schedule).start().await.unwrap();
    scheduled(&node).await;
    let incremental = scheduled(&node).await;
    let listed = node.checkpoints().list(None, 9).await.unwrap().items;
    // The schedule writes its first checkpoint about now. That must not hide the change by building on the lost file.
    let series = node.checkpoints().writer().unwrap().series.clone().lock_owned().await;
    std::fs::remove_file(&listed.last().unwrap().file).unwrap();
    drop(series);
    node.collection::<Json>("notes").unwrap().put("a", &json!({})).await.unwrap();
    let is_replaced = || {
        node.checkpoints().status().unwrap().last.is_some_and(|last| last.id > incremental.id && last.parent.is_none())
    };
    let replaced = async {
        while !is_replaced() {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(60), replaced).await.unwrap();
}

/// A node, and a writer for it that follows no schedule.
async fn node_with_writer(dir: &Path) -> (Node, CheckpointWriter) {
    let node = Node::builder().start().await.unwrap();
    let writer = CheckpointWriter::new(&Schedule::default(), Some(dir), false).unwrap().unwrap();
    RawLock::of(node.data(), "l").acquire("ada", CHAIN_AGE_MAX / 24, Duration::ZERO).await.unwrap();
    (node, writer)
}

#[tokio::test]
async fn only_a_changed_document_or_a_bad_file_needs_a_new_checkpoint() {
    let dir = tempfile::tempdir().unwrap();
    let (node, writer) = node_with_writer(dir.path()).await;
    let mut series = OwnCheckpoints::default();
    let data = node.data();
    assert!(!writer.confirm_last(data, &mut series).await, "there is no checkpoint yet");
    // The node's own writes, such as the signed head of its audit, can come at any time.
    let settle = async |series: &mut OwnCheckpoints| {
        for lock in 0..5 {
            let view = writer.create(data, series, Origin::Schedule, None).await.unwrap();
            let name = format!("{}-{lock}", view.id);
            RawLock::of(node.data(), &name).acquire("ada", Duration::from_secs(60), Duration::ZERO).await.unwrap();
            writer.health.lock().measured = Some((CHAIN_AGE_MAX, Instant::now()));
            if writer.confirm_last(data, series).await {
                assert!(writer.health.lock().age().unwrap() < CHAIN_AGE_MAX, "the checkpoint counts as stale");
                return view;
            }
        }
        panic!("a lock has made a checkpoint due each time");
    };
    settle(&mut series).await;
    node.collection::<Json>("notes").unwrap().put("a", &json!({})).await.unwrap();
    assert!(!writer.confirm_last(data, &mut series).await);
    assert!(!writer.confirm_last(data, &mut series).await, "the change is still not saved");
    std::fs::remove_file(settle(&mut series).await.file).unwrap();
    assert!(!writer.confirm_last(data, &mut series).await);

    let path = settle(&mut series).await.file;
    series.chain.as_mut().unwrap().verify_at = Instant::now();
    assert!(writer.has_sound_chain(data, &mut series).await);
    let mut bytes = std::fs::read(&path).unwrap();
    *bytes.last_mut().unwrap() ^= 1;
    std::fs::write(&path, bytes).unwrap();
    series.chain.as_mut().unwrap().verify_at = Instant::now();
    assert!(!writer.has_sound_chain(data, &mut series).await);
}

#[tokio::test]
async fn a_checkpoint_that_asks_nobody_has_no_registers_but_keeps_its_quorum() {
    let dir = tempfile::tempdir().unwrap();
    let (node, writer) = node_with_writer(dir.path()).await;
    let mut series = OwnCheckpoints::default();
    for wait in [Some(Duration::ZERO), None, Some(Duration::ZERO)] {
        let view = writer.create(node.data(), &mut series, Origin::Schedule, wait).await.unwrap();
        let header = writer
            .destination
            .chain_reader(&view)
            .await
            .unwrap()
            .with_chain(checkpoint::CheckpointChain::verify)
            .await
            .unwrap();
        assert_eq!((header.registers.is_some(), header.quorum), (wait.is_some(), true));
    }
}
