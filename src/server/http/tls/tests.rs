//! The behaviour of a connection with TLS: large messages, probes, deadlines and the end.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpStream};
use std::sync::Arc;
use std::time::{Duration, Instant};

use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};
use serde_json::{Value, json};

use crate::http::permits::RequestLimits;
use crate::test_server::Server;

/// A blocking client. `read_to_string` fails unless the server ends the connection with `close_notify`.
type Client = StreamOwned<ClientConnection, TcpStream>;

const PATIENCE: Duration = Duration::from_secs(20);

async fn connect(server: &Server) -> Client {
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_slice(&server.get("/v1/ca").await.body).unwrap()).unwrap();
    let config = ClientConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()));
    let config = config.with_safe_default_protocol_versions().unwrap().with_root_certificates(roots);
    let session = ClientConnection::new(Arc::new(config.with_no_client_auth()), "localhost".try_into().unwrap());
    let socket = TcpStream::connect(server.address).unwrap();
    socket.set_read_timeout(Some(PATIENCE)).unwrap();
    StreamOwned::new(session.unwrap(), socket)
}

/// Sends the last request of a connection.
fn send(client: &mut Client, request: &str, body: &Value) {
    let body = if body.is_null() { String::new() } else { body.to_string() };
    let head = format!("{request} HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\ncontent-length: {}", body.len());
    client.write_all(format!("{head}\r\n\r\n{body}").as_bytes()).unwrap();
    client.flush().unwrap();
}

fn rest(client: &mut Client) -> String {
    let mut text = String::new();
    client.read_to_string(&mut text).unwrap();
    text
}

#[tokio::test(flavor = "multi_thread")]
async fn large_requests_and_answers_arrive_completely() {
    let server = Server::start().await;
    let text = "0123456789".repeat(90_000);
    // Together, the documents do not fit into the buffers of the sockets.
    for n in 0..12 {
        let mut client = connect(&server).await;
        send(&mut client, &format!("PUT /v1/docs/notes/{n}?durability=memory"), &json!({ "text": text }));
        assert!(rest(&mut client).starts_with("HTTP/1.1 200"));
    }
    let mut client = connect(&server).await;
    send(&mut client, "GET /v1/docs/notes", &Value::Null);
    // The answer has begun. The rest is sent while the API stops.
    client.read_exact(&mut [0; 12]).unwrap();
    let stopping = tokio::spawn(server.stop());
    let page: Value = serde_json::from_str(rest(&mut client).split_once("\r\n\r\n").unwrap().1).unwrap();
    let items = page["items"].as_array().unwrap();
    assert!(items.len() == 12 && items.iter().all(|item| item["fields"]["text"] == text));
    stopping.await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_half_closed_connection_gets_an_encrypted_probe_and_its_answer() {
    let server = Server::start().await;
    let held = server.json("POST", "/v1/locks/l", json!({ "holder": "ada", "lease_ms": 60_000 })).await.value();
    let mut client = connect(&server).await;
    send(&mut client, "POST /v1/locks/l", &json!({ "holder": "bob", "lease_ms": 60_000, "wait_ms": 20_000 }));
    client.sock.shutdown(Shutdown::Write).unwrap();
    let mut interim = [0; 25];
    client.read_exact(&mut interim).unwrap();
    assert_eq!(&interim, b"HTTP/1.1 100 Continue\r\n\r\n");
    assert_eq!(server.json("DELETE", "/v1/locks/l", json!({ "token": held["token"] })).await.status, 200);
    let answer = rest(&mut client);
    assert!(answer.contains("HTTP/1.1 200") && answer.contains("\"bob\""), "{answer}");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_idle_connection_ends_with_close_notify_when_the_api_stops() {
    let server = Server::start().await;
    let mut client = connect(&server).await;
    client.write_all(b"GET /healthz HTTP/1.1\r\nhost: localhost\r\n\r\n").unwrap();
    client.read_exact(&mut [0; 12]).unwrap();
    server.stop().await;
    assert!(rest(&mut client).ends_with(r#"{"status":"ok"}"#));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn unfinished_handshakes_do_not_block_other_clients_and_end_at_the_deadline_of_a_head() {
    let server = Server::within(RequestLimits::of(32)).await;
    let mut stalled = Vec::new();
    for _ in 0..64 {
        let mut client = connect(&server).await;
        client.conn.write_tls(&mut client.sock).unwrap();
        stalled.push(client.sock);
        assert_eq!(server.get("/healthz").await.status, 200);
    }
    let mut client = connect(&server).await;
    send(&mut client, "PUT /v1/docs/notes/a", &json!({}));
    assert!(rest(&mut client).starts_with("HTTP/1.1 200"));

    let start = Instant::now();
    stalled.pop().unwrap().read_to_end(&mut Vec::new()).expect("the server closes the connection");
    assert!(start.elapsed() > Duration::from_secs(5), "the newest connection was not replaced");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_malformed_handshake_gets_an_alert() {
    let server = Server::start().await;
    let mut socket = connect(&server).await.sock;
    socket.write_all(b"\x16\x03\x01\x00\x05\x01\x00\x00\x01x").unwrap();
    let mut answer = Vec::new();
    socket.read_to_end(&mut answer).unwrap();
    assert_eq!(answer.first(), Some(&0x15), "{answer:?}");
}
