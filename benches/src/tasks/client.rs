//! Runs `benches/tasks/main.mjs`, which sends the requests of one system.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use folkmoot_lab::processes::{log_tail, spawn};
use folkmoot_terminal::exit::Error;
use serde::de::DeserializeOwned;
use serde_json::json;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::process::{Child, ChildStdin, ChildStdout, Command};
use tokio::time::timeout;

use super::rows::{System, Turn};

const SCRIPTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tasks");
pub const TYPESCRIPT_CLIENT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../clients/typescript");
const ANSWER_TIMEOUT: Duration = Duration::from_secs(120);

/// What a turn has measured, by the names in `benches/tasks`.
pub type Figures = BTreeMap<String, f64>;

#[derive(Debug)]
pub struct NodeJs {
    pub system: System,
    /// The name and the version of the client library.
    pub library: String,
    turns: ChildStdin,
    answers: Lines<BufReader<ChildStdout>>,
    log: PathBuf,
    _process: Child,
}

/// Fails unless the packages of the scripts, and those of this TypeScript client, are installed.
pub fn check_packages(typescript: &Path) -> Result<(), Error> {
    for folder in [Path::new(SCRIPTS), typescript] {
        if !folder.join("node_modules").is_dir() {
            return Err(Error::Usage(format!("the packages of {} are missing: run `npm ci` there", folder.display())));
        }
    }
    Ok(())
}

impl NodeJs {
    /// `typescript` is the absolute path of Folkmoot's client.
    pub async fn start(system: System, addresses: &[String], typescript: &Path, dir: &Path) -> Result<Self, Error> {
        let script = match system {
            System::Folkmoot => "folkmoot",
            System::BullMq => "bullmq",
            System::Etcd | System::EtcdCombined => "etcd",
        };
        let combines = system == System::EtcdCombined;
        let settings = json!({ "addresses": addresses, "client": typescript, "dir": dir, "combines": combines });
        let mut command = Command::new("node");
        command.arg(Path::new(SCRIPTS).join("main.mjs")).args([script, &settings.to_string()]).stdout(Stdio::piped());
        let log = dir.join(format!("client-of-{system:?}.log"));
        let mut process = spawn(command, "FOLKMOOT_", &log)?;
        let pipes = process.stdin.take().zip(process.stdout.take());
        let (turns, answers) = pipes.ok_or_else(|| Error::Failed("`node` has no pipes".to_owned()))?;
        let answers = BufReader::new(answers).lines();
        let mut client = Self { system, library: String::new(), turns, answers, log, _process: process };
        client.library = client.answer().await?;
        Ok(client)
    }

    /// Fails if a task did not run exactly once, or if a lock had two holders.
    pub async fn take_turn(&mut self, turn: Turn) -> Result<Figures, Error> {
        let sent = self.turns.write_all(format!("{}\n", json!(turn)).as_bytes()).await;
        sent.map_err(|_| self.failure("has ended"))?;
        self.answer().await
    }

    async fn answer<T: DeserializeOwned>(&mut self) -> Result<T, Error> {
        match timeout(ANSWER_TIMEOUT, self.answers.next_line()).await {
            Ok(Ok(Some(line))) => serde_json::from_str(&line).map_err(|_| self.failure(&format!("has said `{line}`"))),
            Ok(_) => Err(self.failure("has ended")),
            Err(_) => Err(self.failure(&format!("did not answer within {} s", ANSWER_TIMEOUT.as_secs()))),
        }
    }

    fn failure(&self, what: &str) -> Error {
        let name = self.system.name();
        Error::Failed(format!("the client of {name} {what}. The end of its log:\n{}", log_tail(&self.log)))
    }
}
