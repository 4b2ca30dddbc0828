//! Checks the whole table of settings, and writes its copy in the manual.

use std::fs;
use std::path::Path;

use folkmoot_core::clock::NodeId;

use super::{NodeSettings, SETTINGS, Setting, Shape, keys};
use crate::config::defaults;

const PAGE: &str = "docs/cluster/configuration.md";
const HEAD: &str = "\
<!-- Generated from src/cli/settings/table.rs. -->

| setting | default | meaning |
|---|---|---|
";

fn row(setting: &Setting) -> String {
    let default = setting.default_help.map(str::to_owned).or(setting.default.map(|text| format!("`{text}`")));
    let list = if setting.shape == Shape::List { " (a list)" } else { "" };
    let meaning = setting.doc.concat().replace('|', "\\|");
    format!("| `{}`{list} | {} | {} |\n", setting.key, default.as_deref().unwrap_or("none"), meaning.trim())
}

#[test]
fn the_manual_lists_the_settings() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join(PAGE);
    let page = fs::read_to_string(&path).unwrap();
    let (before, rest) = page.split_once(HEAD).unwrap_or_else(|| panic!("{PAGE} needs these lines:\n{HEAD}"));
    let after: String = rest.split_inclusive('\n').skip_while(|line| line.starts_with('|')).collect();
    let expected = [before, HEAD, &SETTINGS.iter().map(row).collect::<String>(), &after].concat();
    if std::env::var_os("UPDATE_MANUAL").is_some() {
        return fs::write(path, expected).unwrap();
    }
    assert!(page == expected, "{PAGE} is stale. Run: UPDATE_MANUAL=1 cargo test --lib the_manual_lists_the_settings");
}

/// Describes all that the node and its server get, with one changed setting. `None` if the value is invalid.
fn effect(change: Option<(&str, &str)>) -> Option<String> {
    let mut given = defaults("h1", Path::new("/d"));
    if let Some((key, text)) = change {
        given.get_mut(key).unwrap().texts = vec![text.to_owned()];
    }
    let setup = NodeSettings::read(&given).ok()?.setup();
    let options = setup.api_options();
    Some(format!("{options:?} {:?}", setup.into_builder()))
}

#[test]
fn every_setting_reaches_the_node_or_its_server() {
    let node = NodeId([1; 32]).to_string();
    let samples =
        ["on", "off", "17", "17s", "17MiB", "10.0.0.5:17", "redb", "public", "a for b=true", "http://h#m", &node];
    let usual = effect(None).expect("each default is valid");
    let has_effect = |key| samples.iter().filter_map(|text| effect(Some((key, text)))).any(|it| it != usual);
    assert_eq!(
        keys().filter(|key| !has_effect(*key)).collect::<Vec<_>>(),
        ["api", "socket", "dns", "consul_api", "join_file", "encryption_key_file", "log", "log_format"],
        "only the daemon's own settings may have no effect. A new kind of value may need a sample in this test"
    );
}
