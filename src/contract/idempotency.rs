//! The key or the ticket with which a caller can repeat a write.

use std::fmt;
use std::str::FromStr;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Lets a client number its writes to one node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct WriteTicket {
    /// Send it with each write, in the header `Folkmoot-Write: TICKET:NUMBER`.
    pub ticket: String,
    /// True if this node has `POST /v1/writes`.
    #[serde(default)]
    pub shared_writes: bool,
}

/// The maximum length of a key. Stripe has the same limit.
pub const KEY_BYTES_MAX: usize = 255;

/// A name for one write, chosen by the caller. Use a new key for each write, for example a UUID. Use the same key when
/// you repeat that write.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IdempotencyKey(String);

/// A text is not a valid idempotency key.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "the idempotency key {0}: use 1 to {KEY_BYTES_MAX} ASCII characters without spaces, `\"` and `\\`, for example a \
     UUID"
)]
pub struct ParseKeyError(&'static str);

impl IdempotencyKey {
    /// The key as it is sent in the header.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl FromStr for IdempotencyKey {
    type Err = ParseKeyError;

    /// The IETF draft puts a key into double quotes, and Stripe does not. Both forms name the same key.
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let key = text.strip_prefix('"').and_then(|rest| rest.strip_suffix('"')).unwrap_or(text);
        let is_allowed = |byte: u8| byte.is_ascii_graphic() && !matches!(byte, b'"' | b'\\');
        match key.len() {
            0 => Err(ParseKeyError("is empty")),
            len if len > KEY_BYTES_MAX => Err(ParseKeyError("is too long")),
            _ if !key.bytes().all(is_allowed) => Err(ParseKeyError("has a character that is not allowed")),
            _ => Ok(Self(key.to_owned())),
        }
    }
}

impl fmt::Display for IdempotencyKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_is_the_same_with_and_without_quotes() {
        assert_eq!("\"a-1\"".parse::<IdempotencyKey>().unwrap(), "a-1".parse().unwrap());
        assert!(format!("\"{}\"", "k".repeat(KEY_BYTES_MAX)).parse::<IdempotencyKey>().is_ok());
    }

    #[test]
    fn malformed_keys_are_refused() {
        for text in ["", "\"\"", "\"", "\"a", "a b", "a\\b", "a\n", "ü", &"k".repeat(KEY_BYTES_MAX + 1)] {
            assert!(text.parse::<IdempotencyKey>().is_err(), "{text:?}");
        }
    }
}
