//! A test that cannot run everywhere has `#[ignore = "needs …"]`. CI runs it, unless `.ci/skips.txt` lists it.

use crate::harness::files::project_texts;

/// The name of each test, and its attributes.
fn tests() -> Vec<(String, String)> {
    let mut tests = Vec::new();
    for (_, text) in project_texts().iter().filter(|(path, _)| path.ends_with(".rs")) {
        let mut attributes = String::new();
        for line in text.lines().map(str::trim) {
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
    }
    assert!(tests.len() > 500, "found only {} tests", tests.len());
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
