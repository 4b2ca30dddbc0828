//! How new the answer to a read must be.

use std::fmt;
use std::str::FromStr;

use folkmoot_base::ParseError;

/// What a read waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub enum Consistency {
    /// The node answers at once, with the state that it has.
    Local,
    /// The node first catches up with the clock of the request, if there is one.
    #[default]
    Session,
    /// The node first asks a majority of the voters for the fields of the type `quorum`.
    Quorum,
}

impl fmt::Display for Consistency {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Local => "local",
            Self::Session => "session",
            Self::Quorum => "quorum",
        })
    }
}

impl FromStr for Consistency {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text {
            "local" => Ok(Self::Local),
            "session" => Ok(Self::Session),
            "quorum" => Ok(Self::Quorum),
            _ => Err(ParseError::new(format!("`{text:.80}` is not a consistency: use local, session or quorum"))),
        }
    }
}
