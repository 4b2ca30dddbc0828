//! The attempts of a task: how a command names one, and how it describes them to a person.

use clap::Args;
use folkmoot_contract::TaskHold;
use folkmoot_contract::base::attempts::{Attempt, Outcome, shorten_error};
use folkmoot_fleet::tasks::Task;
use folkmoot_terminal::local::variable;
use folkmoot_terminal::output::{Block, Output, Table};
use jiff::Timestamp;

use crate::job;

/// A list shows this much of the first and of the last line of an error.
const LINE_BYTES_MAX: usize = 100;

/// Identifies the attempt that a worker makes.
#[derive(Debug, Args)]
pub struct AttemptArgs {
    /// The task's id
    pub id: String,
    /// The fencing token that the worker got. It is 0 after a claim without a quorum
    #[arg(long, required_unless_present = "attempt_id")]
    pub token: Option<u64>,
    /// The id of the attempt, in place of the token
    #[arg(long, value_name = "ID")]
    pub attempt_id: Option<String>,
}

impl AttemptArgs {
    /// The id of the task, and what the request says about the attempt.
    pub fn into_parts(self) -> (String, TaskHold) {
        let Self { id, token, attempt_id } = self;
        // All claims without a quorum have the token 0, so only the id tells this job from another on its host.
        let of_job = inherited(&id).filter(|hold| hold.token == token).and_then(|hold| hold.attempt_id);
        (id, TaskHold { token, attempt_id: attempt_id.or(of_job) })
    }
}

/// The attempt of the surrounding `queue work`, if it is one of this task.
pub fn inherited(task: &str) -> Option<TaskHold> {
    variable(job::TASK).filter(|own| own == task)?;
    let token = Some(variable(job::TASK_FENCING_TOKEN)?.parse().ok()?);
    Some(TaskHold { token, attempt_id: variable(job::ATTEMPT_ID) })
}

/// Tells a worker what becomes of a report that the voters have not decided.
pub fn saved_report(task: &Task) -> String {
    let unless = if task.offline { "another worker was faster" } else { "another attempt has begun" };
    let id = &task.id;
    format!("no quorum: the report on task {id} is saved, and counts once the network has healed, unless {unless}")
}

/// Describes the attempts of a task on stderr, because scripts read the task itself from stdout.
pub fn explain(task: &Task, output: Output) {
    if !output.json && !task.attempts.is_empty() {
        output.say(Block::from(table(&task.attempts)));
    }
    // In the JSON, a stack trace is one long line.
    if let Some(error) = task.error.as_ref().filter(|error| !output.json && error.trim().contains('\n')) {
        output.say(Block(format!("the last error:\n{}", error.trim_end().replace("\r\n", "\n"))));
    }
    if task.provisional {
        output.say(format!("task {} is provisional: the voters settle it once the network has healed", task.id));
    }
}

/// Says how often a task has run, if that is more than the number of its attempt tells. Each side of a partition counts
/// the attempts by itself.
pub fn repeats(task: &Task) -> String {
    let has_run = |attempt: &&Attempt| attempt.started_ms.is_some() && attempt.outcome != Outcome::GivenBack;
    let runs = task.attempts.iter().filter(has_run).filter(|attempt| attempt.round == task.round).count();
    if runs > task.attempt.max(1) as usize { format!("ran {runs} times") } else { String::new() }
}

/// An error in one line. Of a stack trace, this is the first and the last line, because one of them names the cause.
pub fn gist(error: &str) -> String {
    let mut lines = error.lines().map(str::trim).filter(|line| !line.is_empty());
    let first = lines.next().unwrap_or_default();
    match lines.next_back() {
        Some(last) => {
            format!("{} … {}", shorten_error(first, LINE_BYTES_MAX), shorten_error(last, LINE_BYTES_MAX))
        }
        None => shorten_error(first, LINE_BYTES_MAX),
    }
}

fn table(attempts: &[Attempt]) -> Table {
    let mut table = Table::new(["ATTEMPT", "WORKER", "HOST", "STARTED", "TOOK", "OUTCOME", "NOTE"]).wrap(&[6]);
    for attempt in attempts {
        table.add_row(cells(attempt));
    }
    table
}

fn cells(attempt: &Attempt) -> [String; 7] {
    let number = match attempt.round {
        0 => attempt.number.to_string(),
        round => format!("{} of retry {round}", attempt.number),
    };
    let started = attempt.started_ms.and_then(|ms| Timestamp::from_millisecond(ms.cast_signed()).ok());
    let took = attempt.started_ms.zip(attempt.ended_ms).map(|(started, ended)| ended.saturating_sub(started));
    [
        number,
        attempt.worker.clone(),
        attempt.host.clone().unwrap_or_default(),
        started.map(|started| format!("{started:.0}")).unwrap_or_default(),
        took.map(|ms| format!("{:.1} s", ms as f64 / 1e3)).unwrap_or_default(),
        attempt.outcome.name().replace('_', " "),
        notes(attempt),
    ]
}

fn notes(attempt: &Attempt) -> String {
    let flags = [
        (attempt.provisional, "not yet settled by the voters"),
        (attempt.offline, "began without a quorum"),
        (attempt.lease_lost && attempt.outcome != Outcome::Lost, "its lease ran out meanwhile"),
        (attempt.overruled, "its result is not that of the task"),
        (attempt.input_lost, "used a result of a prerequisite that was overruled"),
        (attempt.of_other_task, "belongs to another task with this id"),
    ];
    let mut notes = Vec::from_iter(attempt.error.as_deref().map(gist));
    notes.extend(flags.into_iter().filter(|(is_set, _)| *is_set).map(|(_, words)| words.to_owned()));
    notes.join("; ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_attempt_says_who_ran_it_where_and_when_and_what_became_of_it() {
        let attempt = Attempt {
            number: 2,
            round: 1,
            worker: "ada".into(),
            host: Some("west".into()),
            started_ms: Some(60_000),
            ended_ms: Some(62_500),
            outcome: Outcome::Done,
            offline: true,
            overruled: true,
            ..Attempt::default()
        };
        let notes = "began without a quorum; its result is not that of the task";
        assert_eq!(cells(&attempt), ["2 of retry 1", "ada", "west", "1970-01-01T00:01:00Z", "2.5 s", "done", notes]);
    }
}
