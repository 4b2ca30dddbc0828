//! Counts the instructions and the allocations of `cases`, and compares the counts with `baseline.toml`. The core and
//! the server share this file. Each has its own cases and baseline.
//!
//! Unlike a time, a count does not depend on the load of the machine. The test runs its own program again under
//! callgrind, with stopped clocks. It counts what all threads do during [`counted`]. So a case must not wait for a
//! timer. `just instructions-baseline` writes new baselines.

use std::collections::BTreeMap;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs};

use serde::{Deserialize, Serialize};

use crate::cases::{CASES, REPEATS, ROUNDS};

/// A case fails if it needs more than this share of additional instructions or allocations.
const GROWTH_PERCENT_MAX: f64 = 5.0;
const BASELINE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/instructions/baseline.toml");
/// If this variable is `write`, the test replaces the baseline. If it is `print`, the test only prints the counts.
const MODE: &str = "FOLKMOOT_INSTRUCTIONS";
const ALLOCATORS: [&str; 4] = ["malloc", "calloc", "realloc", "posix_memalign"];

#[derive(Serialize, Deserialize)]
struct Counts {
    /// Only counts of the same build can be compared. See [`build`].
    build: String,
    /// The instructions for one repetition of each case.
    instructions: BTreeMap<String, f64>,
    /// The same for the calls of [`ALLOCATORS`].
    allocations: BTreeMap<String, f64>,
}

#[test]
#[ignore = "needs valgrind, and the profile, compiler and C library of the baseline"]
fn no_hot_path_needs_more_instructions_than_its_baseline() {
    let mode = env::var(MODE).unwrap_or_default();
    assert!(["", "write", "print"].contains(&mode.as_str()), "{MODE} is `{mode}`: use `write` or `print`");
    assert!(output_of("valgrind", "--version").is_some(), "this test needs valgrind");
    if !mode.is_empty() {
        let text = toml::to_string(&count()).unwrap();
        if mode == "write" {
            fs::write(BASELINE, format!("# Written by `just instructions-baseline`.\n{text}")).unwrap();
        }
        return say(&text);
    }
    let baseline: Counts = toml::from_str(&fs::read_to_string(BASELINE).unwrap()).unwrap();
    assert_eq!(baseline.build, build(), "the baseline is for another build, so the counts cannot be compared");
    let failures = failures(&baseline, &count());
    assert!(
        failures.is_empty(),
        "{}\nSee the profiles in {}. If the change is intended, run `just instructions-baseline`.",
        failures.join("\n"),
        profiles().display()
    );
}

/// With another compiler, the comparison is left out. So without this test, an upgrade of Rust would turn it off.
#[test]
fn the_baseline_is_for_the_rust_version_of_the_project() {
    let baseline: Counts = toml::from_str(&fs::read_to_string(BASELINE).unwrap()).unwrap();
    let compiler = concat!("rustc ", env!("CARGO_PKG_RUST_VERSION"), ".");
    let is_written = env::var(MODE).is_ok_and(|mode| mode == "write");
    assert!(is_written || baseline.build.contains(compiler), "run `just instructions-baseline` with {compiler}x");
    assert!(
        is_written || baseline.build.ends_with(", checked"),
        "`just deep` compares only the counts of the profile `checked`"
    );
}

#[test]
#[ignore = "the first test runs this one under callgrind"]
fn cases_under_callgrind() {
    CASES.iter().for_each(|(_, case)| case());
}

/// Callgrind writes a profile before and after this function. Each case calls it [`ROUNDS`] times.
#[inline(never)]
pub fn counted(run: &mut dyn FnMut()) {
    run();
    // Without this line, the compiler could replace the call with a jump.
    std::hint::black_box(());
}

fn profiles() -> PathBuf {
    Path::new(env!("CARGO_TARGET_TMPDIR")).join("instructions").join(env!("CARGO_PKG_NAME"))
}

/// Runs another test of this program under callgrind. Returns the file of the profile for each call of [`counted`].
pub fn run_under_callgrind(test: &str) -> Vec<PathBuf> {
    let folder = profiles().join(test.replace("::", "-"));
    let _ = fs::remove_dir_all(&folder);
    fs::create_dir_all(&folder).unwrap();
    fs::write(folder.join("clock.c"), include_str!("stopped_clock.c")).unwrap();
    run(Command::new("cc").args(["-shared", "-fPIC", "-o", "clock.so", "clock.c"]).current_dir(&folder));
    run(Command::new("timeout")
        .args(["--verbose", "900", "env", "LD_PRELOAD=./clock.so", "valgrind", "--tool=callgrind"])
        .args(["--dump-before=instructions::counts::counted", "--dump-after=instructions::counts::counted"])
        .args(["--read-inline-info=no", "--compress-strings=no", "--callgrind-out-file=dump"])
        .arg(env::current_exe().unwrap())
        .args(["--ignored", "--exact", test])
        .current_dir(&folder));
    (1..).map(|call| folder.join(format!("dump.{}", 2 * call))).take_while(|path| path.exists()).collect()
}

fn count() -> Counts {
    let dumps = run_under_callgrind("counts::cases_under_callgrind");
    assert_eq!(dumps.len(), CASES.len() * ROUNDS, "a profile for each round");
    let mut counts = Counts { build: build(), instructions: BTreeMap::new(), allocations: BTreeMap::new() };
    for (case, (name, _)) in CASES.iter().enumerate() {
        let read = |round: usize| {
            let dump = &dumps[case * ROUNDS + round];
            let path = dump.with_file_name(format!("{name}.{round}"));
            fs::rename(dump, &path).unwrap();
            fs::read_to_string(path).unwrap()
        };
        let rounds: Vec<_> = (0..ROUNDS).map(read).collect();
        let median = |count: fn(&str) -> u64| {
            let mut counts: Vec<_> = rounds.iter().map(|profile| count(profile)).collect();
            counts.sort_unstable();
            counts[ROUNDS / 2] as f64 / REPEATS as f64
        };
        assert!(median(instructions) >= 1.0, "callgrind counted nothing for {name}");
        counts.instructions.insert(name.to_string(), median(instructions).round());
        counts.allocations.insert(name.to_string(), median(allocations));
    }
    assert!(counts.allocations.values().any(|count| *count > 0.0), "callgrind saw no call of {ALLOCATORS:?}");
    counts
}

fn run(command: &mut Command) {
    let run = command.output().unwrap();
    assert!(run.status.success(), "{}{}", String::from_utf8_lossy(&run.stdout), String::from_utf8_lossy(&run.stderr));
}

/// The number of instructions in a profile.
pub fn instructions(profile: &str) -> u64 {
    profile.lines().find_map(|line| line.strip_prefix("totals: ")).unwrap().parse().unwrap()
}

/// A profile names each called function in a line `cfn=NAME`. The next line is `calls=COUNT POSITION`.
fn allocations(profile: &str) -> u64 {
    let calls = profile.split("\ncfn=").filter_map(|call| call.split_once("\ncalls="));
    let calls = calls.filter(|(function, _)| ALLOCATORS.contains(function));
    calls.map(|(_, rest)| rest.split(' ').next().unwrap().parse::<u64>().unwrap()).sum()
}

fn failures(baseline: &Counts, now: &Counts) -> Vec<String> {
    let mut failures = Vec::new();
    for (unit, baseline, now) in [
        ("instructions", &baseline.instructions, &now.instructions),
        ("allocations", &baseline.allocations, &now.allocations),
    ] {
        failures.extend(now.iter().filter_map(|(name, count)| match baseline.get(name) {
            Some(before) if count * 100.0 <= before * (100.0 + GROWTH_PERCENT_MAX) => None,
            Some(before) => Some(format!("{name} needs {count} {unit}, but the baseline is {before}.")),
            None => Some(format!("{name} has no baseline of {unit}.")),
        }));
    }
    failures
}

/// Describes everything but the code that changes the counts. The C library provides `malloc` and `memcpy`.
fn build() -> String {
    let compiler = output_of("rustc", "--version").unwrap_or_default();
    let libc = output_of("getconf", "GNU_LIBC_VERSION").unwrap_or_default();
    // This program is in `<profile>/deps`.
    let program = env::current_exe().unwrap();
    let profile = program.ancestors().nth(2).and_then(Path::file_name).unwrap().display();
    format!("{}, {compiler}, {libc}, {profile}", env::consts::ARCH)
}

fn output_of(program: &str, argument: &str) -> Option<String> {
    let output = Command::new(program).arg(argument).output().ok().filter(|output| output.status.success())?;
    Some(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

/// Prints a line even if the test passes. The test harness would hide the output of `eprintln!`.
fn say(text: &str) {
    let _ = writeln!(std::io::stderr(), "{text}");
}
