//! The record of a job that must run once in each period, such as each night.
//!
//! The record is one quorum field of the document `locks/NAME`. A process reads the record, changes it, and writes it
//! back only if nobody has changed it meanwhile. A process starts the job only after the voters have accepted its
//! [`JobRun`]. So a period starts at most once, whatever happens to leases and clocks.

use folkmoot_core::document::Address;
use serde::{Deserialize, Serialize};

use super::name::shortened;

/// The document `locks/NAME` has the record of the lock `NAME`.
pub const COLLECTION: &str = "locks";
/// The quorum field that holds the runs of a job.
pub const FIELD: &str = "runs";
/// The number of runs in a record. A run takes less than 480 bytes, and a quorum field has at most 64 KiB.
pub const RUNS_MAX: usize = 128;
/// The maximum length of a period, and of the holder's name in a run, in bytes.
pub const TEXT_MAX: usize = 64;

/// The document that belongs to a lock. The lock `things/1` guards the quorum fields of the document `things/1`, so
/// whoever takes it needs access to that document. Any other lock has its document in [`COLLECTION`].
pub fn document_of_lock(name: &str) -> String {
    if Address::parse(name).is_ok() { name.to_owned() } else { format!("{COLLECTION}/{name}") }
}

/// The recent runs of a job that runs once per period.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunHistory {
    /// The runs, in the order of their periods. Each period has at most one run.
    pub items: Vec<JobRun>,
    /// The highest period that was dropped from the record. A missing period up to this one may or may not have run.
    pub forgotten: Option<String>,
    /// The longest planned time between two starts, in milliseconds. Only the alert `job_missed` uses it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub every_ms: Option<u64>,
}

/// The record of the last attempt to run a periodic job in one period, such as one night: who started it, when, and how
/// it ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobRun {
    /// The name of the period for which the job ran.
    pub period: String,
    /// How far a run has come.
    pub state: RunState,
    /// The exit code of the command, if the state is `done` or `failed`.
    pub code: Option<u8>,
    /// The client that started the run.
    pub holder: String,
    /// The fencing token of the lock.
    pub token: u64,
    /// A random id of the process that started the run.
    pub id: String,
    /// When the run started. Both times come from the holder's wall clock, so no decision depends on them.
    pub started_ms: u64,
    /// When the run ended, in milliseconds since the Unix epoch.
    pub ended_ms: Option<u64>,
}

/// The state of one run of a periodic job: whether it still runs, or how it ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum RunState {
    /// The run has started, and has reported no end.
    Running,
    /// The work succeeded.
    Done,
    /// The work ended with an error.
    Failed,
    /// The holder stopped the command, because it could not keep the lock.
    Stopped,
    /// The holder lost the lock, and has not reported the end. The job may have done nothing, a part, or everything.
    Unknown,
}

/// The reason why a periodic job must not start in a period: it has already run then, or may have.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RunRefusal {
    /// The period already has this run.
    Started(JobRun),
    /// The period is older than the record.
    Forgotten,
}

impl RunHistory {
    /// The run of a period, if it is still recorded.
    pub fn get(&self, period: &str) -> Option<&JobRun> {
        self.items.iter().find(|run| run.period == period)
    }

    /// Marks the runs of other processes as unknown, if they have not ended. Only the holder of the lock may call this.
    /// `id` is the id of the holder. Returns the marked runs.
    pub fn mark_abandoned(&mut self, id: &str) -> Vec<JobRun> {
        let abandoned = self.items.iter_mut().filter(|run| run.state == RunState::Running && run.id != id);
        let mark = |run: &mut JobRun| {
            run.state = RunState::Unknown;
            run.clone()
        };
        abandoned.map(mark).collect()
    }

    /// Records the start of a run. With `again`, it may replace any run that is not done. Returns the replaced run.
    ///
    /// A process may repeat this call until it starts the command, because the answer of the voters can be lost.
    pub fn begin(&mut self, run: JobRun, again: bool) -> Result<Option<JobRun>, RunRefusal> {
        if let Some(old) = self.items.iter_mut().find(|old| old.period == run.period) {
            let may_replace = old.id == run.id || again && old.state != RunState::Done;
            return if may_replace {
                Ok(Some(std::mem::replace(old, run)))
            } else {
                Err(RunRefusal::Started(old.clone()))
            };
        }
        if !again && self.forgotten.as_ref().is_some_and(|forgotten| run.period <= *forgotten) {
            return Err(RunRefusal::Forgotten);
        }
        if self.items.len() >= RUNS_MAX {
            self.forgotten = self.forgotten.take().max(Some(self.items.remove(0).period));
        }
        let place = self.items.partition_point(|old| old.period < run.period);
        self.items.insert(place, run);
        Ok(None)
    }

    /// Records the end of a run. A late report also replaces the state `unknown`. Returns false if the record no longer
    /// has this run.
    pub fn end(&mut self, ended: &JobRun) -> bool {
        self.items.iter_mut().find(|run| run.id == ended.id).map(|run| *run = ended.clone()).is_some()
    }

    /// Undoes [`RunHistory::begin`]. Call this only if the command has not started. `replaced` is the run that `begin`
    /// has replaced.
    pub fn withdraw(&mut self, id: &str, replaced: Option<JobRun>) {
        let Some(place) = self.items.iter().position(|run| run.id == id) else { return };
        match replaced {
            Some(replaced) => self.items[place] = replaced,
            None => drop(self.items.remove(place)),
        }
    }
}

impl RunState {
    /// The spelling in JSON and on the command line.
    pub fn name(self) -> &'static str {
        match self {
            Self::Running => "running",
            Self::Done => "done",
            Self::Failed => "failed",
            Self::Stopped => "stopped",
            Self::Unknown => "unknown",
        }
    }
}

/// Checks the name of a period. An empty name usually comes from a mistake in a script.
pub fn parse_period(text: &str) -> Result<String, String> {
    let fits = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.:+".contains(&byte);
    if (1..=TEXT_MAX).contains(&text.len()) && text.bytes().all(fits) {
        return Ok(text.to_owned());
    }
    let text = shortened(text);
    Err(format!("`{text}` is not a period: use 1 to {TEXT_MAX} letters, digits or -_.:+, as in 2026-12-26"))
}

#[cfg(test)]
mod tests {
    use folkmoot_core::crdt::{FieldKind, Value};
    use folkmoot_core::document::builtin;
    use serde_json::json;

    use super::*;

    fn run(period: &str, id: &str) -> JobRun {
        let period = period.to_owned();
        let id = id.to_owned();
        let holder = "ash".to_owned();
        JobRun { period, state: RunState::Running, code: None, holder, token: 1, id, started_ms: 5, ended_ms: None }
    }

    #[test]
    fn a_period_starts_once_but_its_own_process_may_repeat_the_request() {
        let mut runs = RunHistory::default();
        assert_eq!(runs.begin(run("mon", "a"), false), Ok(None));
        assert_eq!(runs.begin(run("mon", "b"), false), Err(RunRefusal::Started(run("mon", "a"))));
        assert_eq!(runs.begin(run("mon", "a"), false), Ok(Some(run("mon", "a"))));
        runs.withdraw("b", None);
        assert_eq!(runs.items.len(), 1);
        runs.withdraw("a", None);
        assert_eq!(runs.begin(run("mon", "b"), false), Ok(None));
    }

    #[test]
    fn an_abandoned_run_is_unknown_until_its_holder_reports_the_end() {
        let mut runs = RunHistory { items: vec![run("mon", "a")], ..RunHistory::default() };
        let unknown = JobRun { state: RunState::Unknown, ..run("mon", "a") };
        assert_eq!((runs.mark_abandoned("a"), runs.mark_abandoned("b")), (vec![], vec![unknown.clone()]));
        assert_eq!(runs.mark_abandoned("c"), []);
        assert_eq!(runs.begin(run("mon", "b"), false), Err(RunRefusal::Started(unknown)));
        let done = JobRun { state: RunState::Done, code: Some(0), ..run("mon", "a") };
        assert!(runs.end(&done));
        assert_eq!(runs.begin(run("mon", "b"), true), Err(RunRefusal::Started(done)));
    }

    #[test]
    fn a_repeated_run_hides_the_first_run_unless_it_is_withdrawn() {
        let unknown = JobRun { state: RunState::Unknown, ..run("mon", "a") };
        let mut runs = RunHistory { items: vec![unknown.clone()], ..RunHistory::default() };
        let replaced = runs.begin(run("mon", "b"), true).unwrap();
        assert!(!runs.end(&JobRun { state: RunState::Done, ..run("mon", "a") }));
        runs.withdraw("b", replaced);
        assert_eq!(runs.items, [unknown]);
    }

    #[test]
    fn no_period_starts_twice_after_the_record_has_dropped_it() {
        let mut runs = RunHistory::default();
        // These periods do not come in their sort order.
        let periods = (0..3 * RUNS_MAX).map(|n| (n * 7 % (3 * RUNS_MAX)).to_string());
        let started: Vec<String> = periods.filter(|period| runs.begin(run(period, period), false).is_ok()).collect();
        assert!(started.len() > RUNS_MAX && runs.items.len() == RUNS_MAX);
        assert!(runs.items.is_sorted_by_key(|run| run.period.clone()));
        for period in &started {
            assert!(runs.begin(run(period, "other"), false).is_err(), "{period}");
        }
        assert_eq!(runs.begin(run("0", "other"), false), Err(RunRefusal::Forgotten));
        assert_eq!(runs.begin(run("0", "other"), true), Ok(None));
    }

    #[test]
    fn the_largest_record_fits_into_its_quorum_field() {
        let text = "\"".repeat(TEXT_MAX);
        let largest = JobRun {
            state: RunState::Unknown,
            code: Some(255),
            holder: text.clone(),
            token: u64::MAX,
            started_ms: u64::MAX,
            ended_ms: Some(u64::MAX),
            ..run(&"x".repeat(TEXT_MAX), &"f".repeat(32))
        };
        let runs = RunHistory { items: vec![largest; RUNS_MAX], forgotten: Some(text), every_ms: Some(u64::MAX) };
        assert!(Value::encode_json(&json!(runs)).len() < 480 * RUNS_MAX);
        assert_eq!(builtin(COLLECTION).unwrap().field(FIELD).map(|field| field.kind), Some(FieldKind::Quorum));
    }

    #[test]
    fn an_empty_or_unexpanded_period_is_refused() {
        assert!(["", "$(date +%F)", "a b", &"x".repeat(65)].iter().all(|text| parse_period(text).is_err()));
        assert!(parse_period("2026-12-26T03:00+01").is_ok());
    }
}
