//! The page of a trial.

use folkmoot_terminal::exit::Error;

use super::command::RETENTIONS;
use super::fault::{name, names};
use super::journal::Verdict;
use super::round::Trial;
use super::samples::{DATA, DISK, DISK_KINDS, MEMORY, PROCESSOR, Sample, Samples, TRAFFIC, TrialMeasure};
use crate::page::Page;
use crate::plot::{Axis, Lines, short};

/// A measure is level if its last third is at most this many times its middle third.
const GROWTH_MAX: f64 = 1.1;
/// The number of samples that each third needs.
const SAMPLES_MIN: usize = 4;

/// `state` completes the sentence "The trial …".
pub fn write(trial: &Trial, state: &str) -> Result<Page, Error> {
    let Trial { args, journal, samples, .. } = trial;
    let roles = trial.fleet.roles;
    let verdicts = journal.verdicts();
    let mut page = Page::new(&args.out, "trial", &format!("A trial of {} real nodes", args.nodes))?;
    let build = |profile| format!("the profile `{profile}` of Folkmoot {}", env!("CARGO_PKG_VERSION"));
    let build = trial.profile.map_or_else(|| "the program of `--program`".to_owned(), build);
    let minutes = journal.minutes();
    page.paragraph(&format!("`folkmoot-bench trial` wrote this page after {minutes:.1} minutes, with {build}."));
    let off = name(roles.off());
    let private = names(&roles.behind_nat());
    let thin = name(roles.thin());
    page.list(&[
        format!("The trial {state}."),
        format!("Off: {off}. Behind NAT: {private}. On a link of 1 Mbit/s: {thin}."),
        format!(
            "Rounds: {} of {} s. Events of the trace: {} per second.",
            args.rounds,
            args.round().as_secs(),
            args.rate
        ),
        format!("Ephemeral: {} hosts.", roles.ephemeral().len()),
        format!("Retentions: `{}`. All other settings are the defaults.", RETENTIONS.join(" ")),
        trial.machine.borrow().summary(),
    ]);
    page.lines("machine", &trial.machine.borrow().plot())?;
    page.heading("Checks");
    page.table(&["result", "claim", "found right", "violations"], &verdicts.iter().map(check).collect::<Vec<_>>());
    page.list(&verdicts.into_iter().flat_map(|verdict| verdict.examples).collect::<Vec<_>>());
    page.heading("Events");
    let counts: Vec<_> = journal.counts().into_iter().map(|(what, count)| vec![what, count.to_string()]).collect();
    page.table(&["event", "count"], &counts);
    page.heading("Costs of a node");
    page.paragraph(
        "A measure is level if the median of its last third is at most 10 % above that of its middle third. The trace \
         adds documents until it repeats. Idle nodes get no writes from the trial, but VMs and checks go on.",
    );
    let measures = [MEMORY, DISK, TRAFFIC, PROCESSOR, DATA];
    let plots = measures.map(|measure| plot(samples, measure));
    let rows = measures
        .iter()
        .zip(&plots)
        .flat_map(|(measure, plot)| plot.series.iter().map(|(nodes, points)| growth(*measure, nodes, points)));
    page.table(&["measure", "node", "middle third", "last third", "result"], &rows.collect::<Vec<_>>());
    for (measure, plot) in measures.iter().zip(&plots) {
        page.lines(measure.id, plot)?;
    }
    write_disk_kinds(&mut page, samples)?;
    page.save()?;
    Ok(page)
}

fn write_disk_kinds(page: &mut Page, samples: &Samples) -> Result<(), Error> {
    page.heading("Disk space by kind of file");
    let mut series = Vec::new();
    let mut rows = Vec::new();
    for kind in DISK_KINDS {
        let medians = points(&samples.of(kind), &median_of_all);
        rows.push(growth(kind, "median", &medians));
        series.push((kind.title.to_owned(), medians));
    }
    page.table(&["files", "node", "middle third", "last third", "result"], &rows);
    let title = "Disk space by kind of file, median";
    page.lines("disk-kinds", &Lines { title, x: Axis::Linear("minutes"), y: Axis::Linear(DISK.unit), series })
}

fn check(verdict: &Verdict) -> Vec<String> {
    let Verdict { claim, checked, unit, violations, .. } = verdict;
    let result = match verdict.held() {
        true => "held",
        false if *violations > 0 => "VIOLATED",
        false => "NOT CHECKED",
    };
    vec![result.to_owned(), (*claim).to_owned(), format!("{checked} {unit}"), violations.to_string()]
}

fn plot(samples: &Samples, measure: TrialMeasure) -> Lines<'static> {
    let taken = samples.of(measure);
    let line = |name: &str, value: &dyn Fn(&Sample) -> Option<f64>| (name.to_owned(), points(&taken, value));
    let steady = |it: &Sample| median(it.hosts.iter().filter(|(host, _)| samples.is_steady(**host)).map(|it| *it.1));
    let series = vec![
        line("highest", &|sample| sample.hosts.values().copied().reduce(f64::max)),
        line("median", &median_of_all),
        line("median, never restarted", &steady),
    ];
    Lines { title: measure.title, x: Axis::Linear("minutes"), y: Axis::Linear(measure.unit), series }
}

fn points(taken: &[Sample], value: &dyn Fn(&Sample) -> Option<f64>) -> Vec<(f64, f64)> {
    taken.iter().filter_map(|sample| Some((sample.minute, value(sample)?))).collect()
}

fn median_of_all(sample: &Sample) -> Option<f64> {
    median(sample.hosts.values().copied())
}

fn growth(measure: TrialMeasure, nodes: &str, points: &[(f64, f64)]) -> Vec<String> {
    let third = |index: usize| &points[points.len() * index / 3..points.len() * (index + 1) / 3];
    let [middle, last] = [1, 2].map(|index| median(third(index).iter().map(|(_, value)| *value)));
    let result = match middle.zip(last).filter(|_| points.len() >= 3 * SAMPLES_MIN) {
        Some((middle, last)) if last <= middle * GROWTH_MAX => "level",
        Some(_) => "grows",
        None => "too few samples",
    };
    let shown = |value: Option<f64>| value.map_or("-".to_owned(), |value| format!("{} {}", short(value), measure.unit));
    vec![measure.title.to_owned(), nodes.to_owned(), shown(middle), shown(last), result.to_owned()]
}

fn median(values: impl Iterator<Item = f64>) -> Option<f64> {
    let mut values: Vec<f64> = values.collect();
    values.sort_by(f64::total_cmp);
    values.get(values.len() / 2).copied()
}
