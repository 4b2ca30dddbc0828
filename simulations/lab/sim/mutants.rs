//! Plants each known bug in turn, and runs the simulator until it finds the bug.

use std::path::PathBuf;
use std::time::Instant;

use clap::Args;
use folkmoot_core::engine::hooks::Mutant;
use folkmoot_sim::scenario::parse_seeds;
use folkmoot_sim::{HookChoice, RunOptions, run};
use folkmoot_terminal::exit::Error;
use folkmoot_terminal::output::Output;

use crate::sim::file;

/// Check that the simulator finds each planted bug
///
/// For each bug, the command runs seed 1 of every scenario, then seed 2 of every scenario, and so on. It prints the
/// results as a table. The exit code is 1 if a bug was not found.
#[derive(Debug, Clone, Args)]
pub struct MutantsArgs {
    /// A scenario file, or a directory of scenario files
    #[arg(value_name = "SCENARIO.toml", default_value = "simulations")]
    scenarios: PathBuf,
    /// The first and the last seed to try
    #[arg(long, value_name = "FIRST..LAST", default_value = "1..1000", value_parser = parse_seeds)]
    seeds: std::ops::RangeInclusive<u64>,
    /// Also write the table to this file
    #[arg(long, value_name = "FILE")]
    out: Option<PathBuf>,
}

pub fn mutants(args: &MutantsArgs, output: Output) -> Result<(), Error> {
    let scenarios = file::read(&args.scenarios)?;
    let started = Instant::now();
    let (mut missed, mut rows) = (0, Vec::new());
    for mutant in Mutant::ALL.iter().copied() {
        let options = RunOptions { hooks: HookChoice { mutant: Some(mutant), rare: 0 }, ..RunOptions::default() };
        let found = args.seeds.clone().find_map(|seed| {
            let find =
                |read: &file::Read| Some((read.scenario.name.clone(), run(&read.scenario, seed, options).finding?));
            scenarios.iter().find_map(find).map(|(scenario, finding)| (seed, scenario, finding))
        });
        missed += u32::from(found.is_none());
        let row = match &found {
            Some((seed, scenario, finding)) => [scenario.clone(), seed.to_string(), finding.oracle.to_owned()],
            None => ["not found".to_owned(), String::new(), String::new()],
        };
        let line = serde_json::json!({"mutant": mutant.name(), "what": mutant.what(), "scenario": row[0], "seed": row[1], "oracle": row[2]});
        output.either(&line, || format!("{:26} {:36} {:>5}  {}", mutant.name(), row[0], row[1], row[2]))?;
        rows.push(format!("| `{}` | {} | {} | {} | {} |", mutant.name(), mutant.what(), row[0], row[1], row[2]));
    }
    if let Some(path) = &args.out {
        let head = "# Mutants\n\nEach row is a planted bug, with a scenario and a seed that find it. `just mutants` \
                    searches for them again.\n\n\
                    | mutant | the bug | scenario | seed | oracle |\n|---|---|---|---|---|\n";
        file::write(path, &format!("{head}{}\n", rows.join("\n")))?;
    }
    output.say(format!("{} mutants, {missed} not found, in {:.0} s", rows.len(), started.elapsed().as_secs_f64()));
    if missed > 0 { Err(Error::Failed(format!("{missed} mutants were not found"))) } else { Ok(()) }
}
