use super::*;
use crate::clock::{Incarnation, ReplicaId};
use crate::history::archive::ranges::OpRange;

#[test]
fn the_bytes_of_protocol_1_stay() {
    let replica = ReplicaId { node: NodeId([3; 32]), incarnation: Incarnation([4; 16]) };
    let ranges = || OpRanges::from(vec![OpRange { replica, first: 5, last: 6, next_after: HybridTime(7) }]);
    let with_ranges = |start: &[u8]| [start, &[1], &[3; 32], &[4; 16], &[5, 6, 7]].concat();
    for (message, bytes) in [
        (ArchiveMessage::Ask(ArchiveRequest::Catalog(ranges())), with_ranges(&[0, 0])),
        (ArchiveMessage::Ask(ArchiveRequest::Ops(ranges())), with_ranges(&[0, 1])),
        (ArchiveMessage::Ask(ArchiveRequest::Base(HybridTime(9), ranges())), with_ranges(&[0, 2, 9])),
        (ArchiveMessage::Ask(ArchiveRequest::Query(Selection::document("a/b"))), b"\0\x03\x03a/b\x01\0".to_vec()),
        (ArchiveMessage::More(8), vec![1, 8]),
        (ArchiveMessage::Part(8, 9, vec![7]), vec![2, 8, 9, 1, 7]),
        (ArchiveMessage::Refused, vec![3]),
    ] {
        assert_eq!(encode_serde(&message), bytes, "{message:?}");
    }
}
