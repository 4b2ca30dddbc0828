//! A set of places inside a JSON object, such as those that a patch names.

use std::collections::BTreeSet;
use std::ops::Bound;

/// Paths into a JSON object. Each path has the names of the members that lead to one place.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct PathSet(BTreeSet<Vec<String>>);

impl PathSet {
    /// The set without paths.
    pub const fn new() -> Self {
        Self(BTreeSet::new())
    }

    /// True if the set has no path.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn insert(&mut self, path: Vec<String>) {
        self.0.insert(path);
    }

    pub(crate) fn retain(&mut self, is_kept: impl FnMut(&Vec<String>) -> bool) {
        self.0.retain(is_kept);
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Vec<String>> {
        self.0.iter()
    }

    /// The names with which the paths begin, each once.
    pub(crate) fn first_names(&self) -> impl Iterator<Item = &str> {
        let names = self.0.iter().filter_map(|path| path.first());
        BTreeSet::from_iter(names.map(String::as_str)).into_iter()
    }

    /// True if the set has this path, or one that leads to it.
    pub(crate) fn covers(&self, path: &[String]) -> bool {
        !self.is_empty() && (0..=path.len()).any(|len| self.0.contains(&path[..len]))
    }

    /// True if the set has this path, or one below it.
    pub(crate) fn reaches_into(&self, path: &[String]) -> bool {
        let mut from_path = self.0.range::<[String], _>((Bound::Included(path), Bound::Unbounded));
        from_path.next().is_some_and(|next| next.starts_with(path))
    }
}

impl FromIterator<Vec<String>> for PathSet {
    fn from_iter<T: IntoIterator<Item = Vec<String>>>(paths: T) -> Self {
        let mut set = Self::new();
        set.0.extend(paths);
        set
    }
}
