//! Recorded messages of every kind. Add new samples at the end: each line of a recording belongs to one sample.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use folkmoot_core::clock::{Clock, ClusterId, Dot, HybridTime, Incarnation, NodeId, ReplicaId, Slot};
use folkmoot_core::document::batch::{Batch, OpRef, OpWriter, OwnSlots, PeerSlots, chain_hash};
use folkmoot_core::document::codec::{ByteWriter, DecodeError, FORMAT_VERSION, decode_serde};
use folkmoot_core::document::{CellRef, EntryRef};
use folkmoot_core::engine::iblt;
use folkmoot_core::engine::keys::{Ed25519, NodeKeys};
use folkmoot_core::engine::message::chunk::{CellName, ChunkWriter};
use folkmoot_core::engine::message::{
    BaseRound, ClockEntry, ClockReport, ComparedSet, Digests, FoundingReadiness, HeartbeatKind, HeartbeatStatus, Hello,
    HostMetrics, LinkRefusal, LiveBatch, MemberAttributes, Message, Overview, PieceHeader, ProcessPhase, Question,
    ReachReport, RequestClock, SyncGoal, SyncMode, Timestamps,
};
use folkmoot_core::engine::paxos::lock::{LockChange, LockVerdict};
use folkmoot_core::engine::paxos::{
    AcceptedValue, Ballot, ConfirmedWrites, ConsensusMessage, DeputyAnswer, DurabilityEvidence, ForwardedChange,
    FreedClock, Handover, HandoverChange, Lock, StoreId,
};
use serde_json::json;

use super::fixtures;

pub const FILE: &str = "messages.txt";
const KEY: &[u8] = b"\x01a\x09";
/// A heartbeat without a pulse. Only links with version 0.2 carried it, so it has no sample any more.
const OF_PROTOCOL_1: &str =
    "heartbeat: 020601000000000000000000000000000000ffffffffffffffffffffffffffffffff0102ac02070184070403\n";

fn recorded(folder: &Path) -> String {
    fs::read_to_string(folder.join(FILE)).unwrap().replace(OF_PROTOCOL_1, "")
}

/// The kind and the bytes of each sample.
pub fn lines() -> String {
    let line = |bytes: Vec<u8>| format!("{}: {}\n", Message::kind(&bytes), hex::encode(&bytes));
    samples().iter().map(Message::encode).map(line).collect()
}

#[test]
fn recorded_messages_keep_their_meaning() {
    let samples = samples();
    for folder in fixtures::all() {
        for (index, line) in recorded(&folder).lines().enumerate() {
            let bytes = hex::decode(line.split_once(": ").unwrap().1).unwrap();
            assert_eq!(Message::decode(&bytes, &PeerSlots::identity(2)).as_ref(), Ok(&samples[index]), "{folder:?}");
        }
    }
}

#[test]
fn this_version_sends_the_recorded_bytes() {
    // The messages that are new since the last release may still change.
    let recorded = recorded(&fixtures::current());
    let sent = lines();
    assert_eq!(sent.get(..recorded.len()), Some(&*recorded));
}

#[test]
fn each_sample_decodes_to_itself() {
    for sample in samples() {
        assert_eq!(Message::decode(&sample.encode(), &PeerSlots::identity(2)), Ok(sample.clone()));
    }
}

#[test]
fn every_kind_of_message_has_a_sample() {
    let encoded = Vec::from_iter(samples().iter().map(Message::encode));
    let kinds = (0..=u8::MAX).filter(|kind| Message::kind(&[FORMAT_VERSION, *kind]) != "noise");
    assert_eq!(BTreeSet::from_iter(encoded.iter().map(|bytes| bytes[1])), kinds.collect());
    let ballots = BTreeSet::from_iter(encoded.iter().filter(|bytes| Message::is_ballot(bytes)).map(|bytes| bytes[2]));
    let next = decode_serde::<ConsensusMessage>(&[ballots.len() as u8]).unwrap_err().to_string();
    assert!(next.contains("variant index"), "a kind of ballot has no sample: {next}");
    let refusals = samples().iter().filter(|sample| matches!(sample, Message::Refuse(_))).count();
    let next = decode_serde::<LinkRefusal>(&[refusals as u8]).map_err(|error| error.to_string());
    assert!(next.as_ref().is_err_and(|it| it.contains("variant index")), "a refusal has no sample: {next:?}");
}

#[test]
fn the_error_names_an_unknown_version() {
    assert_eq!(Message::decode(&[9, 1], &PeerSlots::identity(2)), Err(DecodeError::Version(9)));
}

fn samples() -> Vec<Message<'static>> {
    let replica = ReplicaId { node: NodeId([3; 32]), incarnation: Incarnation([4; 16]) };
    let digests = Digests { clock: 1, state: u128::MAX };
    let request = |goal| Message::SyncRequest { session: 8, goal, clock: RequestClock::default() };
    let live =
        |dots: &[Dot], prompt| Message::Batch(LiveBatch { batch: batch(&replica), dependencies: dots.into(), prompt });
    let start = |frontier| Message::SyncStart {
        session: 8,
        mode: SyncMode::Compare,
        clock: vec![ClockEntry { slot: Slot(0), seq: 2, head_seq: 2, head: [1; 32] }],
        floor: Clock::from_iter([(Slot(1), 1)]),
        latest: HybridTime(9),
        frontier,
    };
    let others = [
        Message::Hello(Hello {
            replica,
            cluster: None,
            founding: FoundingReadiness::Waits,
            name: "w".into(),
            software: "x".into(),
            store: StoreId([3; 16]),
            evidence: Some(DurabilityEvidence { store: StoreId([4; 16]), incarnation: replica.incarnation, seq: 7 }),
        }),
        Message::Refuse(LinkRefusal::OtherCluster { ours: ClusterId([1; 16]) }),
        Message::Announce(vec![(Slot(0), replica), (Slot(70_000), replica)]),
        Message::Base(BaseRound {
            number: 3,
            digest: u128::MAX,
            rows: vec![([1; 5], 7)],
            floor_and_freed_digests: vec![0, 9],
        }),
        Message::Part { last: true, body: b"rows" },
        live(&[], true),
        Message::Report(vec![(Slot(0), 5)]),
        Message::SyncRequest {
            session: 8,
            goal: SyncGoal::Repair([3, 4095].into_iter().collect()),
            clock: RequestClock { clock: Clock::from_iter([(Slot(1), 2)]), heads: vec![(Slot(1), [1; 8])] },
        },
        start(None),
        Message::ClockReport(ClockReport {
            wants_reply: true,
            at: HybridTime(9),
            final_until: HybridTime(7),
            clock: [(Slot(1), 1)].into_iter().collect(),
            down: [(replica.node, HybridTime(2))].into(),
        }),
        Message::Overview(Overview {
            stable: Clock::from_iter([(Slot(0), 2), (Slot(1), 1)]),
            cleanup: Clock::from_iter([(Slot(0), 2), (Slot(1), 5)]),
            reached: std::sync::Arc::new([replica.node, NodeId([5; 32])].into()),
            away: [replica.node].into_iter().collect(),
            ..Overview::default()
        }),
        Message::CountCopies(Clock::from_iter([(Slot(1), 5)])),
        Message::Reach(ReachReport { nodes: [replica.node, NodeId([5; 32])].into(), ..ReachReport::default() }),
        Message::Copies { copies: 39, clock: Clock::from_iter([(Slot(1), 5)]) },
        Message::Freed(FreedClock { since: 3, clock: Clock::from_iter([(Slot(1), 5)]) }),
        Message::SyncChunk { session: 8, index: 3, left_bytes: 70_000, body: cells().leak() },
        Message::SyncAck { session: 8, next: 4 },
        Message::SyncCancel { session: 8 },
        Message::SyncGone { session: 8 },
        Message::SyncSymbols { session: 8, of: ComparedSet::Kept, start: 0, items: 900, body: symbols().leak() },
        Message::SyncMore { session: 8, have: 12 },
        Message::SyncFound { session: 8, of: ComparedSet::Kept, whole: false, wanted: vec![1, u64::MAX] },
        Message::Check {
            session: 8,
            clock: RequestClock { clock: Clock::from_iter([(Slot(1), 2)]), heads: vec![(Slot(1), [1; 8])] },
        },
        Message::ShardDigests {
            session: 8,
            clock: Clock::from_iter([(Slot(0), 5)]),
            floor: Clock::new(),
            touched: [0, 9].into_iter().collect(),
            shard_digests: (0..4094).map(|n| if n % 1_000 == 1 { n } else { 0 }).collect(),
        },
        Message::Refuse(LinkRefusal::NameTaken { name: "w".into(), by: replica.node }),
        live(&[], false),
        Message::Archive(&[9, 1, 8]),
        request(SyncGoal::CatchUp { kept_until: None }),
        request(SyncGoal::CatchUp { kept_until: Some(CellName { document: "vms/1".into(), key: KEY.into() }) }),
        request(SyncGoal::Resume { chunk: 5 }),
        Message::SyncPiece {
            session: 8,
            index: 4,
            left_bytes: 900,
            piece: PieceHeader { cell: 7, offset: 300, is_last: true },
            body: &[9, 1, 8],
        },
        Message::SyncSkip { session: 8, cell: 7, have: 300 },
    ];
    let host = HostMetrics { node: replica.node, age_ms: 300, values: (*b"[1]").into() };
    let of_protocol_2 = [
        Message::Heartbeat {
            digests,
            report: Vec::new(),
            voters: 7,
            has_data: true,
            times: Timestamps::default(),
            attributes: MemberAttributes::default(),
            status: HeartbeatStatus {
                kind: HeartbeatKind::Answer,
                phase: ProcessPhase::Running,
                cannot_write: true,
                votes: 300,
            },
        },
        Message::Overview(Overview { unwritable: [replica.node].into(), ..Overview::default() }),
        Message::Suspicion([replica.node].into()),
        Message::AskHostMetrics,
        Message::HostMetrics { answers: true, hosts: vec![host] },
        Message::Heartbeat {
            digests,
            report: vec![(Slot(1), 300)],
            voters: 7,
            has_data: true,
            times: Timestamps { sent_ms: 900, echo_ms: 4 },
            attributes: MemberAttributes { abstains: true, ..MemberAttributes::default() },
            status: HeartbeatStatus {
                kind: HeartbeatKind::Steady,
                phase: ProcessPhase::Running,
                cannot_write: false,
                votes: 0,
            },
        },
    ];
    let survey =
        ConsensusMessage::SurveyUnlessSame { survey: 2, version: 7, after: Some("a".into()), digest: u128::MAX };
    let of_protocol_3 = [Message::Ballot(survey), Message::Refuse(LinkRefusal::Forgotten)];
    let frontier = [Dot::new(Slot(0), 300)];
    let heartbeat = |phase| Message::Heartbeat {
        digests,
        report: Vec::new(),
        voters: 7,
        has_data: true,
        times: Timestamps::default(),
        attributes: MemberAttributes::default(),
        status: HeartbeatStatus { kind: HeartbeatKind::Steady, phase, cannot_write: false, votes: 0 },
    };
    let of_protocol_4 = [
        Message::RequiredLevel(3),
        live(&frontier, false),
        live(&frontier, true),
        start(Some(frontier[..].into())),
        start(Some(frontier[..0].into())),
        heartbeat(ProcessPhase::Starting),
        heartbeat(ProcessPhase::Stopping),
        Message::Overview(Overview {
            reached: std::sync::Arc::new([replica.node].into()),
            incarnations: std::sync::Arc::new([0x05_0403_0201].into()),
            ..Overview::default()
        }),
        Message::Reach(ReachReport { nodes: [replica.node].into(), incarnations: [0x05_0403_0201].into() }),
    ];
    let of_protocol_5 = [
        Message::Inquiry { number: 8, question: Question { beyond: vec![(0x05_0403_0201, 300)], is_forwarded: true } },
        Message::Lacking { number: 8, nodes: [replica.node].into() },
        Message::PauseGossip(true),
    ];
    let of_protocol_5 = of_protocol_5.into_iter().chain(about_contended_locks(&replica).map(Message::Ballot));
    let of_protocol_1 = ballots(&replica).into_iter().map(Message::Ballot).chain(others);
    of_protocol_1.chain(of_protocol_2).chain(of_protocol_3).chain(of_protocol_4).chain(of_protocol_5).collect()
}

fn ballots(replica: &ReplicaId) -> Vec<ConsensusMessage> {
    let store = StoreId([5; 16]);
    let [ballot, later] = [6, 300].map(|round| json!({ "round": round, "by": replica }));
    let accepted = json!({ "ballot": ballot, "value": [1, 2] });
    let voter = json!({ "node": replica.node, "store": store });
    let idle = json!([{ "register": "a", "is_decided": true, "value": 9 }]);
    let question = |it| json!({ "Question": { "register": "a", "version": 7, "question": it } });
    let answer = |it| json!({ "Answer": { "register": "a", "ballot": ballot, "store": store, "answer": it } });
    let all = json!([
        { "Voters": { "version": 7, "set": [voter], "next": [voter] } },
        question(json!({ "Prepare": { "ballot": ballot } })),
        question(json!({ "Accept": { "ballot": ballot, "value": [1, 2], "promise": later } })),
        answer(json!({ "Promised": { "accepted": accepted } })),
        answer(json!("Accepted")),
        answer(json!({ "Refused": { "promised": later } })),
        answer(json!({ "Outdated": { "version": 8 } })),
        { "List": { "version": 7, "after": "a" } },
        { "Listed": { "version": 7, "store": store, "after": "a", "registers": ["b"] } },
        { "Nominate": { "conflict": "c" } },
        { "Nominated": { "conflict": "c", "store": store, "value": [1, 2] } },
        { "Passed": { "request": 70_000 } },
        { "Idle": { "version": 7, "registers": idle } },
        { "Agreed": { "version": 7, "store": store, "first": "a", "registers": ["b"] } },
        { "Free": { "version": 7, "registers": idle } },
        { "Survey": { "survey": 2, "version": 7, "after": "a" } },
        { "Surveyed": { "survey": 2, "store": store, "registers": [["b", accepted]], "next": "c" } },
        { "Full": { "register": "a" } },
    ]);
    serde_json::from_value(all).unwrap()
}

fn about_contended_locks(replica: &ReplicaId) -> [ConsensusMessage; 5] {
    let ballot = Ballot { round: 300, by: *replica };
    let change = ForwardedChange {
        change: LockChange::Release { token: 6 },
        handover: Some(HandoverChange::default()),
        round_max: 4_396,
        releasing: true,
    };
    let decided = DeputyAnswer::Decided {
        verdict: LockVerdict::Current(Lock { token: 6, ..Lock::default() }),
        handover: Handover::default(),
        confirmed: ConfirmedWrites::default(),
        ballot,
        value: Some(vec![1, 2]),
    };
    let declined = DeputyAnswer::Declined { next: Some(ballot), accepting: true, releasing: false };
    [
        ConsensusMessage::Forward { register: "guard/a".into(), id: 8, change: change.into() },
        ConsensusMessage::Forwarded { id: 8, answer: decided.into() },
        ConsensusMessage::Forwarded { id: 8, answer: declined.into() },
        ConsensusMessage::Peek { register: "guard/a".into(), id: 9, version: 7 },
        ConsensusMessage::Peeked {
            id: 9,
            store: StoreId([3; 16]),
            accepted: Some(AcceptedValue { ballot, value: vec![1, 2] }),
        },
    ]
}

/// A write and a removal, with a signature.
fn batch(replica: &ReplicaId) -> Batch<'static> {
    let mut writer = OpWriter::new(Slot(1), OwnSlots);
    for (seq, value, old) in [(9, Some(&b"\x04on"[..]), Dot::new(Slot(0), 2)), (10, None, Dot::new(Slot(1), 9))] {
        let supersedes = [old].into_iter().collect();
        writer.push(seq, &OpRef { document: "vms/1", key: KEY, value, at: HybridTime(seq << 16), supersedes });
    }
    let ops = writer.into_bytes().leak();
    let signature = Ed25519::from_seed(&[1; 32]).sign(&chain_hash(&[2; 32], replica, 9, 2, ops));
    Batch { replica: Slot(1), first: 9, count: 2, signature, ops }
}

/// An entry that the receiver knows, a removal, and a value.
fn cells() -> Vec<u8> {
    let mut packed = Vec::new();
    let known = Clock::from_iter([(Slot(0), 3)]);
    for (seq, value) in [(1, Some(&b"\x04old"[..])), (4, None), (5, Some(&b"\x04new"[..]))] {
        EntryRef { dot: Dot::new(Slot(0), seq), at: HybridTime(9), value }.encode_into(&mut packed);
    }
    let mut chunk = ChunkWriter::new(&known);
    chunk.push("vms/1", CellRef { key: KEY, packed: &packed });
    chunk.writer.bytes
}

fn symbols() -> Vec<u8> {
    let mut writer = ByteWriter::new();
    iblt::write_symbols(&mut writer, &iblt::Encoder::new(1..=900).block(4), 0, 900);
    writer.bytes
}
