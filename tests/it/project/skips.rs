//! A test that cannot run everywhere has `#[ignore = "needs …"]`. `.ci/run` or `.ci/deep` runs it, unless
//! `.ci/skips.txt` lists it.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use crate::harness::files::project_texts;

/// The name of each test of the project, and its attributes.
fn tests() -> Vec<(String, String)> {
    let mut tests = Vec::new();
    for (_, text) in project_texts().iter().filter(|(path, _)| path.ends_with(".rs")) {
        tests.extend(tests_in(text));
    }
    assert!(tests.len() > 500, "found only {} tests", tests.len());
    tests
}

/// The name of each test in a file, and its attributes.
pub(super) fn tests_in(source: &str) -> Vec<(String, String)> {
    let mut tests = Vec::new();
    let mut attributes = String::new();
    for line in source.lines().map(str::trim) {
        if line.starts_with("#[") {
            attributes += line;
            continue;
        }
        let attributes = std::mem::take(&mut attributes);
        if let Some((_, rest)) = line.split_once("fn ")
            && (attributes.contains("#[test]") || attributes.contains("#[tokio::test"))
        {
            tests.push((rest.split('(').next().unwrap().to_owned(), attributes));
        }
    }
    tests
}

fn listed() -> impl Iterator<Item = &'static str> {
    include_str!("../../../.ci/skips.txt").lines().filter(|line| line.starts_with(char::is_alphabetic))
}

#[test]
fn each_listed_skip_names_one_ignored_test() {
    let tests = tests();
    for entry in listed() {
        // `--skip` leaves out each test whose path contains the entry.
        let matches = |name: &str| entry.rsplit_once("::").map_or(name.contains(entry), |(_, last)| name == last);
        let found: Vec<_> = tests.iter().filter(|(name, _)| matches(name)).collect();
        assert!(found.len() == 1 && found[0].1.contains("#[ignore"), "`{entry}` in .ci/skips.txt matches {found:?}");
    }
}

#[test]
fn each_ignored_test_says_why_and_is_listed_if_it_needs_root() {
    for (name, attributes) in tests() {
        assert!(!attributes.contains("#[ignore]"), "say why `{name}` is ignored");
        let is_listed = listed().any(|entry| entry == name);
        assert!(is_listed || !attributes.contains("needs root"), "add `{name}` to .ci/skips.txt");
    }
}

/// `.ci/deep` finds the folders of `tests/it` by itself, but it has to name each other program of tests.
#[test]
fn the_deep_tests_include_each_program_that_has_ignored_tests() {
    let deep = include_str!("../../../.ci/deep");
    let mut programs = BTreeSet::new();
    for (path, text) in project_texts().iter().filter(|(path, _)| path.ends_with(".rs")) {
        let Some((package, rest)) = path.split_once("/tests/") else { continue };
        let is_package = Path::new(env!("CARGO_MANIFEST_DIR")).join(package).join("Cargo.toml").exists();
        let is_listed = |name: &str| listed().any(|entry| name.contains(entry));
        if is_package && tests_in(text).iter().any(|(name, it)| it.contains("#[ignore") && !is_listed(name)) {
            programs.extend(rest.split(['/', '.']).next().map(str::to_owned));
        }
    }
    assert!(programs.contains("scenarios"), "found only {programs:?}");
    for program in programs {
        assert!(deep.contains(&format!("--test {program}")), "add `--test {program}` to an area of .ci/deep");
    }
}

#[test]
fn ci_runs_no_test_that_measures_time() {
    let list = include_str!("../../../.ci/steps").split_once("TESTS_WITH_TOOLS=(").unwrap().1;
    for module in list.split_once(')').unwrap().0.split_whitespace() {
        let file = format!("tests/it/{}.rs", module.trim_end_matches("::").replace("::", "/"));
        let text = fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join(&file)).unwrap();
        assert!(!text.contains("deep timed"), "CI runs the ignored tests of {file}: move the timed one elsewhere");
    }
}

#[test]
fn ci_runs_the_two_commands_of_the_readme_as_they_are_written() {
    let block = include_str!("../../../README.md").split("```").nth(1).unwrap();
    let commands = Vec::from_iter(block.lines().skip(1).filter_map(|line| line.split(" #").next()).map(str::trim));
    assert_eq!(commands.len(), 2, "{block}");
    for command in commands {
        let is_run = include_str!("../../../.ci/run").contains(&format!(" {command}\n"));
        assert!(is_run, ".ci/run lacks `{command}`");
    }
}

#[test]
fn no_test_reports_a_skip_and_then_passes() {
    for (path, text) in project_texts() {
        let signs: &[&str] = match path.rsplit('.').next() {
            Some("rs") if path != file!() => &["println!(\"skip", "return eprintln!", "b\"skipped"],
            Some("py") => &["pytest.skip", "mark.skip", "importorskip"],
            Some("mjs") => &[".skip(", "skip:"],
            _ => continue,
        };
        let text = text.to_lowercase();
        let sign = signs.iter().find(|sign| text.contains(**sign));
        assert_eq!(sign, None, "{path}: let the test fail, and mark it with #[ignore = \"needs …\"]");
    }
}
