//! The arguments, results and errors of the cache.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

pub use folkmoot_base::cache::Stored;

use super::{KEY_BYTES_MAX, TAGS_MAX, TTL_MAX};
use crate::name::{NameError, check_name, shortened};
use crate::write::WriteError;

use folkmoot_base::error::Error;

/// The limits of the cache of one node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CacheLimits {
    /// The most entries that the node keeps.
    pub entries: usize,
    /// The size of all keys, values and tags, plus a fixed amount for each entry.
    pub bytes: usize,
    /// The default time to live of an entry.
    pub ttl: Duration,
}

impl Default for CacheLimits {
    fn default() -> Self {
        Self { entries: 1_000, bytes: 64 << 20, ttl: Duration::from_secs(300) }
    }
}

/// The key of a cache entry: the name of the tool whose result is cached, and a text that stands for the arguments of
/// the call.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Key {
    tool: Arc<str>,
    text: Arc<str>,
}

impl Key {
    /// Validates the name of the tool and the length of the key.
    pub fn new(tool: &str, text: &str) -> Result<Self, Error> {
        check_tool(tool)?;
        if !(1..=KEY_BYTES_MAX).contains(&text.len()) {
            return Err(CacheError::Key(text.len()).into());
        }
        Ok(Self { tool: tool.into(), text: text.into() })
    }

    /// The name of the tool whose result is cached.
    pub fn tool(&self) -> &str {
        &self.tool
    }

    /// Identifies the entry among those of its tool.
    pub fn text(&self) -> &str {
        &self.text
    }
}

/// The name of a tool is one segment in the name of a document.
pub fn check_tool(tool: &str) -> Result<(), CacheError> {
    check_name("a tool", tool)?;
    if tool.contains('/') || matches!(tool, "." | "..") { Err(CacheError::Tool(shortened(tool))) } else { Ok(()) }
}

/// The options for storing a value. By default, the entry has no tags, has the node's default time to live, and stays
/// on this node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EntryOptions {
    pub(super) ttl: Option<Duration>,
    pub(super) tags: Vec<String>,
    pub(super) replicate: bool,
}

impl EntryOptions {
    /// Sets the time to live, from 1 ms to 7 days.
    pub fn ttl(self, ttl: Duration) -> Result<Self, Error> {
        let is_valid = (Duration::from_millis(1)..=TTL_MAX).contains(&ttl);
        if is_valid { Ok(Self { ttl: Some(ttl), ..self }) } else { Err(CacheError::Ttl.into()) }
    }

    /// Adds the entry to a group. One invalidation removes all entries with this tag.
    pub fn tag(mut self, tag: &str) -> Result<Self, Error> {
        check_name("a tag", tag).map_err(CacheError::from)?;
        if !self.tags.iter().any(|known| known == tag) {
            self.tags.push(tag.to_owned());
        }
        if self.tags.len() > TAGS_MAX { Err(CacheError::Tags.into()) } else { Ok(self) }
    }

    /// If `replicate` is true, the other nodes get a copy of the entry.
    pub fn replicate(self, replicate: bool) -> Self {
        Self { replicate, ..self }
    }
}

/// The lease that a caller gets after a cache miss. Its holder computes the missing value while other callers wait. It
/// is valid only at the node that granted it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FillLease(pub(super) u128);

impl fmt::Display for FillLease {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}

impl FromStr for FillLease {
    type Err = CacheError;

    fn from_str(text: &str) -> Result<Self, CacheError> {
        u128::from_str_radix(text, 16).map(Self).map_err(|_| CacheError::Lease(shortened(text)))
    }
}

/// A value from the cache.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Hit {
    /// The value, as JSON.
    pub json: Arc<str>,
    /// The labels by which the entry can be invalidated.
    pub tags: Arc<[String]>,
    /// The milliseconds since the entry was stored.
    pub age_ms: u64,
    /// The milliseconds until the entry expires.
    pub expires_in_ms: u64,
}

/// The result of looking up a key in the cache: either the value, or a miss that tells the caller whether to compute
/// the value and whether it may store it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Lookup {
    /// The cache has the value.
    Hit(Hit),
    /// The value is missing. The caller must compute it, and store it with this lease.
    Fill(FillLease),
    /// Another caller still computes the value. The caller may ask again, or compute the value without storing it.
    Busy,
    /// The value is missing, and the node has no lease left. The caller must compute the value without storing it.
    Full,
}

/// The reason why a request to the cache is refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum CacheError {
    /// A name is empty, is too long, or has control characters.
    #[error(transparent)]
    Name(#[from] NameError),
    /// A tool cannot have this name.
    #[error("`{0}` is not a valid name for a tool: it cannot contain `/`, or be `.` or `..`")]
    Tool(String),
    /// The key has this many bytes: none, or too many.
    #[error("the key has {0} bytes: use 1 to {KEY_BYTES_MAX}, for example a hash of the arguments")]
    Key(usize),
    /// The entry has too many tags.
    #[error("an entry can have at most {TAGS_MAX} tags")]
    Tags,
    /// The time to live is out of range.
    #[error("the time to live must be from 1 ms to 7 days")]
    Ttl,
    /// The text is not a lease from a lookup.
    #[error("`{0}` is not a lease: use the lease from the answer to your lookup")]
    Lease(String),
    /// The entry exceeds the size limit.
    #[error("the entry takes {bytes} bytes, but the limit is {max}: keep the value elsewhere, and cache its name")]
    TooLarge {
        /// Its size.
        bytes: usize,
        /// The limit, in bytes.
        max: usize,
    },
    /// The value cannot be serialized.
    #[error("the value cannot be written as JSON: {0}")]
    NotJson(String),
    /// Writing a document failed.
    #[error(transparent)]
    Write(#[from] WriteError),
}
