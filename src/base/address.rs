//! `collection/id`: the name of a document.

use std::fmt;
use std::str::FromStr;

/// A checked document name. Every value of this type is well formed.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Address {
    text: Box<str>,
    collection_len: u8,
}

/// The maximum length of an id, in bytes.
pub const ID_BYTES_MAX: usize = 512;
/// The maximum length of a collection name, in bytes.
pub const COLLECTION_BYTES_MAX: usize = 64;

/// An invalid document name.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum AddressError {
    /// The name of the collection is not valid.
    #[error("`{0}` is not a collection name: use 1 to 64 characters of a-z, 0-9, `_` and `-`, and begin with a letter")]
    Collection(String),
    /// The id has this many bytes: none, or too many.
    #[error("the id has {0} bytes: use 1 to {ID_BYTES_MAX}")]
    IdLength(usize),
    /// The id contains the control character with this code.
    #[error("the id contains the control character U+{0:04X}: remove it")]
    IdControl(u32),
    /// A segment of the id is `.` or `..`, which a URL cannot carry.
    #[error(
        "an id cannot have `.` or `..` between slashes: HTTP clients remove them, and would request another document"
    )]
    IdDots,
    /// The text does not have the form `collection/id`.
    #[error("`{0}` is not the name of a document: write collection/id")]
    NoSlash(String),
}

impl Address {
    /// Validates both parts, and joins them.
    pub fn new(collection: &str, id: &str) -> Result<Self, AddressError> {
        check_parts(collection, id)?;
        Ok(Self { text: [collection, "/", id].concat().into(), collection_len: collection.len() as u8 })
    }

    /// Parses and validates `collection/id`.
    pub fn parse(text: &str) -> Result<Self, AddressError> {
        let (collection, id) =
            split_name(text).ok_or_else(|| AddressError::NoSlash(text.chars().take(80).collect()))?;
        Self::new(collection, id)
    }

    /// The collection that holds the document.
    #[inline]
    pub fn collection(&self) -> &str {
        &self.text[..self.collection_len as usize]
    }

    /// The name of the document within its collection.
    #[inline]
    pub fn id(&self) -> &str {
        &self.text[self.collection_len as usize + 1..]
    }

    /// The whole name, `collection/id`.
    #[inline]
    pub fn as_str(&self) -> &str {
        &self.text
    }
}

/// Returns true if [`Address::parse`] accepts the name. It copies nothing, because every decoded op needs this check.
#[inline]
pub fn is_address(name: &str) -> bool {
    split_name(name).is_some_and(|(collection, id)| check_parts(collection, id).is_ok())
}

fn check_parts(collection: &str, id: &str) -> Result<(), AddressError> {
    check_collection(collection)?;
    if id.is_empty() || id.len() > ID_BYTES_MAX {
        return Err(AddressError::IdLength(id.len()));
    }
    if let Some(control) = id.chars().find(|c| c.is_control()) {
        return Err(AddressError::IdControl(control as u32));
    }
    if has_dot_segment(id) { Err(AddressError::IdDots) } else { Ok(()) }
}

/// Returns true if the name has a `.` or `..` between slashes. HTTP clients remove such segments from a URL, even if
/// they are percent-encoded (WHATWG URL, section 4.4). So the request would go to a different path.
pub fn has_dot_segment(name: &str) -> bool {
    name.as_bytes().split(|byte| *byte == b'/').any(|segment| matches!(segment, b"." | b".."))
}

/// Checks that the name matches `[a-z][a-z0-9_-]{0,63}`.
pub fn check_collection(name: &str) -> Result<(), AddressError> {
    let tail = |b: u8| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'_' || b == b'-';
    let well_formed = name.len() <= COLLECTION_BYTES_MAX
        && name.as_bytes().first().is_some_and(u8::is_ascii_lowercase)
        && name.bytes().all(tail);
    if well_formed { Ok(()) } else { Err(AddressError::Collection(name.chars().take(80).collect())) }
}

impl FromStr for Address {
    type Err = AddressError;

    fn from_str(text: &str) -> Result<Self, AddressError> {
        Self::parse(text)
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

impl fmt::Debug for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

/// The part of a document's name before the first slash.
#[inline]
pub fn collection_of(name: &str) -> &str {
    split_name(name).map_or(name, |(collection, _)| collection)
}

/// Splits a document's name at the first slash. Each write needs this several times, and this loop is faster for short
/// names than `split_once`.
#[inline]
pub fn split_name(name: &str) -> Option<(&str, &str)> {
    name.bytes().position(|byte| byte == b'/').map(|slash| (&name[..slash], &name[slash + 1..]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_id_may_hold_slashes_and_a_collection_may_not() {
        let address = Address::parse("tasks/7/agents/a").unwrap();
        assert_eq!((address.collection(), address.id()), ("tasks", "7/agents/a"));
    }

    #[test]
    fn malformed_names_are_refused_with_their_reason() {
        assert!(matches!(Address::parse("vms"), Err(AddressError::NoSlash(_))));
        assert!(matches!(Address::parse("vms/"), Err(AddressError::IdLength(0))));
        assert!(matches!(Address::parse("Vms/a"), Err(AddressError::Collection(_))));
        assert!(matches!(Address::parse("9/a"), Err(AddressError::Collection(_))));
        assert!(matches!(Address::parse("vms/a\nb"), Err(AddressError::IdControl(10))));
        for id in ["..", ".", "a/../b", "./a", "a/."] {
            assert!(matches!(Address::new("vms", id), Err(AddressError::IdDots)), "{id}");
        }
        assert!(Address::new("vms", "a..b/.hidden/...").is_ok());
        assert!(matches!(Address::new("vms", &"x".repeat(513)), Err(AddressError::IdLength(513))));
        assert!(Address::new(&"a".repeat(65), "x").is_err());
        assert!(Address::new(&"a".repeat(64), &"x".repeat(512)).is_ok());
    }
}
