//! The result of a run: figures, and criteria that held or were missed.

use std::path::Path;

use folkmoot_terminal::exit::Error;
use folkmoot_terminal::output::{Block, Output, Table};
use serde::Serialize;

use crate::measurement::{Measurement, table};

pub const TEXT_FILE: &str = "report.txt";
pub const JSON_FILE: &str = "report.json";

#[derive(Debug, Clone, Serialize)]
pub struct Criterion {
    name: String,
    held: bool,
    /// The measured values that decide the criterion.
    found: String,
}

impl Criterion {
    pub fn new(name: impl Into<String>, held: bool, found: impl Into<String>) -> Self {
        Self { name: name.into(), held, found: found.into() }
    }
}

#[derive(Debug, Serialize)]
pub struct LoadReport {
    version: &'static str,
    profile: &'static str,
    pub figures: Vec<Measurement>,
    pub criteria: Vec<Criterion>,
}

impl LoadReport {
    pub fn new(profile: &'static str) -> Self {
        Self { version: env!("CARGO_PKG_VERSION"), profile, figures: Vec::new(), criteria: Vec::new() }
    }

    /// Prints the report, and saves it in `out`. Fails if a criterion was missed.
    pub fn finish(&self, out: &Path, output: Output) -> Result<(), Error> {
        // Save the report even if the terminal is closed. Print it even if the disk is full.
        let printed = output.either(self, || self.text());
        save(&out.join(TEXT_FILE), format!("{}\n", self.text().0))?;
        save(&out.join(JSON_FILE), serde_json::to_string_pretty(self).unwrap_or_default())?;
        printed?;
        let missed: Vec<&str> = self.criteria.iter().filter(|it| !it.held).map(|it| it.name.as_str()).collect();
        if missed.is_empty() {
            return Ok(());
        }
        Err(Error::Oracle(format!("missed: {}. The plots and logs are in {}", missed.join("; "), out.display())))
    }

    fn text(&self) -> Block {
        let mut criteria = Table::new(["RESULT", "CRITERION", "FOUND"]);
        for Criterion { name, held, found } in &self.criteria {
            criteria.add_row([if *held { "held" } else { "MISSED" }, name, found]);
        }
        Block(format!("{}\n\n{criteria}", table(&self.figures).0))
    }
}

fn save(path: &Path, text: String) -> Result<(), Error> {
    std::fs::write(path, text).map_err(|error| cannot_write(path, &error))
}

pub fn cannot_write(path: &Path, error: &std::io::Error) -> Error {
    Error::Failed(format!("cannot write {}: {error}", path.display()))
}
