//! The transport stdio: one JSON-RPC message on each line.
//!
//! The transport of `rmcp` has no limit for a line, rounds large numbers, and drops a request that it cannot parse. The
//! client then waits for an answer that never comes. This happens if a client cuts a text in the middle of an emoji.

use std::io::{self, BufRead, Read};

use folkmoot_core::document::json::{BOM, parse};
use folkmoot_terminal::output::Output;
use rmcp::RoleServer;
use rmcp::model::{ClientJsonRpcMessage, ErrorCode, ServerJsonRpcMessage};
use rmcp::transport::Transport;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::sync::{mpsc, watch};

/// Twice the largest body that a node accepts. The error for a longer line has no request id.
const LINE_BYTES_MAX: usize = 16 << 20;

pub(super) struct Stdio {
    messages: mpsc::Receiver<ClientJsonRpcMessage>,
    output: Output,
}

impl Stdio {
    /// Sends `true` to `on_close` when stdin ends.
    pub fn open(on_close: watch::Sender<bool>, output: Output) -> Self {
        let (sender, messages) = mpsc::channel(1);
        // Nobody can cancel a read of stdin. Unlike a task of the runtime, a thread does not delay the exit.
        std::thread::spawn(move || {
            // After an error, too, no more requests can arrive.
            let _ = read(&sender, output);
            on_close.send_replace(true);
        });
        Self { messages, output }
    }
}

impl Transport<RoleServer> for Stdio {
    type Error = io::Error;

    fn send(&mut self, message: ServerJsonRpcMessage) -> impl Future<Output = io::Result<()>> + Send + 'static {
        let output = self.output;
        async move { tokio::task::spawn_blocking(move || write(&message, output)).await? }
    }

    async fn receive(&mut self) -> Option<ClientJsonRpcMessage> {
        self.messages.recv().await
    }

    async fn close(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Reads until stdin ends, or until the server has stopped.
fn read(messages: &mpsc::Sender<ClientJsonRpcMessage>, output: Output) -> io::Result<()> {
    let mut stdin = io::stdin().lock();
    loop {
        let mut line = Vec::new();
        if (&mut stdin).take(LINE_BYTES_MAX as u64).read_until(b'\n', &mut line)? == 0 {
            return Ok(());
        }
        let parsed = if line.len() == LINE_BYTES_MAX && !line.ends_with(b"\n") {
            stdin.skip_until(b'\n')?;
            Err(format!("it is larger than {} MiB", LINE_BYTES_MAX >> 20))
        } else {
            parse(&line).map_err(|error| error.to_string())
        };
        match parsed {
            Ok(message) => messages.blocking_send(message).map_err(|_| io::ErrorKind::BrokenPipe)?,
            Err(_) if line.trim_ascii().is_empty() => {}
            Err(cause) => refuse(&line, &cause, output)?,
        }
    }
}

fn refuse(line: &[u8], cause: &str, output: Output) -> io::Result<()> {
    /// The parser skips the other members, so their errors do not hide the id.
    #[derive(Deserialize)]
    struct Head {
        id: Option<Value>,
    }
    let line = line.strip_prefix(BOM.as_bytes()).unwrap_or(line);
    let id = match serde_json::from_slice(line) {
        // A notification gets no answer.
        Ok(Head { id: None }) => return Ok(()),
        // The parser also accepts a list, and takes its first item for the id.
        Ok(Head { id }) => id.filter(|_| line.trim_ascii_start().starts_with(b"{")),
        Err(_) => None,
    };
    let message = format!("cannot read the request: {cause}; nothing was changed");
    let error = json!({ "code": ErrorCode::PARSE_ERROR, "message": message });
    write(&json!({ "jsonrpc": "2.0", "id": id, "error": error }), output)
}

fn write(message: &impl Serialize, output: Output) -> io::Result<()> {
    output.compact(message).map_err(|error| io::Error::other(error.to_string()))
}
