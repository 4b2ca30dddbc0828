//! Checks the layers by reading the source: the layers that each may import, and the names that the core must not use.
//!
//! The compiler checks the border between the crate `folkmoot-core` and the rest. This test checks the layers within
//! each crate. It only searches the text, like `grep`: every `crate::layer` counts as an import. Comments do not count.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

/// The layers, lowest first. Layers with the same number must not import each other.
const LAYERS: [(&str, u8); 22] = [
    ("clock", 0),
    ("crdt", 1),
    ("document", 2),
    ("conflict", 3),
    ("history", 4),
    ("query", 4),
    ("engine", 5),
    ("domain", 6),
    ("contract", 7),
    ("store", 7),
    ("net", 7),
    ("sim", 7),
    ("telemetry", 7),
    ("node", 8),
    ("api", 9),
    ("client", 10),
    ("terminal", 11),
    ("lab", 12),
    ("cli", 13),
    ("fuzz", 13),
    ("main", 14),
    ("lib", 14),
];

/// The highest layer that does no I/O.
const CORE: u8 = 6;

/// The only layer of the core that may use `async fn`. Workflows wait, but only for their host.
const WORKFLOWS: &str = "domain";

/// Names that the core must not use, and the alternatives.
const FORBIDDEN: [(&str, &str); 9] = [
    ("SystemTime", "take `now` as an argument"),
    ("std::time::Instant", "take `now` as an argument"),
    ("std::fs", "ask for it with an Output"),
    ("std::net", "ask for it with an Output"),
    ("std::thread", "the core runs on its caller's thread"),
    ("tokio", "the core does not wait"),
    ("async fn", "the core does not wait"),
    ("rand::", "take randomness as an argument"),
    ("thread_rng", "take randomness as an argument"),
];

/// Imports of higher layers that are allowed, each with its reason. Remove an entry if its import is gone.
const EXCEPTIONS: [(&str, &str, &str); 3] = [
    ("domain/alerts/tests.rs", "sim", "a test draws noise from the seeded generator"),
    ("lab/processes.rs", "cli", "a test parses the command line that it builds"),
    ("lab/bench/locks/command.rs", "cli", "a test parses the command line"),
];

/// Commands print with `terminal::output::Output`, which escapes the text of others.
const PAST_OUTPUT: [&str; 5] = ["println!", "print!", "io::stdout()", "io::stderr()", "comfy_table"];

struct Source {
    /// The path below `src/`, with `/` as the separator.
    path: String,
    layer: &'static str,
    height: u8,
    /// The source without comments.
    code: String,
}

fn sources() -> Vec<Source> {
    let mut sources = Vec::new();
    for src in ["core/src", "src"] {
        let src = Path::new(env!("CARGO_MANIFEST_DIR")).join(src);
        let mut paths = Vec::new();
        collect(&src, &mut paths);
        paths.sort();
        sources.extend(paths.iter().filter_map(|path| Source::read(&src, path)));
    }
    sources
}

fn collect(dir: &Path, into: &mut Vec<PathBuf>) {
    for entry in fs::read_dir(dir).unwrap_or_else(|error| panic!("{}: {error}", dir.display())) {
        let path = entry.unwrap().path();
        match path.is_dir() {
            true => collect(&path, into),
            false => into.push(path),
        }
    }
}

impl Source {
    fn read(src: &Path, path: &Path) -> Option<Self> {
        if path.extension().is_none_or(|extension| extension != "rs") {
            return None;
        }
        let below = path.strip_prefix(src).unwrap().to_str().unwrap().replace('\\', "/");
        Some(Self::of(&below, &fs::read_to_string(path).unwrap()))
    }

    fn of(path: &str, text: &str) -> Self {
        let top = path.split(['/', '.']).next().unwrap_or_default();
        let known = LAYERS.iter().find(|(name, _)| *name == top);
        let (layer, height) = *known.unwrap_or_else(|| panic!("src/{path} has no layer: add it to LAYERS"));
        Self { path: path.to_owned(), layer, height, code: without_comments(text) }
    }

    /// The layers that this file names, except its own.
    fn imports(&self) -> BTreeSet<&'static str> {
        let named: BTreeSet<&str> = self.code.split("crate::").skip(1).flat_map(names_after).collect();
        LAYERS.iter().map(|(layer, _)| *layer).filter(|layer| *layer != self.layer && named.contains(layer)).collect()
    }

    fn complaints(&self) -> Vec<String> {
        let mut complaints = Vec::new();
        for import in self.imports() {
            let height = height(import);
            // The simulator may import only the core.
            let allowed = if self.layer == "sim" { height <= CORE } else { height < self.height };
            let excepted = EXCEPTIONS.iter().any(|(path, layer, _)| *path == self.path && *layer == import);
            if !allowed && !excepted && self.height < height_of_facade() {
                complaints.push(format!("src/{}: `{}` may not import `{import}`", self.path, self.layer));
            }
        }
        if matches!(self.layer, "cli" | "main") {
            let code = self.code.split("#[cfg(test)]").next().unwrap_or_default();
            for word in PAST_OUTPUT.iter().filter(|word| code.contains(**word)) {
                complaints.push(format!("src/{} has `{word}`: print with `Output`", self.path));
            }
        }
        let code = self.code.split("#[cfg(test)]").next().unwrap_or_default();
        if self.height <= height("api") && !self.path.ends_with("tests.rs") {
            for method in ["GET", "PUT", "POST", "PATCH", "DELETE"] {
                let (calls, routes) = (format!("{method} /v1"), format!(".on(\"{method} /v1"));
                if code.matches(&calls).count() > code.matches(&routes).count() {
                    complaints.push(format!("src/{} has `{calls}` in a text: errors name a command", self.path));
                }
            }
        }
        if self.height <= CORE {
            let allowed = |word: &str| self.layer == WORKFLOWS && word == "async fn";
            for (word, instead) in FORBIDDEN.iter().filter(|(word, _)| self.code.contains(word) && !allowed(word)) {
                complaints.push(format!("src/{}: the core names `{word}`: {instead}", self.path));
            }
            let hashed = hash_collections(&self.code);
            for name in hashed.iter().filter(|name| iterates(&self.code, name)) {
                complaints.push(format!("src/{}: `{name}` is hashed and iterated: use a BTreeMap", self.path));
            }
        }
        complaints
    }
}

fn height(layer: &str) -> u8 {
    LAYERS.iter().find(|(name, _)| *name == layer).map_or(u8::MAX, |(_, height)| *height)
}

/// `lib.rs` and `main.rs` may import every layer.
fn height_of_facade() -> u8 {
    height("lib")
}

/// The modules that a path may start with: `a` for `a::b`, and `a` and `c` for `{a::b, c}`.
fn names_after(path: &str) -> Vec<&str> {
    let word = |text: &'_ str| text.find(|c: char| !c.is_alphanumeric() && c != '_').unwrap_or(text.len());
    match path.strip_prefix('{') {
        None => vec![&path[..word(path)]],
        Some(group) => {
            let group = &group[..group.find(';').unwrap_or(group.len())];
            let starts = group.split([',', '{']).map(str::trim_start);
            starts.map(|part| &part[..word(part)]).collect()
        }
    }
}

fn without_comments(text: &str) -> String {
    let code = |line: &str| line.split("//").next().unwrap_or_default().to_owned() + "\n";
    text.lines().map(code).collect()
}

/// The names of fields and variables whose declared type is a hash map, set or table.
fn hash_collections(code: &str) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    for kind in ["HashMap<", "HashSet<", "HashTable<"] {
        for (at, _) in code.match_indices(kind) {
            let line = code[..at].rsplit('\n').next().unwrap_or_default();
            let declared = line.rsplit_once(": ").map(|(before, _)| before);
            let name = declared.and_then(|before| before.rsplit(|c: char| !c.is_alphanumeric() && c != '_').next());
            names.extend(name.filter(|name| !name.is_empty()).map(str::to_owned));
        }
    }
    names
}

fn iterates(code: &str, name: &str) -> bool {
    const WALKS: [&str; 8] =
        [".iter()", ".iter_mut()", ".keys()", ".values()", ".values_mut()", ".drain(", ".into_iter()", ".retain("];
    let walked = WALKS.iter().any(|walk| has_word(code, &format!("{name}{walk}")));
    let looped = ["in ", "in &", "in &mut ", "in self.", "in &self.", "in &mut self."];
    walked || looped.iter().any(|start| has_word(code, &format!("{start}{name} {{")))
}

/// Returns true if `code` contains `text` at the start of a word.
fn has_word(code: &str, text: &str) -> bool {
    let begins = |at: usize| !code[..at].ends_with(|c: char| c.is_alphanumeric() || c == '_');
    code.match_indices(text).any(|(at, _)| begins(at))
}

#[test]
fn each_layer_imports_only_what_is_below_it_and_the_core_does_no_io() {
    let sources = sources();
    assert!(sources.len() > 100, "src/ was not read: {} files", sources.len());
    let complaints: Vec<String> = sources.iter().flat_map(Source::complaints).collect();
    assert!(complaints.is_empty(), "{}", complaints.join("\n"));
}

#[test]
fn every_exception_is_still_needed() {
    let imports: BTreeMap<String, _> = sources().into_iter().map(|s| (s.path.clone(), s.imports())).collect();
    for (path, layer, reason) in EXCEPTIONS {
        let needed = imports.get(path).is_some_and(|imports| imports.contains(layer));
        assert!(needed, "src/{path} no longer imports `{layer}` ({reason}): take it off the list");
    }
}

/// Plants violations, to prove that the check finds them.
#[test]
fn a_planted_violation_is_seen() {
    let seen = |path: &str, text: &str| !Source::of(path, text).complaints().is_empty();
    for (path, text) in [
        ("clock/dot.rs", "use crate::engine::Replica;"),
        ("document/cell.rs", "use crate::{clock::Dot, engine::{Now, Replica}};"),
        ("store/open.rs", "fn f() { crate::net::start(); }"),
        ("net/link.rs", "use crate::telemetry::Metrics;"),
        ("sim/world.rs", "use crate::store::Store;"),
        ("node/read.rs", "use crate::api::Problem;"),
        ("api/docs.rs", "use crate::cli::Error;"),
        ("engine/gossip/live.rs", "let now = std::time::SystemTime::now();"),
        ("engine/gossip/live.rs", "use std::time::{Duration, SystemTime};"),
        ("engine/queue.rs", "async fn claim() {}"),
        ("domain/queue.rs", "tokio::time::sleep(LOOK).await"),
        ("crdt/set.rs", "let n = rand::random();"),
        ("cli/status.rs", "println!(\"{name}\");"),
        (
            "engine/members/peer.rs",
            "struct P { peers: FxHashMap<u64, u64> }\nfn f(p: &P) { for x in &p.peers {} p.peers.iter(); }",
        ),
        ("engine/members/peer.rs", "let seen: HashSet<u64> = all();\nfor x in &seen {\n}"),
    ] {
        assert!(seen(path, text), "not seen in {path}: {text}");
    }
    for (path, text) in [
        ("engine/gossip/live.rs", "use crate::document::Batch; // not crate::net, not tokio"),
        ("sim/world.rs", "use crate::engine::Replica;"),
        ("api/docs.rs", "use crate::node::Node; use crate::telemetry::Metrics; use std::time::SystemTime;"),
        ("engine/members/peer.rs", "peers: FxHashMap<u64, u64>,\nself.peers.get(&1); self.names.iter();"),
        ("domain/queue.rs", "async fn claim() {}"),
        ("main.rs", "use crate::cli::run;"),
    ] {
        assert!(!seen(path, text), "wrongly seen in {path}: {text}");
    }
}
