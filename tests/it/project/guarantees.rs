//! The manual has a table with the proofs of each guarantee. It must list every guarantee, and name only oracles,
//! planted bugs and tests that exist.

use std::fs;
use std::path::Path;

use folkmoot_core::engine::hooks::Mutant;

use super::skips::tests_in;
use crate::harness::files::below;

/// A page of the manual.
fn page(name: &str) -> String {
    fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("docs").join(name)).unwrap()
}

/// The text below a heading, up to the next one.
fn section<'a>(page: &'a str, heading: &str) -> &'a str {
    let (_, rest) = page.split_once(&format!("\n## {heading}\n")).expect(heading);
    rest.split("\n#").next().unwrap()
}

/// The cells of each row of a table, without its header.
fn rows(section: &str) -> Vec<Vec<String>> {
    let lines = section.lines().filter(|line| line.starts_with('|')).skip(2);
    lines.map(|line| line.trim_matches('|').split('|').map(|cell| cell.trim().to_owned()).collect()).collect()
}

fn proofs() -> Vec<Vec<String>> {
    rows(section(&page("internals/testing.md"), "The proof of each guarantee"))
}

/// A bold promise in one line, with only the text of its link, and without the final punctuation.
fn plain(bold: &str) -> String {
    let text = match bold.split_once("](") {
        Some((before, rest)) => before.replace('[', "") + rest.split_once(')').unwrap().1,
        None => bold.to_owned(),
    };
    Vec::from_iter(text.trim_end_matches(['.', ',']).split_whitespace()).join(" ")
}

#[test]
fn each_guarantee_has_a_row_with_its_proofs() {
    let page = page("guarantees.md");
    let models = rows(section(&page, "The consistency model")).into_iter().map(|row| row[0].clone());
    let bullets = section(&page, "What Folkmoot promises").split("\n- **").skip(1);
    let promises = bullets.map(|bullet| plain(bullet.split("**").next().unwrap()));
    let guarantees = Vec::from_iter(models.chain(promises));
    assert!(guarantees.len() > 10, "found only {guarantees:?}");
    assert_eq!(Vec::from_iter(proofs().iter().map(|row| row[0].clone())), guarantees);
}

#[test]
fn each_proof_of_a_guarantee_exists() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let files = below(&root.join("simulations/sim")).into_iter().filter_map(|file| fs::read_to_string(file).ok());
    let simulator = String::from_iter(files).replace(char::is_whitespace, "");
    let is_oracle = |name: &str| simulator.contains(&format!("wrong(\"{name}\","));
    let is_planted_bug = |name: &str| Mutant::named(name).is_some();
    let is_test = |path: &str| {
        let Some((module, name)) = path.rsplit_once("::") else { return false };
        let source = fs::read_to_string(root.join(format!("tests/it/{}.rs", module.replace("::", "/"))));
        tests_in(&source.unwrap_or_default()).iter().any(|(test, _)| test == name)
    };
    type Exists<'a> = &'a dyn Fn(&str) -> bool;
    let columns: [(&str, Exists<'_>); 3] =
        [("oracle", &is_oracle), ("planted bug", &is_planted_bug), ("test", &is_test)];

    let mut wrong = Vec::new();
    for row in proofs() {
        let [guarantee, cells @ ..] = <[String; 4]>::try_from(row).unwrap();
        for (cell, (kind, exists)) in cells.into_iter().zip(columns) {
            let names = Vec::from_iter(cell.split('`').skip(1).step_by(2));
            if names.is_empty() && !cell.starts_with("none, because") {
                wrong.push(format!("{guarantee}: name its {kind}, or begin the cell with \"none, because\""));
            }
            let missing = names.into_iter().filter(|name| !exists(name));
            wrong.extend(missing.map(|name| format!("{guarantee}: there is no {kind} `{name}`")));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}
