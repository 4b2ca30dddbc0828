//! The result of a check, and the report of all checks.

use std::fmt;

use folkmoot_terminal::output::{many, word};
use folkmoot_terminal::scrub;
use serde::Serialize;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Level {
    Ok,
    /// The check could not be made.
    Unknown,
    /// The node works, but somebody should fix this.
    Warning,
    /// The node cannot start, cannot do its work, or puts data at risk.
    Failure,
}

#[derive(Debug, Clone, Serialize)]
pub struct DoctorFinding {
    /// Scripts rely on these names.
    pub check: &'static str,
    pub level: Level,
    pub text: String,
    /// Only a finding with the level `Ok` has no fix.
    pub fix: Option<String>,
}

/// The name of a check, such as `disk.space`. Its methods make findings, and they require a fix for each problem.
#[derive(Debug, Clone, Copy)]
pub struct Check(pub &'static str);

impl Check {
    pub fn ok(self, text: impl AsRef<str>) -> DoctorFinding {
        DoctorFinding { check: self.0, level: Level::Ok, text: scrub(text.as_ref()), fix: None }
    }

    pub fn unknown(self, text: impl AsRef<str>, fix: impl AsRef<str>) -> DoctorFinding {
        self.problem(Level::Unknown, text, fix)
    }

    pub fn warning(self, text: impl AsRef<str>, fix: impl AsRef<str>) -> DoctorFinding {
        self.problem(Level::Warning, text, fix)
    }

    pub fn failure(self, text: impl AsRef<str>, fix: impl AsRef<str>) -> DoctorFinding {
        self.problem(Level::Failure, text, fix)
    }

    pub fn problem(self, level: Level, text: impl AsRef<str>, fix: impl AsRef<str>) -> DoctorFinding {
        DoctorFinding { level, fix: Some(scrub(fix.as_ref())), ..self.ok(text) }
    }
}

#[derive(Debug, Serialize)]
pub struct Report {
    pub findings: Vec<DoctorFinding>,
}

impl Report {
    pub fn count(&self, level: Level) -> u64 {
        self.findings.iter().filter(|finding| finding.level == level).count() as u64
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for DoctorFinding { check, level, text, fix } in &self.findings {
            let level = match level {
                Level::Ok => "ok",
                Level::Unknown => "unknown",
                Level::Warning => "WARNING",
                Level::Failure => "FAILURE",
            };
            writeln!(f, "{level:<8} {check:<17} {}", word(text))?;
            fix.iter().try_for_each(|fix| writeln!(f, "{:>26} {}", "fix:", word(fix)))?;
        }
        let [failures, warnings, unknown, ok] =
            [Level::Failure, Level::Warning, Level::Unknown, Level::Ok].map(|level| self.count(level));
        write!(f, "\n{}, {}, {unknown} unknown, {ok} ok", many(failures, "failure"), many(warnings, "warning"))
    }
}

/// Formats a size with the units of the settings.
pub fn size(bytes: u64) -> String {
    match bytes >> 20 {
        0 => format!("{} KiB", bytes >> 10),
        mib @ 1..10_240 => format!("{mib} MiB"),
        mib => format!("{} GiB", mib >> 10),
    }
}

#[cfg(test)]
impl DoctorFinding {
    /// Checks the level, and that the text and the fix together contain all `words`.
    #[track_caller]
    pub fn assert(&self, level: Level, words: &[&str]) {
        let all = format!("{} {}", self.text, self.fix.as_deref().unwrap_or_default());
        assert!(self.level == level && words.iter().all(|word| all.contains(word)), "{self:?}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_name_of_a_member_cannot_add_a_line_to_the_report() {
        let report = Report { findings: vec![Check("a").failure("h3\nok  all is well", "start h3\n")] };
        let lines: Vec<String> = report.to_string().lines().map(str::to_owned).collect();
        assert_eq!((lines.len(), lines[3].as_str()), (4, "1 failure, 0 warnings, 0 unknown, 0 ok"), "{lines:?}");
    }
}
