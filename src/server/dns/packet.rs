//! Reads a DNS query, and writes its answer.

use std::net::{IpAddr, SocketAddr};

use hickory_proto::op::{Edns, Header, Message, MessageType, Metadata, OpCode, ResponseCode};
use hickory_proto::serialize::binary::{BinDecodable, BinEncodable, BinEncoder};

use super::zone::{Found, Zone};

/// The size of an answer over UDP without EDNS (RFC 1035), and the largest one with it. HAProxy takes no more.
const UDP_BYTES_MIN: u16 = 512;
const UDP_BYTES_MAX: u16 = 8_192;
/// The sender of a datagram can be forged. So a public address gets at most this many times the bytes of its query, as
/// in QUIC (RFC 9000, section 8). A longer answer is truncated, and a real client asks again over TCP.
const AMPLIFICATION_MAX: usize = 3;

/// The transport of a query, which limits the size of its answer.
#[derive(Debug, Clone, Copy)]
pub(super) enum Protocol {
    Udp,
    Tcp,
}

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
        _ => match Message::from_vec(packet) {
            Ok(request) => {
                let bytes_max = answer_bytes_max(&request, packet.len(), client.ip(), protocol);
                respond(zone, request, bytes_max).or_else(|| error(ResponseCode::ServFail))
            }
            Err(_) => error(ResponseCode::FormErr),
        },
    }
}

/// False for the addresses that the internet does not route.
fn is_public(address: IpAddr) -> bool {
    match address.to_canonical() {
        // Overlay networks use the shared space 100.64.0.0/10 (RFC 6598).
        IpAddr::V4(ip) if matches!(ip.octets(), [100, 64..128, ..]) => false,
        IpAddr::V4(ip) => !(ip.is_loopback() || ip.is_private() || ip.is_link_local()),
        IpAddr::V6(ip) => !(ip.is_loopback() || ip.is_unique_local() || ip.is_unicast_link_local()),
    }
}

fn answer_bytes_max(request: &Message, query_bytes: usize, client: IpAddr, protocol: Protocol) -> u16 {
    match protocol {
        Protocol::Udp if is_public(client) => (AMPLIFICATION_MAX * query_bytes).min(UDP_BYTES_MIN.into()) as u16,
        Protocol::Udp => request.edns.as_ref().map_or(0, Edns::max_payload).clamp(UDP_BYTES_MIN, UDP_BYTES_MAX),
        Protocol::Tcp => u16::MAX,
    }
}

fn respond(zone: &Zone, request: Message, bytes_max: u16) -> Option<Vec<u8>> {
    let found = match request.edns.as_ref().map(Edns::version) {
        Some(1..) => Found::empty(ResponseCode::BADVERS),
        _ => zone.find(request.queries.first()?, bytes_max.into()),
    };
    let mut response = Message::response(request.metadata.id, request.metadata.op_code);
    response.metadata = Metadata::response_from_request(&request.metadata);
    response.metadata.response_code = found.code;
    response.metadata.authoritative = matches!(found.code, ResponseCode::NoError | ResponseCode::NXDomain);
    if response.metadata.authoritative && found.answers.is_empty() {
        response.authorities.push(zone.soa());
    }
    response.queries = request.queries;
    response.answers = found.answers;
    response.additionals = found.additionals;
    if request.edns.is_some() {
        response.edns.insert(Edns::new()).set_max_payload(UDP_BYTES_MAX);
    }
    let mut bytes = Vec::with_capacity(UDP_BYTES_MIN.into());
    let mut encoder = BinEncoder::new(&mut bytes);
    // The encoder leaves out the records that do not fit, and marks the answer as truncated.
    encoder.set_max_size(bytes_max);
    response.emit(&mut encoder).ok()?;
    let len = encoder.offset();
    bytes.truncate(len);
    Some(bytes)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::test_server::Server;

    #[tokio::test]
    async fn only_a_public_address_gets_a_short_answer_over_udp() {
        let server = Server::start().await;
        for n in 1..=40 {
            let instance = json!({ "port": 80, "address": format!("10.0.0.{n}") });
            assert_eq!(server.json("PUT", &format!("/v1/instances/web/w{n}"), instance).await.status, 200);
        }
        let zone = Zone { instances: server.node.instances(), domain: "folkmoot".parse().unwrap() };
        let query = b"\0\x01\0\0\0\x01\0\0\0\0\0\0\x03web\x07service\x08folkmoot\0\0\x01\0\x01";
        let ask = |client: &str, protocol| answer(&zone, query, client.parse().unwrap(), protocol).unwrap();
        for public in ["203.0.113.7:53", "[2001:db8::1]:53", "[::ffff:100.128.0.1]:53"] {
            let short = ask(public, Protocol::Udp);
            let long = ask(public, Protocol::Tcp);
            assert!(short.len() <= 3 * query.len() && Message::from_vec(&short).unwrap().metadata.truncation);
            assert_eq!(Message::from_vec(&long).unwrap().answers.len(), 40);
        }
        for private in ["127.0.0.1:53", "10.1.2.3:53", "100.64.0.1:53", "[fd00::1]:53", "[::ffff:192.168.0.1]:53"] {
            assert!(ask(private, Protocol::Udp).len() > 400, "{private}");
        }
    }
}
