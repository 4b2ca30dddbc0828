//! Reads the two files of a trace in the openb CSV format. Errors name the file, the line and the column.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::io::Read;

use csv::{ErrorKind, Position, ReaderBuilder};
use folkmoot_core::document::Address;
use folkmoot_terminal::exit::Error;
use serde::Deserialize;
use serde::de::DeserializeOwned;

/// A machine of the trace.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
pub struct Worker {
    #[serde(rename = "sn")]
    pub id: String,
    pub cpu_milli: u64,
    pub memory_mib: u64,
    #[serde(rename = "gpu")]
    pub gpus: u64,
    #[serde(rename = "model")]
    pub gpu_model: Option<String>,
}

/// A task of the trace. Times are in the trace's own unit. An empty time means that the event never happened.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
pub struct Task {
    #[serde(rename = "name")]
    pub id: String,
    pub cpu_milli: u64,
    pub memory_mib: u64,
    #[serde(rename = "num_gpu")]
    pub gpus: u64,
    /// The share of each GPU that the task uses, in thousandths.
    pub gpu_milli: u64,
    #[serde(rename = "creation_time")]
    pub created: u64,
    #[serde(rename = "scheduled_time")]
    pub scheduled: Option<u64>,
    #[serde(rename = "deletion_time")]
    pub deleted: Option<u64>,
    pub qos: Option<String>,
    /// How the task ended.
    #[serde(rename = "pod_phase")]
    pub phase: Option<String>,
}

/// A column with an impossible value, and the reason.
type Fault = (&'static str, String);

pub fn workers(file: &str, input: impl Read) -> Result<Vec<Worker>, Error> {
    let columns = "sn cpu_milli memory_mib gpu model";
    rows(file, input, columns, |worker: &Worker| (&worker.id, too_many("gpu", worker.gpus)))
}

pub fn tasks(file: &str, input: impl Read) -> Result<Vec<Task>, Error> {
    let columns =
        "name cpu_milli memory_mib num_gpu gpu_milli creation_time scheduled_time deletion_time qos pod_phase";
    rows(file, input, columns, |task: &Task| {
        let fault = if task.scheduled.is_some_and(|at| at < task.created) {
            Some(("scheduled_time", "is before the task was created".to_owned()))
        } else if task.deleted.is_some_and(|at| at < task.scheduled.unwrap_or(task.created)) {
            Some(("deletion_time", "is before the task was created or scheduled".to_owned()))
        } else {
            too_many("num_gpu", task.gpus)
        };
        (&task.id, fault)
    })
}

/// The maximum number of GPUs of a worker or task. A higher value is probably a typing error, and would make the plan
/// use too much memory.
const GPUS_MAX: u64 = 1_024;

fn too_many(column: &'static str, gpus: u64) -> Option<Fault> {
    (gpus > GPUS_MAX).then(|| (column, format!("{gpus} is more than {GPUS_MAX}")))
}

/// Reads all rows of a file that has `columns`. The first column has the ids. Each id must be unique in the file, and
/// valid as the id of a document. `check` returns the id of a row, and a `Fault` if the row is invalid.
fn rows<T: DeserializeOwned>(
    file: &str,
    input: impl Read,
    columns: &str,
    check: impl Fn(&T) -> (&str, Option<Fault>),
) -> Result<Vec<T>, Error> {
    let bad = |line: u64, column: &str, cause: &dyn Display| {
        Error::Usage(format!("{file}:{line}: column `{column}`: {cause}"))
    };
    let unreadable =
        |error: csv::Error| Error::Usage(format!("{file}:{}: {error}", error.position().map_or(0, Position::line)));
    let mut reader = ReaderBuilder::new().trim(csv::Trim::All).from_reader(input);
    let header = reader.headers().cloned().map_err(unreadable)?;
    let columns: Vec<&str> = columns.split(' ').collect();
    if let Some(missing) = columns.iter().find(|column| !header.iter().any(|there| there == **column)) {
        let there = header.iter().collect::<Vec<_>>().join(", ");
        return Err(bad(1, missing, &format!("is missing; the file has {there}")));
    }
    let mut rows = Vec::new();
    let mut lines = BTreeMap::new();
    for record in reader.records() {
        let record = record.map_err(unreadable)?;
        let line = record.position().map_or(0, Position::line);
        let row: T = record.deserialize(Some(&header)).map_err(|error| match error.kind() {
            ErrorKind::Deserialize { err, .. } if err.field().is_some() => {
                let at = err.field().unwrap_or_default() as usize;
                bad(line, &header[at], &format!("`{}` is not a whole number", &record[at]))
            }
            _ => unreadable(error),
        })?;
        let (id, fault) = check(&row);
        Address::new("trace", id).map_err(|cause| bad(line, columns[0], &cause))?;
        if let Some(first) = lines.insert(id.to_owned(), line) {
            return Err(bad(line, columns[0], &format!("`{id}` was already used in line {first}")));
        }
        if let Some((column, cause)) = fault {
            return Err(bad(line, column, &cause));
        }
        rows.push(row);
    }
    Ok(rows)
}

#[cfg(test)]
mod tests {
    use super::*;

    const WORKERS: &str = "sn,cpu_milli,memory_mib,gpu,model\nw1,32000,1024,2,G2\nw2,16000,512,0,\n";
    const TASK_HEADER: &str = "name,cpu_milli,memory_mib,num_gpu,gpu_milli,gpu_spec,qos,pod_phase,creation_time,\
                               deletion_time,scheduled_time\n";

    fn tasks_of(rows: &str) -> Result<Vec<Task>, Error> {
        tasks("t.csv", format!("{TASK_HEADER}{rows}").as_bytes())
    }

    #[test]
    fn the_openb_columns_are_parsed() {
        let workers = workers("w.csv", WORKERS.as_bytes()).unwrap();
        assert_eq!((workers[0].gpus, workers[0].gpu_model.as_deref()), (2, Some("G2")));
        assert_eq!((workers[1].cpu_milli, workers[1].gpu_model.as_deref()), (16_000, None));
        let tasks = tasks_of("a,1,2,1,460,,LS,Running,5,9,6\nb,1,2,0,0,,BE,Pending,5,,\n").unwrap();
        assert_eq!((tasks[0].gpu_milli, tasks[0].scheduled, tasks[0].deleted), (460, Some(6), Some(9)));
        assert_eq!((tasks[1].scheduled, tasks[1].deleted), (None, None));
    }

    #[test]
    fn a_bad_row_is_reported_with_file_line_and_column() {
        let words = |rows: &str| tasks_of(rows).unwrap_err().to_string();
        let good = "a,1,2,1,460,,LS,Running,5,9,6\n";
        assert_eq!(
            words(&format!("{good}b,x,2,0,0,,,,5,,\n")),
            "t.csv:3: column `cpu_milli`: `x` is not a whole number"
        );
        assert!(words(&format!("{good}{good}")).starts_with("t.csv:3: column `name`: `a` was already used in line 2"));
        assert!(words("a,1\n").starts_with("t.csv:2: "));
        assert!(words("a,1,2,1,460,,LS,Running,5,9,4\n").contains("column `scheduled_time`: is before"));
        assert!(words("a,1,2,1,460,,LS,Running,5,5,6\n").contains("column `deletion_time`: is before"));
        assert!(words("../a,1,2,1,460,,LS,Running,5,9,6\n").contains("column `name`"));
    }

    #[test]
    fn the_error_for_a_missing_column_lists_the_existing_columns() {
        let error = workers("w.csv", "sn,cpu_milli\n".as_bytes()).unwrap_err();
        assert_eq!(error.to_string(), "w.csv:1: column `memory_mib`: is missing; the file has sn, cpu_milli");
    }
}
