//! Reads scenario files and the list of seeds that have failed in the past.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use folkmoot_sim::Scenario;
use folkmoot_sim::workload::Recording;
use folkmoot_terminal::exit::Error;

use crate::source::{Source, built_in};

/// A scenario, and the path of its file or its built-in name.
#[derive(Debug, Clone)]
pub struct Read {
    pub path: PathBuf,
    pub scenario: Scenario,
}

impl Read {
    /// Adds the recording if the scenario replays one.
    pub fn attach_recording(&mut self, recording: Option<&Recording>) -> Result<(), Error> {
        if !self.scenario.lacks_recording() {
            return Ok(());
        }
        let missing = || {
            let path = self.path.display();
            Error::Usage(format!("{path} replays a cluster trace: add --workers FILE.csv --tasks FILE.csv"))
        };
        self.scenario.workload.recording = Some(recording.ok_or_else(missing)?.clone());
        Ok(())
    }
}

/// Reads a scenario, or every scenario of a directory, sorted by file name.
pub fn read(path: &Path) -> Result<Vec<Read>, Error> {
    if built_in(path).is_some() || !path.is_dir() {
        return Ok(vec![read_simulated(path)?]);
    }
    let listed = fs::read_dir(path).map_err(|error| unreadable(path, &error))?;
    let mut paths: Vec<PathBuf> = listed.filter_map(|entry| entry.ok().map(|entry| entry.path())).collect();
    paths.retain(|path| path.extension().is_some_and(|extension| extension == "toml"));
    paths.sort();
    if paths.is_empty() {
        return Err(Error::Usage(format!("there are no scenarios (*.toml) in {}", path.display())));
    }
    paths.iter().map(|path| read_simulated(path)).collect()
}

/// Reads a scenario that the simulator can run.
pub(super) fn read_simulated(path: &Path) -> Result<Read, Error> {
    let scenario = Scenario::parse_simulated(&Source::read(path)?.text)
        .map_err(|error| Error::Usage(format!("{}:{}: {}", path.display(), error.line, error.cause)))?;
    Ok(Read { path: path.to_owned(), scenario })
}

/// The seeds for which this scenario has failed in the past. They are listed in `seeds.txt`, in the directory of the
/// scenario. Each line has the form `scenario seed`.
pub fn seeds_that_failed(read: &Read) -> Result<Vec<u64>, Error> {
    let beside = read.path.parent().unwrap_or(Path::new(".")).join("seeds.txt");
    let text = match fs::read_to_string(&beside) {
        Err(error) if error.kind() == ErrorKind::NotFound => String::new(),
        text => text.map_err(|error| unreadable(&beside, &error))?,
    };
    let mut seeds = Vec::new();
    for (index, line) in text.lines().map(|line| line.split('#').next().unwrap_or_default().trim()).enumerate() {
        let (name, seed) = line.split_once(char::is_whitespace).unwrap_or((line, ""));
        if name == read.scenario.name {
            let wrong =
                |_| Error::Usage(format!("{}:{}: write one seed, as in `{name} 7`", beside.display(), index + 1));
            seeds.push(seed.trim().parse().map_err(wrong)?);
        }
    }
    Ok(seeds)
}

pub fn write(path: &Path, text: &str) -> Result<(), Error> {
    fs::write(path, text).map_err(|error| Error::Failed(format!("cannot write {}: {error}", path.display())))
}

fn unreadable(path: &Path, error: &std::io::Error) -> Error {
    Error::Usage(format!("cannot read {}: {error}", path.display()))
}
