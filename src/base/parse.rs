//! The error of each type that is parsed from a text.

/// A text does not have the form of its type. The message says how to write it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct ParseError(String);

impl ParseError {
    /// `message` quotes the beginning of the text, unless the text may be a secret.
    pub fn new(message: impl Into<String>) -> Self {
        Self(message.into())
    }
}
