//! `lock run --once` and `lock show --runs`: reads and changes the record of runs. Its rules are in
//! [`folkmoot_fleet::runs`].

use std::cell::RefCell;

use folkmoot_client::{Body, Client, DECISION_TIME, Failover, Holding, RequestOptions, WriteOptions};
use folkmoot_contract::Consistency;
use folkmoot_contract::boot_clock::boot_time;
use folkmoot_contract::{Durability, ProblemKind};
use folkmoot_core::document::Address;
use folkmoot_core::engine::paxos::LeaseState;
use folkmoot_fleet::runs::{COLLECTION, FIELD, JobRun, RUNS_MAX, RunHistory, RunRefusal, RunState, TEXT_MAX};
use folkmoot_terminal::exit::Error;
use folkmoot_terminal::output::{Output, Table};
use folkmoot_terminal::signals::Relay;
use jiff::Timestamp;
use serde::Deserialize;
use serde_json::{Map, Value, json};

use super::holder::REPORT_TIME;
use super::lock::{STOPPED, UNKNOWN};

/// The maximum number of tries for one change. Only the holder of the lock and late reports change the record.
const TRIES_MAX: usize = 8;

/// The run of this process.
#[derive(Debug)]
pub struct Once<'a> {
    nodes: &'a Failover,
    address: Address,
    run: JobRun,
    again: bool,
    /// True while the record may have this run, although the command has not started.
    is_reserved: bool,
    /// The run of another process that this run has replaced.
    replaced: Option<JobRun>,
    output: Output,
}

#[derive(Debug)]
pub enum Start {
    Allowed,
    Refused(RunRefusal),
    /// The lease may be over.
    TooLate,
}

impl<'a> Once<'a> {
    pub fn new(
        nodes: &'a Failover,
        lock: &str,
        period: &str,
        holder: &str,
        again: bool,
        output: Output,
    ) -> Result<Self, Error> {
        let run = JobRun {
            period: period.to_owned(),
            state: RunState::Running,
            code: None,
            holder: holder[..holder.floor_char_boundary(TEXT_MAX)].to_owned(),
            token: 0,
            id: format!("{:032x}", rand::random::<u128>()),
            started_ms: 0,
            ended_ms: None,
            number: 0,
            is_backfill: false,
        };
        Ok(Self { nodes, address: address(lock)?, run, again, is_reserved: false, replaced: None, output })
    }

    /// Asks the voters to record the start. Warns of earlier runs that have not reported their end.
    pub async fn begin(
        &mut self,
        holding: &Holding<'_>,
        every_ms: Option<u64>,
    ) -> Result<Start, folkmoot_client::Error> {
        self.run.token = holding.token();
        self.run.started_ms = now_ms();
        self.is_reserved = true;
        let keeper = holding.keeper();
        let run = &self.run;
        let again = self.again;
        let replaced = RefCell::new(&mut self.replaced);
        let abandoned = RefCell::new(Vec::new());
        let higher_period = RefCell::new(None);
        let begin = |runs: &mut RunHistory| {
            // This process still holds the lock after it has read the record. So no other run in the record is alive.
            if keeper.check().is_err() {
                return Start::TooLate;
            }
            // A run by hand keeps the schedule.
            runs.every_ms = every_ms.or(runs.every_ms).filter(|ms| *ms > 0);
            abandoned.replace(runs.mark_abandoned(&run.id));
            match runs.begin(run.clone(), again) {
                Ok(Some(old)) if old.id == run.id => {}
                Ok(old) => **replaced.borrow_mut() = old,
                Err(refusal) => return Start::Refused(refusal),
            }
            higher_period.replace(runs.earlier_higher_period(&run.period).map(str::to_owned));
            Start::Allowed
        };
        let address = &self.address;
        let start = self.nodes.until(keeper.stop_at(), DECISION_TIME, |client| change(client, address, &begin)).await?;
        for earlier in abandoned.take().iter().filter(|earlier| earlier.period != run.period) {
            self.output.say(format!("folkmoot: warning: {}", self.describe(earlier)));
        }
        // Periods that sort in the wrong order cause errors only when the record is full. So warn early.
        if let (Start::Allowed, None, Some(later)) = (&start, &self.replaced, higher_period.take()) {
            self.output.say(format!(
                "folkmoot: warning: {} sorts before {later}. After {RUNS_MAX} periods, such a period may be refused. \
                 Use names that grow as text, such as the output of `date -u +%F`",
                run.period
            ));
        }
        self.is_reserved = !matches!(start, Start::Refused(_));
        Ok(start)
    }

    /// Says why the command does not run. Returns the exit code.
    pub fn explain(&self, refusal: &RunRefusal, is_quiet: bool) -> u8 {
        let advice = "To run it anyway, add --again";
        let RunRefusal::Started(run) = refusal else {
            let period = &self.run.period;
            let reason = format!("the record has only the last {RUNS_MAX} periods, so {period} may have run already");
            self.output.say(format!("folkmoot: skipped: {reason}. {advice}"));
            return UNKNOWN;
        };
        match run.state {
            RunState::Done if is_quiet => {}
            RunState::Done => self.output.say(format!("folkmoot: skipped: {}", self.describe(run))),
            _ => self.output.say(format!("folkmoot: skipped: {}. {advice}", self.describe(run))),
        }
        run.code.unwrap_or(if run.state == RunState::Stopped { STOPPED } else { UNKNOWN })
    }

    /// Asks the voters to record the end. This needs no lock, so a late report still counts. Returns the exit code.
    pub async fn end(&mut self, state: RunState, code: u8, signals: &mut Relay) -> u8 {
        self.is_reserved = false;
        let own_code = matches!(state, RunState::Done | RunState::Failed).then_some(code);
        let ended = JobRun { state, code: own_code, ended_ms: Some(now_ms()), ..self.run.clone() };
        let end = |runs: &mut RunHistory| runs.end(&ended);
        let period = &ended.period;
        let report = |client| change(client, &self.address, &end);
        let mut answer = self.nodes.each(DECISION_TIME, &report).await;
        if let Some(error) = answer.as_ref().err().filter(|error| error.is_temporary()) {
            let cause = error.cause();
            let seconds = REPORT_TIME.as_secs();
            self.output.say(format!("folkmoot: cannot record the end of {period}, trying for {seconds} s: {cause}"));
            tokio::select! {
                later = self.nodes.until(boot_time() + REPORT_TIME, DECISION_TIME, &report) => answer = later,
                _ = signals.end() => {}
            }
        }
        let cause = match answer {
            Ok(true) => return code,
            Ok(false) => "the record no longer has this run".to_owned(),
            Err(error) => error.cause(),
        };
        let outcome = format!("{period} ended as `{}` with exit code {code}", state.name());
        self.output.say(format!("folkmoot: {outcome}, but other hosts may never learn that: {cause}"));
        UNKNOWN
    }

    /// Notes that the command cannot be started, so that the withdrawal leaves a trace for the alert `job_failed`.
    pub fn on_unusable(&mut self, code: u8) {
        self.run.state = RunState::Failed;
        self.run.code = Some(code);
    }

    /// Lets another host run the period. If this fails, the period becomes unknown.
    pub async fn withdraw_unless_started(&mut self) {
        if self.is_reserved {
            let withdraw = |runs: &mut RunHistory| {
                runs.withdraw(&self.run.id, self.replaced.clone());
                if self.run.state == RunState::Failed {
                    runs.unstarted = Some(self.run.clone());
                }
            };
            let answer = self.nodes.each(DECISION_TIME, |client| change(client, &self.address, &withdraw)).await;
            self.is_reserved = answer.is_err();
        }
    }

    fn describe(&self, run: &JobRun) -> String {
        let outcome = match (run.state, run.code) {
            (RunState::Done, _) => "is done".to_owned(),
            (RunState::Failed, Some(code)) => format!("has failed with exit code {code}"),
            (RunState::Stopped, _) => "was stopped, because it lost the lock".to_owned(),
            _ => "has not reported its end, so its outcome is unknown".to_owned(),
        };
        format!("the run of `{}` for {} on {} {outcome}", self.address.id(), run.period, run.holder)
    }
}

/// Prints the runs of a lock, in the order in which they have started.
pub async fn list_runs(lock: &str, client: &Client, output: Output) -> Result<(), Error> {
    let address = address(lock)?;
    let mut runs = read(client, &address).await?.0;
    if let Some(running) = runs.items.iter().filter(|run| run.state == RunState::Running).map(|run| run.token).max() {
        let held = client.locks().get(lock).await?;
        let is_alive = held.token == running && held.lease.is_some_and(|lease| lease != LeaseState::Expired);
        if is_alive && held.lease == Some(LeaseState::Unknown) {
            output.say(
                "this node cannot tell whether the holder is alive: ask a node that `folkmoot members ls --voters` \
                 lists",
            );
        }
        if !is_alive {
            // The run may have ended between the two requests.
            runs = read(client, &address).await?.0;
            let abandoned = runs.items.iter_mut().filter(|run| run.state == RunState::Running && run.token == running);
            abandoned.for_each(|run| run.state = RunState::Unknown);
        }
    }
    if runs.items.is_empty() {
        return Err(Error::Nothing(format!("lock {lock} has no runs: `folkmoot lock run --once` records them")));
    }
    let table = Table::new(["PERIOD", "STATE", "EXIT CODE", "HOLDER", "TOKEN", "STARTED", "TOOK"]);
    output.rows(table, &runs.in_order(), |run| cells(run))
}

fn cells(run: &JobRun) -> [String; 7] {
    let JobRun { period, state, holder, token, started_ms, .. } = run;
    let started = Timestamp::from_millisecond(started_ms.cast_signed()).unwrap_or_default();
    let code = run.code.map(|code| code.to_string()).unwrap_or_default();
    let took = run.ended_ms.map(|ms| format!("{:.1} s", ms.saturating_sub(*started_ms) as f64 / 1e3));
    let state = state.name().to_owned();
    let started = format!("{started:.0}");
    [period.clone(), state, code, holder.clone(), token.to_string(), started, took.unwrap_or_default()]
}

fn address(lock: &str) -> Result<Address, Error> {
    Address::new(COLLECTION, lock).map_err(|error| Error::Usage(format!("this lock cannot record runs: {error}")))
}

fn now_ms() -> u64 {
    Timestamp::now().as_millisecond().max(0).cast_unsigned()
}

/// Asks a quorum for the record. Also returns the value of its field, or `None` if this node lacks the document.
async fn read(client: &Client, address: &Address) -> Result<(RunHistory, Option<Value>), folkmoot_client::Error> {
    let value = match client.documents().get(address, Consistency::Quorum, &RequestOptions::default()).await {
        Ok(mut document) => document.fields.remove(FIELD).unwrap_or_default(),
        Err(error) if error.status() == Some(404) => return Ok((RunHistory::default(), None)),
        // A job need not wait for a document that is on its way, because `change` creates it and tests the record.
        Err(folkmoot_client::Error::Refused(problem)) if problem.kind() == Some(ProblemKind::NotReady) => {
            return Ok((RunHistory::default(), None));
        }
        Err(error) => return Err(error),
    };
    let runs = Option::<RunHistory>::deserialize(&value).map_err(|error| folkmoot_client::Error::Answer {
        api: client.api().to_owned(),
        cause: format!("`{FIELD}` of {address} is not a record of runs: {error}"),
    })?;
    Ok((runs.unwrap_or_default(), Some(value)))
}

/// Applies `edit` to the newest record. The voters accept the result only if the record is still the same.
async fn change<T>(
    client: Client,
    address: &Address,
    edit: &impl Fn(&mut RunHistory) -> T,
) -> Result<T, folkmoot_client::Error> {
    let path = format!("/{FIELD}");
    let mut tries = 0;
    let by_quorum = WriteOptions { durability: Some(Durability::Quorum), ..WriteOptions::default() };
    loop {
        let (before, value) = read(&client, address).await?;
        let mut after = before.clone();
        let result = edit(&mut after);
        if value.is_none() {
            // The voters may have a record although this node lacks the document. Then the test below fails.
            client.documents().put(address, Map::new(), &WriteOptions::default()).await?;
        } else if after == before {
            return Ok(result);
        }
        let test = json!({ "op": "test", "path": path, "value": value });
        let patch = Body::json_patch(json!([test, { "op": "replace", "path": path, "value": after }]));
        tries += 1;
        match client.documents().patch(address, patch, &by_quorum).await {
            Err(error) if matches!(error.status(), Some(409 | 412)) && tries < TRIES_MAX => {}
            answer => return answer.map(|_| result),
        }
    }
}
