//! Requests over TCP to a node with sled and history. One client sends them one by one, so they share no commit.

use std::io::{Read, Write};
use std::net::TcpStream;

use folkmoot_node::Node;
use folkmoot_server::{Options, serve};
use tokio::net::TcpListener;

use crate::counts::counted;

pub const REPEATS: usize = 20;
/// The threads take turns in a different order each time, and the first round fills caches.
pub const ROUNDS: usize = 9;

pub const CASES: [(&str, fn()); 2] = [("put-new-document", || rounds(put)), ("get-document", || rounds(get))];

const DOCUMENTS: usize = 100;

fn put(n: usize) -> String {
    let body = format!(r#"{{"v":"{n:0100}"}}"#);
    let headers = format!("host: localhost\r\ncontent-type: application/json\r\ncontent-length: {}", body.len());
    format!("PUT /v1/docs/bench/k{n:05} HTTP/1.1\r\n{headers}\r\n\r\n{body}")
}

fn get(n: usize) -> String {
    format!("GET /v1/docs/bench/k{:05} HTTP/1.1\r\nhost: localhost\r\n\r\n", n % DOCUMENTS)
}

fn rounds(nth: fn(usize) -> String) {
    let dir = tempfile::tempdir().unwrap();
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let node = runtime.block_on(Node::builder().name("counted").data_dir(dir.path().join("data")).start()).unwrap();
    let listener = runtime.block_on(TcpListener::bind("127.0.0.1:0")).unwrap();
    let mut client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
    runtime.spawn(serve(node, listener, Options::default(), std::future::pending()));

    let mut buffer = [0; 4096];
    (0..DOCUMENTS).for_each(|n| ask(&mut client, &put(n), &mut buffer));
    let requests: Vec<_> = (DOCUMENTS..).take(ROUNDS * REPEATS).map(nth).collect();
    for round in requests.chunks(REPEATS) {
        counted(&mut || round.iter().for_each(|request| ask(&mut client, request, &mut buffer)));
    }
    // A shutdown could wait for a timer. So the node stays, and is idle until the process ends.
    std::mem::forget(runtime);
}

/// The client is counted too, so it parses nothing. If it misses the end of an answer, the next one fails.
fn ask(client: &mut TcpStream, request: &str, buffer: &mut [u8]) {
    client.write_all(request.as_bytes()).unwrap();
    let len = client.read(buffer).unwrap();
    assert!(buffer[..len].starts_with(b"HTTP/1.1 20"), "{}", String::from_utf8_lossy(&buffer[..len]));
}
