//! Checks the layers by reading the source: the layers that each may import, and the names that the core must not use.
//!
//! Cargo checks the borders between the crates. This test checks the layers within the crates `core` and `node`, and
//! within the engine. It only searches the text, like `grep`: every `crate::layer` counts as an import, and so does a
//! name that the root re-exports and a chain of `super::` that leaves the layer. Comments do not count.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

/// The folders that may import only lower folders of their crate, with their heights.
const LAYERS: [(&str, u8); 19] = [
    ("core/clock/", 0),
    ("core/crdt/", 1),
    ("core/document/", 2),
    ("core/conflict/", 3),
    ("core/history/", 4),
    ("core/query/", 4),
    ("core/engine/", 5),
    ("node/secret/", 0),
    ("node/net/", 1),
    ("node/store/", 1),
    ("node/runtime/", 2),
    ("node/data/", 3),
    ("node/cluster/", 4),
    ("node/fleet/", 5),
    ("node/recovery/", 5),
    ("node/monitoring/", 6),
    ("node/handle/", 7),
    ("node/builder/", 8),
    ("node/testing/", 9),
];

/// From this height on, the unit tests of the node start a whole node. So they may import every layer.
const TESTED_WITH_A_NODE: u8 = 2;

/// The modules of the engine, one layer in each line. A module may import only those before it, so there is no circle.
const ENGINE: [&str; 6] = [
    "limits timing hooks keys work fingerprint incident config paxos message rows io outbox",
    "state schemas vms arrivals",
    "wire members",
    "frontier outgoing context write sync gossip consensus past session disk",
    "conflicts indexes checkpoint audit partition",
    "replica fixture test_cluster",
];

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

/// Commands print with `terminal::output::Output`, which escapes the text of others.
const PAST_OUTPUT: [&str; 4] = ["println!", "print!", "io::stdout()", "io::stderr()"];

struct Source {
    /// The path below `src/`, with `/` as the separator.
    path: String,
    /// The source without comments.
    code: String,
}

/// The names that the files of the crate `node` export and define.
#[derive(Default)]
struct NodeNames {
    /// The module behind each name that `lib.rs` re-exports. `None` for the names of other crates.
    exported: BTreeMap<String, Option<String>>,
    /// The types and traits that each layer defines.
    defined: BTreeSet<(&'static str, String)>,
}

impl NodeNames {
    fn of(sources: &[Source]) -> Self {
        let mut names = Self::default();
        for source in sources.iter().filter(|source| source.path.starts_with("node/")) {
            for export in source.code.split("pub use ").skip(1).filter(|_| source.path == "node/lib.rs") {
                let path = words(export.split(';').next().unwrap_or_default());
                let module = Some(path[0].to_owned()).filter(|module| !module.starts_with("folkmoot_"));
                let items = path[1..].iter().filter(|name| !names_layer("node", name));
                names.exported.extend(items.map(|name| (name.to_string(), module.clone())));
            }
            if let Some((layer, _)) = source.layer() {
                names.defined.extend(source.types().map(|name| (layer, name.to_owned())));
            }
        }
        names
    }
}

/// The module behind each name that `engine/mod.rs` re-exports, and the modules that define each type.
#[derive(Default)]
struct EngineNames {
    exported: BTreeMap<String, String>,
    defined: BTreeSet<(String, String)>,
}

impl EngineNames {
    fn of(sources: &[Source]) -> Self {
        let mut names = Self::default();
        for source in sources {
            for export in source.code.split("pub use ").skip(1).filter(|_| source.path == "core/engine/mod.rs") {
                let path = words(export.split(';').next().unwrap_or_default());
                names.exported.extend(path[1..].iter().map(|name| (name.to_string(), path[0].to_owned())));
            }
            if let Some(module) = source.engine_module() {
                names.defined.extend(source.types().map(|name| (module.to_owned(), name.to_owned())));
            }
        }
        names
    }
}

fn engine_rank(module: &str) -> Option<usize> {
    ENGINE.iter().flat_map(|layer| words(layer)).position(|listed| listed == module)
}

fn names_layer(package: &str, name: &str) -> bool {
    LAYERS.iter().any(|(folder, _)| *folder == format!("{package}/{name}/"))
}

fn words(code: &str) -> Vec<&str> {
    code.split(|c: char| !c.is_alphanumeric() && c != '_').filter(|word| !word.is_empty()).collect()
}

fn sources() -> Vec<Source> {
    let src = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    let mut paths = Vec::new();
    collect(&src, &mut paths);
    paths.sort();
    let sources = paths.iter().filter_map(|path| Source::read(&src, path));
    sources.filter(|source| source.path.split('/').nth(1) != Some("tests")).collect()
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
        Self { path: path.to_owned(), code: without_comments(text) }
    }

    fn layer(&self) -> Option<(&'static str, u8)> {
        let folder = self.path.replace(".rs", "/");
        LAYERS.into_iter().find(|(layer, _)| folder.starts_with(layer))
    }

    fn without_tests(&self) -> &str {
        if self.path.ends_with("tests.rs") { "" } else { self.code.split("#[cfg(test)]\nmod tests {").next().unwrap() }
    }

    /// The structs, enums and traits that the file defines.
    fn types(&self) -> impl Iterator<Item = &str> {
        let words = words(self.without_tests());
        let is_defined = |at: &usize| matches!(words[at - 1], "struct" | "enum" | "trait");
        Vec::from_iter((1..words.len()).filter(is_defined).map(|at| words[at])).into_iter()
    }

    /// `None` outside the engine, for its `mod.rs`, and for its tests.
    fn engine_module(&self) -> Option<&str> {
        let below = self.path.strip_prefix("core/engine/").filter(|below| !below.contains("tests"))?;
        below.split(['/', '.']).next().filter(|module| *module != "mod")
    }

    fn engine_complaints(&self, names: &EngineNames) -> Vec<String> {
        let Some(own) = self.engine_module() else { return Vec::new() };
        let Some(rank) = engine_rank(own) else { return vec![format!("src/{}: add it to `ENGINE`", self.path)] };
        let code = self.without_tests();
        let to_engine = "super::".repeat(self.path.trim_end_matches("/mod.rs").matches('/').count() - 1);
        let paths = code.split("crate::engine::").skip(1).chain(code.split(&to_engine).skip(1));
        let imports = paths.flat_map(names_after).map(|name| names.exported.get(name).map_or(name, String::as_str));
        // An empty name is that of `*`.
        let higher = imports.filter(|import| import.is_empty() || engine_rank(import) > Some(rank));
        let mut complaints =
            Vec::from_iter(higher.map(|it| format!("src/{}: `{own}` may not import `{it}`", self.path)));
        // The lower module could call such methods without any import.
        let headers = code.split("\nimpl").skip(1).filter_map(|block| block.split('{').next());
        for name in headers.filter_map(inherent_type).filter(|_| own != "test_cluster") {
            if !names.defined.contains(&(own.to_owned(), name.to_owned())) {
                complaints.push(format!("src/{}: `{own}` adds methods to `{name}` of another module", self.path));
            }
        }
        complaints
    }

    /// The modules at the root of the crate that `code` of this file names.
    fn imports<'a>(&self, code: &'a str, names: &'a NodeNames) -> Vec<&'a str> {
        let depth = self.path.trim_end_matches("/mod.rs").matches('/').count();
        let to_root = "super::".repeat(depth);
        // In a module of tests, the same chain ends one level lower.
        let outside_tests = &code[..code.len().min(self.without_tests().len())];
        let paths = code.split("crate::").skip(1).chain(outside_tests.split(&to_root).skip(1));
        let module = |name: &'a str| match names.exported.get(name) {
            Some(module) if self.path.starts_with("node/") => module.as_deref(),
            _ => Some(name),
        };
        paths.flat_map(names_after).filter_map(module).collect()
    }

    fn layer_complaints(&self, package: &str, names: &NodeNames) -> Vec<String> {
        let Some((own, height)) = self.layer() else {
            let needs_layer = package == "node" && self.path != "node/lib.rs";
            return Vec::from_iter(needs_layer.then(|| format!("src/{}: add its folder to `LAYERS`", self.path)));
        };
        let code = if package == "node" && height >= TESTED_WITH_A_NODE { self.without_tests() } else { &self.code };
        // Such an import serves only the links in comments.
        let code = code.replace("#[cfg(doc)]\nuse crate::", "#[cfg(doc)]\nuse _______");
        let mut complaints = Vec::new();
        for import in self.imports(&code, names) {
            let folder = format!("{package}/{import}/");
            if folder != own && !LAYERS.iter().any(|other| other.0 == folder && other.1 < height) {
                complaints.push(format!("src/{}: `{own}` may not import `{import}`", self.path));
            }
        }
        // The lower layer could call such methods without any import.
        for block in self.without_tests().split("\nimpl").skip(1).filter(|_| package == "node") {
            let header = block.split('{').next().unwrap_or_default();
            let layers_of = |code: &str| {
                let named = names.defined.iter().filter(|(_, name)| words(code).contains(&name.as_str()));
                Vec::from_iter(named.map(|(layer, _)| *layer))
            };
            let layers = layers_of(header.rsplit(" for ").next().unwrap_or_default());
            // `Node::builder` is the one exception: nothing below the builder may import `Node`.
            let is_builder = own == "node/builder/" && words(header) == ["Node"];
            if !layers.is_empty() && !layers_of(header).contains(&own) && !is_builder {
                complaints.push(format!("src/{}: `{own}` adds methods to a type of `{}`", self.path, layers[0]));
            }
        }
        complaints
    }

    fn complaints(&self, names: &NodeNames, engine: &EngineNames) -> Vec<String> {
        let package = self.path.split(['/', '.']).next().unwrap_or_default();
        let mut complaints = self.layer_complaints(package, names);
        complaints.extend(self.engine_complaints(engine));
        if matches!(package, "cli" | "main") {
            let code = self.code.split("#[cfg(test)]").next().unwrap_or_default();
            for word in PAST_OUTPUT.iter().filter(|word| code.contains(**word)) {
                complaints.push(format!("src/{} has `{word}`: print with `Output`", self.path));
            }
        }
        let code = self.code.split("#[cfg(test)]").next().unwrap_or_default();
        if !matches!(package, "client" | "terminal" | "cli") && !self.path.ends_with("tests.rs") {
            for method in ["GET", "PUT", "POST", "PATCH", "DELETE"] {
                let calls = format!("{method} /v1");
                let routes = format!(".on(\"{method} /v1");
                if code.matches(&calls).count() > code.matches(&routes).count() {
                    complaints.push(format!("src/{} has `{calls}` in a text: errors name a command", self.path));
                }
            }
        }
        if matches!(package, "base" | "core" | "fleet") {
            let without_tests = self.code.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default();
            // Workflows wait, but only for their host.
            let allowed = |word: &str| package != "core" && word == "async fn";
            for (word, instead) in FORBIDDEN.iter().filter(|(word, _)| without_tests.contains(word) && !allowed(word)) {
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

/// The modules that a path may start with: `a` for `a::b`, and `a` and `c` for `{a::b, c}`.
fn names_after(path: &str) -> Vec<&str> {
    let word = |text: &'_ str| text.find(|c: char| !c.is_alphanumeric() && c != '_').unwrap_or(text.len());
    match path.strip_prefix('{') {
        None => vec![&path[..word(path)]],
        Some(group) => {
            let group = &group[..group.find(';').unwrap_or(group.len())];
            let starts = group.split([',', '{']).map(str::trim_start);
            starts.filter(|part| !part.starts_with('}')).map(|part| &part[..word(part)]).collect()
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
    let names = NodeNames::of(&sources);
    let engine = EngineNames::of(&sources);
    let complaints: Vec<String> = sources.iter().flat_map(|source| source.complaints(&names, &engine)).collect();
    assert!(complaints.is_empty(), "{}", complaints.join("\n"));
}

/// Plants violations, to prove that the check finds them.
#[test]
fn a_planted_violation_is_seen() {
    let sources = sources();
    let names = NodeNames::of(&sources);
    let engine = EngineNames::of(&sources);
    let seen = |path: &str, text: &str| !Source::of(path, text).complaints(&names, &engine).is_empty();
    for (path, text) in [
        ("core/clock/dot.rs", "use crate::engine::Replica;"),
        ("core/document/cell.rs", "use crate::{clock::Dot, engine::{Now, Replica}};"),
        ("node/store/open.rs", "fn f() { crate::net::start(); }"),
        ("node/net/link.rs", "use crate::runtime::Metrics;"),
        ("node/runtime/driver.rs", "use crate::data::DataNode;"),
        ("node/data/read.rs", "use crate::cluster::lock::Lock;"),
        ("node/recovery/audit.rs", "use crate::fleet::tasks::Tasks;"),
        ("node/fleet/tasks.rs", "use crate::{Broken, Checkpoints};"),
        ("node/monitoring/status.rs", "fn f(node: &crate::Node) {}"),
        ("node/data/read.rs", "use crate::*;"),
        ("node/data/read.rs", "use super::super::fleet::tasks;"),
        ("node/data/mod.rs", "use super::Tasks;"),
        ("node/data/find/scan.rs", "use super::super::super::Alerts;"),
        ("node/fleet/tasks.rs", "\nimpl Node { fn tasks(&self) {} }"),
        ("node/fleet/tasks.rs", "\nimpl DataNode { fn tasks(&self) {} }"),
        ("node/cluster/lock.rs", "\nimpl Host for Runtime {}"),
        ("node/new/mod.rs", ""),
        ("core/engine/sync/pull.rs", "\nimpl Replica { fn start_pull(&mut self) {} }"),
        ("core/engine/sync/pull.rs", "\nimpl State { fn set_clock(&mut self) {} }"),
        ("core/engine/sync/pull.rs", "use crate::engine::gossip::parked::ParkedBatches;"),
        ("core/engine/members/peer.rs", "use crate::engine::{Config, LoadedStore};"),
        ("core/engine/members/fence/mod.rs", "use super::super::consensus::Consensus;"),
        ("core/engine/state/mod.rs", "use super::conflicts::Conflicts;"),
        ("core/engine/message.rs", "use super::*;"),
        ("core/engine/new.rs", ""),
        ("core/engine/audit/log.rs", "fn record(replica: &mut crate::engine::Replica) {}"),
        ("core/engine/gossip/live.rs", "let now = std::time::SystemTime::now();"),
        ("core/engine/gossip/live.rs", "use std::time::{Duration, SystemTime};"),
        ("core/engine/work.rs", "async fn claim() {}"),
        ("fleet/queue.rs", "tokio::time::sleep(LOOK).await"),
        ("core/crdt/set.rs", "let n = rand::random();"),
        ("cli/status.rs", "println!(\"{name}\");"),
        (
            "core/engine/members/peer.rs",
            "struct P { peers: FxHashMap<u64, u64> }\nfn f(p: &P) { for x in &p.peers {} p.peers.iter(); }",
        ),
        ("core/engine/members/peer.rs", "let seen: HashSet<u64> = all();\nfor x in &seen {\n}"),
    ] {
        assert!(seen(path, text), "not seen in {path}: {text}");
    }
    for (path, text) in [
        ("core/engine/gossip/live.rs", "use crate::document::Batch; // not crate::net, not tokio"),
        ("core/engine/members/peer.rs", "peers: FxHashMap<u64, u64>,\nself.peers.get(&1); self.names.iter();"),
        ("core/engine/state/join.rs", "use super::conflicts::NewSibling;\nuse crate::engine::{Config, rows};"),
        ("fleet/queue.rs", "async fn claim() {}"),
        ("node/fleet/tasks.rs", "use crate::{Broken, Lock, Receipt};\nimpl Tasks {}"),
        ("node/data/find/scan.rs", "use super::super::read::page;"),
        ("node/data/read.rs", "#[cfg(test)]\nmod tests {\n    use crate::Node;\n}"),
    ] {
        assert!(!seen(path, text), "wrongly seen in {path}: {text}");
    }
}

/// The compiler keeps other files from private fields. So it is enough to read the file that has the clock.
#[test]
fn only_three_methods_move_the_clock_of_the_state() {
    let sources = sources();
    let code = |path: &str| &sources.iter().find(|source| source.path == path).unwrap().code;
    let state = code("core/engine/state/mod.rs");
    let clock = code("core/engine/state/clock.rs");
    for (code, name) in [(state, "State"), (clock, "StateClock")] {
        let fields = code.split_once(&format!("struct {name} {{")).unwrap().1.split_once("\n}").unwrap().0;
        assert!(!words(fields).contains(&"pub"), "`{name}` has a field that is not private");
    }
    let changes = [".set(", ".raise(", ".join(", ".meet(", ".clone_from(", " = "].map(|it| format!("clock.clock{it}"));
    let moves = |body: &&str| changes.iter().any(|it| body.contains(it)) || body.contains("&mut self.clock.clock");
    let movers = Vec::from_iter(clock.split(" fn ").filter(moves).map(|body| words(body)[0]));
    assert_eq!(movers, ["advance_clock", "join_clock", "restore_clock"]);
}

/// The simulator runs only the upkeep. So whoever starts another task must say why that is enough.
#[test]
fn the_manual_lists_each_task_that_is_no_part_of_the_upkeep() {
    let page = fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("docs/internals/testing.md")).unwrap();
    let section = page.split_once("\n## Background tasks\n").unwrap().1.split("\n## ").next().unwrap();
    let first_cells = section.lines().filter_map(|row| row.strip_prefix('|')?.split('|').next());
    let listed: BTreeSet<&str> = first_cells.flat_map(|cell| cell.split('`').skip(1).step_by(2)).collect();
    let sources = sources();
    let mut started = BTreeSet::new();
    for source in &sources {
        let calls = [".spawn(", ".spawn_thread("].into_iter().flat_map(|it| source.without_tests().split(it).skip(1));
        // Only the supervisor takes a name. The names of the upkeep come from its list, and are no literals here.
        started.extend(calls.filter_map(|arguments| arguments.trim_start().strip_prefix('"')?.split('"').next()));
    }
    assert_eq!(started, listed, "move a task that removes data into src/fleet/upkeep, and list any other task");
}

/// Returns `Queue` for `<H: Host> tasks::Queue<H>`, and `None` for the header of a trait's implementation.
fn inherent_type(header: &str) -> Option<&str> {
    let mut depth = 0;
    let outside_brackets = header.split(|c| {
        let was_inside = depth > 0;
        depth += i32::from(c == '<') - i32::from(c == '>' && was_inside);
        was_inside || depth > 0
    });
    let names: Vec<_> = outside_brackets.flat_map(words).take_while(|word| *word != "where").collect();
    names.last().copied().filter(|_| !names.contains(&"for"))
}
