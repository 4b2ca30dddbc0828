//! A long run with many parts. If a part fails, the run goes on, and its page names the failure.

use std::cell::RefCell;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, Instant};

use clap::Args;
use folkmoot_lab::cluster::directory;
use folkmoot_lab::processes::{log_tail, program, spawn, until_signal};
use folkmoot_terminal::exit::Error;
use folkmoot_terminal::output::{Output, many};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::json;
use tokio::process::Command;

use crate::command::profile;
use crate::page::Page;
use crate::scratch::Scratch;

/// The slowest part simulates 1,000 nodes. It takes a few minutes.
const PART_TIMEOUT: Duration = Duration::from_secs(30 * 60);

#[derive(Debug, Clone, Args)]
pub struct RunArgs {
    /// Write the page and its plots into this directory. Only a complete run replaces an earlier page
    #[arg(long, value_name = "DIR")]
    pub out: PathBuf,
    /// A directory on the disk to measure [default: the system's temporary directory]
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
    /// Use tiny sizes. This checks that the command works, but the figures mean nothing
    #[arg(long)]
    pub tiny: bool,
}

#[derive(Debug)]
pub struct Run {
    pub tiny: bool,
    output: Output,
    profile: &'static str,
    start: Instant,
    data: Scratch,
    failures: RefCell<Vec<String>>,
}

impl Run {
    pub fn new(args: &RunArgs, output: Output) -> Result<Self, Error> {
        let data = Scratch::new(args.dir.clone())?;
        let (profile, failures) = (profile(output), RefCell::default());
        Ok(Self { tiny: args.tiny, output, profile, start: Instant::now(), data, failures })
    }

    /// The directory for the data of all parts.
    pub fn dir(&self) -> &Path {
        self.data.path()
    }

    pub fn say(&self, text: &str) {
        self.output.say(format!("{:>4} s  {text}", self.start.elapsed().as_secs()));
    }

    /// Records an error as a failure of the run.
    pub fn keep<T>(&self, what: &str, result: Result<T, Error>) -> Option<T> {
        let record = |error: Error| {
            let failure = format!("{what}: {error}");
            self.say(&format!("failed: {failure}"));
            self.failures.borrow_mut().push(failure);
        };
        result.map_err(record).ok()
    }

    /// Runs `folkmoot-bench part` in a new process. So the part does not reuse memory that other parts have freed, and
    /// its crash does not end the run.
    pub async fn part<T: DeserializeOwned>(&self, part: &str, size: usize) -> Option<T> {
        let measure = async {
            let (dir, _) = directory(Some(self.dir().join(format!("{part}-{size}"))))?;
            let (mut command, log) = (Command::new(program()?), dir.join("part.log"));
            command.args(["part", part, &size.to_string()]).arg(&dir).stdout(Stdio::piped());
            let ended = tokio::time::timeout(PART_TIMEOUT, spawn(command, "FOLKMOOT_", &log)?.wait_with_output()).await;
            let failed = |cause: String| Error::Failed(format!("{cause}. The end of its log:\n{}", log_tail(&log)));
            let result = match ended {
                Ok(Ok(ended)) => serde_json::from_slice(&ended.stdout).map_err(|_| failed(ended.status.to_string())),
                Ok(Err(error)) => Err(failed(error.to_string())),
                Err(_) => Err(failed(format!("no result within {} s", PART_TIMEOUT.as_secs()))),
            };
            let _ = std::fs::remove_dir_all(&dir);
            result
        };
        self.keep(&format!("{part} ({size})"), measure.await)
    }

    /// Runs `work` until it is done, or until a signal comes.
    pub async fn measure(&self, work: impl Future<Output = ()>) {
        let measured = until_signal(async {
            work.await;
            Ok(())
        });
        self.keep("the run", measured.await);
    }

    /// Adds a note on how the page was made, and which parts are missing. Call this before the first plot.
    pub fn introduce(&self, page: &mut Page, command: &str) {
        if !self.failures.borrow().is_empty() {
            self.keep("the page", page.mark_incomplete());
        }
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        page.paragraph(&format!(
            "`folkmoot-bench {command}` wrote this page. All figures are from one run of {} s, with the profile `{}` \
             of Folkmoot {} on a machine with {}. Your figures will differ.",
            self.start.elapsed().as_secs(),
            self.profile,
            env!("CARGO_PKG_VERSION"),
            many(cores as u64, "core"),
        ));
        if self.tiny {
            page.paragraph("**This run used `--tiny`, so its figures mean nothing.**");
        }
        page.list(&self.failures.borrow().iter().map(|failure| format!("Failed: {failure}")).collect::<Vec<_>>());
    }

    /// Prints the results and saves the page. Then fails if a part has failed.
    pub fn finish(self, page: &Page, results: &impl Serialize) -> Result<(), Error> {
        let saved = self.keep("the page", page.save());
        saved.inspect(|path| self.say(&format!("wrote {}", path.display())));
        let failures = self.failures.take();
        let answer = json!({
            "version": env!("CARGO_PKG_VERSION"), "profile": self.profile, "results": results, "failures": failures,
        });
        self.output.either(&answer, || page.text())?;
        match failures.first() {
            None => Ok(()),
            Some(first) => Err(Error::Failed(format!("the results are incomplete: {first}"))),
        }
    }
}
