//! Encrypts a checkpoint, so that the user's key alone opens it after the data directory is lost.
//!
//! ```text
//! file   "fkcp" | 130 | message for the user's key | message for the data key | xxh3-64 of all before | chunk…
//! ```
//!
//! Both messages contain the random key of this file. With the second one, a node can still read and expire its own
//! checkpoints after the user's key has changed. The checksum distinguishes damage from a wrong key.

use std::ops::Range;

use xxhash_rust::xxh3::xxh3_64;

use super::chunks::{self, Encryptor};
use super::cipher::{Cipher, CipherContext, OVERHEAD_BYTES};
use crate::secret::Secret;

/// Starts like a plain checkpoint, with a format number that no plain checkpoint has.
const MAGIC: &[u8] = b"fkcp\x82";
/// Such a file has older chunks. Its checksum is in the same place.
const OLDER_MAGIC: &[u8] = b"fkcp\x81";
const SLOT_BYTES: usize = 32 + OVERHEAD_BYTES;
const HEAD_BYTES: usize = MAGIC.len() + 2 * SLOT_BYTES + 8;

/// The keys that encrypt and decrypt checkpoint files: the user's key, and the data key of the node. Either one opens a
/// file. The default has no keys, and leaves files unencrypted.
#[derive(Clone, Debug, Default)]
pub struct CheckpointKeys {
    user: Option<Cipher>,
    data: Option<Cipher>,
}

/// The reason why an encrypted checkpoint cannot be read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum EnvelopeError {
    /// The file is encrypted, and no key was given.
    #[error("the file is encrypted: give its key with --encryption-key-file or $FOLKMOOT_ENCRYPTION_KEY")]
    NoKey,
    /// The file is encrypted with another key.
    #[error("the file is encrypted with another key: give the key that its node had when it wrote the file")]
    WrongKey,
    /// The file was changed after it was encrypted.
    #[error("the encrypted file is damaged or was changed: use an earlier checkpoint, or another copy of this one")]
    Damaged,
    /// An older version has encrypted the file.
    #[error(
        "the file is encrypted in an older format: restore it with the version of folkmoot that wrote it, and save the \
         data with `folkmoot export`. Then run `folkmoot import` with this version"
    )]
    OlderFormat,
}

impl CheckpointKeys {
    /// `data` is the data key of the node, if the caller is a node with a data directory.
    pub fn new(user: Option<Cipher>, data: Option<&Cipher>) -> Self {
        Self { user, data: data.cloned() }
    }

    /// True if the file is an encrypted one.
    pub fn is_encrypted(start: &[u8]) -> bool {
        start.starts_with(MAGIC) || start.starts_with(OLDER_MAGIC)
    }

    /// To get the first `len` bytes of the content, read this many bytes of the file.
    pub fn stored_prefix_bytes(len: usize) -> usize {
        HEAD_BYTES + chunks::stored_range(0, len, usize::MAX).end
    }

    /// Encrypts a file. Without a key, the file stays as it is.
    pub fn encrypt(&self, content: Vec<u8>) -> Vec<u8> {
        self.encryptor().finish(content)
    }

    /// Like [`CheckpointKeys::encrypt`], for a file that comes in pieces.
    pub fn encryptor(&self) -> Encryptor {
        let Some(user) = &self.user else { return Encryptor::default() };
        let key = Secret::random();
        let mut file = MAGIC.to_vec();
        for cipher in [user, self.data.as_ref().unwrap_or(user)] {
            file.extend(cipher.encrypt(CipherContext::FileKey, key.as_slice()));
        }
        file.extend(xxh3_64(&file).to_le_bytes());
        Encryptor::new(Some(Cipher::new(&key)), 0, file)
    }

    /// Returns the content of a file. An unencrypted file stays as it is.
    pub fn decrypt(&self, file: Vec<u8>) -> Result<Vec<u8>, EnvelopeError> {
        let file_bytes = file.len();
        self.decrypt_prefix(file, file_bytes)
    }

    /// Like [`CheckpointKeys::decrypt`], for the first [`CheckpointKeys::stored_prefix_bytes`] of a file.
    pub fn decrypt_prefix(&self, start: Vec<u8>, file_bytes: usize) -> Result<Vec<u8>, EnvelopeError> {
        self.decryptor(&start, file_bytes)?.push(start)
    }

    /// Decrypts a file in pieces. Its first piece is `start`, which must have a length from
    /// [`CheckpointKeys::stored_prefix_bytes`], or be the whole file.
    pub fn decryptor(&self, start: &[u8], file_bytes: usize) -> Result<Decryptor, EnvelopeError> {
        let plain = Decryptor { cipher: None, file_bytes, stored: 0, content: 0 };
        if !Self::is_encrypted(start) {
            return Ok(plain);
        }
        let (head, stored) = start.split_at_checked(HEAD_BYTES).ok_or(EnvelopeError::Damaged)?;
        let (head, checksum) = head.split_at(HEAD_BYTES - 8);
        if checksum != xxh3_64(head).to_le_bytes() || stored.is_empty() {
            return Err(EnvelopeError::Damaged);
        }
        if head.starts_with(OLDER_MAGIC) {
            return Err(EnvelopeError::OlderFormat);
        }
        let mut slots = head[MAGIC.len()..].chunks(SLOT_BYTES).zip([&self.user, &self.data]);
        let key = slots.find_map(|(slot, cipher)| cipher.as_ref()?.decrypt_key(CipherContext::FileKey, slot));
        let key = key.ok_or(if self.user.is_some() { EnvelopeError::WrongKey } else { EnvelopeError::NoKey })?;
        Ok(Decryptor { cipher: Some(Cipher::new(&key)), ..plain })
    }
}

/// Decrypts a checkpoint file piece by piece, and says which bytes to read next. The pieces of an unencrypted file pass
/// through unchanged.
#[derive(Debug)]
pub struct Decryptor {
    cipher: Option<Cipher>,
    file_bytes: usize,
    stored: usize,
    content: usize,
}

impl Decryptor {
    /// The place of the next piece, with about `len` bytes. It is empty at the end of the file.
    pub fn next_range(&self, len: usize) -> Range<usize> {
        self.stored..self.file_bytes.min(self.stored + chunks::stored_range(0, len, usize::MAX).end)
    }

    /// Returns the content of the next piece.
    pub fn push(&mut self, piece: Vec<u8>) -> Result<Vec<u8>, EnvelopeError> {
        let head_bytes = HEAD_BYTES.saturating_sub(self.stored);
        self.stored += piece.len();
        let Some(cipher) = &self.cipher else { return Ok(piece) };
        let stored = piece.get(head_bytes..);
        let stored_bytes = self.file_bytes.saturating_sub(HEAD_BYTES);
        let content = stored.and_then(|stored| chunks::decrypt(cipher, 0, stored_bytes, self.content, stored));
        content.inspect(|content| self.content += content.len()).ok_or(EnvelopeError::Damaged)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn checkpoint_keys(user: u8, data: Option<u8>) -> CheckpointKeys {
        CheckpointKeys::new(Some(Cipher::new(&[user; 32])), data.map(|data| Cipher::new(&[data; 32])).as_ref())
    }

    #[test]
    fn a_file_opens_with_the_users_key_or_with_the_data_key() {
        let content: Vec<u8> = (0..40_000u32).map(|n| (n % 251) as u8).collect();
        let file = checkpoint_keys(1, Some(2)).encrypt(content.clone());
        for keys in [checkpoint_keys(1, None), checkpoint_keys(1, Some(3)), checkpoint_keys(3, Some(2))] {
            assert!(keys.decrypt(file.clone()).unwrap() == content);
            let start =
                keys.decrypt_prefix(file[..CheckpointKeys::stored_prefix_bytes(100)].to_vec(), file.len()).unwrap();
            assert_eq!(start[..100], content[..100]);
        }
        assert_eq!(checkpoint_keys(3, Some(4)).decrypt(file.clone()), Err(EnvelopeError::WrongKey));
        assert_eq!(CheckpointKeys::default().decrypt(file), Err(EnvelopeError::NoKey));
    }

    #[test]
    fn only_an_intact_head_shows_an_older_format() {
        let mut file = checkpoint_keys(1, None).encrypt(vec![5; 100]);
        file[4] = 129;
        assert_eq!(checkpoint_keys(1, None).decrypt(file.clone()), Err(EnvelopeError::Damaged));
        let checksum = xxh3_64(&file[..HEAD_BYTES - 8]).to_le_bytes();
        file[HEAD_BYTES - 8..HEAD_BYTES].copy_from_slice(&checksum);
        for keys in [checkpoint_keys(1, None), checkpoint_keys(2, None), CheckpointKeys::default()] {
            assert_eq!(keys.decrypt(file.clone()), Err(EnvelopeError::OlderFormat));
        }
    }

    #[test]
    fn damage_never_looks_like_a_wrong_key() {
        let keys = checkpoint_keys(1, None);
        let whole_chunks = CheckpointKeys::stored_prefix_bytes(1);
        let mut file = keys.encrypt(vec![5; 20_000]);
        for at in (MAGIC.len()..HEAD_BYTES + 50).chain([whole_chunks, file.len() - 1]) {
            assert_eq!(keys.decrypt(file[..at].to_vec()), Err(EnvelopeError::Damaged), "cut at {at}");
            file[at] ^= 1;
            assert_eq!(keys.decrypt(file.clone()), Err(EnvelopeError::Damaged), "byte {at}");
            file[at] ^= 1;
        }
    }
}
