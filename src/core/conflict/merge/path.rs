//! Paths within a JSON value. Elements of lists are identified by their content, never by their position.
//!
//! During the merge, the current path is a [`BorrowedPath`]. A trail lives on the stack and needs no allocation. It
//! becomes a [`MergePath`] only if there is something to report.

use std::borrow::Cow;
use std::fmt;

use serde_json::Value as Json;
use smallvec::SmallVec;

/// A location in a JSON value. The empty path stands for the whole value.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct MergePath(pub Vec<MergePathStep>);

/// One step of a [`MergePath`] into a JSON value: it selects a member of an object, or an element of a list.
#[derive(Clone, Debug, PartialEq)]
pub enum MergePathStep {
    /// A key of an object.
    Key(String),
    /// An element of a list with merge keys. The names and values of these keys identify the element.
    Element(Vec<(String, Json)>),
    /// An element of a set.
    Member(Json),
}

impl MergePath {
    /// The part of `value` at this path.
    pub fn resolve<'a>(&self, value: &'a Json) -> Option<&'a Json> {
        self.0.iter().try_fold(value, |at, step| step.resolve(at))
    }

    /// Returns true if `other` equals this path or lies below it.
    pub fn covers(&self, other: &MergePath) -> bool {
        other.0.starts_with(&self.0)
    }
}

impl MergePathStep {
    fn resolve<'a>(&self, value: &'a Json) -> Option<&'a Json> {
        match self {
            MergePathStep::Key(key) => value.as_object()?.get(key),
            MergePathStep::Element(fields) => {
                let is = |item: &&Json| fields.iter().all(|(name, value)| item.get(name) == Some(value));
                value.as_array()?.iter().find(is)
            }
            MergePathStep::Member(member) => value.as_array()?.iter().find(|item| *item == member),
        }
    }
}

impl fmt::Display for MergePath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.0.is_empty() {
            return f.write_str(".");
        }
        for (i, step) in self.0.iter().enumerate() {
            match step {
                MergePathStep::Key(key) => {
                    f.write_str(if i > 0 { "." } else { "" })?;
                    match is_bare(key) {
                        true => f.write_str(key)?,
                        false => write!(f, "{}", Json::from(key.as_str()))?,
                    }
                }
                MergePathStep::Element(fields) => {
                    let fields: Vec<_> = fields.iter().map(|(name, value)| format!("{name}={value}")).collect();
                    write!(f, "[{}]", fields.join(","))?;
                }
                MergePathStep::Member(member) => write!(f, "[{member}]")?,
            }
        }
        Ok(())
    }
}

/// Returns true if a key needs no quotes in a path.
pub(super) fn is_bare(key: &str) -> bool {
    !key.is_empty() && key.chars().all(|c| c.is_alphanumeric() || matches!(c, '_' | '-' | '/'))
}

/// The current path of the merge, as a linked list. Each recursive call stores one step in its stack frame.
#[derive(Clone, Copy, Debug)]
pub(super) struct BorrowedPath<'t> {
    parent: Option<&'t BorrowedPath<'t>>,
    last: BorrowedStep<'t>,
}

#[derive(Clone, Copy, Debug)]
enum BorrowedStep<'t> {
    Root,
    Key(&'t str),
    Element(&'t [String], &'t Json),
    Member(&'t Json),
}

/// The steps of the merge's current path (a [`BorrowedPath`]) as strings, which are matched against the path patterns
/// in the merge rules.
pub(super) type StepNames<'t> = SmallVec<[Cow<'t, str>; 8]>;

impl<'t> BorrowedPath<'t> {
    pub fn root() -> Self {
        Self { parent: None, last: BorrowedStep::Root }
    }

    pub fn key(&'t self, key: &'t str) -> Self {
        Self { parent: Some(self), last: BorrowedStep::Key(key) }
    }

    /// An element of a list with these merge keys.
    pub fn element(&'t self, keys: &'t [String], element: &'t Json) -> Self {
        Self { parent: Some(self), last: BorrowedStep::Element(keys, element) }
    }

    pub fn member(&'t self, member: &'t Json) -> Self {
        Self { parent: Some(self), last: BorrowedStep::Member(member) }
    }

    pub fn names(&self) -> StepNames<'_> {
        let mut names: StepNames<'_> = self.upwards().filter_map(|trail| trail.last.name()).collect();
        names.reverse();
        names
    }

    pub fn to_path(self) -> MergePath {
        let mut steps: Vec<_> = self.upwards().filter_map(|trail| trail.last.to_step()).collect();
        steps.reverse();
        MergePath(steps)
    }

    fn upwards(&self) -> impl Iterator<Item = &BorrowedPath<'t>> {
        std::iter::successors(Some(self), |trail| trail.parent)
    }
}

impl BorrowedStep<'_> {
    fn name(&self) -> Option<Cow<'_, str>> {
        match self {
            BorrowedStep::Root => None,
            BorrowedStep::Key(key) => Some(Cow::Borrowed(key)),
            BorrowedStep::Element([only], element) => Some(text(&element[only.as_str()])),
            BorrowedStep::Element(keys, element) => {
                let parts: Vec<_> = keys.iter().map(|key| text(&element[key.as_str()])).collect();
                Some(Cow::Owned(parts.join(",")))
            }
            BorrowedStep::Member(member) => Some(text(member)),
        }
    }

    fn to_step(self) -> Option<MergePathStep> {
        match self {
            BorrowedStep::Root => None,
            BorrowedStep::Key(key) => Some(MergePathStep::Key(key.to_owned())),
            BorrowedStep::Element(keys, element) => Some(MergePathStep::Element(
                keys.iter().map(|key| (key.clone(), element[key.as_str()].clone())).collect(),
            )),
            BorrowedStep::Member(member) => Some(MergePathStep::Member(member.clone())),
        }
    }
}

fn text(json: &Json) -> Cow<'_, str> {
    match json {
        Json::String(text) => Cow::Borrowed(text),
        other => Cow::Owned(other.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_trail_becomes_a_path_that_prints_and_resolves() {
        let value = json!({"a.b": {"ports": [{"name": "http", "port": 80}], "tags": ["x"]}});
        let keys = ["name".to_owned()];
        let element = &value["a.b"]["ports"][0];
        let root = BorrowedPath::root();
        let list = root.key("a.b");
        let tags = root.key("a.b");
        let list = list.key("ports");
        let tags = tags.key("tags");
        let element = list.element(&keys, element);
        let port = element.key("port");
        assert_eq!(port.names().to_vec(), ["a.b", "ports", "http", "port"]);
        let path = port.to_path();
        assert_eq!(path.to_string(), r#""a.b".ports[name="http"].port"#);
        assert_eq!(path.resolve(&value), Some(&json!(80)));
        let member = json!("x");
        assert_eq!(tags.member(&member).to_path().to_string(), r#""a.b".tags["x"]"#);
        assert_eq!(tags.member(&member).to_path().resolve(&value), Some(&member));
        assert_eq!(root.to_path().to_string(), ".");
    }

    #[test]
    fn a_path_covers_itself_and_its_descendants() {
        let root = BorrowedPath::root();
        let a = root.key("a");
        let b = root.key("b");
        let below = a.key("b");
        assert!(a.to_path().covers(&below.to_path()) && a.to_path().covers(&a.to_path()));
        assert!(!below.to_path().covers(&a.to_path()) && !b.to_path().covers(&below.to_path()));
    }
}
