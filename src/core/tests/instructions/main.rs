//! Counts the instructions of the hot paths, and compares the counts with `baseline.toml`.
//!
//! Unlike a time, a count does not depend on the load of the machine. The test runs its own program again under
//! callgrind, which counts only inside [`counted`]. `just instructions-baseline` writes a new baseline.

mod cases;
mod fixture;

use std::collections::BTreeMap;
use std::io::Write;
use std::path::Path;
use std::process::Command;
use std::{env, fs};

use cases::{CASES, REPEATS};
use serde::{Deserialize, Serialize};

/// A case fails if it needs more than this share of additional instructions.
const GROWTH_PERCENT_MAX: u64 = 5;
const BASELINE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/instructions/baseline.toml");
/// If this variable is `write`, the test replaces the baseline. If it is `print`, the test only prints the counts.
const MODE: &str = "FOLKMOOT_INSTRUCTIONS";

#[derive(Serialize, Deserialize)]
struct Counts {
    /// Only counts of the same build can be compared. See [`build`].
    build: String,
    /// The instructions for one repetition of each case.
    cases: BTreeMap<String, u64>,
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

/// With another compiler, CI leaves the comparison out. So without this test, an upgrade of Rust would turn it off.
#[test]
fn the_baseline_is_for_the_rust_version_of_the_project() {
    let baseline: Counts = toml::from_str(include_str!("baseline.toml")).unwrap();
    let compiler = concat!("rustc ", env!("CARGO_PKG_RUST_VERSION"), ".");
    let is_written = env::var(MODE).is_ok_and(|mode| mode == "write");
    assert!(is_written || baseline.build.contains(compiler), "run `just instructions-baseline` with {compiler}x");
    assert!(
        is_written || baseline.build.ends_with(", checked"),
        "CI compares only the counts of the profile `checked`"
    );
}

#[test]
#[ignore = "the first test runs this one under callgrind"]
fn cases_under_callgrind() {
    CASES.iter().for_each(|(_, case)| case());
}

/// Callgrind counts while this function runs, and writes a profile when it returns. Each case calls it once.
#[inline(never)]
fn counted(run: &mut dyn FnMut()) {
    run();
    // Without this line, the compiler could replace the call with a jump.
    std::hint::black_box(());
}

fn profiles() -> std::path::PathBuf {
    Path::new(env!("CARGO_TARGET_TMPDIR")).join("instructions")
}

fn count() -> Counts {
    let _ = fs::remove_dir_all(profiles());
    fs::create_dir_all(profiles()).unwrap();
    let run = Command::new("valgrind")
        .args(["--tool=callgrind", "--toggle-collect=instructions::counted", "--dump-after=instructions::counted"])
        .args(["--read-inline-info=no", "--callgrind-out-file=case"])
        .arg(env::current_exe().unwrap())
        .args(["--ignored", "--exact", "cases_under_callgrind"])
        .current_dir(profiles())
        .output()
        .unwrap();
    assert!(run.status.success(), "{}{}", String::from_utf8_lossy(&run.stdout), String::from_utf8_lossy(&run.stderr));
    let of_case = |(n, (name, _)): (usize, &(&str, fn()))| {
        let path = profiles().join(name);
        fs::rename(profiles().join(format!("case.{}", n + 1)), &path)
            .expect("callgrind writes a profile for each case");
        let profile = fs::read_to_string(path).unwrap();
        let total: u64 = profile.lines().find_map(|line| line.strip_prefix("totals: ")).unwrap().parse().unwrap();
        assert!(total >= REPEATS as u64, "callgrind counted nothing for {name}");
        (name.to_string(), total / REPEATS as u64)
    };
    Counts { build: build(), cases: CASES.iter().enumerate().map(of_case).collect() }
}

fn failures(baseline: &Counts, now: &Counts) -> Vec<String> {
    let failure = |(name, count): (&String, &u64)| match baseline.cases.get(name) {
        Some(before) if count * 100 <= before * (100 + GROWTH_PERCENT_MAX) => None,
        Some(before) => Some(format!("{name} needs {count} instructions, but the baseline is {before}.")),
        None => Some(format!("{name} has no baseline.")),
    };
    now.cases.iter().filter_map(failure).collect()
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
