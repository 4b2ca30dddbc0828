//! One HTTP connection of the generator. It formats requests and parses answers with as little work as possible.

use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use super::ledger::{COLLECTION, COUNTER};

const OPEN_TIMEOUT: Duration = Duration::from_secs(30);
/// Receipts, problems and the generator's documents are much smaller.
const ANSWER_BYTES_MAX: usize = 64 << 10;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Answer {
    Success,
    /// Status 503 with the problem `busy` and the header `Retry-After`. The node has applied nothing.
    Busy,
    /// Any other answer, or the reason why none came.
    Unclear(String),
}

#[derive(Debug)]
pub struct Connection {
    pub stream: TcpStream,
    buffer: Vec<u8>,
}

impl Connection {
    /// Blocks until the node has answered a health check. So no measurement includes the time to connect.
    pub fn open(address: &str) -> io::Result<Self> {
        let mut connection = Self { stream: TcpStream::connect(address)?, buffer: Vec::new() };
        connection.stream.set_nodelay(true)?;
        connection.stream.set_read_timeout(Some(OPEN_TIMEOUT))?;
        connection.stream.write_all(b"GET /healthz HTTP/1.1\r\nhost: localhost\r\n\r\n")?;
        let mut scratch = [0; 1 << 10];
        while connection.receive(&mut scratch)?.is_none() {}
        connection.stream.set_nonblocking(true)?;
        Ok(connection)
    }

    /// Increments the counter of a document, and replaces its text. `text` must need no escapes in JSON.
    pub fn write(&mut self, document: usize, text: &str) -> io::Result<()> {
        let body = format!(r#"[{{"field":"{COUNTER}","incr":1}},{{"field":"text","set":"{text}"}}]"#);
        let request = format!(
            "PATCH /v1/docs/{COLLECTION}/{document}?upsert=true HTTP/1.1\r\nhost: localhost\r\n\
             content-type: application/vnd.folkmoot.ops+json\r\ncontent-length: {}\r\n\r\n{body}",
            body.len()
        );
        self.stream.write_all(request.as_bytes())
    }

    pub fn read(&mut self, document: usize) -> io::Result<()> {
        let request = format!("GET /v1/docs/{COLLECTION}/{document} HTTP/1.1\r\nhost: localhost\r\n\r\n");
        self.stream.write_all(request.as_bytes())
    }

    /// Reads from the socket once. Returns `None` if the answer is incomplete.
    pub fn receive(&mut self, scratch: &mut [u8]) -> io::Result<Option<Answer>> {
        let len = match self.stream.read(scratch) {
            // This happens when the process continues after a pause.
            Err(error) if error.kind() == io::ErrorKind::Interrupted => return Ok(None),
            read => read?,
        };
        match len {
            0 => return Err(io::Error::other("the node closed the connection")),
            _ if self.buffer.len() > ANSWER_BYTES_MAX => return Err(io::Error::other("the answer is too long")),
            len => self.buffer.extend_from_slice(&scratch[..len]),
        }
        Ok(parse(&String::from_utf8_lossy(&self.buffer)).inspect(|_| self.buffer.clear()))
    }
}

/// Returns `None` if the answer is incomplete. A node writes the names of headers in lower case.
fn parse(answer: &str) -> Option<Answer> {
    let mut rest = answer;
    let mut length = None;
    let mut may_retry = false;
    let body = loop {
        let (line, after) = rest.split_once('\n')?;
        if line == "\r" {
            break after;
        } else if let Some(digits) = line.strip_prefix("content-length: ") {
            length = digits.trim_end().parse::<usize>().ok();
        }
        may_retry |= line.starts_with("retry-after: ");
        rest = after;
    };
    if body.len() < length? {
        return None;
    }
    Some(match answer.get(..12) {
        Some("HTTP/1.1 200") => Answer::Success,
        Some("HTTP/1.1 503") if may_retry && body.contains("urn:folkmoot:problem:busy") => Answer::Busy,
        _ => Answer::Unclear(format!("{}: {body}", answer.lines().next().unwrap_or_default())),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_success_and_a_busy_node_are_clear_answers() {
        let answer = |head: &str, body: &str| {
            let answer = format!("HTTP/1.1 {head}\r\ncontent-length: {}\r\n\r\n{body}", body.len());
            assert!((0..answer.len()).all(|len| parse(&answer[..len]).is_none()), "{answer}");
            parse(&answer).unwrap()
        };
        assert_eq!(answer("200 OK", "{}"), Answer::Success);
        assert_eq!(answer("503 X\r\nretry-after: 1", "urn:folkmoot:problem:busy"), Answer::Busy);
        assert!(matches!(answer("503 X", "urn:folkmoot:problem:busy"), Answer::Unclear(_)));
        assert!(matches!(answer("504 X", "urn:folkmoot:problem:timed-out"), Answer::Unclear(_)));
    }
}
