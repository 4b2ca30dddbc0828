//! Checks the public API of the crate `folkmoot` by reading the source: a user must be able to name each type in it.
//!
//! The documented API is what `src/lib.rs` exports, with all public fields, variants and inherent methods that are not
//! `#[doc(hidden)]`. The check relies on the layout of rustfmt. It finds the definition of a name by the crate and the
//! modules of its import, and does not see what macros generate.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

const CRATES: [&str; 8] = ["base", "contract", "core", "fleet", "handles", "node", "client", "server"];
const HIDDEN: &str = "#[doc(hidden)]";

/// The source without comments and unit tests, by its path below `src/`.
struct Sources {
    files: BTreeMap<String, String>,
    /// The public types, by their names.
    types: BTreeMap<String, Vec<Type>>,
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Type {
    name: String,
    file: String,
    attributes: String,
    /// The documented fields or variants, or the target of an alias.
    members: String,
    is_alias: bool,
}

struct Import {
    path: String,
    alias: Option<String>,
}

impl Import {
    fn is_named(&self, name: &str) -> bool {
        self.alias.as_deref().or(self.path.rsplit("::").next()) == Some(name)
    }
}

impl Sources {
    fn read() -> Self {
        let src = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
        let mut pending = Vec::from_iter(CRATES.iter().chain(&["lib.rs"]).map(|name| src.join(name)));
        let mut files = BTreeMap::new();
        while let Some(path) = pending.pop() {
            let name = path.strip_prefix(&src).unwrap().to_str().unwrap().to_owned();
            if path.is_dir() {
                pending.extend(fs::read_dir(path).unwrap().map(|entry| entry.unwrap().path()));
            } else if name.ends_with(".rs") && !name.contains("tests") {
                files.insert(name, fs::read_to_string(path).unwrap());
            }
        }
        Self::of(files)
    }

    fn of(mut files: BTreeMap<String, String>) -> Self {
        let mut types = BTreeMap::<String, Vec<Type>>::new();
        for (file, code) in &mut files {
            let lines = code.split("#[cfg(test)]\nmod tests {").next().unwrap().lines();
            *code = lines.filter(|line| !line.trim_start().starts_with("//")).flat_map(|line| [line, "\n"]).collect();
            for found in public_types(file, code) {
                types.entry(found.name.clone()).or_default().push(found);
            }
        }
        Self { files, types }
    }

    /// The path of each export in its inner crate.
    fn exports(&self) -> Vec<String> {
        let blocks = self.files["lib.rs"].split("\npub mod ");
        let paths = blocks.flat_map(|block| imports(block, "pub use ")).map(|import| import.path);
        paths.filter(|path| path.contains("::")).collect()
    }

    /// The type that `path` means in `file`. `None` for the types of other projects.
    fn resolve(&self, file: &str, path: &str) -> Option<&Type> {
        let first = path.split("::").next()?;
        if let Some(own) = self.types.get(path).into_iter().flatten().find(|it| it.file == file) {
            return Some(own);
        }
        let import = imports(&self.files[file], "use ").into_iter().find(|it| it.is_named(first));
        let path = import.map_or(path.to_owned(), |import| import.path + &path[first.len()..]);
        let path = path.replace("folkmoot_contract::base::", "folkmoot_base::");
        let parts = Vec::from_iter(path.split("::"));
        let name = *parts.last()?;
        let home = match parts[0] {
            "crate" | "super" | "self" => crate_of(file),
            _ if parts.len() == 1 => crate_of(file),
            root => root.strip_prefix("folkmoot_")?,
        };
        let modules = parts[1..parts.len().max(2) - 1].iter().fold(home.to_owned(), |path, part| path + "/" + part);
        let module_files = [".rs", "/mod.rs", "/lib.rs"].map(|end| format!("{modules}{end}"));
        for module in module_files.iter().filter(|it| *it != file && parts[0] != "super" && parts.len() > 1) {
            let reexports = self.files.get(module).map(|code| imports(code, "pub use ")).unwrap_or_default();
            if let Some(import) = reexports.iter().find(|import| import.is_named(name)) {
                let is_absolute = import.path.starts_with("folkmoot_") || import.path.starts_with("crate::");
                let inner = modules.replacen(home, "crate", 1).replace('/', "::") + "::" + &import.path;
                return self.resolve(module, if is_absolute { &import.path } else { &inner });
            }
        }
        // Imports with `*` or `super` get here. They are rarely ambiguous.
        let candidates = self.types.get(name)?;
        let below: &[&str] = match home {
            "contract" | "core" => &["base"],
            "client" | "handles" => &["handles", "contract", "base"],
            "fleet" => &["core", "base"],
            "node" | "server" => &["handles", "fleet", "core", "contract", "base"],
            _ => &[],
        };
        let visible = candidates.iter().filter(|it| crate_of(&it.file) == home || below.contains(&crate_of(&it.file)));
        visible.max_by_key(|it| {
            let modules = words(&it.file);
            let shared = parts.iter().filter(|part| modules.contains(part)).count();
            let is_near = parts[0] == "super" && Path::new(&it.file).parent() == Path::new(file).parent();
            (crate_of(&it.file) == home, shared, is_near)
        })
    }

    /// The documented signatures of a type, each with its file.
    fn signatures<'s>(&'s self, of: &'s Type) -> Vec<(&'s str, String)> {
        let mut signatures = vec![(of.file.as_str(), of.members.clone())];
        for (file, code) in self.files.iter().filter(|(file, _)| crate_of(file) == crate_of(&of.file)) {
            for block in code.split("\nimpl").skip(1) {
                let Some((header, body)) = block.split_once(" {\n") else { continue };
                let name = header.rsplit(' ').next().unwrap().split('<').next().unwrap();
                if name != of.name || header.contains(" for ") || self.resolve(file, name) != Some(of) {
                    continue;
                }
                let body = format!("\n{}", body.split("\n}\n").next().unwrap());
                for (at, _) in body.match_indices("\n    pub ").filter(|(at, _)| !body[..*at].ends_with(HIDDEN)) {
                    let signature = body[at..].split(['{', ';']).next().unwrap();
                    signatures.push((file, signature.replace("Output =", "").replace("Item =", "")));
                }
            }
        }
        signatures
    }

    /// The types that a user can name. An alias also gives a name to its target.
    fn nameable(&self) -> BTreeSet<&Type> {
        let contract = self.types.values().flatten().filter(|it| crate_of(&it.file) == "contract");
        let mut types = BTreeSet::from_iter(contract);
        types.extend(self.exports().iter().filter_map(|export| self.resolve("lib.rs", export)));
        for (file, code) in self.files.iter().filter(|(file, _)| crate_of(file) == "contract") {
            types.extend(imports(code, "pub use ").iter().filter_map(|import| self.resolve(file, &import.path)));
        }
        let aliases = types.iter().filter(|it| it.is_alias);
        let targets = Vec::from_iter(aliases.filter_map(|it| self.resolve(&it.file, type_paths(&it.members).first()?)));
        types.extend(targets);
        types.retain(|it| !it.attributes.contains(HIDDEN));
        types
    }

    /// The documented signatures with a type that a user cannot name.
    fn complaints(&self) -> BTreeSet<String> {
        let nameable = self.nameable();
        let mut complaints = BTreeSet::new();
        for owner in &nameable {
            for (file, signature) in self.signatures(owner) {
                let used = type_paths(&signature).into_iter().filter_map(|path| self.resolve(file, path));
                for missing in used.filter(|it| !nameable.contains(it)) {
                    let place = signature.split_once("fn ").map_or("", |(_, rest)| words(rest)[0]);
                    let Type { name, file: home, .. } = missing;
                    complaints.insert(format!("src/{file}: `{}::{place}` has `{name}` of {home}", owner.name));
                }
            }
        }
        complaints
    }
}

fn crate_of(file: &str) -> &str {
    file.split('/').next().unwrap()
}

fn words(code: &str) -> Vec<&str> {
    code.split(|c: char| !c.is_alphanumeric() && c != '_').filter(|word| !word.is_empty()).collect()
}

/// The paths in `code` that end with a capitalized name.
fn type_paths(code: &str) -> Vec<&str> {
    let paths = code.split(|c: char| !c.is_alphanumeric() && c != '_' && c != ':').map(|it| it.trim_matches(':'));
    paths.filter(|path| path.rsplit("::").next().unwrap().starts_with(char::is_uppercase)).collect()
}

/// The imports of all statements that begin with `keyword`. They have at most one level of braces.
fn imports(code: &str, keyword: &str) -> Vec<Import> {
    let mut imports = Vec::new();
    for statement in code.split(keyword).skip(1).map(|rest| rest.split(';').next().unwrap()) {
        let (prefix, items) = statement.split_once('{').unwrap_or(("", statement));
        for item in items.split([',', '}']).map(str::trim).filter(|item| !item.is_empty()) {
            let (item, alias) = item.split_once(" as ").map_or((item, None), |(item, alias)| (item, Some(alias)));
            let path = format!("{prefix}{item}").trim_end_matches("::self").to_owned();
            imports.push(Import { path, alias: alias.map(str::to_owned) });
        }
    }
    imports
}

fn public_types(file: &str, code: &str) -> Vec<Type> {
    let lines = Vec::from_iter(code.lines());
    let mut types = Vec::new();
    for (number, line) in lines.iter().enumerate() {
        let ["pub", kind @ ("struct" | "enum" | "type" | "trait"), name, ..] = words(line)[..] else { continue };
        let before = lines[..number].iter().rev().take_while(|line| !line.is_empty() && !line.ends_with(['}', ';']));
        let end = line.replace(line.trim_start(), "}");
        let body = lines[number + 1..].iter().take_while(|next| line.ends_with('{') && **next != end);
        let members = match kind {
            "type" => lines[number..].join(" ").split_once(" =").unwrap().1.split(';').next().unwrap().to_owned(),
            "struct" if line.ends_with(';') => line.split("pub ").skip(2).collect(),
            _ => documented_members(body.copied(), kind == "enum"),
        };
        let attributes = before.copied().collect();
        types.push(Type { name: name.into(), file: file.into(), attributes, members, is_alias: kind == "type" });
    }
    types
}

/// The types of the fields, without the names of variants.
fn documented_members<'a>(lines: impl Iterator<Item = &'a str>, is_enum: bool) -> String {
    let mut members = String::new();
    let mut is_hidden = false;
    let mut is_in_attribute = false;
    for line in lines.map(str::trim) {
        if is_in_attribute || line.starts_with("#[") {
            is_hidden |= line == HIDDEN;
            is_in_attribute = !line.ends_with(']');
        } else if !std::mem::take(&mut is_hidden) && (is_enum || line.starts_with("pub ")) && !line.contains(HIDDEN) {
            members += line.find([':', '(']).map_or("", |start| &line[start..]);
            members += "\n";
        }
    }
    members
}

#[test]
fn a_user_can_name_each_type_in_the_documented_api() {
    let complaints = Vec::from_iter(Sources::read().complaints());
    assert!(complaints.is_empty(), "export these types, or hide what has them:\n{}", complaints.join("\n"));
}

#[test]
fn a_planted_type_without_a_name_is_seen() {
    let complaints = |handle: &str| {
        let files = [
            ("lib.rs", "pub use folkmoot_node::Handle;".to_owned()),
            ("contract/vms.rs", "pub struct Vm;".to_owned()),
            ("fleet/vms.rs", "pub struct Vm;".to_owned()),
            ("node/handle.rs", format!("use folkmoot_fleet::vms::{{self, Vm}};\n\n{handle}\n")),
        ];
        Sources::of(files.map(|(file, code)| (file.to_owned(), code)).into()).complaints().len()
    };
    let method = |method| format!("pub struct Handle;\n\nimpl Handle {{\n    {method} {{\n    }}\n}}");
    assert_eq!(complaints(&method("pub fn get(&self) -> Option<Vm>")), 1);
    assert_eq!(complaints(&method("pub async fn put(\n        vm: &vms::Vm,\n    )")), 1);
    assert_eq!(complaints("pub struct Handle {\n    pub vm: Vm,\n}"), 1);
    assert_eq!(complaints("pub enum Handle {\n    #[error(\n\"…\"\n)]\n    One(Vm),\n}"), 1);
    assert_eq!(complaints(&method("pub fn get(&self) -> folkmoot_contract::Vm")), 0);
    assert_eq!(complaints(&method("#[doc(hidden)]\n    pub fn get(&self) -> Vm")), 0);
    assert_eq!(complaints("pub struct Handle {\n    pub(crate) vm: Vm,\n}"), 0);
}

/// A macro generates these handles, so the check above does not see them.
#[test]
fn each_documented_handle_of_the_client_is_exported() {
    let sources = Sources::read();
    let exports = sources.exports();
    let lines = sources.files["client/resources.rs"].lines();
    let handles = Vec::from_iter(lines.filter(|line| line.contains("Client = ") && line.ends_with('{')));
    assert!(handles.len() > 10, "the handles were not found");
    for line in handles {
        let is_exported = exports.iter().any(|export| *export == format!("folkmoot_client::{}", words(line)[0]));
        assert_eq!(is_exported, !line.contains(HIDDEN), "{line}");
    }
}
