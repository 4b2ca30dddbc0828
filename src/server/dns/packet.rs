//! Reads a DNS query, and writes its answer.

use std::net::SocketAddr;

use hickory_server::net::xfer::Protocol;
use hickory_server::proto::op::{Edns, Header, Message, MessageType, Metadata, OpCode, ResponseCode};
use hickory_server::proto::serialize::binary::{BinDecodable, BinEncoder};
use hickory_server::server::Request;
use hickory_server::zone_handler::MessageResponseBuilder;

use super::zone::{Found, Zone};

/// The size of an answer over UDP without EDNS (RFC 1035), and the largest one with it. HAProxy takes no more.
const UDP_BYTES_MIN: u16 = 512;
const UDP_BYTES_MAX: u16 = 8_192;

/// Returns `None` for a packet without a header. A response gets no answer either, or two servers could answer each
/// other forever.
pub(super) fn answer(zone: &Zone, packet: &[u8], client: SocketAddr, protocol: Protocol) -> Option<Vec<u8>> {
    let Header { metadata, counts } = Header::from_bytes(packet).ok()?;
    let error = |code| Message::error_msg(metadata.id, metadata.op_code, code).to_vec().ok();
    // The parser reserves memory for as many records as the header announces.
    let is_plain = counts.queries == 1 && counts.answers == 0 && counts.authorities <= 1 && counts.additionals <= 2;
    match metadata.message_type {
        MessageType::Response => None,
        _ if metadata.op_code != OpCode::Query => error(ResponseCode::NotImp),
        _ if !is_plain => error(ResponseCode::FormErr),
        _ => match Request::from_bytes(packet.to_vec(), client, protocol) {
            Ok(request) => respond(zone, &request).or_else(|| error(ResponseCode::ServFail)),
            Err(_) => error(ResponseCode::FormErr),
        },
    }
}

fn respond(zone: &Zone, request: &Request) -> Option<Vec<u8>> {
    let bytes_max = match request.protocol() {
        Protocol::Udp => request.edns.as_ref().map_or(0, Edns::max_payload).clamp(UDP_BYTES_MIN, UDP_BYTES_MAX),
        _ => u16::MAX,
    };
    let found = match request.edns.as_ref().map(Edns::version) {
        Some(1..) => Found::empty(ResponseCode::BADVERS),
        _ => zone.find(request.request_info().ok()?.query.original(), bytes_max.into()),
    };
    let mut metadata = Metadata::response_from_request(&request.metadata);
    metadata.response_code = found.code;
    metadata.authoritative = matches!(found.code, ResponseCode::NoError | ResponseCode::NXDomain);
    let soa = (metadata.authoritative && found.answers.is_empty()).then(|| zone.soa());
    let mut edns = Edns::new();
    edns.set_max_payload(UDP_BYTES_MAX);
    let builder = MessageResponseBuilder::new(&request.queries, request.edns.as_ref().map(|_| &edns));
    let mut bytes = Vec::with_capacity(UDP_BYTES_MIN.into());
    let mut encoder = BinEncoder::new(&mut bytes);
    // The encoder leaves out the records that do not fit, and marks the answer as truncated.
    encoder.set_max_size(bytes_max);
    builder.build(metadata, &found.answers, [], &soa, &found.additionals).destructive_emit(&mut encoder).ok()?;
    let len = encoder.offset();
    bytes.truncate(len);
    Some(bytes)
}
