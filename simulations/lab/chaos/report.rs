//! The report of a run, as text, JSON or HTML. A report of several runs also shows how their results vary.

use std::path::Path;

use folkmoot_sim::Plan;
use folkmoot_sim::report::{Case, junit};
use folkmoot_sim::story::Story;
use folkmoot_sim::trace::{Entry, What};
use folkmoot_terminal::output::many;
use serde::Serialize;
use serde_json::{Value as Json, json};

use crate::chaos::clients::History;
use crate::chaos::contest_record::ContestMetrics;
use crate::chaos::overruled::Overruled;
use crate::chaos::timeline::{Timeline, entry};
use crate::chaos::verdict::Verdict;
use crate::driver::switch::Statistics;
use crate::percentile_ms;
use crate::sim::page;

const NO_INVARIANT: &str = "there was no invariant to check. To test your data too, add an [[invariant]] to a copy \
                            of the scenario (`--print` shows its text)";

#[derive(Debug, Default, Serialize)]
pub struct ChaosReport {
    pub scenario: String,
    pub seed: u64,
    pub nodes: usize,
    /// A description of the links between the hosts.
    pub links: String,
    pub faults: usize,
    /// The steps that were taken, with their times in ms.
    pub done: Vec<(u64, String)>,
    /// The writes of all clients that the nodes accepted.
    pub writes: u64,
    /// The conflicts that the nodes list at the end.
    pub conflicts: usize,
    /// The writes of the command that lost against concurrent ones. `None` without a command.
    pub overruled: Option<Overruled>,
    /// The number of invariants in the scenario.
    pub invariants: usize,
    /// The next five fields are about the workload of the scenario.
    pub acknowledged: usize,
    pub refused: u64,
    pub unknown: usize,
    pub write_p50_ms: f64,
    pub write_p99_ms: f64,
    /// The time until all nodes had the same data. It is measured from the last fault or the last write.
    pub equal_after_ms: Option<u64>,
    pub memory_mib_max: u64,
    /// The packets between nodes. Packets of clients are not counted. `None` on loopback.
    pub packets: Option<Statistics>,
    pub verdicts: Vec<Verdict>,
    /// Explains one failure. `None` if all checks passed.
    pub story: Option<Story>,
    pub took_us: u64,
    /// The measurements of the contest, if the scenario has one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub contest: Option<ContestMetrics>,
    /// All events, sorted by time. The HTML report shows them.
    #[serde(skip)]
    pub entries: Vec<Entry>,
    /// The number of entries that were not kept.
    #[serde(skip)]
    pub entries_dropped: u64,
    /// The text for `--history`.
    #[serde(skip)]
    pub history: String,
    #[serde(skip)]
    plan: Plan,
}

impl ChaosReport {
    /// The report of a run that has not begun. The run fills in the results.
    pub fn new(plan: &Plan, timeline: &Timeline) -> Self {
        Self {
            scenario: plan.scenario.name.clone(),
            seed: plan.seed,
            nodes: plan.scenario.cluster.nodes,
            links: timeline.network.clone(),
            invariants: plan.scenario.invariants.len(),
            plan: plan.clone(),
            ..Self::default()
        }
    }

    /// Adds the answers that clients got.
    pub fn add_history(&mut self, history: History) {
        self.unknown = history.markers.values().filter(|marker| marker.acknowledged.is_none()).count();
        self.acknowledged = history.markers.len() - self.unknown;
        self.refused = history.refused;
        self.write_p50_ms = percentile_ms(&history.took, 50);
        self.write_p99_ms = percentile_ms(&history.took, 99);
        let (entries, dropped) = history.trace.into_entries();
        self.entries.extend(entries);
        self.entries_dropped = dropped;
    }

    /// Adds the findings, and sorts all entries by time.
    pub fn close(&mut self, verdicts: Vec<Verdict>, end_us: u64) {
        self.faults = self.entries.iter().filter(|entry| entry.what == What::Fault).count();
        for Verdict { oracle, wrong, .. } in &verdicts {
            let findings = wrong.iter().map(|wrong| entry(end_us, 0, What::Finding, format!("{oracle}: {wrong}")));
            self.entries.extend(findings);
        }
        self.entries.push(entry(end_us, 0, What::Event, "the run is over, and all nodes were checked"));
        self.entries.sort_by_key(|entry| entry.at_us);
        self.verdicts = verdicts;
        self.took_us = end_us;
    }

    pub fn wrong(&self) -> impl Iterator<Item = &Verdict> {
        self.verdicts.iter().filter(|verdict| !verdict.wrong.is_empty())
    }

    pub fn has_failed(&self) -> bool {
        self.wrong().next().is_some()
    }

    pub fn page(&self) -> String {
        page(&self.page_data())
    }

    /// The data for the HTML report, in the simulator's format. The extra field `lab` holds the lab's own results.
    fn page_data(&self) -> Json {
        let mut lab = json!(self);
        let plan = &self.plan;
        lab["checks"] = lab["verdicts"].take();
        lab["notes"] = json!(self.notes());
        json!({
            "scenario": self.scenario,
            "about": plan.scenario.about,
            "seed": self.seed,
            "finding": null,
            "story": lab["story"].take(),
            "took_us": self.took_us,
            "converged_us": self.equal_after_ms.map(|ms| ms * 1_000),
            "tally": {"faults": self.faults},
            "drawn": plan.drawn,
            "plan_toml": plan.scenario.to_toml(),
            "nodes": self.entries.iter().map(|entry| entry.node + 1).fold(self.nodes, usize::max),
            "entries": self.entries,
            "entries_dropped": self.entries_dropped,
            "lab": lab,
        })
    }

    /// Summarizes this run in one line.
    pub fn line(&self, number: u64) -> String {
        let wrong: Vec<_> = self.wrong().map(|verdict| verdict.oracle.as_str()).collect();
        let verdict = if wrong.is_empty() { "ok".to_owned() } else { format!("FAILED: {}", wrong.join(", ")) };
        let figures = self.contest.iter().map(ContestMetrics::text).chain(self.overruled.iter().map(Overruled::text));
        let figures: String = figures.map(|text| format!(": {text}")).collect();
        format!("repeat {number:>3}, seed {:>3}: {verdict}{figures}", self.seed)
    }

    /// The figures, a line for each check, and the story of a failure.
    pub fn text(&self) -> String {
        let mut lines = self.figures();
        for Verdict { oracle, checked, wrong, .. } in &self.verdicts {
            let result = match (wrong.is_empty(), checked) {
                (false, _) => "FAILED",
                (true, 0) => "unused",
                (true, _) => "ok",
            };
            lines.push(format!("  {result:6}  {oracle} ({checked} checked)"));
            lines.extend(wrong.iter().flat_map(|text| text.lines()).map(|line| format!("            {line}")));
        }
        lines.extend(self.notes());
        lines.extend(self.story.iter().map(|story| format!("\n{story}")));
        lines.join("\n")
    }

    fn notes(&self) -> Vec<String> {
        self.overruled.iter().flat_map(|overruled| notes(overruled, self.invariants)).collect()
    }

    fn figures(&self) -> Vec<String> {
        let equal = match self.equal_after_ms {
            Some(ms) => format!("all nodes equal after {ms} ms"),
            None => "not all nodes became equal".to_owned(),
        };
        let Self { scenario, acknowledged, refused, unknown, write_p50_ms, write_p99_ms, memory_mib_max, .. } = self;
        let counts = [(self.nodes as u64, "node"), (self.faults as u64, "fault"), (self.writes, "write")];
        let mut lines = vec![format!("{scenario}: {}; {equal}", counts.map(|(n, noun)| many(n, noun)).join(", "))];
        if acknowledged + unknown > 0 || *refused > 0 {
            lines.push(format!(
                "workload: {acknowledged} acknowledged ({write_p50_ms:.1} / {write_p99_ms:.1} ms p50 / p99), {refused} \
                 refused, {unknown} unknown; a node used at most {memory_mib_max} MiB of memory"
            ));
        } else if self.conflicts > 0 && !self.has_failed() {
            let conflicts = many(self.conflicts as u64, "conflict");
            lines.push(format!(
                "the nodes list {conflicts}. To forbid conflicts, add [[expect]] oracle = \"no-conflicts\""
            ));
        }
        lines.extend(self.packets.iter().map(|Statistics { passed, cut, lost, overflowed, .. }| {
            format!("packets between nodes: {passed} passed, {cut} cut off, {lost} lost, {overflowed} dropped by a full link")
        }));
        lines.extend(self.contest.iter().map(ContestMetrics::text));
        lines
    }
}

/// What the checks leave open about the user's command. Without these lines, a pass would promise too much.
fn notes(overruled: &Overruled, invariants: usize) -> Vec<String> {
    let mut notes = vec![overruled.text()];
    if invariants == 0 {
        notes.push(NO_INVARIANT.to_owned());
    }
    notes
}

/// True if the report at this path is a page, and not JSON.
pub fn is_page(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension.eq_ignore_ascii_case("html"))
}

/// The results of all runs of a scenario.
#[derive(Debug, Serialize)]
pub struct Series {
    pub scenario: String,
    pub failed: usize,
    pub spread: Vec<Spread>,
    pub repeats: Vec<ChaosReport>,
}

/// The minimum, median and maximum of one measurement. Runs without this measurement are ignored.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct Spread {
    pub figure: &'static str,
    pub count: usize,
    pub min_ms: f64,
    pub p50_ms: f64,
    pub max_ms: f64,
}

type Metric = (&'static str, fn(&ContestMetrics) -> Option<f64>);

const FIGURES: [Metric; 3] = [
    ("told before the lease's end", |figures| figures.warned_before_end_ms),
    ("from the fault to the takeover", |figures| figures.hurt_to_takeover_ms),
    ("from the lease's end to the takeover", |figures| figures.end_to_takeover_ms),
];

impl Series {
    pub fn of(scenario: &str, repeats: Vec<ChaosReport>) -> Self {
        let failed = repeats.iter().filter(|report| report.has_failed()).count();
        let all_ms =
            |of: fn(&ContestMetrics) -> _| repeats.iter().filter_map(|report| of(report.contest.as_ref()?)).collect();
        let spread = FIGURES.into_iter().filter_map(|(name, of)| Spread::of(name, all_ms(of))).collect();
        Self { scenario: scenario.to_owned(), failed, spread, repeats }
    }

    /// Each run is a test case.
    pub fn junit(&self) -> String {
        let case = |report: &ChaosReport| Case {
            scenario: report.scenario.clone(),
            seeds: report.seed.to_string(),
            seconds: report.took_us as f64 / 1e6,
            failures: Vec::from_iter(report.story.clone().map(|story| (report.seed, story))),
        };
        junit(&Vec::from_iter(self.repeats.iter().map(case)))
    }

    pub fn text(&self) -> String {
        let mut text = format!("{}: {} repeats, {} failed", self.scenario, self.repeats.len(), self.failed);
        for Spread { figure, count, min_ms, p50_ms, max_ms } in &self.spread {
            text += &format!(
                "\n  {figure:38} min {min_ms:>8.1} ms, p50 {p50_ms:>8.1} ms, max {max_ms:>8.1} ms, of {count}"
            );
        }
        if let Some(first) = self.repeats.first().filter(|report| report.overruled.is_some()) {
            let overruled = Overruled::sum(self.repeats.iter().filter_map(|report| report.overruled.as_ref()));
            text += &format!("\n{}", notes(&overruled, first.invariants).join("\n"));
        }
        text
    }
}

impl Spread {
    fn of(figure: &'static str, mut all_ms: Vec<f64>) -> Option<Self> {
        all_ms.sort_by(f64::total_cmp);
        let min_ms = *all_ms.first()?;
        let max_ms = *all_ms.last()?;
        Some(Self { figure, count: all_ms.len(), min_ms, p50_ms: all_ms[all_ms.len() / 2], max_ms })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report() -> ChaosReport {
        ChaosReport {
            scenario: "x".into(),
            seed: 1,
            nodes: 2,
            acknowledged: 1,
            verdicts: vec![Verdict::new("nothing is lost", 3, vec!["it <b>is</b>".into()])],
            took_us: 5_000,
            entries: vec![entry(5_000, 2, What::Stop, "killed")],
            ..ChaosReport::default()
        }
    }

    #[test]
    fn the_page_has_the_checks_and_the_json_has_no_steps() {
        assert!(is_page(Path::new("run.HTML")) && !is_page(Path::new("run.json")));
        let page = report().page();
        assert!(page.starts_with("<!doctype html>") && page.contains("nothing is lost"));
        assert!(!page.contains("<b>is"), "the text of a finding is escaped");
        let json = json!(report());
        assert_eq!((&json["acknowledged"], &json["entries"]), (&json!(1), &Json::Null));
    }

    #[test]
    fn each_form_of_the_report_says_what_a_pass_leaves_open() {
        let run = |invariants| {
            let overruled = Some(Overruled { writes: 2, ..Overruled::default() });
            ChaosReport { overruled, invariants, ..ChaosReport::default() }
        };
        for text in [run(0).text(), run(0).page(), Series::of("x", vec![run(0)]).text()] {
            assert!(text.contains("2 writes of the command were overruled") && text.contains("no invariant"), "{text}");
        }
        let series = Series::of("x", vec![run(1), run(1)]).text();
        assert!(series.contains("4 writes of the command") && !series.contains("invariant"), "{series}");
        assert!(!ChaosReport::default().text().contains("invariant"), "the workload has its own checks");
    }

    #[test]
    fn the_page_has_a_lane_for_a_node_that_joined() {
        let data = report().page_data();
        assert_eq!((&data["nodes"], &data["took_us"]), (&json!(3), &json!(5_000)));
    }

    #[test]
    fn a_spread_has_the_minimum_the_median_and_the_maximum() {
        let spread = Spread::of("x", vec![3.0, -1.0, 2.0]).unwrap();
        assert_eq!((spread.count, spread.min_ms, spread.p50_ms, spread.max_ms), (3, -1.0, 2.0, 3.0));
        assert_eq!(Spread::of("x", Vec::new()), None);
    }
}
