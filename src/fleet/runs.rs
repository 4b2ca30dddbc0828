//! The record of a job that must run once in each period, such as each night.
//!
//! The record is one quorum field of the document `locks/NAME`. A process reads the record, changes it, and writes it
//! back only if nobody has changed it meanwhile. A process starts the job only after the voters have accepted its
//! [`JobRun`]. So a period starts at most once, whatever happens to leases and clocks.
//!
//! The name of a period does not tell its time, because people also run a job by hand, under any name. So the record
//! numbers its runs. Names are compared only if they have the same *form*: if they differ only in their digits.

use std::cmp::Reverse;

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
/// The number of forms for which a record remembers the dropped periods separately. They take about 1 KiB.
const FORMS_MAX: usize = 16;

/// The document that belongs to a lock. The lock `things/1` guards the quorum fields of the document `things/1`, so
/// whoever takes it needs access to that document. Any other lock has its document in [`COLLECTION`].
pub fn document_of_lock(name: &str) -> String {
    if Address::parse(name).is_ok() { name.to_owned() } else { format!("{COLLECTION}/{name}") }
}

/// The recent runs of a job that runs once per period.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunHistory {
    /// The runs, sorted by the names of their periods. Each period has at most one run.
    pub items: Vec<JobRun>,
    /// The highest period that was dropped from the record. A missing period up to this one may or may not have run.
    pub forgotten: Option<String>,
    /// Says more exactly which periods were dropped. A command of version 0.5 removes it, and keeps `forgotten`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub dropped: Option<DroppedPeriods>,
    /// The last attempt, if its command could not be started. It does not use up its period.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unstarted: Option<JobRun>,
    /// The longest planned time between two starts, in milliseconds. Only the alert `job_missed` uses it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub every_ms: Option<u64>,
}

/// Bounds for the periods that a full record has dropped. Each form has its own bound, so that a dropped `manual-7`
/// does not make all dates count as dropped.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DroppedPeriods {
    /// The highest period of each form, sorted.
    by_form: Vec<String>,
    /// The highest period that has no place in `by_form`. It is a bound for all forms.
    of_any_form: Option<String>,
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
    /// A run that starts later has a higher number. It is 0 if a command of version 0.5 has written the record.
    #[serde(default)]
    pub number: u64,
    /// True if somebody has made up for an older period with `--again`. Its success says nothing about the newest one.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_backfill: bool,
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

    /// The runs, in the order in which they have started.
    pub fn in_order(&self) -> Vec<&JobRun> {
        let mut runs = Vec::from_iter(&self.items);
        runs.sort_by_key(|run| (run.number, run.token));
        runs
    }

    /// The run that makes the job count as failed: the last one that has ended, unless that has succeeded. A backfill
    /// that succeeds leaves the failure of the newest period.
    pub fn failure(&self) -> Option<&JobRun> {
        let mut ended = self.in_order();
        ended.retain(|run| run.state != RunState::Running);
        let newest = ended.iter().rfind(|run| !run.is_backfill);
        ended.last().into_iter().chain(newest).copied().find(|run| run.state != RunState::Done)
    }

    /// The period of the last run that has the same form as `period`, if it sorts after `period`. Names that fall in
    /// this way are refused once the record is full.
    pub fn earlier_higher_period(&self, period: &str) -> Option<&str> {
        let mut periods = self.in_order().into_iter().map(|run| run.period.as_str());
        let last = periods.rfind(|other| *other != period && have_same_form(other, period))?;
        (last > period).then_some(last)
    }

    /// Records the start of a run. With `again`, it may replace any run that is not done. Returns the replaced run.
    ///
    /// A process may repeat this call until it starts the command, because the answer of the voters can be lost.
    pub fn begin(&mut self, run: JobRun, again: bool) -> Result<Option<JobRun>, RunRefusal> {
        let place = self.items.iter().position(|old| old.period == run.period);
        let is_dropped = self.dropped_periods().may_contain(&run.period);
        match place.map(|place| &mut self.items[place]) {
            Some(old) if old.id == run.id => return Ok(Some(old.update(run))),
            Some(old) if !again || old.state == RunState::Done => return Err(RunRefusal::Started(old.clone())),
            None if !again && is_dropped => return Err(RunRefusal::Forgotten),
            _ => {}
        }
        let earlier = self.in_order();
        let is_backfill = match place {
            Some(_) => earlier.iter().rfind(|it| !it.is_backfill).is_some_and(|newest| newest.period != run.period),
            None => again && self.earlier_higher_period(&run.period).is_some(),
        };
        let number = earlier.last().map_or(0, |last| last.number).saturating_add(1);
        let run = JobRun { number, is_backfill, ..run };
        self.unstarted = None;
        if let Some(place) = place {
            return Ok(Some(std::mem::replace(&mut self.items[place], run)));
        }
        if self.items.len() >= RUNS_MAX {
            self.drop_one();
        }
        let place = self.items.partition_point(|old| old.period < run.period);
        self.items.insert(place, run);
        Ok(None)
    }

    /// Drops the lowest period of the most frequent form. The lowest, because all lower ones are refused from then on.
    fn drop_one(&mut self) {
        let count = |run: &JobRun| self.items.iter().filter(|other| have_same_form(&other.period, &run.period)).count();
        let places = 0..self.items.len();
        let Some(place) = places.min_by_key(|place| Reverse(count(&self.items[*place]))) else { return };
        let period = self.items.remove(place).period;
        let mut dropped = self.dropped_periods();
        dropped.add(period.clone());
        self.dropped = Some(dropped);
        self.forgotten = self.forgotten.take().max(Some(period));
    }

    fn dropped_periods(&self) -> DroppedPeriods {
        self.dropped.clone().unwrap_or(DroppedPeriods { by_form: Vec::new(), of_any_form: self.forgotten.clone() })
    }

    /// Records the end of a run. A late report also replaces the state `unknown`. Returns false if the record no longer
    /// has this run.
    pub fn end(&mut self, ended: &JobRun) -> bool {
        self.items.iter_mut().find(|run| run.id == ended.id).map(|run| run.update(ended.clone())).is_some()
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

impl JobRun {
    /// Takes a later report of the same process, which does not know the run's place in the record. Returns the earlier
    /// report.
    fn update(&mut self, report: Self) -> Self {
        let updated = Self { number: self.number, is_backfill: self.is_backfill, ..report };
        std::mem::replace(self, updated)
    }
}

impl DroppedPeriods {
    fn may_contain(&self, period: &str) -> bool {
        let bounds = self.by_form.iter().filter(|bound| have_same_form(bound, period)).chain(&self.of_any_form);
        bounds.map(String::as_str).any(|bound| period <= bound)
    }

    fn add(&mut self, period: String) {
        if self.may_contain(&period) {
            return;
        }
        self.by_form.retain(|bound| !have_same_form(bound, &period));
        self.by_form.push(period);
        self.by_form.sort();
        if self.by_form.len() > FORMS_MAX {
            self.of_any_form = self.of_any_form.take().max(Some(self.by_form.remove(0)));
        }
    }
}

/// True if two periods differ only in their digits, as two dates do.
fn have_same_form(a: &str, b: &str) -> bool {
    a.len() == b.len() && a.bytes().zip(b.bytes()).all(|(a, b)| a == b || a.is_ascii_digit() && b.is_ascii_digit())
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
        let state = RunState::Running;
        JobRun {
            period,
            state,
            code: None,
            holder,
            token: 1,
            id,
            started_ms: 5,
            ended_ms: None,
            number: 1,
            is_backfill: false,
        }
    }

    /// Runs each period to its end. A `!` after its name makes it fail, and a `+` before it stands for `--again`.
    fn after(periods: impl IntoIterator<Item = impl AsRef<str>>) -> RunHistory {
        let mut runs = RunHistory::default();
        for (id, word) in periods.into_iter().enumerate() {
            let word = word.as_ref();
            let run = run(word.trim_matches(['+', '!']), &id.to_string());
            assert!(runs.begin(run.clone(), word.starts_with('+')).is_ok(), "{word} is refused");
            runs.end(&JobRun { state: if word.ends_with('!') { RunState::Failed } else { RunState::Done }, ..run });
        }
        runs
    }

    #[test]
    fn a_job_has_failed_if_its_last_run_has_whatever_the_periods_are_called() {
        for (periods, failed) in [
            ("manual-run 2027-03-02 2027-03-03!", Some("2027-03-03")),
            ("2072-03-01 2027-03-02 2027-03-03!", Some("2027-03-03")),
            ("+2072-03-01 +2027-03-02!", Some("2027-03-02")),
            ("31.01. 01.02.!", Some("01.02.")),
            ("manual-run! 2027-03-02", None),
            ("2072-03-01! 2027-03-02", None),
            ("+2072-03-01! +2027-03-02 +2027-03-03", None),
            ("+1 +manual-7! +2", None),
            ("9! 10", None),
            ("1! 2! +1", Some("2")),
            ("2! +1", Some("2")),
            ("1! 2! +1 +2", None),
            ("1! 2! +2", None),
            ("1! 2 +1!", Some("1")),
        ] {
            assert_eq!(after(periods.split(' ')).failure().map(|run| run.period.as_str()), failed, "{periods}");
        }
    }

    #[test]
    fn the_runs_that_version_0_5_has_recorded_are_ordered_by_their_tokens() {
        let run = |period: &str, state: &str, token: u64| json!({ "period": period, "state": state, "holder": "ash", "token": token, "id": "", "started_ms": 5 });
        let items = [run("2027-03-03", "failed", 8), run("manual-run", "done", 7)];
        let runs = RunHistory::deserialize(json!({ "items": items })).unwrap();
        assert_eq!(runs.failure().unwrap().period, "2027-03-03");
    }

    #[test]
    fn runs_by_hand_neither_crowd_out_nor_bar_the_regular_periods() {
        let by_hand = (0..3 * RUNS_MAX).map(|n| format!("manual-{n:03}"));
        let nights = (1..=1_200).map(|n| n.to_string());
        let mut runs = after(["9999".to_owned()].into_iter().chain(by_hand).chain(nights));
        assert!((1_180..=1_200).all(|night| runs.get(&night.to_string()).is_some()));
        for period in ["manual-000", "500", "1000"] {
            assert_eq!(runs.begin(run(period, "other"), false), Err(RunRefusal::Forgotten));
        }
    }

    #[test]
    fn no_period_starts_twice_among_many_forms_or_after_a_write_of_version_0_5() {
        let periods = Vec::from_iter(
            (0..2 * RUNS_MAX)
                .map(|n| format!("{}{}", char::from(b'a' + n as u8 / 16), char::from(b'a' + n as u8 % 16))),
        );
        let runs = after(&periods);
        assert_eq!(runs.dropped.as_ref().unwrap().by_form.len(), FORMS_MAX);
        for mut runs in [RunHistory { dropped: None, ..runs.clone() }, runs] {
            assert!(periods.iter().all(|period| runs.begin(run(period, "other"), false).is_err()));
        }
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
        assert_eq!(runs.begin(run("105", "other"), false), Err(RunRefusal::Forgotten));
        assert_eq!(runs.begin(run("105", "other"), true), Ok(None));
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
            number: u64::MAX,
            is_backfill: true,
            ..run(&"x".repeat(TEXT_MAX), &"f".repeat(32))
        };
        let by_form = vec![largest.period.clone(); FORMS_MAX];
        let runs = RunHistory {
            dropped: Some(DroppedPeriods { by_form, of_any_form: Some(text.clone()) }),
            unstarted: Some(largest.clone()),
            items: vec![largest; RUNS_MAX],
            forgotten: Some(text),
            every_ms: Some(u64::MAX),
        };
        assert!(Value::encode_json(&json!(runs)).len() < 480 * RUNS_MAX);
        assert_eq!(builtin(COLLECTION).unwrap().field(FIELD).map(|field| field.kind), Some(FieldKind::Quorum));
    }

    #[test]
    fn an_empty_or_unexpanded_period_is_refused() {
        assert!(["", "$(date +%F)", "a b", &"x".repeat(65)].iter().all(|text| parse_period(text).is_err()));
        assert!(parse_period("2026-12-26T03:00+01").is_ok());
    }
}
