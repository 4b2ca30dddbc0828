//! Each page, heading and source file that the documentation names must exist.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use crate::harness::files::project_texts;

const ROOT: &str = env!("CARGO_MANIFEST_DIR");
/// A path in backticks that begins with one of these folders is a path from the root of the project.
const FOLDERS: [&str; 8] =
    [".ci/", "benches/", "clients/", "examples/", "packaging/", "simulations/", "src/", "tests/"];

/// A page without its blocks of code.
fn prose(page: &str) -> String {
    let mut is_code = false;
    let is_prose = |line: &&str| {
        let is_fence = line.trim_start().starts_with("```");
        is_code ^= is_fence;
        !is_code && !is_fence
    };
    page.split_inclusive('\n').filter(is_prose).collect()
}

/// The anchors that GitHub and mdBook give to the headings.
fn anchors(page: &str) -> BTreeSet<String> {
    let mut anchors = BTreeSet::new();
    for heading in prose(page).lines().filter(|line| line.starts_with('#')) {
        let mut name = heading.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
        name.retain(|it| it.is_alphanumeric() || "-_".contains(it));
        let mut anchor = name.clone();
        let mut repeats = 0;
        while !anchors.insert(anchor) {
            repeats += 1;
            anchor = format!("{name}-{repeats}");
        }
    }
    anchors
}

/// Returns true if `link`, in the page `from`, leads to a file and to a heading in it.
fn resolves(from: &str, link: &str) -> bool {
    let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
    let from = Path::new(ROOT).join(from);
    let target = if file.is_empty() { from } else { from.with_file_name(file) };
    let has_anchor = || fs::read_to_string(&target).is_ok_and(|page| anchors(&page).contains(anchor));
    target.exists() && (anchor.is_empty() || has_anchor())
}

fn is_path_character(it: char) -> bool {
    it.is_ascii_alphanumeric() || "/._-#".contains(it)
}

/// Takes the file, the text and the result of each reference.
fn assert_all_exist(references: &[(String, String, bool)]) {
    assert!(references.len() > 100, "found only {} references", references.len());
    let missing = references.iter().filter(|(_, _, exists)| !exists).map(|(file, text, _)| format!("{file}: {text}\n"));
    let missing: String = missing.collect();
    assert!(missing.is_empty(), "these do not exist:\n{missing}");
}

#[test]
fn each_relative_link_leads_to_a_file_and_its_heading() {
    assert!(!resolves("README.md", "#no-such-heading") && !resolves("README.md", "no-such-page.md"));
    let mut references = Vec::new();
    for (path, text) in project_texts().iter().filter(|(path, _)| path.ends_with(".md")) {
        let text: String = prose(text).split('`').step_by(2).collect();
        let links = text.split("](").skip(1).filter_map(|rest| rest.split(')').next());
        for link in links.filter(|link| !link.contains(':')) {
            references.push((path.clone(), link.to_owned(), resolves(path, link)));
        }
    }
    assert_all_exist(&references);
}

#[test]
fn each_page_that_any_file_mentions_exists() {
    let mut references = Vec::new();
    for (path, text) in project_texts() {
        for (at, _) in text.match_indices("docs/") {
            let mention = text[at..].split(|it| !is_path_character(it)).next().unwrap().trim_end_matches('.');
            if mention.contains(".md") {
                references.push((path.clone(), mention.to_owned(), resolves("README.md", mention)));
            }
        }
    }
    assert_all_exist(&references);
}

#[test]
fn each_source_path_in_a_page_exists() {
    let texts = project_texts();
    let mut references = Vec::new();
    for (path, text) in texts.iter().filter(|(path, _)| path.ends_with(".md")) {
        for code in prose(text).split('`').skip(1).step_by(2).filter(|code| code.chars().all(is_path_character)) {
            let exists = if FOLDERS.iter().any(|folder| code.starts_with(folder)) {
                Path::new(ROOT).join(code).exists()
            } else if code.ends_with(".rs") {
                // A page may name only the end of a path.
                let end = format!("/{code}");
                texts.keys().any(|file| file.ends_with(&end))
            } else {
                continue;
            };
            references.push((path.clone(), code.to_owned(), exists));
        }
    }
    assert_all_exist(&references);
}

#[test]
fn the_book_and_its_first_page_list_every_page() {
    let texts = project_texts();
    let lists = ["README.md", "SUMMARY.md"];
    let pages = texts.keys().filter_map(|path| path.strip_prefix("docs/"));
    for page in pages.filter(|page| page.ends_with(".md") && !lists.contains(page)) {
        for list in lists {
            assert!(texts[&format!("docs/{list}")].contains(&format!("]({page})")), "add {page} to docs/{list}");
        }
    }
}
