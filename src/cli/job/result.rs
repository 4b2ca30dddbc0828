//! The stdin, stdout and stderr of a task's command.

use std::collections::BTreeMap;
use std::io::{self, Seek, Write};
use std::os::fd::OwnedFd;

use folkmoot_contract::redact;
use folkmoot_core::crdt::value::LEVELS_MAX;
use folkmoot_core::document::json::parse;
use folkmoot_server::depth_of;
use folkmoot_terminal::output::Output;
use serde_json::{Value, json};
use tempfile::{NamedTempFile, TempPath};
use tokio::io::AsyncReadExt;
use tokio::net::unix::pipe::Receiver;

/// The longest output that becomes a result. A result has at most 64 KiB, and the stored form can be longer.
const OUTPUT_BYTES_MAX: usize = 32 << 10;
/// The part of a longer output that is kept. Each byte that is not UTF-8 takes three bytes in the result.
const START_BYTES: usize = 4 << 10;
/// The end of stderr that is kept. The error of a task has at most 4 KiB.
const END_BYTES: usize = 1 << 10;

/// A file with one line of JSON. A pipe would block the worker if the command did not read it.
pub fn payload_file(payload: &Value) -> io::Result<OwnedFd> {
    let mut file = folkmoot_system::files::scratch()?;
    file.write_all(format!("{payload}\n").as_bytes())?;
    file.rewind()?;
    Ok(file.into())
}

/// A temporary file with the results of a task's prerequisites. They can be too large for a variable.
pub fn results_file(results: &BTreeMap<String, Value>) -> io::Result<TempPath> {
    let mut file = NamedTempFile::with_prefix("folkmoot-results-")?;
    file.write_all(format!("{}\n", json!(results)).as_bytes())?;
    Ok(file.into_temp_path())
}

/// The start of a command's stdout, and the end of its stderr.
#[derive(Debug, Default)]
pub struct Captured {
    kept: Vec<u8>,
    total_bytes: u64,
    errors: Vec<u8>,
}

impl Captured {
    /// Reads until all writers have closed the pipes. Passes `stderr` on to the stderr of this process.
    pub async fn read(&mut self, mut stdout: Receiver, mut stderr: Receiver, own: Output) {
        let output = async {
            let mut buffer = vec![0; 8 << 10];
            while let Ok(len @ 1..) = stdout.read(&mut buffer).await {
                self.kept.extend(&buffer[..len.min(OUTPUT_BYTES_MAX - self.kept.len())]);
                self.total_bytes += len as u64;
            }
        };
        let errors = async {
            let mut buffer = vec![0; 8 << 10];
            while let Ok(len @ 1..) = stderr.read(&mut buffer).await {
                self.errors.extend(&buffer[..len]);
                self.errors.drain(..self.errors.len().saturating_sub(END_BYTES));
                own.pass_on(&buffer[..len]).await;
            }
        };
        tokio::join!(output, errors);
    }

    /// The way in which the command has ended, and then the last lines of its stderr.
    pub fn error(&self, ending: String) -> String {
        let text = String::from_utf8_lossy(&self.errors);
        let is_cut = self.errors.len() == END_BYTES;
        let text = text.trim();
        match text.split_once('\n').filter(|_| is_cut).map_or(text, |(_, whole_lines)| whole_lines) {
            "" => ending,
            lines => format!("{ending}: {}", redact(lines)),
        }
    }

    /// The output as JSON if it is JSON that can be stored exactly, or else as text without its last line break.
    pub fn result(&self) -> Value {
        match std::str::from_utf8(&self.kept) {
            Ok("") => Value::Null,
            Ok(text) if self.total_bytes <= OUTPUT_BYTES_MAX as u64 => {
                // The request adds one level to the result.
                let value = parse::<Value>(text).ok().filter(|_| depth_of(&self.kept) < LEVELS_MAX);
                value.unwrap_or_else(|| json!(text.strip_suffix('\n').unwrap_or(text)))
            }
            _ => self.summary(),
        }
    }

    /// The result for an output that cannot be stored. The work is done, so the task must not fail.
    pub fn summary(&self) -> Value {
        let start = String::from_utf8_lossy(&self.kept[..self.kept.len().min(START_BYTES)]);
        json!({ "truncated": true, "bytes": self.total_bytes, "start": start })
    }
}
