//! The query of a search.

/// Says which documents to find. The default finds all documents, in the order of their ids.
///
/// A `&str` converts into a query that has this string as its filter.
#[derive(Debug, Clone, Default)]
pub struct Query {
    /// Only ids that start with this text.
    pub prefix: String,
    /// A filter in CEL, such as `host == "ash" && memory_mb > 1024`.
    pub filter: Option<String>,
    /// The fields to sort by, such as `host,-memory_mb`. A minus puts the largest value first.
    pub sort: Option<String>,
    /// Return only these fields, such as `host,labels.env`.
    pub select: Option<String>,
    /// Return the number of documents for each value of this field, instead of the documents.
    pub count_by: Option<String>,
    /// Add up the numbers at this path: for each group of `count_by`, or else for all matches as one group.
    pub sum: Option<String>,
    /// Search the state at this time: an ISO time, an age such as `-2h`, a checkpoint id, or the `dot` of a write. A
    /// search of the past uses no index.
    pub at: Option<String>,
    /// The maximum number of results. For `Node::find`, this is the size of one page, and the default is 1,000.
    pub limit: Option<usize>,
}

impl Query {
    /// A query for the documents that match this filter.
    pub fn filter(filter: impl Into<String>) -> Self {
        Self { filter: Some(filter.into()), ..Self::default() }
    }

    /// Sorts by these fields, such as `host,-memory_mb`.
    pub fn sort(self, fields: impl Into<String>) -> Self {
        Self { sort: Some(fields.into()), ..self }
    }

    /// Makes `count_by` also add up the numbers at this path.
    pub fn sum(self, path: impl Into<String>) -> Self {
        Self { sum: Some(path.into()), ..self }
    }

    /// Returns at most this many results.
    pub fn limit(self, limit: usize) -> Self {
        Self { limit: Some(limit), ..self }
    }
}

impl From<&str> for Query {
    fn from(filter: &str) -> Self {
        Self::filter(filter)
    }
}
