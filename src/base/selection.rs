//! A set of documents, given by a name or a prefix.

use serde::{Deserialize, Serialize};

/// Selects documents by their names, which have the form `collection/id`. The default selects all.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Selection {
    /// The start of the selected names, which have the form `collection/id`.
    pub prefix: String,
    /// If true, the name must be equal to `prefix`.
    pub exact: bool,
    /// Selects only names after this one.
    pub after: Option<String>,
}

impl Selection {
    /// Selects the one document `collection/id`.
    pub fn document(name: &str) -> Self {
        Self { exact: true, ..Self::prefix(name) }
    }

    /// Selects all documents whose names start with `prefix`.
    pub fn prefix(prefix: &str) -> Self {
        Self { prefix: prefix.to_owned(), ..Self::default() }
    }

    /// True if the document with this name is selected.
    pub fn contains(&self, name: &str) -> bool {
        !self.starts_after(name) && name.starts_with(&self.prefix) && (!self.exact || name == self.prefix)
    }

    /// True if all selected documents come after this name.
    pub fn starts_after(&self, name: &str) -> bool {
        name < self.prefix.as_str() || self.after.as_deref().is_some_and(|after| name <= after)
    }
}
