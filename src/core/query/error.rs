//! The error for a mistake in a filter or in a list of fields. Its message points at the place in the text.

use std::fmt;

use folkmoot_base::error::{Classified, ErrorKind};

/// A message lists at most this many fields.
const LISTED_MAX: usize = 40;
/// A message shows at most this many characters on each side of the error.
const CONTEXT_CHARS: usize = 50;

/// A mistake in the text of a query, such as a syntax error or an unknown field. No document was read.
///
/// The first line of the message has the cause. The next two lines show the text, and a caret under the error.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QueryError {
    /// The input that was refused.
    pub text: String,
    /// The place of the error, in characters from the start of the text. The first character is column 1.
    pub column: usize,
    /// What is wrong.
    pub cause: String,
    /// Fields that exist, sorted. Empty if they are unknown.
    pub fields: Vec<String>,
}

impl Classified for QueryError {
    fn error_kind(&self) -> ErrorKind {
        ErrorKind::Invalid
    }
}

impl QueryError {
    /// An error at the byte `offset` of `text`.
    pub(super) fn at(text: &str, offset: usize, cause: impl Into<String>) -> Self {
        let column = text.char_indices().take_while(|(at, _)| *at < offset).count() + 1;
        Self { text: text.to_owned(), column, cause: cause.into(), fields: Vec::new() }
    }

    /// Adds the names of the fields that exist.
    pub fn with_fields(self, fields: impl IntoIterator<Item = String>) -> Self {
        let mut fields: Vec<String> = fields.into_iter().collect();
        fields.sort();
        fields.dedup();
        Self { fields, ..self }
    }
}

impl fmt::Display for QueryError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let before = self.column.saturating_sub(1);
        let skipped = before.saturating_sub(CONTEXT_CHARS);
        let shown = self.text.chars().skip(skipped).take(before - skipped + CONTEXT_CHARS);
        let shown: String = shown.map(|c| if c.is_control() { ' ' } else { c }).collect();
        write!(f, "column {}: {}\n  {shown}\n  {}^", self.column, self.cause, " ".repeat(before - skipped))?;
        if !self.fields.is_empty() {
            write!(f, "\nfields: {}", self.fields[..self.fields.len().min(LISTED_MAX)].join(", "))?;
        }
        if self.fields.len() > LISTED_MAX {
            write!(f, ", and {} more", self.fields.len() - LISTED_MAX)?;
        }
        Ok(())
    }
}

impl std::error::Error for QueryError {}
