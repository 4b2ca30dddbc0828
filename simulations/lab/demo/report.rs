//! The report of the demo, and its checks. The text is printed step by step. The JSON is printed at the end.

use folkmoot_terminal::exit::Error;
use folkmoot_terminal::output::{Block, Output};
use serde::Serialize;
use serde_json::{Map, Value, json};

use crate::demo::script::NAMES;

/// An expected result, and whether every node shows it.
#[derive(Debug, Clone, Serialize)]
pub struct Check {
    pub claim: String,
    pub held: bool,
    /// The nodes that show something else, with their values.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub found: Vec<String>,
}

impl Check {
    pub fn new(claim: String, held: bool) -> Self {
        Self { claim, held, found: Vec::new() }
    }

    /// Checks a claim on all nodes. `shown` contains one value for each node.
    pub fn on_each(claim: String, shown: &[Value], holds: impl Fn(&Value) -> bool) -> Self {
        let wrong = shown.iter().zip(NAMES).filter(|(shown, _)| !holds(shown));
        let found: Vec<String> = wrong.map(|(shown, name)| format!("{name}: {shown}")).collect();
        Self { claim, held: found.is_empty(), found }
    }
}

#[derive(Debug)]
pub struct DemoReport {
    output: Output,
    figures: Map<String, Value>,
    held: bool,
}

impl DemoReport {
    pub fn new(output: Output) -> Self {
        Self { output, figures: Map::new(), held: true }
    }

    /// Adds `figures` to the JSON report, and prints `lines`. With `--json`, the lines go to stderr.
    pub fn tell(&mut self, figures: Value, lines: String) -> Result<(), Error> {
        if let Value::Object(figures) = figures {
            self.figures.extend(figures);
        }
        if self.output.json {
            self.output.say(Block(lines));
            return Ok(());
        }
        self.output.line(Block(lines))
    }

    pub fn tell_checks(&mut self, name: &str, title: &str, checks: &[Check]) -> Result<(), Error> {
        self.held &= !checks.is_empty() && checks.iter().all(|check| check.held);
        let mut lines = format!("\n{title}");
        for check in checks {
            lines += &format!("\n  {}  {}", if check.held { "yes" } else { "NO " }, check.claim);
            lines.extend(check.found.iter().map(|found| format!("\n       {found}")));
        }
        self.tell(json!({ name: checks }), lines)
    }

    /// Ends the report. Returns `true` if all checks passed.
    pub fn end(&mut self, total_s: f64) -> Result<bool, Error> {
        let end = if self.held { "All checks passed" } else { "Some checks FAILED" };
        self.tell(json!({ "total_s": total_s }), format!("\n{end}. The demo took {total_s:.1} s."))?;
        if self.output.json {
            self.output.compact(&self.figures)?;
        }
        Ok(self.held)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_report_fails_if_a_check_fails_or_there_are_no_checks() {
        let holds = |checks: &[bool]| {
            let mut report = DemoReport::new(Output { json: true });
            let checks: Vec<Check> = checks.iter().map(|held| Check::new("it is so".to_owned(), *held)).collect();
            report.tell_checks("checks", "What became of it", &checks).unwrap();
            report.held
        };
        assert!(holds(&[true]) && !holds(&[]) && !holds(&[true, false]));
    }
}
