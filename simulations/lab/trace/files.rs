//! Opens the files of a trace.

use std::fs::File;
use std::path::{Path, PathBuf};

use clap::Args;
use folkmoot_sim::workload::Recording;
use folkmoot_terminal::exit::Error;

use super::plan::{self, Writes};
use super::rows;

/// The files of a trace.
#[derive(Debug, Clone, Args)]
pub struct TraceFiles {
    /// The machines of the trace
    #[arg(long, value_name = "CSV")]
    workers: PathBuf,
    /// The tasks of the trace
    #[arg(long, value_name = "CSV")]
    tasks: PathBuf,
}

impl TraceFiles {
    /// Converts the trace to writes for simulated clients. Each step is one transaction.
    pub fn recording(workers: PathBuf, tasks: PathBuf) -> Result<Recording, Error> {
        Ok(Recording(Self { workers, tasks }.steps()?.into()))
    }

    /// The writes of each event, in the order of the trace.
    pub fn steps(&self) -> Result<Vec<Writes>, Error> {
        let name = |path: &Path| path.display().to_string();
        let workers = rows::workers(&name(&self.workers), open(&self.workers)?)?;
        Ok(plan::steps(workers, &rows::tasks(&name(&self.tasks), open(&self.tasks)?)?))
    }
}

fn open(path: &Path) -> Result<File, Error> {
    File::open(path).map_err(|error| Error::Usage(format!("cannot open {}: {error}", path.display())))
}
