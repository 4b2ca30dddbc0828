//! Holds secret keys in buffers that are overwritten with zeros before their memory is freed.
//!
//! A vector that grows leaves its old content behind. So each buffer here gets its full size before it is filled.

use std::fmt;
use std::io::{self, Read};
use std::ops::Deref;
use std::sync::Arc;

use bincode::enc::write::SizeWriter;
use rand::TryRng;
use rand::rngs::{SysError, SysRng};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use zeroize::Zeroizing;

/// A key or a seed of 256 bits. It stays in one place on the heap, so a move or a clone makes no copy of it.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Secret(Arc<Zeroizing<[u8; 32]>>);

impl Secret {
    /// Copies the bytes. The caller must erase the original.
    pub fn new(bytes: &[u8; 32]) -> Self {
        let mut secret = Self::default();
        secret.bytes_mut().copy_from_slice(bytes);
        secret
    }

    /// Makes a new key. Panics if the kernel provides no random bytes.
    pub fn random() -> Self {
        Self::try_random().expect("the kernel provides random bytes")
    }

    /// Asks the kernel, because a generator inside the process would keep a copy of its output.
    pub(crate) fn try_random() -> Result<Self, SysError> {
        let mut secret = Self::default();
        SysRng.try_fill_bytes(secret.bytes_mut()).map(|()| secret)
    }

    /// Derives an independent key for the purpose that `context` names.
    pub(crate) fn derive(context: &str, key: &[u8; 32]) -> Self {
        Self::new(&Zeroizing::new(blake3::derive_key(context, key)))
    }

    /// `None` unless there are exactly 32 bytes.
    pub(crate) fn from_slice(bytes: &[u8]) -> Option<Self> {
        bytes.try_into().ok().map(Self::new)
    }

    /// `None` unless the text is exactly 64 hex digits. There is no error, because it could show a part of the key.
    pub fn from_hex(text: &[u8]) -> Option<Self> {
        let mut secret = Self::default();
        hex::decode_to_slice(text, secret.bytes_mut()).ok().map(|()| secret)
    }

    /// Returns 64 hex digits in lower case.
    pub fn to_hex(&self) -> Zeroizing<Vec<u8>> {
        let mut text = Zeroizing::new(vec![0; 64]);
        hex::encode_to_slice(self.as_slice(), &mut text).expect("each byte has two digits");
        text
    }

    fn bytes_mut(&mut self) -> &mut [u8] {
        Arc::make_mut(&mut self.0).as_mut_slice()
    }
}

impl Deref for Secret {
    type Target = [u8; 32];

    fn deref(&self) -> &[u8; 32] {
        &self.0
    }
}

/// Does not print the key, so that it cannot get into a log.
impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret")
    }
}

impl Serialize for Secret {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        <[u8; 32]>::serialize(self, serializer)
    }
}

impl<'de> Deserialize<'de> for Secret {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Ok(Self::new(&Zeroizing::new(<[u8; 32]>::deserialize(deserializer)?)))
    }
}

/// Reads up to `bytes_max` bytes that contain a secret. Always allocates `bytes_max` bytes.
pub fn read(source: impl Read, bytes_max: u64) -> io::Result<Zeroizing<Vec<u8>>> {
    let mut bytes = Zeroizing::new(Vec::with_capacity(bytes_max as usize));
    source.take(bytes_max).read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// Like [`encode_serde`](folkmoot_core::document::codec::encode_serde), for a value that contains a secret.
pub(crate) fn encode(value: &impl Serialize) -> Zeroizing<Vec<u8>> {
    let mut size = SizeWriter::default();
    let config = bincode::config::standard();
    bincode::serde::encode_into_writer(value, &mut size, config).expect("all lists of keys have a known length");
    let mut bytes = Zeroizing::new(vec![0; size.bytes_written]);
    bincode::serde::encode_into_slice(value, &mut bytes, config).expect("the size was just measured");
    bytes
}

#[cfg(test)]
mod tests {
    use folkmoot_core::document::codec::{decode_serde, encode_serde};

    use super::*;

    #[test]
    fn a_secret_is_encoded_like_its_bytes_and_never_printed() {
        let secret = Secret::random();
        assert_eq!(*encode(&(300u64, &secret)), encode_serde(&(300u64, *secret)));
        assert_eq!(decode_serde::<Secret>(&encode(&secret)).unwrap(), secret);
        assert_eq!(format!("{secret:?}"), "Secret");
    }

    #[test]
    fn only_64_hex_digits_are_a_secret() {
        let secret = Secret::random();
        assert_eq!(Secret::from_hex(&secret.to_hex().to_ascii_uppercase()), Some(secret));
        for text in ["0".repeat(62), "0".repeat(66), "+0".repeat(32)] {
            assert_eq!(Secret::from_hex(text.as_bytes()), None, "{text}");
        }
    }

    #[test]
    fn the_buffer_of_a_read_never_grows() {
        for len in [0, 99, 100, 101] {
            let bytes = read(io::repeat(7).take(len), 100).unwrap();
            assert_eq!((bytes.len() as u64, bytes.capacity()), (len.min(100), 100));
        }
    }
}
