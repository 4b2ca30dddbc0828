//! Encrypts one message with XChaCha20-Poly1305 (draft-irtf-cfrg-xchacha).
//!
//! ```text
//! message   nonce 24 | ciphertext | tag 16
//! ```
//!
//! The nonce is long enough to be random. So there is no counter that a crash, a retry or a copy of the directory could
//! repeat.

use std::fmt;

use chacha20poly1305::aead::{Aead, Payload};
use chacha20poly1305::{KeyInit, XChaCha20Poly1305};
use folkmoot_core::engine::rows::log::RecordCipher;
use folkmoot_core::engine::rows::persist::StoreTree;
use rand::TryRng;
use zeroize::Zeroizing;

use crate::secret::Secret;

const NONCE_BYTES: usize = 24;
const TAG_BYTES: usize = 16;
/// A message is this much longer than its content.
pub(super) const OVERHEAD_BYTES: usize = NONCE_BYTES + TAG_BYTES;

/// Encrypts and decrypts data at rest with XChaCha20-Poly1305, and hides names with a keyed hash. Its keys for both are
/// derived from one key of 256 bits.
#[derive(Clone)]
pub struct Cipher {
    messages: Secret,
    names: Secret,
}

/// The place where an encrypted message is stored, such as a row or a record of the log. It is the associated data of
/// the encryption, so a message that was moved to another place cannot be decrypted.
#[derive(Clone, Copy)]
pub(in crate::store) enum CipherContext<'a> {
    DataKey,
    /// The key of one checkpoint file.
    FileKey,
    SecretFile(&'a str),
    Row(StoreTree, &'a [u8]),
    LogRecord {
        file: u64,
        number: u64,
    },
    Chunk {
        file: u64,
        index: u64,
        file_bytes: u64,
    },
}

impl Cipher {
    /// A cipher with this key.
    pub fn new(key: &[u8; 32]) -> Self {
        Self {
            messages: Secret::derive("folkmoot 2026-12-28 encryption at rest: XChaCha20-Poly1305", key),
            names: Secret::derive("folkmoot 2026-12-25 encryption at rest: names", key),
        }
    }

    pub(in crate::store) fn encrypt(&self, place: CipherContext<'_>, content: &[u8]) -> Vec<u8> {
        // Ask the kernel each time. A generator inside the process would repeat itself in a clone of a virtual machine.
        let mut nonce = [0; NONCE_BYTES];
        rand::rngs::SysRng.try_fill_bytes(&mut nonce).expect("the kernel provides random bytes");
        let sealed = self.aead().encrypt(&nonce.into(), Payload { msg: content, aad: &place.aad() });
        [&nonce[..], &sealed.expect("a message is far below the limit of 256 GiB")].concat()
    }

    /// Returns `None` if the message was changed, or was encrypted with another key or for another place.
    pub(in crate::store) fn decrypt(&self, place: CipherContext<'_>, message: &[u8]) -> Option<Vec<u8>> {
        let (nonce, sealed) = message.split_first_chunk::<NONCE_BYTES>()?;
        self.aead().decrypt(nonce.into(), Payload { msg: sealed, aad: &place.aad() }).ok()
    }

    /// Like [`Cipher::decrypt`], for a message that contains a key.
    pub(super) fn decrypt_key(&self, place: CipherContext<'_>, message: &[u8]) -> Option<Secret> {
        Secret::from_slice(&Zeroizing::new(self.decrypt(place, message)?))
    }

    /// A substitute for a name. It is always the same, and says nothing about the name without the key.
    pub(super) fn keyed_hash(&self, name: &[u8]) -> [u8; 32] {
        blake3::keyed_hash(&self.names, name).into()
    }

    /// Identifies the key. It is not secret.
    pub(in crate::store) fn fingerprint(&self) -> String {
        hex::encode(&self.keyed_hash(b"")[..8])
    }

    fn aead(&self) -> XChaCha20Poly1305 {
        XChaCha20Poly1305::new((&*self.messages).into())
    }
}

impl RecordCipher for Cipher {
    fn encrypt_record(&self, file: u64, number: u64, record: &[u8]) -> Vec<u8> {
        self.encrypt(CipherContext::LogRecord { file, number }, record)
    }

    fn decrypt_record(&self, file: u64, number: u64, stored: &[u8]) -> Option<Vec<u8>> {
        self.decrypt(CipherContext::LogRecord { file, number }, stored)
    }
}

impl fmt::Debug for Cipher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Cipher").finish_non_exhaustive()
    }
}

impl CipherContext<'_> {
    /// These bytes are part of the format on disk. Never change them.
    fn aad(self) -> Vec<u8> {
        match self {
            Self::DataKey => vec![1],
            Self::FileKey => vec![2],
            Self::SecretFile(name) => [&[3], name.as_bytes()].concat(),
            Self::Row(tree, key) => [&[4, tree as u8], key].concat(),
            Self::LogRecord { file, number } => [&[5], [file, number].map(u64::to_le_bytes).as_flattened()].concat(),
            Self::Chunk { file, index, file_bytes } => {
                [&[6], [file, index, file_bytes].map(u64::to_le_bytes).as_flattened()].concat()
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use folkmoot_core::engine::rows::log::{LogAppend, LogFileContents, LogFileHeader, SECTOR_BYTES};

    use super::*;

    fn cipher() -> Cipher {
        Cipher::new(&[7; 32])
    }

    #[test]
    fn a_message_opens_only_with_its_key_in_its_place() {
        let places = [
            CipherContext::DataKey,
            CipherContext::FileKey,
            CipherContext::SecretFile("a"),
            CipherContext::SecretFile("b"),
            CipherContext::Row(StoreTree::Cells, b"a"),
            CipherContext::Row(StoreTree::Cells, b"b"),
            CipherContext::Row(StoreTree::Meta, b"a"),
            CipherContext::LogRecord { file: 1, number: 1 },
            CipherContext::LogRecord { file: 1, number: 2 },
            CipherContext::LogRecord { file: 2, number: 2 },
            CipherContext::Chunk { file: 1, index: 1, file_bytes: 1 },
            CipherContext::Chunk { file: 1, index: 1, file_bytes: 2 },
            CipherContext::Chunk { file: 1, index: 2, file_bytes: 2 },
            CipherContext::Chunk { file: 2, index: 2, file_bytes: 2 },
        ];
        for (written, place) in places.into_iter().enumerate() {
            let message = cipher().encrypt(place, b"text");
            assert_eq!(Cipher::new(&[8; 32]).decrypt(place, &message), None);
            for (read, place) in places.into_iter().enumerate() {
                assert_eq!(cipher().decrypt(place, &message), (read == written).then(|| b"text".to_vec()));
            }
        }
    }

    #[test]
    fn every_flipped_bit_and_every_cut_is_found() {
        let mut message = cipher().encrypt(CipherContext::DataKey, b"text");
        for bit in 0..message.len() * 8 {
            assert_eq!(cipher().decrypt(CipherContext::DataKey, &message[..bit / 8]), None);
            message[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(cipher().decrypt(CipherContext::DataKey, &message), None, "bit {bit}");
            message[bit / 8] ^= 1 << (bit % 8);
        }
    }

    #[test]
    fn the_same_content_in_the_same_place_gets_another_ciphertext() {
        let [one, other] = [(); 2].map(|()| cipher().encrypt(CipherContext::DataKey, &[0; 32]));
        assert_ne!(one[NONCE_BYTES..][..32], other[NONCE_BYTES..][..32]);
    }

    /// libsodium computed this message, with `crypto_aead_xchacha20poly1305_ietf_encrypt`.
    #[test]
    fn the_format_does_not_change() {
        let text = "000102030405060708090a0b0c0d0e0f101112131415161717db377b6af884590e08a5af2cc6c25a22790156";
        let message = hex::decode(text).unwrap();
        assert_eq!(cipher().decrypt_record(1, 2, &message).unwrap(), b"text");
        assert_eq!(cipher().fingerprint(), "6fe1f651e79fbd66");
    }

    const HEADER: LogFileHeader = LogFileHeader { store: [1; 16], acceptor: [2; 16], first: 7, cluster: None };

    fn sectors(number: u64, len: usize) -> Vec<u8> {
        LogAppend { file: HEADER, number, record: vec![9; len] }.sectors_with(Some(&cipher()))
    }

    /// The lengths of the records, and the damage.
    fn read(file: &[u8]) -> (Vec<usize>, Option<String>) {
        let contents = LogFileContents::read_with(7, file, Some(&cipher()));
        assert!(contents.records.iter().all(|record| record.iter().all(|byte| *byte == 9)));
        (contents.records.iter().map(|record| record.len()).collect(), contents.damage)
    }

    #[test]
    fn a_log_record_is_torn_in_any_mix_of_two_attempts_and_zeros() {
        let attempts = [sectors(8, 1_000), sectors(8, 1_000), vec![0; 3 * SECTOR_BYTES]];
        for mix in 0..27 {
            let from = [mix % 3, mix / 3 % 3, mix / 9];
            let mut file = sectors(7, 10);
            (0..3).for_each(|n| file.extend(&attempts[from[n]][n * SECTOR_BYTES..][..SECTOR_BYTES]));
            let is_whole = from == [0; 3] || from == [1; 3];
            assert_eq!(read(&file), (if is_whole { vec![10, 1_000] } else { vec![10] }, None), "{from:?}");
        }
    }

    #[test]
    fn a_flipped_bit_in_any_sector_of_the_log_is_damage() {
        let mut file = [sectors(7, 10), sectors(8, 600)].concat();
        for at in (0..file.len()).step_by(37) {
            file[at] ^= 4;
            assert!(read(&file).1.is_some(), "byte {at}");
            file[at] ^= 4;
        }
    }

    #[test]
    fn a_forged_log_record_with_correct_checksums_is_damage() {
        let forged = LogAppend { file: HEADER, number: 8, record: vec![9; 100] }.sectors();
        let (records, damage) = read(&[sectors(7, 10), forged.clone()].concat());
        assert_eq!((records, damage.unwrap().as_str()), (vec![10], "record 8 cannot be decrypted"));
        assert_eq!(read(&[sectors(7, 10), forged, sectors(9, 20)].concat()).0, [10, 20]);
        assert!(read(&LogAppend { file: HEADER, number: 7, record: vec![9] }.sectors()).1.is_some());
    }
}
