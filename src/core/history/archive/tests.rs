use std::sync::Arc;

use super::segment::{Segment, SegmentSource};
use super::*;
use crate::clock::{Clock, Dot, HybridTime, NodeId, ReplicaId, ReplicaTable, Slot};
use crate::crdt::FieldKind;
use crate::document::batch::{OpRef, OpWriter, OwnSlots};
use crate::document::{CellKey, Document, EntryRef};

const WRITER: Slot = Slot(0);
const NAME: &str = "notes/a";
pub(super) const FOREVER: Retention = Retention { age_ms: u64::MAX, bytes: u64::MAX, base_ms: u64::MAX };

/// A node with one writer, which overwrites one field. Times are milliseconds.
pub(super) struct Host {
    files: Arc<MemoryFiles>,
    archive: Archive,
    upkeep: ArchiveUpkeep,
    live: LiveStateInfo,
    document: Document,
    latest: HybridTime,
    /// The error of the wall clock.
    ahead_ms: u64,
}

/// A disk that takes no file with ops. A horizon still fits.
#[derive(Debug)]
struct FullDisk(Arc<MemoryFiles>);

impl ArchiveFiles for FullDisk {
    fn list(&self) -> Result<Vec<(u64, usize)>, ArchiveError> {
        self.0.list()
    }

    fn read(&self, name: u64, offset: usize, len: usize) -> Result<Vec<u8>, ArchiveError> {
        self.0.read(name, offset, len)
    }

    fn append(&self, _: u64, _: &[u8]) -> Result<(), ArchiveError> {
        Err(ArchiveError::Disk("full".to_owned()))
    }

    fn write(&self, name: u64, bytes: &[u8]) -> Result<(), ArchiveError> {
        let fits = Segment::open(SegmentSource::Memory(bytes.to_vec()))?.index.blocks.is_empty();
        if fits { self.0.write(name, bytes) } else { Err(ArchiveError::Disk("full".to_owned())) }
    }

    fn delete(&self, name: u64) {
        self.0.delete(name);
    }
}

impl Host {
    /// The op number n has the time 10 n. Each op gets its own file, and a tick follows it.
    pub fn new(retention: Retention, ops: u64) -> Self {
        let files = Arc::new(MemoryFiles::default());
        let mut replica_table = ReplicaTable::default();
        replica_table.intern(ReplicaId::from_bytes(&[1; 48])).unwrap();
        let live =
            LiveStateInfo { replica_table, clock: Clock::new(), omitted: OmittedFields::default(), mutant: None };
        let archive = Archive::open(files.clone()).unwrap();
        let upkeep = ArchiveUpkeep::new(retention, 100);
        let mut host = Self {
            files,
            archive,
            upkeep,
            live,
            document: Document::default(),
            latest: HybridTime::default(),
            ahead_ms: 0,
        };
        for seq in 1..=ops {
            host.write(10 * seq);
            host.tick(10 * seq);
        }
        host
    }

    fn write(&mut self, ms: u64) {
        self.write_value(ms, b"v");
    }

    fn write_value(&mut self, ms: u64, value: &[u8]) {
        self.add_op(ms, value);
        self.archive.save(&self.live.omitted, &|| ()).unwrap();
    }

    /// Leaves the op unsaved.
    pub fn add_op(&mut self, ms: u64, value: &[u8]) {
        let seq = self.live.clock.get(WRITER) + 1;
        let at = HybridTime::from_ms(ms);
        let value = Some(value);
        let key = CellKey { field: "f", tag: FieldKind::Lww.tag(), sub: &[] }.encode();
        let supersedes = (seq > 1).then(|| Dot::new(WRITER, seq - 1)).into_iter().collect();
        let mut ops = OpWriter::new(WRITER, OwnSlots);
        let mut packed = Vec::new();
        ops.push(seq, &OpRef { document: NAME, key: &key, value, at, supersedes });
        self.archive.add_batch(*self.live.replica_table.id(WRITER), seq, seq, &ops.into_bytes());
        EntryRef { dot: Dot::new(WRITER, seq), at, value }.encode_into(&mut packed);
        self.document.put(&key, &packed);
        self.live.clock.set(WRITER, seq);
        self.latest = self.latest.max(at);
    }

    fn now(&self, ms: u64) -> ArchiveContext {
        ArchiveContext {
            is_link_needed: false,
            live: self.live.clone(),
            peers: Vec::new(),
            wall_ms: ms + self.ahead_ms,
            mono_ms: ms,
            repaired: 0,
        }
    }

    fn snapshot(&self) -> LiveStateSnapshot {
        LiveStateSnapshot {
            live: self.live.clone(),
            documents: vec![(NAME.into(), self.document.clone())],
            latest: self.latest,
        }
    }

    fn try_tick(&mut self, ms: u64) -> Result<(), ArchiveError> {
        let now = self.now(ms);
        let snapshot = self.snapshot();
        self.upkeep.tick(&self.archive, &now, || snapshot, &|| ())
    }

    fn tick(&mut self, ms: u64) {
        self.try_tick(ms).unwrap();
    }

    fn lose_files(&mut self) {
        self.files = Arc::default();
        self.archive = Archive::open(self.files.clone()).unwrap();
    }

    pub fn view(&self) -> ArchiveView {
        self.archive.view(self.live.clone()).unwrap()
    }

    /// Runs one round with the peers. Returns the answer to a query.
    fn talk(&self, mut exchange: HistoryExchange, peers: &[Self]) -> Option<Box<ArchiveView>> {
        let ids: Vec<NodeId> = (0..peers.len()).map(|n| ReplicaId::from_bytes(&[n as u8; 48]).node).collect();
        let now = ArchiveContext { peers: ids, ..self.now(0) };
        exchange.tick(&self.archive, &now);
        loop {
            let (peer, message) = match exchange.take_outputs().pop()? {
                ExchangeOutput::Send { peer, message } => (peer, message),
                ExchangeOutput::Answer(view) => return view.ok(),
            };
            let host = &peers[now.peers.iter().position(|id| *id == peer)?];
            let mut server = HistoryExchange::new(100, 0);
            server.handle_message(&host.archive, peer, &message, &host.now(0));
            let Some(ExchangeOutput::Send { message, .. }) = server.take_outputs().pop() else { panic!("no reply") };
            exchange.handle_message(&self.archive, peer, &message, &now);
        }
    }
}

/// The number of the op that is visible at this time, or 0. Returns `None` if the answer is incomplete.
fn read(view: &ArchiveView, ms: u64) -> Option<u64> {
    let past = Some(view.at(HybridTime::end_of_ms(ms))).filter(PastState::is_complete)?;
    let (_, document) = past.documents(&Selection::default()).next().transpose().unwrap().unwrap_or_default();
    Some(document.cells().flat_map(|cell| cell.live_entries()).map(|entry| entry.dot.seq()).sum())
}

#[test]
fn a_timeline_gives_the_same_versions_as_single_reads() {
    for (base_ms, bytes_max) in [(u64::MAX, usize::MAX), (u64::MAX, 500), (u64::MAX, 0), (100, usize::MAX)] {
        let view = Host::new(Retention { base_ms, ..FOREVER }, 40).view();
        let start = |at| view.timeline(NAME, at, HybridTime(u64::MAX), bytes_max).unwrap();
        let mut timeline = start(HybridTime(0));
        let mut starts = 1;
        for at in (0..420).step_by(5).map(HybridTime::from_ms) {
            if !timeline.can_advance_to(&view, at) {
                timeline = start(at);
                starts += 1;
            }
            let (_, read) =
                view.at(at).documents(&Selection::default()).next().transpose().unwrap().unwrap_or_default();
            assert!(timeline.advance(at).cells().eq(read.cells()), "{at:?}, {base_ms}, {bytes_max}");
        }
        assert_eq!(starts == 1, (base_ms, bytes_max) == (u64::MAX, usize::MAX), "{starts} starts");
    }
}

#[test]
fn merged_files_keep_every_version() {
    let host = Host::new(FOREVER, 30);
    assert!(host.files.list().unwrap().len() < 8);
    (0..=30).for_each(|seq| assert_eq!(read(&host.view(), 10 * seq), Some(seq)));
}

#[test]
fn old_history_expires_but_a_clock_jump_does_not_delete_the_rest() {
    let mut host = Host::new(Retention { age_ms: 200, ..FOREVER }, 60);
    assert_eq!(read(&host.view(), 200), None);
    (40..=60).for_each(|seq| assert_eq!(read(&host.view(), 10 * seq), Some(seq)));
    host.ahead_ms = 1_000_000;
    (600..610).for_each(|ms| host.tick(ms));
    assert_eq!(read(&host.view(), 520), Some(52));
}

#[test]
fn the_oldest_history_goes_when_the_files_are_too_large() {
    let host = Host::new(Retention { bytes: 2_000, ..FOREVER }, 100);
    assert!(host.files.list().unwrap().iter().map(|(_, len)| len).sum::<usize>() < 3_000);
    assert_eq!([10, 990].map(|ms| read(&host.view(), ms)), [None, Some(99)]);
}

#[test]
fn a_download_continues_after_lost_and_repeated_parts() {
    let mut host = Host::new(FOREVER, 0);
    let mut peer = Host::new(FOREVER, 0);
    let mut value = vec![0; 600_000];
    blake3::Hasher::new().finalize_xof().fill(&mut value);
    peer.write_value(10, &value);
    host.live = peer.live.clone();
    let id = NodeId([1; 32]);
    let mut parts = 0;
    let mut bytes = 0;
    let mut client = HistoryExchange::new(100, 0);
    let mut server = HistoryExchange::new(100, 0);
    for ms in (20..2_000).step_by(20) {
        let now = ArchiveContext { peers: vec![id], ..host.now(ms) };
        client.tick(&host.archive, &now);
        server.tick(&peer.archive, &peer.now(ms));
        let Some(ExchangeOutput::Send { message, .. }) = client.take_outputs().pop() else { continue };
        server.handle_message(&peer.archive, id, &message, &peer.now(ms));
        let Some(ExchangeOutput::Send { message, .. }) = server.take_outputs().pop() else { panic!("no reply") };
        parts += 1;
        bytes += message.len();
        let copies = if parts % 15 == 0 { 0 } else { 2 };
        (0..copies).for_each(|_| client.handle_message(&host.archive, id, &message, &now));
    }
    assert_eq!(read(&host.view(), 10), Some(1));
    assert!(bytes < 700_000, "{bytes}");
}

#[test]
fn damage_to_any_byte_leaves_a_gap_that_a_peer_fills() {
    let peers = [Host::new(FOREVER, 3)];
    let (name, len) = peers[0].files.list().unwrap()[1];
    for offset in 0..len {
        let mut host = Host::new(FOREVER, 3);
        let mut bytes = host.files.read(name, 0, len).unwrap();
        bytes[offset] ^= 1;
        host.files.write(name, &bytes).unwrap();
        host.archive = Archive::open(host.files.clone()).unwrap();
        // Only a read finds damage in a block.
        host.view().at(HybridTime::MAX).documents(&Selection::default()).for_each(drop);
        assert_eq!(read(&host.view(), 20), None, "byte {offset}");
        assert_eq!(host.archive.damage().map(|damage| damage.files), Some(1), "byte {offset}");
        host.talk(HistoryExchange::new(100, 0), &peers);
        assert_eq!(read(&host.view(), 20), Some(2), "byte {offset}");
    }
}

#[test]
fn a_gap_that_stays_open_costs_ever_fewer_requests_until_a_reader_asks() {
    let mut host = Host::new(FOREVER, 3);
    host.lose_files();
    let peers: Vec<NodeId> = (0..30).map(|n| ReplicaId::from_bytes(&[n; 48]).node).collect();
    let mut exchange = HistoryExchange::new(320, 7);
    let mut server = HistoryExchange::new(320, 0);
    let mut round = |number: u64, has_reader: bool| {
        if has_reader {
            exchange.on_incomplete_read(HybridTime(0));
        }
        let now = ArchiveContext { peers: peers.clone(), ..host.now(320 * number) };
        let mut asked = Vec::new();
        exchange.tick(&host.archive, &now);
        while let Some(ExchangeOutput::Send { peer, message }) = exchange.take_outputs().pop() {
            // Each peer has the same gap.
            server.handle_message(&host.archive, peer, &message, &now);
            let Some(ExchangeOutput::Send { message, .. }) = server.take_outputs().pop() else { panic!("no reply") };
            exchange.handle_message(&host.archive, peer, &message, &now);
            asked.push(peer);
        }
        asked
    };
    let rounds: Vec<_> = (0..1_000).map(|number| round(number, false)).collect();
    assert_eq!(Vec::from_iter(rounds[..5].iter().map(Vec::len)), [30, 30, 30, 30, 4]);
    // The pause doubles from one round to 256.
    let later = Vec::from_iter((5..1_000).filter(|number| !rounds[*number].is_empty()).map(|number| number - 4));
    assert_eq!(later, [1, 3, 7, 15, 31, 63, 127, 255, 511, 767]);
    let rounds: Vec<_> = (1_000..1_008).map(|number| round(number, true)).collect();
    assert!(rounds.iter().all(|asked| asked.len() == 4) && peers.iter().all(|peer| rounds.concat().contains(peer)));
}

#[test]
fn an_omitted_field_is_absent_until_it_gets_its_history_back() {
    let mut host = Host::new(FOREVER, 1);
    host.live.omitted.insert("notes", "f");
    host.write(20);
    host.live.omitted = OmittedFields::default();
    host.tick(30);
    assert!(host.view().at(HybridTime::from_ms(20)).omits("notes", "f"));
    assert_eq!([20, 30].map(|ms| read(&host.view(), ms)), [Some(0), Some(2)]);
}

#[test]
fn a_node_without_history_finds_the_peer_that_has_the_time() {
    let without = || Host { archive: Archive::default(), ..Host::new(FOREVER, 60) };
    let peers = [Host::new(FOREVER, 60), without(), Host::new(Retention { age_ms: 200, ..FOREVER }, 60)];
    let ask = |seed, peers: &[Host]| {
        let mut exchange = HistoryExchange::new(100, seed);
        assert!(exchange.query(Selection::document(NAME), HybridTime::from_ms(10)));
        without().talk(exchange, peers).map(|view| read(&view, 10))
    };
    for seed in 0..3 {
        assert_eq!(ask(seed, &peers), Some(Some(1)));
        assert_eq!(ask(seed, &peers[1..]), Some(None), "an incomplete answer is better than none");
        assert_eq!(ask(seed, &peers[1..2]), None);
    }
}

#[test]
fn the_time_of_a_write_ignores_earlier_writes_with_raised_stamps() {
    let mut host = Host::new(FOREVER, 6);
    host.write(1_000_000);
    host.write(80);
    host.tick(80);
    assert_eq!(host.view().stamp_of(&host.live.clock), Ok(Some(HybridTime::from_ms(80))));
}

#[test]
fn writes_have_no_time_if_the_op_of_one_replica_is_missing() {
    let mut host = Host::new(FOREVER, 3);
    let other = host.live.replica_table.intern(ReplicaId::from_bytes(&[2; 48])).unwrap();
    host.live.clock.set(other, 1);
    assert_eq!(host.view().stamp_of(&host.live.clock), Ok(None));
}

#[test]
fn a_restored_cluster_has_a_complete_history_although_its_checkpoint_has_future_stamps() {
    let restored = || {
        let mut host = Host::new(Retention { base_ms: 50, ..FOREVER }, 1);
        host.write(1_000_000);
        host.lose_files();
        host
    };
    let mut first = restored();
    let mut joiner = restored();
    first.archive.add_restored_base(first.snapshot(), HybridTime::end_of_ms(100)).unwrap();
    joiner.talk(HistoryExchange::new(100, 0), std::slice::from_ref(&first));
    // The next write of the field gets a raised stamp.
    first.write(1_000_001);
    for host in [&mut first, &mut joiner] {
        (10..30).for_each(|n| host.tick(10 * n));
        assert_eq!([99, 100, 300].map(|ms| read(&host.view(), ms)), [None, Some(2), Some(2)]);
    }
    assert_eq!(read(&first.view(), 1_000_001), Some(3));
}

#[test]
fn a_gap_that_may_hide_future_stamps_is_incomplete_unless_they_are_known_to_be_wrong() {
    let mut host = Host::new(FOREVER, 1);
    host.write(1_000_000);
    host.lose_files();
    [100, 200].into_iter().for_each(|ms| host.tick(ms));
    assert_eq!([300, 1_000_000].map(|ms| read(&host.view(), ms)), [None, Some(2)]);

    // With a trusted time, only the documents with such stamps are in doubt.
    let mut view = host.view();
    let at = HybridTime::from_ms(300);
    view.trust_until(HybridTime::from_ms(400));
    assert_eq!([100, 300, 500].map(|ms| read(&view, ms).is_some()), [false, true, false]);
    assert_eq!([NAME, "notes/b"].map(|name| view.is_base_ahead(&Selection::document(name), at)), [Ok(true), Ok(false)]);
}

#[test]
fn the_size_limit_holds_after_a_clock_that_was_ahead() {
    let mut host = Host::new(Retention { bytes: 2_000, ..FOREVER }, 0);
    for seq in 1..=300 {
        host.ahead_ms = if seq <= 100 { 1_000_000 } else { 0 };
        host.write(10 * seq);
        host.tick(10 * seq);
        assert!(seq != 100 || host.view().retained_from().ms() > 1_000_000);
    }
    assert!(host.view().bytes() < 3_000, "{}", host.view().bytes());
    assert!(host.view().all.iter().all(|segment| segment.summary.at.ms() <= 3_000));
    assert_eq!(read(&host.view(), 3_000), Some(300));
}

#[test]
fn a_full_disk_is_reported_and_deletes_only_the_history_that_is_too_old() {
    let mut host = Host::new(Retention { age_ms: 1_000, ..FOREVER }, 100);
    host.archive = Archive::open(Arc::new(FullDisk(host.files.clone()))).unwrap();
    (101..=170).for_each(|n| _ = host.try_tick(10 * n));
    assert_eq!([400, 700].map(|ms| read(&host.view(), ms)), [None, Some(70)]);
    assert_eq!(host.upkeep.failure, Some(ArchiveError::Disk("full".to_owned())));
    host.archive = Archive::open(host.files.clone()).unwrap();
    (171..=190).for_each(|n| host.tick(10 * n));
    assert_eq!(host.upkeep.failure, None);
}

#[test]
fn a_file_of_a_newer_format_is_reported_and_stays() {
    let host = Host::new(FOREVER, 1);
    let (name, len) = host.files.list().unwrap()[0];
    let mut bytes = host.files.read(name, 0, len).unwrap();
    bytes[len - 1] += 1;
    host.files.write(name, &bytes).unwrap();
    assert!(Archive::open(host.files.clone()).unwrap().damage().unwrap().last_cause.contains("newer version"));
    assert_eq!(host.files.list().unwrap(), [(name, len)]);
}

#[test]
fn a_large_base_is_written_in_pieces_and_not_again_for_a_few_ops() {
    let mut host = Host::new(Retention { base_ms: 50, ..FOREVER }, 1);
    let noise = (0..200_000u32).flat_map(|n| xxhash_rust::xxh3::xxh3_64(&n.to_le_bytes()).to_le_bytes());
    let noise = Vec::from_iter(noise);
    let mut packed = Vec::new();
    let mut large = Document::default();
    EntryRef { dot: Dot::new(WRITER, 1), at: HybridTime(1), value: Some(&noise) }.encode_into(&mut packed);
    large.put(&CellKey { field: "f", tag: FieldKind::Lww.tag(), sub: &[] }.encode(), &packed);
    let mut snapshot = host.snapshot();
    snapshot.documents.insert(0, ("large/a".into(), large));
    host.archive.add_base(snapshot, HybridTime::end_of_ms(10)).unwrap();
    for seq in 2..=30 {
        host.write(10 * seq);
        host.tick(10 * seq);
    }
    let view = host.view();
    assert_eq!(view.bases.len(), 1);
    assert_eq!(view.at(HybridTime::end_of_ms(10)).documents(&Selection::default()).flatten().count(), 2);
    let changed =
        view.changed_documents(&Selection::default(), HybridTime::from_ms(15)..=HybridTime::MAX, HybridTime(0), 9);
    assert_eq!(changed, Ok(Some(vec![NAME.to_owned()])));
}

#[test]
fn history_that_leaves_no_room_for_a_base_is_deleted_and_begins_again() {
    let mut host = Host::new(FOREVER, 30);
    host.archive = Archive::open(Arc::new(FullDisk(host.files.clone()))).unwrap();
    host.upkeep.space = Some(ArchiveSpace { spare_bytes: i64::MIN, kept_bytes: 100 });
    assert!(host.try_tick(310).is_err());
    assert!(host.files.list().unwrap().is_empty());
    host.archive = Archive::open(host.files.clone()).unwrap();
    host.upkeep.space = None;
    (32..60).for_each(|n| host.tick(10 * n));
    assert_eq!([200, 600].map(|ms| read(&host.view(), ms)), [None, Some(30)]);
}

#[test]
fn history_that_waits_for_missing_ops_still_yields_at_once_when_space_is_short() {
    let mut host = Host::new(FOREVER, 30);
    host.live.clock.set(WRITER, 40);
    host.tick(310);
    let bytes = host.upkeep.bytes;
    host.upkeep.space = Some(ArchiveSpace { spare_bytes: -1, kept_bytes: 0 });
    for ms in [320, 330] {
        host.tick(ms);
        assert!(host.upkeep.is_shrinking, "the node would delete a checkpoint instead");
    }
    assert!(host.view().bytes() < bytes);
}

#[test]
fn frequent_gaps_do_not_multiply_a_large_base() {
    let mut host = Host::new(FOREVER, 0);
    let mut peer = Host::new(FOREVER, 0);
    let mut value = vec![0; 600_000];
    blake3::Hasher::new().finalize_xof().fill(&mut value);
    let skip_ops = |host: &mut Host, last: u64| {
        host.live.clock.set(WRITER, last);
        [0, 200].into_iter().for_each(|ms| host.tick(1_000 * last + ms));
    };
    host.write_value(10, &value);
    (2..30).for_each(|last| skip_ops(&mut host, last));
    assert_eq!(host.view().bases.len(), 1);
    peer.write_value(10, &value);
    skip_ops(&mut peer, 29);
    host.talk(HistoryExchange::new(100, 0), &[peer]);
    assert_eq!(host.view().bases.len(), 1, "the base of a peer is no cheaper");
    host.tick(300_000);
    assert_eq!((host.view().bases.len(), read(&host.view(), 300_001)), (2, Some(1)));
}

#[test]
fn a_handover_ends_when_the_heir_has_fetched_the_ops() {
    let [leaver, mut heir] = [3, 3].map(|ops| Host::new(Retention::default(), ops));
    heir.lose_files();
    let own = leaver.live.replica_table.id(WRITER).node;
    let now = leaver.now(0);
    let mut exchange = HistoryExchange::new(100, 0);
    let mut is_done = || {
        exchange.hand_over(&leaver.archive, own, &[own], &now);
        let Some(ExchangeOutput::Send { message, .. }) = exchange.take_outputs().pop() else { panic!("no request") };
        let mut server = HistoryExchange::new(100, 0);
        server.handle_message(&heir.archive, own, &message, &heir.now(0));
        let Some(ExchangeOutput::Send { message, .. }) = server.take_outputs().pop() else { panic!("no reply") };
        exchange.handle_message(&leaver.archive, own, &message, &now);
        exchange.hand_over(&leaver.archive, own, &[], &now)
    };
    assert!(!is_done());
    heir.talk(HistoryExchange::new(100, 0), std::slice::from_ref(&leaver));
    assert!(is_done());
}

#[test]
fn a_node_without_history_gets_every_version_from_two_bases() {
    let peer = Host::new(Retention { base_ms: 30, ..FOREVER }, 20);
    assert!(peer.view().bases.len() > 4);
    let asker = Host { archive: Archive::default(), ..Host::new(FOREVER, 20) };
    let mut exchange = HistoryExchange::new(100, 0);
    assert!(exchange.query(Selection::default(), HybridTime(0)));
    let view = asker.talk(exchange, &[peer]).unwrap();
    assert_eq!(view.bases.len(), 2);
    assert!((1..=20).all(|seq| read(&view, 10 * seq) == Some(seq)));
}

#[test]
fn merges_pause_for_requests_only_while_they_keep_up() {
    for (segments, is_behind) in [(8, false), (16, true)] {
        let mut host = Host::new(Retention::default(), 0);
        let pauses = std::cell::Cell::new(0);
        (1..=segments).for_each(|ms| host.write_value(ms, &[7; 10_000]));
        let now = host.now(100);
        let snapshot = host.snapshot();
        host.upkeep.tick(&host.archive, &now, || snapshot, &|| pauses.set(pauses.get() + 1)).unwrap();
        assert!(host.upkeep.unmerged_bytes > segments as usize * 10_000);
        assert_eq!((host.upkeep.is_behind, pauses.get() == 0), (is_behind, is_behind));
        (101..104).for_each(|ms| host.tick(ms));
        assert_eq!((host.upkeep.is_behind, host.upkeep.unmerged_bytes), (false, 0));
    }
}
