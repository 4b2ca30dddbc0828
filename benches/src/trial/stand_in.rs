//! A shell script that the hosts run in place of real work. It logs each of its starts, for an oracle to judge.

use std::cell::Cell;
use std::fs;
use std::path::PathBuf;

use folkmoot_lab::cluster::directory;
use folkmoot_terminal::exit::Error;

#[derive(Debug)]
pub struct StandIn {
    dir: PathBuf,
    starts_read: Cell<usize>,
}

impl StandIn {
    /// The script must append its lines to `starts.log` in its own directory.
    pub fn new(dir: PathBuf, script: &str) -> Result<Self, Error> {
        let stand_in = Self { dir: directory(Some(dir))?.0, starts_read: Cell::new(0) };
        let path = stand_in.script();
        fs::write(&path, script).map_err(|error| Error::Failed(format!("cannot write {path}: {error}")))?;
        Ok(stand_in)
    }

    pub fn script(&self) -> String {
        self.dir.join("stand-in.sh").display().to_string()
    }

    /// The complete lines since the last call.
    pub fn new_starts(&self) -> Vec<String> {
        let log = fs::read_to_string(self.dir.join("starts.log")).unwrap_or_default();
        let lines = log.split_inclusive('\n').skip(self.starts_read.get());
        let starts: Vec<String> = lines.filter_map(|line| line.strip_suffix('\n')).map(String::from).collect();
        self.starts_read.update(|read| read + starts.len());
        starts
    }
}
