//! A session token is a short description of the writes that a client has made or seen. Any node can wait until it has
//! these writes.
//!
//! For each replica, the token names the highest seq that the session saw. It leaves out what every member has on its
//! disk. A full token keeps the client's own writes before what the client only read, and the newest of each. It
//! remembers that it has dropped something.
//!
//! An entry with the seq 0 names no write. Nodes use such *marks* to recognise their own tokens, and those of their
//! cluster.
//!
//! The text form is the base64url encoding of `kind u8 | (key of the replica, 5 bytes | 2 * seq + own, varint)…`. The
//! kind is 1 if nothing was dropped, 2 if reads were dropped, and 3 if own writes were dropped.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;

use crate::ParseError;
use crate::named::named;

/// A replica takes about 8 bytes in a session token, and base64 turns 3 bytes into 4 characters. So the text of a full
/// token has about 4 KiB.
pub const TOKEN_REPLICAS_MAX: usize = 350;

/// The writes that a session has made or seen. Every node satisfies an empty token.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct SessionToken {
    /// One entry for each replica. Own writes come first. In both groups, the latest addition comes first.
    #[doc(hidden)]
    pub entries: Vec<Entry>,
    #[doc(hidden)]
    pub dropped: Option<Dropped>,
}

/// The writes of one replica in a token.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Entry {
    /// A hash of the replica's id, with 40 bits.
    pub key: u64,
    /// The last of these writes.
    pub seq: u64,
    /// True if the session has written at this replica.
    pub is_own: bool,
}

named! {
    /// What a full session token no longer covers.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
    pub enum Dropped {
        /// The oldest writes that the session has only read.
        Reads = 2 => "reads",
        /// Also the oldest writes of the session itself.
        Writes = 3 => "writes",
    }
}

const COMPLETE: u8 = 1;

impl SessionToken {
    /// The holder of a lock or task merges this into its token if the token may not cover all its writes.
    pub const INCOMPLETE: Self = Self { entries: Vec::new(), dropped: Some(Dropped::Writes) };

    /// The token of a write that the session has made.
    pub fn of_write(replica_key: u64, seq: u64) -> Self {
        Self { entries: vec![Entry { key: replica_key, seq, is_own: true }], dropped: None }
    }

    /// Adds the token of an answer to a request that carried `sent`. The answer covers `sent`, and may have left out
    /// parts of it that are no longer needed. So only what was added since that request stays besides the answer.
    pub fn advance(&mut self, sent: &Self, answered: &Self) {
        let sent: BTreeMap<u64, &Entry> = sent.entries.iter().map(|entry| (entry.key, entry)).collect();
        self.entries.retain(|entry| sent.get(&entry.key) != Some(&entry));
        self.merge(answered);
    }

    /// Adds the token of a later answer.
    pub fn merge(&mut self, later: &Self) {
        self.dropped = self.dropped.max(later.dropped);
        self.add(later.entries.iter().copied());
    }

    /// True if the session has seen nothing yet.
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty() && self.dropped.is_none()
    }

    /// The entries that name a write.
    #[doc(hidden)]
    pub fn writes(&self) -> impl Iterator<Item = &Entry> {
        self.entries.iter().filter(|entry| entry.seq > 0)
    }

    /// What the text of this token does not cover, because the token was full at some time in the session.
    pub fn dropped(&self) -> Option<Dropped> {
        self.dropped_at(TOKEN_REPLICAS_MAX)
    }

    #[doc(hidden)]
    pub fn add(&mut self, later: impl IntoIterator<Item = Entry>) {
        self.entries.splice(..0, later);
        if self.entries.len() < 2 {
            return;
        }
        let mut highest = BTreeMap::<u64, u64>::new();
        for entry in &self.entries {
            let seq = highest.entry(entry.key).or_default();
            *seq = entry.seq.max(*seq);
        }
        self.entries.sort_by_key(|entry| !entry.is_own);
        self.entries.retain_mut(|entry| highest.remove(&entry.key).map(|seq| entry.seq = seq).is_some());
    }

    #[doc(hidden)]
    pub fn dropped_at(&self, limit: usize) -> Option<Dropped> {
        self.dropped
            .max(self.entries.get(limit).map(|first| if first.is_own { Dropped::Writes } else { Dropped::Reads }))
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let (kind, mut rest) = bytes.split_first()?;
        let dropped = match *kind {
            COMPLETE => None,
            kind => Some(Dropped::ALL.into_iter().find(|dropped| *dropped as u8 == kind)?),
        };
        let mut entries = Vec::new();
        while !rest.is_empty() && entries.len() < TOKEN_REPLICAS_MAX {
            let mut key = [0; 8];
            key[..5].copy_from_slice(rest.split_off(..5)?);
            let number = read_number(&mut rest)?;
            entries.push(Entry { key: u64::from_le_bytes(key), seq: number >> 1, is_own: number & 1 == 1 });
        }
        let mut token = Self { entries: Vec::new(), dropped };
        token.add(entries);
        rest.is_empty().then_some(token)
    }
}

/// Reads a varint, and moves `bytes` behind it.
fn read_number(bytes: &mut &[u8]) -> Option<u64> {
    let last = bytes.iter().take(10).position(|byte| *byte < 0x80)?;
    let digits = bytes.split_off(..=last)?;
    digits.iter().rev().try_fold(0_u64, |number, byte| Some(number.checked_mul(0x80)? | u64::from(byte & 0x7f)))
}

impl fmt::Display for SessionToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut bytes = Vec::with_capacity(1 + 9 * self.entries.len());
        bytes.push(self.dropped().map_or(COMPLETE, |dropped| dropped as u8));
        for entry in self.entries.iter().take(TOKEN_REPLICAS_MAX) {
            bytes.extend_from_slice(&entry.key.to_le_bytes()[..5]);
            let mut number = entry.seq << 1 | u64::from(entry.is_own);
            while number >= 0x80 {
                bytes.push(number as u8 | 0x80);
                number >>= 7;
            }
            bytes.push(number as u8);
        }
        f.write_str(&URL_SAFE_NO_PAD.encode(bytes))
    }
}

impl FromStr for SessionToken {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        if text.is_empty() {
            return Ok(Self::default());
        }
        let token = URL_SAFE_NO_PAD.decode(text).ok().and_then(|bytes| Self::decode(&bytes));
        token.ok_or_else(|| {
            let advice = "send the Folkmoot-Clock of an earlier answer unchanged";
            ParseError::new(format!("`{text:.80}` is not a clock token: {advice}"))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FULL: u64 = TOKEN_REPLICAS_MAX as u64;

    fn add(token: &mut SessionToken, keys: std::ops::Range<u64>, is_own: bool) {
        token.add(keys.rev().map(|key| Entry { key, seq: 1_000_000, is_own }));
    }

    #[test]
    fn a_token_round_trips_as_text_and_stays_under_four_kibibytes() {
        let mut token = SessionToken::default();
        add(&mut token, 0..FULL, false);
        add(&mut token, 5..9, true);
        let text = token.to_string();
        assert!(text.len() < 4096 && token.dropped().is_none(), "{}", text.len());
        assert_eq!(text.parse(), Ok(token));
    }

    #[test]
    fn a_full_token_keeps_the_newest_own_writes_and_says_what_it_dropped() {
        let sent = |token: &SessionToken| {
            let token: SessionToken = token.to_string().parse().unwrap();
            (Vec::from_iter(token.entries.iter().map(|entry| entry.key)), token.dropped())
        };
        let mut token = SessionToken::default();
        add(&mut token, 0..2, true);
        add(&mut token, 0..FULL + 1, false);
        assert_eq!(sent(&token), ([1, 0].into_iter().chain((3..=FULL).rev()).collect(), Some(Dropped::Reads)));
        add(&mut token, 2..FULL + 1, true);
        assert_eq!(sent(&token), ((1..=FULL).rev().collect(), Some(Dropped::Writes)));
    }

    #[test]
    fn an_invalid_token_is_refused() {
        for text in ["%%", "AA", "BA", "AQE", "AQEBAQEB", &URL_SAFE_NO_PAD.encode([1; 7 + 6 * TOKEN_REPLICAS_MAX])] {
            assert!(text.parse::<SessionToken>().is_err(), "{text}");
        }
        assert_eq!("".parse(), Ok(SessionToken::default()));
    }
}
