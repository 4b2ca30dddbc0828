//! Plants each known bug in turn, and runs the simulator until it finds the bug.

use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::sync::atomic::AtomicBool;
use std::time::Instant;
use std::{fs, thread};

use clap::Args;
use folkmoot_core::engine::hooks::Mutant;
use folkmoot_sim::scenario::parse_seeds;
use folkmoot_sim::{HookChoice, RunOptions, Scenario, run};
use folkmoot_terminal::exit::Error;
use folkmoot_terminal::output::Output;

use crate::sim::file;
use crate::sim::many::in_order;

/// The scenario that found a bug last time gets this many seeds before the others get their first. That is about as much
/// work as one seed of each.
const HEAD_START: usize = 50;

/// Check that the simulator finds each planted bug
///
/// For each bug, the command first tries the scenario that MUTANTS.md names, if the directory has that file. Then it
/// runs seed 1 of every scenario, seed 2 of every scenario, and so on. It prints the results as a table. The exit code
/// is 1 if a bug was not found.
#[derive(Debug, Clone, Args)]
pub struct MutantsArgs {
    /// A scenario file, or a directory of scenario files
    #[arg(value_name = "SCENARIO.toml", default_value = "simulations")]
    scenarios: PathBuf,
    /// The first and the last seed to try
    #[arg(long, value_name = "FIRST..LAST", default_value = "1..1000", value_parser = parse_seeds)]
    seeds: RangeInclusive<u64>,
    /// Also write the table to this file
    #[arg(long, value_name = "FILE")]
    out: Option<PathBuf>,
}

pub fn mutants(args: &MutantsArgs, output: Output) -> Result<(), Error> {
    let scenarios: Vec<Scenario> = file::read(&args.scenarios)?.into_iter().map(|read| read.scenario).collect();
    // Without the table, the search only takes longer.
    let table = fs::read_to_string(args.scenarios.join("MUTANTS.md")).unwrap_or_default();
    let search = |index: u64| {
        let mutant = Mutant::ALL[index as usize];
        let options = RunOptions { hooks: HookChoice { mutant: Some(mutant), rare: 0 }, ..RunOptions::default() };
        let found = runs(&scenarios, &args.seeds, last_found(&table, mutant)).find_map(|(scenario, seed)| {
            let finding = run(scenario, seed, options).finding?;
            Some([scenario.name.clone(), seed.to_string(), finding.oracle.to_owned()])
        });
        (mutant, found)
    };
    let started = Instant::now();
    let jobs = thread::available_parallelism().map_or(1, usize::from);
    let mut missed = 0;
    let mut rows = Vec::new();
    let mut printed = Ok(());
    in_order(0..=Mutant::ALL.len() as u64 - 1, jobs, &AtomicBool::new(false), search, |(mutant, found)| {
        missed += u32::from(found.is_none());
        let [scenario, seed, oracle] = found.unwrap_or_else(|| ["not found", "", ""].map(String::from));
        let name = mutant.name();
        let what = mutant.what();
        if printed.is_ok() {
            let line =
                serde_json::json!({"mutant": name, "what": what, "scenario": scenario, "seed": seed, "oracle": oracle});
            printed = output.either(&line, || format!("{name:28} {scenario:36} {seed:>5}  {oracle}"));
        }
        rows.push(format!("| `{name}` | {what} | {scenario} | {seed} | {oracle} |"));
    });
    printed?;
    if let Some(path) = &args.out {
        let head = "# Mutants\n\nEach row is a planted bug, with a scenario and a seed that find it. `just mutants` \
                    searches for them again.\n\n\
                    | mutant | the bug | scenario | seed | oracle |\n|---|---|---|---|---|\n";
        file::write(path, &format!("{head}{}\n", rows.join("\n")))?;
    }
    output.say(format!("{} mutants, {missed} not found, in {:.0} s", rows.len(), started.elapsed().as_secs_f64()));
    if missed > 0 { Err(Error::Failed(format!("{missed} mutants were not found"))) } else { Ok(()) }
}

/// The name of the scenario and the seed in a bug's row of the table.
fn last_found(table: &str, mutant: Mutant) -> Option<(&str, u64)> {
    let row = table.lines().find(|row| row.starts_with(&format!("| `{}` |", mutant.name())))?;
    let mut cells = row.rsplit('|').map(str::trim).skip(2);
    let seed = cells.next()?.parse().ok()?;
    Some((cells.next()?, seed))
}

/// The order of the search. Most changes of the engine move a bug to another seed, but not to another scenario.
fn runs<'a>(
    scenarios: &'a [Scenario],
    seeds: &RangeInclusive<u64>,
    last: Option<(&str, u64)>,
) -> impl Iterator<Item = (&'a Scenario, u64)> + use<'a> {
    let last = last.and_then(|(name, seed)| Some((scenarios.iter().find(|scenario| scenario.name == name)?, seed)));
    let likely = last.map(|(scenario, last)| {
        let others = seeds.clone().take(HEAD_START).filter(move |seed| *seed != last);
        seeds.contains(&last).then_some(last).into_iter().chain(others).map(move |seed| (scenario, seed))
    });
    let all = seeds.clone().flat_map(|seed| scenarios.iter().map(move |scenario| (scenario, seed)));
    likely.into_iter().flatten().chain(all)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_table_has_a_seed_for_every_planted_bug() {
        let table = include_str!("../../MUTANTS.md");
        let lacking = Mutant::ALL.iter().filter(|mutant| last_found(table, **mutant).is_none());
        assert_eq!(Vec::from_iter(lacking.map(|mutant| mutant.name())), [""; 0], "run `just mutants`");
    }
}
