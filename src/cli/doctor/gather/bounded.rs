//! Time limits for steps that can hang: file systems, other programs, and the node.

use std::process::Stdio;
use std::time::Duration;

use tokio::io::AsyncReadExt;
use tokio::time::timeout;

/// The time limit of one step. The doctor runs at most three steps one after another.
pub const STEP_TIME_MAX: Duration = Duration::from_secs(5);
/// The messages of another program are cut after this many bytes.
const MESSAGE_BYTES_MAX: u64 = 1 << 10;

/// A fact, or the reason why it is not known.
pub type Probe<T> = Result<T, String>;

/// Runs `step` on its own thread, and gives up after [`STEP_TIME_MAX`]. A call into a dead NFS server never returns.
/// The thread does not belong to the runtime, because the runtime waits for its threads when it ends.
pub async fn bounded<T: Send + 'static>(step: impl FnOnce() -> Probe<T> + Send + 'static) -> Probe<T> {
    let (sender, receiver) = tokio::sync::oneshot::channel();
    std::thread::Builder::new().spawn(move || drop(sender.send(step()))).map_err(|error| error.to_string())?;
    answer(receiver).await?
}

/// Waits for `request` for at most [`STEP_TIME_MAX`].
pub async fn answer<T, E: ToString>(request: impl Future<Output = Result<T, E>>) -> Probe<T> {
    timeout(STEP_TIME_MAX, request).await.map_err(|_| late())?.map_err(|error| error.to_string())
}

pub fn late() -> String {
    format!("no answer within {} s", STEP_TIME_MAX.as_secs())
}

/// Runs a program, and returns the first `bytes_max` bytes that it prints. If it prints nothing, the error has its
/// message.
pub async fn output_of(program: &str, arguments: &[&str], bytes_max: u64) -> Probe<String> {
    let run = async {
        let mut command = tokio::process::Command::new(program);
        command.args(arguments).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.kill_on_drop(true).spawn()?;
        let mut printed = Vec::new();
        let mut message = Vec::new();
        if let (Some(stdout), Some(stderr)) = (child.stdout.take(), child.stderr.take()) {
            stdout.take(bytes_max).read_to_end(&mut printed).await?;
            if !printed.is_empty() {
                return Ok(String::from_utf8_lossy(&printed).into_owned());
            }
            stderr.take(MESSAGE_BYTES_MAX).read_to_end(&mut message).await?;
        }
        let message = String::from_utf8_lossy(&message);
        Err(std::io::Error::other(message.lines().next().unwrap_or("it printed nothing").to_owned()))
    };
    answer(run).await.map_err(|cause| format!("{program}: {cause}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_output_of_a_program_is_limited_and_its_failure_is_named() {
        assert_eq!(output_of("sh", &["-c", "while echo y; do :; done"], 4).await.unwrap(), "y\ny\n");
        assert_eq!(output_of("sh", &["-c", "echo no bus >&2"], 4).await.unwrap_err(), "sh: no bus");
        assert!(output_of("/no/such/program", &[], 4).await.unwrap_err().starts_with("/no/such/program: No such"));
    }
}
