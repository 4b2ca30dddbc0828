//! A *position* is a receiver's cursor in its inbox, and says which messages it has acknowledged. It has the highest
//! message number of each *stream*, which consists of the messages that one replica wrote into one mailbox with one
//! priority. A position is valid at every node.
//!
//! ```text
//! text   "m" | (hash of the stream's name, 8 digits | number, 8 digits)…     digits of base64url
//! ```
//!
//! The stream that advanced last comes last. If there are too many streams, the text leaves out the first ones.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use xxhash_rust::xxh3::xxh3_64;

use super::message::MessageError;

/// The number of streams in the text that a client presents. So the text has at most 4,097 bytes.
pub const STREAMS_PRESENTED_MAX: usize = 256;
/// The number of streams in an acknowledgement that the cluster stores. So its text has at most 64 KiB and one byte.
pub const STREAMS_STORED_MAX: usize = 4_096;
/// Hashes and numbers have 48 bits. Among 4,096 streams, the chance of two equal hashes is one in 30 million.
pub(super) const NUMBER_MAX: u64 = (1 << 48) - 1;

const DIGITS: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_";
const ENTRY_LEN: usize = 16;

/// How far a receiver has come in one *stream*: the messages that one replica wrote into one mailbox with one priority.
/// It has the hash of the stream's name and the number of a message. A [`Position`] has one offset for each stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct StreamOffset {
    pub stream: u64,
    pub number: u64,
}

pub(super) fn stream_hash(name: &str) -> u64 {
    xxh3_64(name.as_bytes()) & NUMBER_MAX
}

/// A receiver's cursor in its inbox, which says which messages it has read or acknowledged. Like a version vector, it
/// has the highest message number for each *stream*: the messages of one writer, mailbox and priority. The default
/// position is before all messages.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Position {
    /// For each stream: its number, and the value of `steps` when it advanced.
    streams: BTreeMap<u64, (u64, u64)>,
    steps: u64,
}

impl Position {
    /// Adds everything that `other` covers.
    pub fn merge(&mut self, other: &Self) {
        other.offsets().into_iter().for_each(|mark| self.advance(mark));
    }

    pub(super) fn covers(&self, other: &Self) -> bool {
        other.streams.iter().all(|(stream, (number, _))| self.number(*stream) >= *number)
    }

    /// Returns 0 for an unknown stream.
    pub(super) fn number(&self, stream: u64) -> u64 {
        self.streams.get(&stream).map_or(0, |(number, _)| *number)
    }

    pub(super) fn advance(&mut self, StreamOffset { stream, number }: StreamOffset) {
        self.steps += 1;
        let entry = self.streams.entry(stream).or_default();
        *entry = (number.max(entry.0), self.steps);
    }

    /// Keeps only the streams that advanced most recently.
    pub(super) fn truncate(&mut self, streams_max: usize) {
        if let Some(excess) = self.streams.len().checked_sub(streams_max).filter(|excess| *excess > 0) {
            self.offsets()[..excess].iter().for_each(|mark| _ = self.streams.remove(&mark.stream));
        }
    }

    pub(super) fn text(&self, streams_max: usize) -> String {
        let marks = self.offsets();
        let newest = &marks[marks.len().saturating_sub(streams_max)..];
        let digits = |value: u64| (0..8).rev().map(move |n| char::from(DIGITS[(value >> (6 * n)) as usize % 64]));
        let entries = newest.iter().flat_map(|mark| digits(mark.stream).chain(digits(mark.number)));
        std::iter::once('m').chain(entries).collect()
    }

    fn offsets(&self) -> Vec<StreamOffset> {
        let mut streams: Vec<_> = self.streams.iter().collect();
        streams.sort_by_key(|(_, (_, step))| *step);
        streams.into_iter().map(|(stream, (number, _))| StreamOffset { stream: *stream, number: *number }).collect()
    }
}

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text(STREAMS_PRESENTED_MAX))
    }
}

impl FromStr for Position {
    type Err = MessageError;

    fn from_str(text: &str) -> Result<Self, MessageError> {
        let error = || MessageError::position(text);
        let entries = if text.is_empty() { text } else { text.strip_prefix('m').ok_or_else(error)? };
        if !entries.len().is_multiple_of(ENTRY_LEN) || entries.len() > ENTRY_LEN * STREAMS_STORED_MAX {
            return Err(error());
        }
        let value = |digits: &[u8]| {
            let add = |value: u64, digit: &u8| Some(value << 6 | DIGITS.iter().position(|it| it == digit)? as u64);
            digits.iter().try_fold(0, add).ok_or_else(error)
        };
        let mut position = Self::default();
        for entry in entries.as_bytes().chunks_exact(ENTRY_LEN) {
            position.advance(StreamOffset { stream: value(&entry[..8])?, number: value(&entry[8..])? });
        }
        Ok(position)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_text_keeps_the_streams_that_advanced_last() {
        let mut position = Position::default();
        (0..300).for_each(|stream| position.advance(StreamOffset { stream, number: NUMBER_MAX - stream }));
        position.advance(StreamOffset { stream: 0, number: 1 });
        let text = position.to_string();
        assert_eq!(text.len(), 4_097);
        let read: Position = text.parse().unwrap();
        assert_eq!([0, 44, 45].map(|stream| read.number(stream)), [NUMBER_MAX, 0, NUMBER_MAX - 45]);
        position.truncate(STREAMS_PRESENTED_MAX);
        assert!(position.covers(&read) && read.covers(&position));
    }

    #[test]
    fn an_invalid_text_is_refused() {
        for text in ["x", "mAAAA", "mAAAAAAAAAAAAAA..", "mAAAAAAAäAAAAAAA", "AQEBAQEB"] {
            assert!(text.parse::<Position>().is_err(), "{text}");
        }
        assert_eq!("".parse(), Ok(Position::default()));
    }
}
