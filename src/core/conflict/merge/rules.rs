//! The rules with which a user configures the three-way merge of a JSON value, path by path. They are the setting
//! `merge` of a field in a schema, or of a rule in a policy.
//!
//! ```toml
//! default = "newest"
//! removal = "loses"
//! atomic = ["spec.resources"]
//!
//! [lists]
//! "spec.ports" = { merge_key = "name" }
//! "spec.mounts" = { merge_key = ["volume", "path"] }
//! "spec.tags" = "set"
//!
//! [strategies]
//! "spec.*.replicas" = "max"
//! ```
//!
//! | key | meaning |
//! |---|---|
//! | `default` | the [`Strategy`] for every path that `strategies` does not cover, by default `newest` |
//! | `strategies` | the strategy for a path and its descendants. The most specific [`PathPattern`] wins |
//! | `removal` | the result if one side edits a path and another removes it, see [`Removal`] |
//! | `lists` | how the list at exactly this path merges, see [`ListRule`]. By default, as in `diff3` |
//! | `atomic` | objects that merge as one value, such as CPU and memory that only make sense together |

use std::collections::BTreeMap;
use std::fmt;

use serde::Deserialize;
use serde::de::{self, Deserializer, MapAccess, Visitor};
use serde_json::{Map, Value as Json, json};

use super::path::BorrowedPath;
use super::pattern::PathPattern;
use crate::crdt::named::named;
use crate::document::json::{is_object, parse};
use crate::document::{SchemaError, toml};

/// The maximum number of patterns in a table of rules. Every conflict is compared with each of them.
pub const PATTERNS_MAX: usize = 256;

/// The maximum number of merge keys for a list.
const KEYS_MAX: usize = 8;

named! {
    /// What a three-way merge does if several sides changed the same path differently.
    #[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
    pub enum Strategy {
        /// The change of the newest side.
        #[default]
        Newest => "newest",
        /// The earliest write wins.
        Oldest => "oldest",
        /// The largest of the changed values. Values are compared as in registers.
        Max => "max",
        /// The smallest value wins.
        Min => "min",
        /// For lists: keeps every element that is in at least one changed list.
        Union => "union",
        /// Keeps the base and drops all changes.
        KeepBase => "keep_base",
        /// For numbers: adds the change of each side to the base. If two sides add the same amount, it is added twice.
        SumOfChanges => "sum_of_changes",
        /// The whole merge fails with an error that names the path.
        Fail => "fail",
    }
}

named! {
    /// What a three-way merge does if one side edited a path and another side removed it.
    #[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
    pub enum Removal {
        /// The edit wins.
        #[default]
        Loses => "loses",
        /// The removal wins.
        Wins => "wins",
        /// The newer change wins.
        Newest => "newest",
    }
}

/// How a three-way merge treats the list at a path: as one value, as a set, or as objects that are matched by a key.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub enum ListRule {
    /// The elements have no identity. Changes of different stretches of the list merge, as in `diff3`.
    #[default]
    Atomic,
    /// Elements are added and removed. Their order has no meaning.
    Set,
    /// The elements are objects that are identified by these fields. They merge field by field.
    Keyed(Vec<String>),
}

/// A user's configuration of the three-way merge: for each path, the strategy for conflicting changes, how a list
/// merges, and whether an object merges as one value. It also says whether a removal beats an edit.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(try_from = "RawMergeRules")]
pub struct MergeRules {
    default: Strategy,
    removal: Removal,
    /// The most specific pattern comes first.
    strategies: Vec<(PathPattern, Strategy)>,
    lists: Vec<(PathPattern, ListRule)>,
    atomic: Vec<PathPattern>,
}

/// An error in the text of the merge rules, with its position. Lines and columns count from 1.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("line {line}, column {column}: {cause}")]
pub struct MergeRulesError {
    /// The line of the mistake, counted from 1.
    pub line: usize,
    /// The position within that line.
    pub column: usize,
    /// What is wrong.
    pub cause: String,
}

impl MergeRules {
    /// Parses JSON if the text starts with `{`, otherwise TOML.
    pub fn parse(text: &str) -> Result<Self, MergeRulesError> {
        if is_object(text) { from_json(text) } else { from_toml(text) }
    }

    /// Returns JSON that [`MergeRules::parse`] can read.
    pub fn to_json(&self) -> Json {
        let strategies: Map<_, _> = self.strategies.iter().map(|(at, s)| (at.to_string(), s.name().into())).collect();
        let lists: Map<_, _> = self.lists.iter().map(|(at, rule)| (at.to_string(), rule.to_json())).collect();
        let atomic: Vec<_> = self.atomic.iter().map(PathPattern::to_string).collect();
        json!({
            "default": self.default.name(),
            "removal": self.removal.name(),
            "strategies": strategies,
            "lists": lists,
            "atomic": atomic,
        })
    }

    /// Decides between an edit and a removal of the same path.
    pub fn removal(&self) -> Removal {
        self.removal
    }

    pub(super) fn strategy(&self, at: &BorrowedPath<'_>) -> Strategy {
        if self.strategies.is_empty() {
            return self.default;
        }
        let names = at.names();
        self.strategies
            .iter()
            .find(|(pattern, _)| pattern.covers(&names))
            .map_or(self.default, |(_, strategy)| *strategy)
    }

    /// Returns true if the strategy is used for any path. For an unused strategy, the caller can skip the lookup by
    /// path.
    pub(in crate::conflict) fn uses_strategy(&self, strategy: Strategy) -> bool {
        self.default == strategy || self.strategies.iter().any(|(_, own)| *own == strategy)
    }

    pub(super) fn list_rule(&self, at: &BorrowedPath<'_>) -> &ListRule {
        if self.lists.is_empty() {
            return &ListRule::Atomic;
        }
        let names = at.names();
        self.lists.iter().find(|(pattern, _)| pattern.matches(&names)).map_or(&ListRule::Atomic, |(_, rule)| rule)
    }

    /// Returns true if no rule says how the list at this path merges.
    pub(super) fn is_plain_list(&self, at: &BorrowedPath<'_>) -> bool {
        let has_rule = self.lists.iter().any(|(pattern, _)| pattern.matches(&at.names()));
        !has_rule && !self.is_atomic(at) && self.strategy(at) != Strategy::Union
    }

    /// Returns true if the object at this path is one value.
    pub(super) fn is_atomic(&self, at: &BorrowedPath<'_>) -> bool {
        !self.atomic.is_empty() && {
            let names = at.names();
            self.atomic.iter().any(|pattern| pattern.matches(&names))
        }
    }
}

impl Strategy {
    fn read(json: &Json) -> Result<Self, String> {
        choice(json, &Self::ALL.map(|strategy| (strategy.name(), strategy)), "strategy")
    }
}

impl ListRule {
    fn to_json(&self) -> Json {
        match self {
            ListRule::Atomic => "atomic".into(),
            ListRule::Set => "set".into(),
            ListRule::Keyed(keys) => json!({ "merge_key": keys }),
        }
    }

    fn read(json: &Json) -> Result<Self, String> {
        let Json::Object(table) = json else {
            return choice(json, &[("atomic", ListRule::Atomic), ("set", ListRule::Set)], "kind of list")
                .map_err(|cause| format!("{cause}, or {{ merge_key = \"name\" }}"));
        };
        if let Some(unknown) = table.keys().find(|key| *key != "merge_key") {
            return Err(format!("unknown key `{unknown}`: only `merge_key` is known"));
        }
        let keys: Vec<String> = match table.get("merge_key") {
            Some(Json::String(key)) => vec![key.clone()],
            Some(Json::Array(keys)) => keys.iter().filter_map(Json::as_str).map(str::to_owned).collect(),
            _ => Vec::new(),
        };
        let given = table.get("merge_key").and_then(Json::as_array).map_or(keys.len(), Vec::len);
        let twice = keys.iter().enumerate().any(|(i, key)| keys[..i].contains(key));
        if keys.is_empty() || keys.len() != given || keys.len() > KEYS_MAX || twice {
            return Err(format!("`merge_key` takes the name of a field, or a list of 1 to {KEYS_MAX} different names"));
        }
        Ok(ListRule::Keyed(keys))
    }
}

fn choice<T: Clone>(json: &Json, choices: &[(&str, T)], what: &str) -> Result<T, String> {
    let found = choices.iter().find(|(name, _)| json.as_str() == Some(name));
    let names = || choices.iter().map(|(name, _)| *name).collect::<Vec<_>>().join(", ");
    let given: String = json.to_string().chars().take(40).collect();
    found.map(|(_, choice)| choice.clone()).ok_or_else(|| format!("unknown {what} {given}: use one of {}", names()))
}

/// A user's configuration of the three-way merge, as it was read from TOML or JSON and before it is validated.
#[derive(Deserialize)]
#[serde(deny_unknown_fields, default)]
#[derive(Default)]
struct RawMergeRules {
    default: Option<Json>,
    removal: Option<Json>,
    strategies: RawPatternTable,
    lists: RawPatternTable,
    atomic: Vec<String>,
}

impl TryFrom<RawMergeRules> for MergeRules {
    type Error = String;

    fn try_from(written: RawMergeRules) -> Result<Self, String> {
        let default = written.default.as_ref().map_or(Ok(Strategy::default()), Strategy::read);
        let removals = Removal::ALL.map(|removal| (removal.name(), removal));
        let removal = written.removal.as_ref().map_or(Ok(Removal::default()), |name| choice(name, &removals, "choice"));
        if written.atomic.len() > PATTERNS_MAX {
            return Err(format!("`atomic`: more than {PATTERNS_MAX} patterns"));
        }
        let atomic = written
            .atomic
            .iter()
            .map(|text| PathPattern::parse(text).map_err(|cause| format!("`atomic`, pattern `{text}`: {cause}")));
        let mut rules = MergeRules {
            default: default.map_err(|cause| format!("`default`: {cause}"))?,
            removal: removal.map_err(|cause| format!("`removal`: {cause}"))?,
            strategies: written.strategies.compile("strategies", Strategy::read)?,
            lists: written.lists.compile("lists", ListRule::read)?,
            atomic: atomic.collect::<Result<_, _>>()?,
        };
        rules.atomic.sort();
        rules.atomic.dedup();
        Ok(rules)
    }
}

/// The table `strategies` or `lists` of the merge rules as the user wrote it: path patterns and their rules, both not
/// parsed yet.
#[derive(Default)]
struct RawPatternTable(BTreeMap<String, Json>);

impl RawPatternTable {
    fn compile<T>(self, table: &str, read: fn(&Json) -> Result<T, String>) -> Result<Vec<(PathPattern, T)>, String> {
        let mut compiled: Vec<(PathPattern, T)> = Vec::new();
        for (text, json) in self.0 {
            let named = |cause| format!("`{table}`, rule `{text}`: {cause}");
            let pattern = PathPattern::parse(&text).map_err(named)?;
            if compiled.iter().any(|(other, _)| *other == pattern) {
                return Err(named("the table already has this pattern, written differently".to_owned()));
            }
            compiled.push((pattern, read(&json).map_err(named)?));
        }
        compiled.sort_by(|(a, _), (b, _)| b.cmp(a));
        Ok(compiled)
    }
}

impl<'de> Deserialize<'de> for RawPatternTable {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct PatternTableVisitor;
        impl<'de> Visitor<'de> for PatternTableVisitor {
            type Value = RawPatternTable;
            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a table of patterns, each with its rule")
            }
            fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<RawPatternTable, A::Error> {
                let mut rows = BTreeMap::new();
                while let Some((pattern, rule)) = map.next_entry::<String, Json>()? {
                    if rows.len() == PATTERNS_MAX {
                        return Err(de::Error::custom(format!("more than {PATTERNS_MAX} patterns in one table")));
                    }
                    if rows.contains_key(&pattern) {
                        return Err(de::Error::custom(format!("rule `{pattern}` is written twice")));
                    }
                    rows.insert(pattern, rule);
                }
                Ok(RawPatternTable(rows))
            }
        }
        deserializer.deserialize_map(PatternTableVisitor)
    }
}

fn from_json(text: &str) -> Result<MergeRules, MergeRulesError> {
    parse(text).map_err(|error| MergeRulesError {
        line: error.line.max(1),
        column: error.column.max(1),
        cause: error.cause,
    })
}

fn from_toml(text: &str) -> Result<MergeRules, MergeRulesError> {
    toml::from_toml(text).map_err(|SchemaError { line, column, cause }| MergeRulesError { line, column, cause })
}

#[cfg(test)]
mod tests {
    use super::*;

    const TOML: &str = "\
default = \"oldest\"
removal = \"wins\"
atomic = [\"spec.resources\"]

[lists]
\"spec.ports\" = { merge_key = \"name\" }
\"spec.mounts\" = { merge_key = [\"volume\", \"path\"] }
\"spec.tags\" = \"set\"

[strategies]
\"spec.*.replicas\" = \"max\"
\"spec.web\" = \"fail\"
";

    fn at<T>(keys: &[&str], ask: impl FnOnce(&BorrowedPath<'_>) -> T) -> T {
        fn down<T>(trail: &BorrowedPath<'_>, keys: &[&str], ask: impl FnOnce(&BorrowedPath<'_>) -> T) -> T {
            match keys {
                [] => ask(trail),
                [first, rest @ ..] => down(&trail.key(first), rest, ask),
            }
        }
        down(&BorrowedPath::root(), keys, ask)
    }

    #[test]
    fn toml_and_json_parse_to_the_same_result() {
        let rules = MergeRules::parse(TOML).unwrap();
        assert_eq!(rules.removal(), Removal::Wins);
        assert_eq!(MergeRules::parse(&rules.to_json().to_string()), Ok(rules));
        assert_eq!(MergeRules::parse(""), Ok(MergeRules::default()));
        assert_eq!(MergeRules::parse("{}"), Ok(MergeRules::default()));
    }

    #[test]
    fn the_longest_pattern_applies_to_its_path_and_all_descendants() {
        let rules = MergeRules::parse(TOML).unwrap();
        let strategy = |keys: &[&str]| at(keys, |trail| rules.strategy(trail));
        assert_eq!(strategy(&["spec", "web", "replicas"]), Strategy::Max);
        assert_eq!(strategy(&["spec", "web", "image"]), Strategy::Fail);
        assert_eq!(strategy(&["spec", "db"]), Strategy::Oldest);
        assert!(rules.uses_strategy(Strategy::Fail) && !rules.uses_strategy(Strategy::Newest));
    }

    #[test]
    fn list_rules_and_atomic_rules_apply_only_to_their_exact_path() {
        let rules = MergeRules::parse(TOML).unwrap();
        assert_eq!(at(&["spec", "tags"], |trail| rules.list_rule(trail).clone()), ListRule::Set);
        assert_eq!(at(&["spec", "tags", "x"], |trail| rules.list_rule(trail).clone()), ListRule::Atomic);
        let keys = vec!["volume".to_owned(), "path".to_owned()];
        assert_eq!(at(&["spec", "mounts"], |trail| rules.list_rule(trail).clone()), ListRule::Keyed(keys));
        assert!(at(&["spec", "resources"], |trail| rules.is_atomic(trail)));
        assert!(!at(&["spec"], |trail| rules.is_atomic(trail)));
    }

    #[track_caller]
    fn refused(text: &str, words: &[&str]) {
        let error = MergeRules::parse(text).unwrap_err();
        words.iter().for_each(|word| assert!(error.to_string().contains(word), "{error}"));
    }

    #[test]
    fn an_error_names_the_invalid_rule() {
        refused("[strategies]\n\"a.b\" = \"newst\"", &["`strategies`", "`a.b`", "newst", "newest", "sum_of_changes"]);
        refused("{\"strategies\": {\"a.b\": 5}}", &["line 1", "`a.b`", "5"]);
        refused("[strategies]\n\"a..b\" = \"newest\"", &["`a..b`", "empty step"]);
        refused("[lists]\n\"a\" = \"sett\"", &["`lists`", "`a`", "sett", "merge_key"]);
        refused("[lists]\n\"a\" = { merge_kye = \"name\" }", &["`a`", "merge_kye"]);
        refused("[lists]\n\"a\" = { merge_key = [] }", &["`a`", "merge_key"]);
        refused("[lists]\n\"a\" = { merge_key = [\"x\", \"x\"] }", &["different"]);
        refused("{\"lists\": {\"a\": {\"merge_key\": [\"x\", 1]}}}", &["`a`"]);
        refused("removal = \"win\"", &["`removal`", "win", "wins"]);
        refused("default = 1", &["`default`"]);
        refused("atomic = [\"a*\"]", &["`atomic`", "`a*`"]);
        refused("\nstrategy = \"max\"", &["line 2", "strategy"]);
        refused("{\"lists\": {\"a\": \"set\", \"a\": \"set\"}}", &["`a`", "twice"]);
        refused("[lists]\n\"a\" = \"set\"\n'\"a\"' = \"set\"", &["written differently"]);
    }

    #[test]
    fn rules_are_bounded() {
        let rows = |n: usize| (0..n).map(|i| format!("f{i} = \"max\"\n")).collect::<String>();
        assert!(MergeRules::parse(&format!("[strategies]\n{}", rows(PATTERNS_MAX))).is_ok());
        refused(&format!("[strategies]\n{}", rows(PATTERNS_MAX + 1)), &["256"]);
    }
}
