//! Names the collections whose data a conflict reveals, so that the API shows the conflict only to clients that may
//! read all of them.

use std::fmt;

use folkmoot_core::document::address::collection_of;

/// Names the one or two collections whose data appears in a conflict report, or in a message that quotes a document.
/// The API uses it for access control: a client sees that data only if it may read all of these collections.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DataSources {
    /// The data can also come from other documents of this document's collection.
    pub document: String,
    /// The other collection that a rule reads, if the rule has `over`. Or the collection of the other statement.
    pub over: Option<String>,
}

impl DataSources {
    /// The one or two collections that the data comes from.
    pub fn collections(&self) -> impl Iterator<Item = &str> {
        std::iter::once(collection_of(&self.document)).chain(self.over.as_deref())
    }
}

/// A message stores this text as its `about`: `hosts/oak`, or `servers hosts/oak` for a rule over `servers`.
impl fmt::Display for DataSources {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.over.iter().try_for_each(|over| write!(f, "{over} "))?;
        f.write_str(&self.document)
    }
}

impl From<&str> for DataSources {
    fn from(text: &str) -> Self {
        // Only the id of a document can contain a space.
        match text.split_once(' ').filter(|(over, _)| !over.contains('/')) {
            Some((over, document)) => Self { document: document.to_owned(), over: Some(over.to_owned()) },
            None => Self { document: text.to_owned(), over: None },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_space_in_an_id_does_not_change_the_sources() {
        for over in [None, Some("servers".to_owned())] {
            let sources = DataSources { document: "hosts/old oak/1".to_owned(), over };
            assert_eq!(DataSources::from(sources.to_string().as_str()), sources);
        }
    }
}
