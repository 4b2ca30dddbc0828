//! Encodes and decodes bytes. All bytes from a link or a disk are read here.
//!
//! [`ByteWriter`] and [`ByteReader`] handle the frequent formats: varints and slices with a length. Rare messages use
//! serde and bincode. Their size is limited, trailing bytes are refused, and no transmitted type is recursive or
//! zero-sized. So the length of the input limits the cost of decoding.

use serde::Serialize;
use serde::de::DeserializeOwned;

/// The first byte of every message. A stored row also starts with this byte, unless the row is self-describing.
pub const FORMAT_VERSION: u8 = 2;

/// The maximum size of an encoded serde message.
pub const SERDE_BYTES_MAX: usize = 4 << 20;

/// The bytes cannot be decoded. Nothing was changed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// The data ends in the middle of a value.
    #[error("the data ends in the middle of a value")]
    Truncated,
    /// Bytes are left over after the value.
    #[error("bytes are left over after the value")]
    Trailing,
    /// This program does not read this format version.
    #[error("format version {0} is unknown (this version reads {FORMAT_VERSION})")]
    Version(u8),
    /// The named number or length is out of range.
    #[error("{0} is out of its bounds")]
    Bounds(&'static str),
    /// A text is not valid UTF-8.
    #[error("not UTF-8")]
    Utf8,
    /// The data does not have the expected structure.
    #[error("malformed message: {0}")]
    Serde(String),
}

/// Appends encoded values to a buffer.
#[derive(Debug, Default)]
pub struct ByteWriter {
    pub bytes: Vec<u8>,
}

impl ByteWriter {
    pub fn new() -> Self {
        Self::default()
    }

    #[inline]
    pub fn u8(&mut self, value: u8) {
        self.bytes.push(value);
    }

    pub fn u64(&mut self, value: u64) {
        self.bytes.extend_from_slice(&value.to_le_bytes());
    }

    /// Writes a LEB128 number: seven bits in each byte, the lowest first.
    #[inline]
    pub fn varint(&mut self, mut value: u64) {
        while value >= 0x80 {
            self.bytes.push(value as u8 | 0x80);
            value >>= 7;
        }
        self.bytes.push(value as u8);
    }

    /// Writes a signed number (zigzag). The closer it is to 0, the fewer bytes it takes.
    #[inline]
    pub fn signed(&mut self, value: i64) {
        self.varint((value << 1 ^ value >> 63) as u64);
    }

    #[inline]
    pub fn raw(&mut self, bytes: &[u8]) {
        self.bytes.extend_from_slice(bytes);
    }

    /// Writes the length, then the bytes.
    #[inline]
    pub fn slice(&mut self, bytes: &[u8]) {
        self.varint(bytes.len() as u64);
        self.raw(bytes);
    }

    /// Writes the length + 1, then the bytes. `None` is written as 0.
    #[inline]
    pub fn optional_slice(&mut self, bytes: Option<&[u8]>) {
        match bytes {
            None => self.varint(0),
            Some(bytes) => {
                self.varint(bytes.len() as u64 + 1);
                self.raw(bytes);
            }
        }
    }
}

/// Reads encoded values from the start of a slice. It never reads beyond the end.
#[derive(Debug, Clone, Copy)]
pub struct ByteReader<'a> {
    rest: &'a [u8],
}

impl<'a> ByteReader<'a> {
    pub fn new(bytes: &'a [u8]) -> Self {
        Self { rest: bytes }
    }

    pub fn is_empty(&self) -> bool {
        self.rest.is_empty()
    }

    /// The bytes that were not read yet.
    pub fn rest(&self) -> &'a [u8] {
        self.rest
    }

    #[inline]
    pub fn raw(&mut self, len: usize) -> Result<&'a [u8], DecodeError> {
        let (head, rest) = self.rest.split_at_checked(len).ok_or(DecodeError::Truncated)?;
        self.rest = rest;
        Ok(head)
    }

    pub fn array<const N: usize>(&mut self) -> Result<[u8; N], DecodeError> {
        let (head, rest) = self.rest.split_first_chunk().ok_or(DecodeError::Truncated)?;
        self.rest = rest;
        Ok(*head)
    }

    #[inline]
    pub fn u8(&mut self) -> Result<u8, DecodeError> {
        Ok(self.array::<1>()?[0])
    }

    /// Reads the byte that names the format, and refuses every format but `known`.
    pub fn version(&mut self, known: u8) -> Result<(), DecodeError> {
        let version = self.u8()?;
        if version == known { Ok(()) } else { Err(DecodeError::Version(version)) }
    }

    pub fn u64(&mut self) -> Result<u64, DecodeError> {
        Ok(u64::from_le_bytes(self.array()?))
    }

    #[inline]
    pub fn varint(&mut self) -> Result<u64, DecodeError> {
        let mut value = 0u64;
        for shift in (0..64).step_by(7) {
            let byte = self.u8()?;
            // The tenth byte can hold only one bit.
            if shift == 63 && byte > 1 {
                break;
            }
            value |= u64::from(byte & 0x7f) << shift;
            if byte < 0x80 {
                return Ok(value);
            }
        }
        Err(DecodeError::Bounds("a varint"))
    }

    #[inline]
    pub fn signed(&mut self) -> Result<i64, DecodeError> {
        let n = self.varint()?;
        Ok((n >> 1) as i64 ^ -((n & 1) as i64))
    }

    /// Reads the number of items that follow. Each item takes at least `bytes_each` bytes. Fails if the remaining input
    /// is too short for that many items. So the caller can safely allocate memory for all items.
    #[inline]
    pub fn count(&mut self, bytes_each: usize) -> Result<usize, DecodeError> {
        let count = self.varint()?;
        let fits = count <= (self.rest.len() / bytes_each.max(1)) as u64;
        if fits { Ok(count as usize) } else { Err(DecodeError::Bounds("a count")) }
    }

    #[inline]
    pub fn slice(&mut self) -> Result<&'a [u8], DecodeError> {
        let len = self.count(1)?;
        self.raw(len)
    }

    #[inline]
    pub fn optional_slice(&mut self) -> Result<Option<&'a [u8]>, DecodeError> {
        match self.varint()? {
            0 => Ok(None),
            n if n - 1 <= self.rest.len() as u64 => self.raw((n - 1) as usize).map(Some),
            _ => Err(DecodeError::Truncated),
        }
    }

    pub fn str(&mut self) -> Result<&'a str, DecodeError> {
        std::str::from_utf8(self.slice()?).map_err(|_| DecodeError::Utf8)
    }

    pub fn finish(self) -> Result<(), DecodeError> {
        if self.rest.is_empty() { Ok(()) } else { Err(DecodeError::Trailing) }
    }
}

/// Encodes a rare message. Encoding should never fail for our own types. If it does fail, the message is empty, and
/// every decoder refuses it.
pub fn encode_serde<T: Serialize>(value: &T) -> Vec<u8> {
    bincode::serde::encode_to_vec(value, bincode::config::standard()).unwrap_or_default()
}

pub fn decode_serde<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, DecodeError> {
    if bytes.len() > SERDE_BYTES_MAX {
        return Err(DecodeError::Bounds("a message's length"));
    }
    let config = bincode::config::standard().with_limit::<SERDE_BYTES_MAX>();
    let (value, used) =
        bincode::serde::decode_from_slice(bytes, config).map_err(|e| DecodeError::Serde(e.to_string()))?;
    if used == bytes.len() { Ok(value) } else { Err(DecodeError::Trailing) }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_length_beyond_the_input_is_refused_before_anything_is_allocated() {
        let mut writer = ByteWriter::new();
        writer.varint(1 << 40);
        assert!(ByteReader::new(&writer.bytes).slice().is_err());
        assert!(ByteReader::new(&writer.bytes).count(1).is_err());
        assert!(decode_serde::<Vec<u64>>(&encode_serde(&(1u64 << 40))).is_err());
        assert_eq!(decode_serde::<u8>(&[1, 2]), Err(DecodeError::Trailing));
    }

    proptest! {
        #[test]
        fn encoded_values_round_trip(n in any::<u64>(), bytes in prop::collection::vec(any::<u8>(), 0..40)) {
            let mut writer = ByteWriter::new();
            writer.varint(n);
            writer.signed(n as i64);
            writer.slice(&bytes);
            writer.optional_slice(None);
            writer.optional_slice(Some(&bytes));
            let mut reader = ByteReader::new(&writer.bytes);
            prop_assert_eq!(reader.varint()?, n);
            prop_assert_eq!(reader.signed()?, n as i64);
            prop_assert_eq!(reader.slice()?, &bytes[..]);
            prop_assert_eq!(reader.optional_slice()?, None);
            prop_assert_eq!(reader.optional_slice()?, Some(&bytes[..]));
            prop_assert!(reader.finish().is_ok());
        }

        #[test]
        fn no_input_makes_a_reader_panic(bytes in prop::collection::vec(any::<u8>(), 0..64)) {
            let mut reader = ByteReader::new(&bytes);
            while reader.varint().is_ok() && reader.slice().is_ok() && reader.optional_slice().is_ok() && !reader.is_empty() {}
            let _ = decode_serde::<Vec<(u64, String)>>(&bytes);
        }
    }
}
