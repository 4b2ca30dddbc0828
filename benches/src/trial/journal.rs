//! Events and violations. Each goes to the terminal and to `events.log` at once.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fs::File;
use std::io::Write;
use std::path::Path;
use std::time::{Duration, SystemTime};

use folkmoot_terminal::exit::Error;
use folkmoot_terminal::output::Output;
use serde::Serialize;
use tokio::time::{Instant, sleep};

/// The page shows this many violations of each oracle. The log has all.
const EXAMPLES_MAX: usize = 5;
/// The time for one step of the start, on a busy machine.
const START_TIMEOUT: Duration = Duration::from_secs(150);

#[derive(Debug, Clone, Copy)]
pub enum Oracle {
    Writes,
    Merges,
    Causal,
    Vms,
    Alerts,
    Offline,
    Reports,
    Fit,
    Locks,
    Tasks,
    Discovery,
    Operation,
}

/// The claim of each [`Oracle`], in their order, and what it counts.
const CLAIMS: [(&str, &str); 12] = [
    ("nothing acknowledged is lost", "copies of documents"),
    ("each merge is right", "copies of merges"),
    ("causal order holds", "lists"),
    ("no VM runs twice", "starts"),
    ("each alert has a cause", "alerts"),
    ("offline tasks are done and settled", "reports without a quorum"),
    ("no report without a quorum is lost", "reports on ordinary tasks"),
    ("no host is overbooked", "starts beside other tasks"),
    ("each holder of a lock sees the earlier writes", "reads at another host"),
    ("each task is done", "tasks"),
    ("discovery follows the faults", "answers"),
    ("hosts and VMs come back, and no process fails", "steps"),
];

#[derive(Debug, Clone, Default, Serialize)]
pub struct Verdict {
    pub claim: &'static str,
    pub checked: usize,
    pub unit: &'static str,
    pub violations: usize,
    pub examples: Vec<String>,
}

impl Verdict {
    /// An oracle that has checked nothing proves nothing.
    pub fn held(&self) -> bool {
        self.checked > 0 && self.violations == 0
    }
}

#[derive(Debug)]
pub struct Journal {
    start: Instant,
    /// The time that the nodes get to give the right answer.
    pub settle: Duration,
    output: Output,
    file: File,
    verdicts: RefCell<Vec<Verdict>>,
    counts: RefCell<BTreeMap<String, usize>>,
}

impl Journal {
    pub fn new(out: &Path, settle: Duration, output: Output) -> Result<Self, Error> {
        let verdicts = RefCell::new(CLAIMS.map(|(claim, unit)| Verdict { claim, unit, ..Verdict::default() }).to_vec());
        let file = create(&out.join("events.log"))?;
        Ok(Self { start: Instant::now(), settle, output, file, verdicts, counts: RefCell::default() })
    }

    pub fn minutes(&self) -> f64 {
        self.start.elapsed().as_secs_f64() / 60.0
    }

    /// The line starts with the time in UTC, like those in the logs of the nodes.
    pub fn note(&self, text: &str) {
        let seconds = wall_ms() / 1_000;
        let line = format!("{:02}:{:02}:{:02}  {text}", seconds / 3_600 % 24, seconds / 60 % 60, seconds % 60);
        if let Err(error) = writeln!(&self.file, "{line}") {
            self.output.say(format!("cannot write events.log: {error}"));
        }
        self.output.say(line);
    }

    pub fn violation(&self, oracle: Oracle, text: &str) {
        let verdict = &mut self.verdicts.borrow_mut()[oracle as usize];
        self.note(&format!("VIOLATION of \"{}\": {text}", verdict.claim));
        verdict.violations += 1;
        if verdict.examples.len() < EXAMPLES_MAX {
            verdict.examples.push(format!("Minute {:.1}: {text}", self.minutes()));
        }
    }

    /// Takes the number of items that were right, or a violation.
    pub fn record(&self, oracle: Oracle, result: Result<usize, Error>) {
        match result {
            Ok(checked) => self.verdicts.borrow_mut()[oracle as usize].checked += checked,
            Err(error) => self.violation(oracle, &error.to_string()),
        }
    }

    /// Records the result of a step that must not fail.
    pub fn step(&self, result: Result<(), Error>) {
        self.record(Oracle::Operation, result.map(|()| 1));
    }

    /// Repeats `check` until it passes or the nodes have had their time, and records its last result.
    pub async fn settle(&self, oracle: Oracle, check: impl AsyncFnMut() -> Result<usize, Error>) {
        self.record(oracle, retry(self.settle, check).await);
    }

    /// Repeats a step of the start until it succeeds. If that takes long, it says why.
    pub async fn wait_for<T>(&self, mut attempt: impl AsyncFnMut() -> Result<T, Error>) -> Result<T, Error> {
        match retry(START_TIMEOUT / 10, &mut attempt).await {
            Ok(done) => return Ok(done),
            Err(error) => self.note(&format!("still waiting: {error}")),
        }
        retry(START_TIMEOUT, attempt).await
    }

    /// Adds to a figure of the page.
    pub fn count(&self, what: &str, more: usize) {
        *self.counts.borrow_mut().entry(what.to_owned()).or_default() += more;
    }

    pub fn counts(&self) -> BTreeMap<String, usize> {
        self.counts.borrow().clone()
    }

    pub fn verdicts(&self) -> Vec<Verdict> {
        self.verdicts.borrow().clone()
    }
}

/// Returns the first success, or the error of an attempt that began after `limit`. The pauses grow, so that a check
/// that keeps failing does not overload the machine.
pub async fn retry<T>(limit: Duration, mut attempt: impl AsyncFnMut() -> Result<T, Error>) -> Result<T, Error> {
    let start = Instant::now();
    loop {
        let is_last = start.elapsed() >= limit;
        match attempt().await {
            Err(_) if !is_last => sleep(Duration::from_millis(250) + start.elapsed() / 5).await,
            result => return result,
        }
    }
}

pub fn create(path: &Path) -> Result<File, Error> {
    File::create(path).map_err(|error| Error::Failed(format!("cannot create {}: {error}", path.display())))
}

pub fn wall_ms() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().map_or(0, |time| time.as_millis() as u64)
}
