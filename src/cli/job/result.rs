//! The stdin, stdout and stderr of a task's command.

use std::collections::BTreeMap;
use std::io::{self, Seek, Write};
use std::os::fd::OwnedFd;

use folkmoot_contract::redact;
use folkmoot_core::crdt::value::LEVELS_MAX;
use folkmoot_fleet::tasks::Ended;
use folkmoot_server::depth_of;
use folkmoot_terminal::output::Output;
use serde_json::{Value, json};
use tempfile::{NamedTempFile, TempPath};
use tokio::io::AsyncReadExt;
use tokio::net::unix::pipe::Receiver;

use crate::input::exact_value;

/// The longest output that is offered to the node. It takes a result of 64 KiB, but indented JSON is much longer than
/// its stored form.
const OUTPUT_BYTES_MAX: usize = 1 << 20;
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

    /// The output as JSON if it is JSON that can be stored exactly, or else as text without its last line break. The
    /// error says why the output can be neither.
    pub fn result(&self) -> Result<Value, String> {
        if self.total_bytes > OUTPUT_BYTES_MAX as u64 {
            return Err(format!("the output has {} bytes, but a result has at most 64 KiB", self.total_bytes));
        }
        let text = std::str::from_utf8(&self.kept).map_err(|error| format!("the output is not UTF-8 text: {error}"))?;
        if text.is_empty() {
            return Ok(Value::Null);
        }
        let text = text.strip_suffix('\n').unwrap_or(text);
        // The request adds one level to the result.
        let value = exact_value(text).ok().filter(|_| depth_of(&self.kept) < LEVELS_MAX);
        Ok(value.unwrap_or_else(|| json!(text)))
    }
}

/// The report for a command that has succeeded, but whose output cannot be its result. Another attempt would only
/// repeat the work.
pub fn unstorable(cause: &str) -> Ended {
    let advice = "Let the command save its output elsewhere, or send it to stderr with `>&2` (see \"Results of tasks\" \
                  in CHANGELOG.md)";
    Ended::Failed {
        error: format!("the work is done, but its result cannot be stored: {cause}. {advice}"),
        retry: false,
    }
}
