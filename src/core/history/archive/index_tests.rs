//! The reads that use indexes give the same answers as a scan, and their work follows their answers.

use std::collections::BTreeSet;
use std::sync::Arc;

use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use super::segment::{READ_WORK, ReadWork};
use super::*;
use crate::clock::{Clock, Dot, HybridTime, ReplicaId, ReplicaTable, Slot};
use crate::crdt::FieldKind;
use crate::document::batch::Dots;
use crate::document::{CellKey, Document, EntryRef};

const NAME: &str = "notes/plan";
const WRITERS: u32 = 3;

/// Writes segments op by op. The op number n has the time n + 1, in milliseconds.
struct Log {
    live: LiveStateInfo,
    ops: Vec<LoggedOp>,
}

struct LoggedOp {
    document: String,
    key: Vec<u8>,
    dot: Dot,
    at: HybridTime,
    is_removal: bool,
    supersedes: Dots,
}

impl Log {
    fn new() -> Self {
        let mut replica_table = ReplicaTable::default();
        (1..=WRITERS).for_each(|n| _ = replica_table.intern(ReplicaId::from_bytes(&[n as u8; 48])));
        let live =
            LiveStateInfo { replica_table, clock: Clock::new(), omitted: OmittedFields::default(), mutant: None };
        Self { live, ops: Vec::new() }
    }

    /// The writers take turns to overwrite one field.
    fn of_versions(count: usize) -> Self {
        let mut log = Self::new();
        for number in 0..count {
            let previous = log.ops.last().map(|op| op.dot);
            log.write(NAME, "f", number as u32 % WRITERS, previous.into_iter().collect());
        }
        log
    }

    fn write(&mut self, document: &str, field: &str, writer: u32, supersedes: Dots) -> &mut LoggedOp {
        let dot = Dot::new(Slot(writer), self.live.clock.get(Slot(writer)) + 1);
        self.live.clock.set(dot.slot(), dot.seq());
        let key = CellKey { field, tag: FieldKind::Lww.tag(), sub: &[] }.encode();
        let at = stamp(self.ops.len());
        self.ops.push(LoggedOp { document: document.to_owned(), key, dot, at, is_removal: false, supersedes });
        self.ops.last_mut().unwrap()
    }

    fn segment(&self, has_op: impl Fn(usize) -> bool) -> Vec<u8> {
        let table = &self.live.replica_table;
        let mut ops = Vec::from_iter((0..self.ops.len()).filter(|n| has_op(*n)).map(|n| &self.ops[n]));
        ops.sort_by_key(|&op| (&op.document, &op.key, op.dot));
        let mut writer = SegmentWriter::new(table);
        for of_document in ops.chunk_by(|a, b| a.document == b.document) {
            writer.push(&of_document[0].document, &Vec::from_iter(of_document.iter().map(|op| op.archived())));
        }
        let spans = ops.iter().map(|op| OpRange::new(*table.id(op.dot.slot()), op.dot.seq(), op.dot.seq()));
        writer.finish(&SegmentSummary::of_ops(Vec::from_iter(spans).into()))
    }

    fn archive(&self) -> Archive {
        archive_of([self.segment(|_| true)])
    }
}

impl LoggedOp {
    fn archived(&self) -> PastOp<'_> {
        let entry = EntryRef { dot: self.dot, at: self.at, value: (!self.is_removal).then_some(&b"value"[..]) };
        PastOp { key: &self.key, entry, supersedes: self.supersedes.clone() }
    }
}

fn stamp(number: usize) -> HybridTime {
    HybridTime::from_ms(number as u64 + 1)
}

fn archive_of(segments: impl IntoIterator<Item = Vec<u8>>) -> Archive {
    let files = Arc::new(MemoryFiles::default());
    for (name, bytes) in (0..).zip(segments) {
        files.write(name, &bytes).unwrap();
    }
    Archive::open(files).unwrap()
}

fn read(view: &ArchiveView, selection: &Selection, at: HybridTime) -> Document {
    view.at(at).documents(selection).next().transpose().unwrap().unwrap_or_default().1
}

fn dots(document: &Document) -> Vec<Dot> {
    document.cells().flat_map(|cell| cell.entries()).map(|entry| entry.dot).collect()
}

fn work_of(read: impl FnOnce()) -> ReadWork {
    READ_WORK.take();
    read();
    READ_WORK.take()
}

/// The work of the second read, which has its own view and asks for other ops than the first.
fn work_of_next_read(log: &Log, read: impl Fn(&ArchiveView, usize)) -> ReadWork {
    let archive = log.archive();
    read(&archive.view(log.live.clone()).unwrap(), log.ops.len() / 3);
    work_of(|| read(&archive.view(log.live.clone()).unwrap(), log.ops.len() / 2))
}

#[test]
fn one_past_version_takes_the_same_work_however_many_there_are() {
    for log in [300, 3_000].map(Log::of_versions) {
        let work = work_of_next_read(&log, |view, number| {
            let dot = log.ops[number].dot;
            let at = view.stamp_of(&Clock::from_iter([(dot.slot(), dot.seq())])).unwrap().unwrap();
            assert_eq!(dots(&read(view, &Selection::document(NAME), at)), [dot]);
        });
        assert_eq!(work, ReadWork { ops: 1, block_bytes: 0 });
    }
}

#[test]
fn the_newest_versions_take_the_same_work_however_many_there_are() {
    let [small, large] = [300, 3_000].map(Log::of_versions).map(|log| {
        work_of_next_read(&log, |view, _| {
            let all = HybridTime(0)..=HybridTime::MAX;
            let changes = view.newest_changes(&Selection::document(NAME), all, |_, _| true, 10).unwrap();
            assert!(changes.iter().map(|it| it.at).eq(log.ops.iter().rev().take(10).map(|op| op.at)));
            assert_eq!(view.concurrent_writes(NAME, changes[9].at), Ok(ConcurrentWrites::new()));
            let mut timeline = view.timeline(NAME, changes[9].at, changes[0].at, usize::MAX).unwrap();
            for op in &log.ops[log.ops.len() - 10..] {
                assert_eq!(dots(timeline.advance(op.at)), [op.dot]);
            }
        })
    });
    assert_eq!(small, large);
}

#[test]
fn a_diff_finds_its_documents_without_reading_the_others() {
    let mut log = Log::new();
    (0..3_000).for_each(|n| _ = log.write(&format!("items/{}", n * 7 % 3_000), "f", 0, Dots::new()));
    let changed = |view: &ArchiveView, range| {
        view.changed_documents(&Selection::prefix("items/"), range, HybridTime(0), 9).unwrap().unwrap()
    };
    let work = work_of_next_read(&log, |view, n| {
        assert_eq!(changed(view, stamp(n)..=stamp(n)), [log.ops[n].document.as_str()]);
    });
    assert_eq!(work, ReadWork::default());

    // Even the first read leaves out the segments that are older than its range.
    let view = log.archive().view(log.live.clone()).unwrap();
    assert_eq!(work_of(|| assert!(changed(&view, stamp(3_000)..=HybridTime::MAX).is_empty())), ReadWork::default());
}

#[test]
fn a_diff_includes_the_undated_writes_of_older_segments_also_from_earlier_releases() {
    let mut log = Log::new();
    log.write("items/early", "f", 0, Dots::new());
    log.write("items/plain", "f", 0, Dots::new());
    log.write("items/raised", "f", 0, Dots::new()).at.0 |= HybridTime::RAISED;
    let segments = [0, 1, 2].map(|only| log.segment(|n| n == only));
    for segments in [segments.clone().map(without_last_byte_of_description), segments] {
        let view = archive_of(segments).view(log.live.clone()).unwrap();
        let changed = view.changed_documents(&Selection::default(), stamp(8)..=stamp(9), stamp(1), 9);
        assert_eq!(changed.unwrap().unwrap(), ["items/early", "items/raised"]);
    }
}

/// A segment as 0.5 wrote it, which does not say whether it has raised stamps.
fn without_last_byte_of_description(mut segment: Vec<u8>) -> Vec<u8> {
    let footer = segment.split_off(segment.len() - 24);
    let len = u64::from_le_bytes(footer[..8].try_into().unwrap()) - 1;
    segment.pop();
    let checksum = xxhash_rust::xxh3::xxh3_64(&segment[segment.len() - len as usize..]);
    [&segment[..], &len.to_le_bytes(), &checksum.to_le_bytes(), &footer[16..]].concat()
}

#[test]
fn a_document_is_read_without_the_versions_of_a_busy_neighbour() {
    let [small, large] = [1_000, 10_000].map(Log::of_versions).map(|mut log| {
        log.write("notes/other", "f", 0, Dots::new());
        let view = log.archive().view(log.live.clone()).unwrap();
        work_of(|| assert!(!read(&view, &Selection::document("notes/other"), HybridTime::MAX).is_empty()))
    });
    assert_eq!(small, large);
}

#[test]
fn reads_between_writes_do_not_rewrite_the_large_unsaved_segment() {
    let [small, large] = [300u64, 3_000].map(|count| {
        let mut host = tests::Host::new(tests::FOREVER, 0);
        (1..=count).for_each(|ms| host.add_op(ms, &ms.pow(5).to_be_bytes().repeat(20)));
        let first = host.view().ops[0].clone();
        let work = work_of(|| {
            for ms in count + 1..count + 40 {
                host.add_op(ms, b"v");
                host.view();
            }
        });
        assert!(Arc::ptr_eq(&host.view().ops[0], &first) && host.view().ops.len() < 32);
        work.ops
    });
    assert_eq!(small, large);
}

/// A writer, a field, how far back the ops that it names are, whether it is a removal, and a bit for each segment that
/// has it.
type RandomOp = (u32, u8, Vec<usize>, bool, u8);

fn random_ops() -> impl Strategy<Value = Vec<RandomOp>> {
    let named = prop::collection::vec(1..8usize, 0..4);
    prop::collection::vec((0..WRITERS, 0..3u8, named, prop::bool::weighted(0.2), 1..8u8), 1..90)
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 48, rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn indexes_give_the_answers_of_a_scan(ops in random_ops(), base_at in 0..120usize, discarded in 0..2u64) {
        let mut log = Log::new();
        let mut base_clock = None;
        for (number, (writer, field, named, is_removal, _)) in ops.iter().enumerate() {
            let named = BTreeSet::from_iter(named.iter().filter_map(|back| number.checked_sub(*back)));
            let supersedes = named.into_iter().map(|earlier| log.ops[earlier].dot).collect();
            log.write(NAME, &field.to_string(), *writer, supersedes).is_removal = *is_removal;
            if number == base_at {
                base_clock = Some(log.live.clock.clone());
            }
        }
        let archive = archive_of([1, 2, 4].map(|bit| log.segment(|n| ops[n].4 & bit != 0)));
        let [one, scan] = [Selection::document(NAME), Selection::prefix(NAME)];
        if let Some(clock) = base_clock {
            let document = read(&archive.view(log.live.clone())?, &scan, stamp(base_at));
            let live = LiveStateInfo { clock, ..log.live.clone() };
            let snapshot = LiveStateSnapshot { live, documents: vec![(NAME.into(), document)], latest: stamp(base_at) };
            archive.add_base(snapshot, stamp(base_at))?;
        }
        let mut live = log.live.clone();
        live.clock.set(Slot(0), live.clock.get(Slot(0)).saturating_sub(3 * discarded));
        let view = archive.view(live)?;

        for (number, op) in log.ops.iter().enumerate() {
            prop_assert_eq!(dots(&read(&view, &one, op.at)), dots(&read(&view, &scan, op.at)));
            let until = stamp(number + 5);
            let mut timeline = view.timeline(NAME, op.at, until, usize::MAX)?;
            if timeline.can_advance_to(&view, until) {
                prop_assert_eq!(dots(timeline.advance(until)), dots(&read(&view, &scan, until)));
            }
            let newest = |selection| view.newest_changes(selection, stamp(2)..=op.at, |_, _| true, 4);
            prop_assert_eq!(newest(&one), newest(&scan));
            prop_assert_eq!(view.stamp_of(&Clock::from_iter([(op.dot.slot(), op.dot.seq())]))?, Some(op.at));
        }
    }
}
