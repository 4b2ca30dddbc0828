//! The members of a request that guard a write, such as an ETag or a fencing token.

use serde::de::Error;
use serde::{Deserialize, Deserializer};

/// Reads a condition that a request can leave out. It refuses `null`, which is what a program sends if it meant to set
/// the condition and had no value for it.
pub(crate) fn never_null<'de, D: Deserializer<'de>, T: Deserialize<'de>>(from: D) -> Result<Option<T>, D::Error> {
    match Option::deserialize(from)? {
        None => Err(D::Error::custom("an ETag or a token is null: to write without this condition, leave it out")),
        given => Ok(given),
    }
}
