//! Starts the program, and collects its output.

use std::process::Stdio;
use std::time::Duration;

use serde_json::Value;
use tokio::process::Command;
use tokio::sync::Semaphore;
use tokio::time::timeout;

pub const LIMIT: Duration = Duration::from_secs(180);
/// Limits the benchmarks that run at the same time, because each can start a cluster.
pub static RUNNING: Semaphore = Semaphore::const_new(2);

#[derive(Debug)]
pub struct Ended {
    pub code: Option<i32>,
    pub stdout: String,
    pub stderr: String,
}

impl Ended {
    /// The output of a run that must have succeeded.
    pub fn json(&self) -> Value {
        assert_eq!(self.code, Some(0), "{self:?}");
        serde_json::from_str(&self.stdout).unwrap()
    }
}

pub fn program() -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_folkmoot-bench"));
    command.current_dir(std::env::temp_dir()).stdin(Stdio::null()).kill_on_drop(true);
    command
}

/// Runs the program to its end.
pub async fn run(args: &[&str], variables: &[(&str, &str)]) -> Ended {
    let _permit = RUNNING.acquire().await.unwrap();
    let output = timeout(LIMIT, program().args(args).envs(variables.iter().copied()).output()).await;
    let output = output.unwrap_or_else(|_| panic!("{args:?} did not end within {LIMIT:?}")).unwrap();
    let [stdout, stderr] = [output.stdout, output.stderr].map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
    Ended { code: output.status.code(), stdout, stderr }
}
