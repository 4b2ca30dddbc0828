//! JUnit XML, which CI systems read.

use std::fmt::Write as _;

use crate::story::Story;

/// A scenario and the seeds that it ran with.
#[derive(Clone, Debug)]
pub struct Case {
    /// The name of the scenario.
    pub scenario: String,
    /// The seeds that ran, as text.
    pub seeds: String,
    /// The real time that the runs took.
    pub seconds: f64,
    /// For each failure: the seed and the story.
    pub failures: Vec<(u64, Story)>,
}

/// Formats results as JUnit XML, which CI systems can show.
pub fn junit(cases: &[Case]) -> String {
    let failures: usize = cases.iter().filter(|case| !case.failures.is_empty()).count();
    let mut xml = String::from("<?xml version=\"1.0\" encoding=\"UTF-8\"?>\n");
    // Writing to a string does not fail.
    let _ = writeln!(xml, "<testsuite name=\"simulations\" tests=\"{}\" failures=\"{failures}\">", cases.len());
    for case in cases {
        let name = escape(&case.scenario);
        let seeds = escape(&case.seeds);
        let _ = writeln!(xml, "  <testcase classname=\"{name}\" name=\"seeds {seeds}\" time=\"{:.3}\">", case.seconds);
        for (seed, story) in &case.failures {
            let found = escape(&story.text);
            let story = escape(&story.to_string());
            let _ = writeln!(xml, "    <failure message=\"seed {seed}: {found}\">{story}</failure>");
        }
        xml.push_str("  </testcase>\n");
    }
    xml.push_str("</testsuite>\n");
    xml
}

/// Escapes text for an attribute or an element. Drops control characters, because XML cannot represent them.
fn escape(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for c in text.chars().filter(|c| !c.is_control() || *c == '\n' || *c == '\t') {
        match c {
            '&' => escaped.push_str("&amp;"),
            '<' => escaped.push_str("&lt;"),
            '>' => escaped.push_str("&gt;"),
            '"' => escaped.push_str("&quot;"),
            c => escaped.push(c),
        }
    }
    escaped
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failures_are_reported_and_escaped() {
        let text = "state: a < b & \"c\"\u{1}".to_owned();
        let repeat = Some("folkmoot sim replay x --seed 7".to_owned());
        let failure = (7, Story { text, repeat, ..Story::default() });
        let case = Case { scenario: "x".into(), seeds: "1..9".into(), seconds: 1.5, failures: vec![failure] };
        let xml = junit(&[case]);
        assert!(xml.contains("tests=\"1\" failures=\"1\""));
        assert!(xml.contains("seed 7: state: a &lt; b &amp; &quot;c&quot;\">"));
        assert!(xml.contains("folkmoot sim replay x --seed 7</failure>"));
    }
}
