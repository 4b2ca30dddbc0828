use super::*;
use crate::clock::Incarnation;

fn samples() -> Vec<Message<'static>> {
    let replica = ReplicaId { node: NodeId([3; 32]), incarnation: Incarnation([4; 16]) };
    let digests = Digests { clock: 1, state: u128::MAX };
    vec![
        Message::Hello(Hello {
            replica,
            cluster: None,
            founding: Founding::Waits,
            name: "w".into(),
            software: "x".into(),
            store: StoreId([3; 16]),
            evidence: Some(DurabilityEvidence { store: StoreId([4; 16]), incarnation: replica.incarnation, seq: 7 }),
        }),
        Message::Refuse(Refusal::OtherCluster { ours: ClusterId([1; 16]) }),
        Message::Announce(vec![(Slot(0), replica), (Slot(70_000), replica)]),
        Message::Base(Round { number: 3, digest: u128::MAX, rows: vec![([1; 5], 7)], resting: vec![0, 9] }),
        Message::Part { last: true, body: b"rows" },
        Message::Batch {
            batch: Batch { replica: Slot(1), first: 9, count: 1, signature: [7; 64], ops: b"12345" },
            prompt: true,
        },
        Message::Report(vec![(Slot(0), 5)]),
        Message::Heartbeat {
            digests,
            report: vec![(Slot(1), 300)],
            voters: 7,
            has_data: true,
            times: Timestamps { sent_ms: 900, echo_ms: 4 },
            standing: Standing { abstains: true, ..Standing::default() },
        },
        Message::SyncRequest {
            session: 8,
            goal: Goal::Repair([3, 4095].into_iter().collect()),
            clock: AskedClock { clock: Clock::from_iter([(Slot(1), 2)]), heads: vec![(Slot(1), [1; 8])] },
        },
        Message::SyncStart {
            session: 8,
            mode: Mode::Compare,
            clock: vec![ClockEntry { slot: Slot(0), seq: 2, head_seq: 2, head: [1; 32] }],
            floor: Clock::from_iter([(Slot(1), 1)]),
            latest: HybridTime(9),
        },
        Message::ClockReport(ClockReport {
            asks: true,
            at: HybridTime(9),
            final_until: HybridTime(7),
            clock: [(Slot(1), 1)].into_iter().collect(),
            down: [(replica.node, HybridTime(2))].into(),
        }),
        Message::Overview(Overview {
            stable: Clock::from_iter([(Slot(0), 2), (Slot(1), 1)]),
            cleanup: Clock::from_iter([(Slot(0), 2), (Slot(1), 5)]),
            down: [replica.node, NodeId([5; 32])].into_iter().collect(),
            away: [replica.node].into_iter().collect(),
        }),
        Message::CountCopies(Clock::from_iter([(Slot(1), 5)])),
        Message::Reach([replica.node, NodeId([5; 32])].into()),
        Message::Copies { copies: 39, clock: Clock::from_iter([(Slot(1), 5)]) },
        Message::Freed(Freed { since: 3, clock: Clock::from_iter([(Slot(1), 5)]) }),
        Message::SyncChunk { session: 8, index: 3, left_bytes: 70_000, body: b"cells" },
        Message::SyncAck { session: 8, next: 4 },
        Message::SyncCancel { session: 8 },
        Message::SyncGone { session: 8 },
        Message::SyncSymbols { session: 8, of: Compared::Kept, start: 4, items: 900, body: b"symbols" },
        Message::SyncMore { session: 8, have: 12 },
        Message::SyncFound { session: 8, of: Compared::Kept, whole: false, wanted: vec![1, u64::MAX] },
        Message::Check {
            session: 8,
            clock: AskedClock { clock: Clock::from_iter([(Slot(1), 2)]), heads: vec![(Slot(1), [1; 8])] },
        },
        Message::ShardDigests {
            session: 8,
            clock: Clock::from_iter([(Slot(0), 5)]),
            floor: Clock::new(),
            touched: [0, 9].into_iter().collect(),
            shard_digests: (0..4094).map(|n| n % 3).collect(),
        },
    ]
}

#[test]
fn every_message_round_trips() {
    for message in samples() {
        assert_eq!(Message::decode(&message.encode(), &PeerSlots::identity(2)).as_ref(), Ok(&message));
    }
}

#[test]
fn the_error_names_an_unknown_version() {
    assert_eq!(Message::decode(&[9, 1], &PeerSlots::identity(2)), Err(DecodeError::Version(9)));
}
