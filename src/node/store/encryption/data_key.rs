//! The file `data.key`. It contains the data key, encrypted with the user's key. Only an encrypted directory has it.
//!
//! ```text
//! "folkmoot-data-key 2\n" | message with the data key | xxh3-64 of all before
//! ```
//!
//! The checksum distinguishes damage from a wrong key. The first start writes this file before any other data, in one
//! atomic step. So a crash never leaves a directory that is encrypted only in part.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use xxhash_rust::xxh3::xxh3_64;
use zeroize::Zeroizing;

use super::cipher::{Cipher, CipherContext};
use crate::secret::{self, Secret};
use crate::store::datadir::{DataDirError, ENCRYPTED_MAGIC, NODE_KEY};
use crate::store::{durable, open};

pub(in crate::store) const NAME: &str = "data.key";
const MAGIC: &[u8] = b"folkmoot-data-key 2\n";
/// Such a directory was encrypted with another cipher.
const OLDER_MAGIC: &[u8] = b"folkmoot-data-key 1\n";
/// The file has 100 bytes.
const FILE_BYTES_MAX: u64 = 256;

/// The reason why the user's encryption key, or the lack of one, does not fit the data directory. Nothing was changed.
#[derive(Debug, thiserror::Error)]
pub enum DataKeyError {
    /// The directory is encrypted, and no key was given.
    #[error(
        "{0} is encrypted, but no key was given; nothing was changed. Give the key with --encryption-key-file, \
         $FOLKMOOT_ENCRYPTION_KEY, or the systemd credential folkmoot.key"
    )]
    Missing(PathBuf),
    /// The directory is encrypted with another key.
    #[error(
        "{0} is encrypted with another key; nothing was changed. Give the right key. If it is lost, start with an \
         empty --data-dir and --join"
    )]
    Wrong(PathBuf),
    /// A key was given for a plain directory.
    #[error(
        "an encryption key was given, but {0} is not encrypted; nothing was changed. Start without the key. To encrypt \
         this node, start it with an empty --data-dir, and with --join or --restore"
    )]
    NotEncrypted(PathBuf),
    /// A plain directory has no key to change.
    #[error("{0} is not an encrypted data directory, so it has no key to change: check --data-dir")]
    NothingToChange(PathBuf),
    /// The file with the data key is missing or damaged.
    #[error(
        "{0} is missing or damaged, so the data directory cannot be decrypted; nothing was changed. Restore this file \
         from a backup, or start with an empty --data-dir and --join. If no other member has the data, give --restore \
         the directory of the checkpoints instead, because they need only your own key"
    )]
    Lost(PathBuf),
    /// An older version has encrypted the directory.
    #[error(
        "{0} is encrypted in an older format; nothing was changed. Start the older version, and save the data with \
         `folkmoot export`. Then start this version with an empty --data-dir, and run `folkmoot import`"
    )]
    OlderFormat(PathBuf),
}

/// Refuses a directory of an older version. It only reads, so it needs no lock. [`unlock`] reports all other problems.
pub(in crate::store) fn check_format(dir: &Path) -> Result<(), DataDirError> {
    match read(dir) {
        Err(error @ DataDirError::Encryption(DataKeyError::OlderFormat(_))) => Err(error),
        _ => Ok(()),
    }
}

/// Returns the data key of a directory, or `None` if the directory is not encrypted. A new directory gets a data key
/// if the user gives a key.
pub(in crate::store) fn unlock(dir: &Path, user: Option<&Cipher>) -> Result<Option<Cipher>, DataDirError> {
    let key = match (read(dir)?, user) {
        (None, None) => return Ok(None),
        (Some(_), None) => return Err(DataKeyError::Missing(dir.into()).into()),
        (Some(message), Some(user)) => decrypt(dir, &message, user)?,
        (None, Some(_)) if has_data(dir)? => return Err(DataKeyError::NotEncrypted(dir.into()).into()),
        (None, Some(user)) => {
            let key = Secret::random();
            write(dir, &key, user).map_err(failed("write", dir))?;
            key
        }
    };
    Ok(Some(Cipher::new(&key)))
}

pub(in crate::store) fn exists(dir: &Path) -> Result<bool, DataDirError> {
    Ok(read(dir)?.is_some())
}

/// Encrypts the data key with a new key of the user. After a crash, either the old or the new key works.
pub(in crate::store) fn rewrap(dir: &Path, old: &Cipher, new: &Cipher) -> Result<(), DataDirError> {
    let message = read(dir)?.ok_or_else(|| DataKeyError::NothingToChange(dir.into()))?;
    let key = decrypt(dir, &message, old)?;
    let path = dir.join(NAME);
    let replace = || {
        let owner = fs::metadata(&path)?;
        write(dir, &key, new)?;
        // The user root may change the key of a node that runs as another user.
        std::os::unix::fs::chown(&path, Some(owner.uid()), None)
    };
    replace().map_err(failed("write", dir))
}

/// The message in the file. `None` if the directory is not encrypted.
fn read(dir: &Path) -> Result<Option<Vec<u8>>, DataDirError> {
    let lost = || DataKeyError::Lost(dir.join(NAME)).into();
    let file = match read_start(&dir.join(NAME)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            let has_secret = read_start(&dir.join(NODE_KEY)).is_ok_and(|start| start.starts_with(ENCRYPTED_MAGIC));
            return if has_secret || open::is_encrypted(dir) { Err(lost()) } else { Ok(None) };
        }
        file => file.map_err(failed("read", dir))?,
    };
    let intact = file.split_last_chunk().filter(|(body, checksum)| **checksum == xxh3_64(body).to_le_bytes());
    if intact.is_some_and(|(body, _)| body.starts_with(OLDER_MAGIC)) {
        return Err(DataKeyError::OlderFormat(dir.into()).into());
    }
    intact.and_then(|(body, _)| body.strip_prefix(MAGIC)).map(|message| Some(message.to_vec())).ok_or_else(lost)
}

fn read_start(path: &Path) -> io::Result<Zeroizing<Vec<u8>>> {
    secret::read(File::open(path)?, FILE_BYTES_MAX)
}

fn decrypt(dir: &Path, message: &[u8], user: &Cipher) -> Result<Secret, DataKeyError> {
    user.decrypt_key(CipherContext::DataKey, message).ok_or_else(|| DataKeyError::Wrong(dir.into()))
}

fn write(dir: &Path, key: &[u8; 32], user: &Cipher) -> io::Result<()> {
    let mut file = [MAGIC, &user.encrypt(CipherContext::DataKey, key)].concat();
    file.extend(xxh3_64(&file).to_le_bytes());
    durable::write_file(&dir.join(NAME), &file, 0o600)
}

/// True if a node has written to the directory. Other files do not count, for example `lost+found`.
fn has_data(dir: &Path) -> Result<bool, DataDirError> {
    let names = fs::read_dir(dir).and_then(|entries| entries.map(|entry| Ok(entry?.file_name())).collect());
    let names: Vec<_> = names.map_err(|cause| DataDirError::Io { what: "read", path: dir.into(), cause })?;
    let is_data = |name: &str| [NODE_KEY, "store", "history"].contains(&name) || name.starts_with("store.damaged-");
    Ok(names.iter().filter_map(|name| name.to_str()).any(is_data))
}

fn failed(what: &'static str, dir: &Path) -> impl FnOnce(io::Error) -> DataDirError {
    move |cause| DataDirError::Io { what, path: dir.join(NAME), cause }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::{DataDir, StoreKind};

    fn refusal(dir: &Path, user: Option<&Cipher>) -> DataKeyError {
        match unlock(dir, user) {
            Err(DataDirError::Encryption(error)) => error,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn a_crash_during_the_first_start_leaves_a_directory_that_starts() {
        let dir = tempfile::tempdir().unwrap();
        let user = Cipher::new(&[1; 32]);
        fs::write(dir.path().join("data.key.tmp"), "folk").unwrap();
        let first = unlock(dir.path(), Some(&user)).unwrap().unwrap();
        fs::write(dir.path().join("node.key.tmp"), "folk").unwrap();
        let again = DataDir::lock(dir.path(), Some(&user)).unwrap();
        again.node_key().unwrap();
        assert_eq!(again.cipher().unwrap().fingerprint(), first.fingerprint());
    }

    #[test]
    fn a_damaged_data_key_is_not_taken_for_a_wrong_key() {
        let dir = tempfile::tempdir().unwrap();
        let user = Cipher::new(&[1; 32]);
        unlock(dir.path(), Some(&user)).unwrap();
        let good = fs::read(dir.path().join(NAME)).unwrap();
        for at in 0..good.len() {
            let mut flipped = good.clone();
            flipped[at] ^= 1;
            for bad in [&flipped, &good[..at]] {
                fs::write(dir.path().join(NAME), bad).unwrap();
                assert!(matches!(refusal(dir.path(), Some(&user)), DataKeyError::Lost(_)), "byte {at}");
            }
        }
    }

    #[test]
    fn an_older_directory_is_refused_and_left_untouched() {
        let dir = tempfile::tempdir().unwrap();
        let user = Cipher::new(&[1; 32]);
        let mut file = [&b"folkmoot-data-key 1\n"[..], &[9; 72]].concat();
        file.extend(xxh3_64(&file).to_le_bytes());
        fs::write(dir.path().join(NAME), &file).unwrap();
        let lock = |user| DataDir::lock(dir.path(), user).map(drop);
        for result in [lock(Some(&user)), lock(None), DataDir::change_key(dir.path(), &user, &user)] {
            assert!(matches!(result, Err(DataDirError::Encryption(DataKeyError::OlderFormat(_)))), "{result:?}");
        }
        assert_eq!((fs::read_dir(dir.path()).unwrap().count(), fs::read(dir.path().join(NAME)).unwrap()), (1, file));
    }

    #[test]
    fn a_missing_data_key_is_never_replaced() {
        let user = Cipher::new(&[1; 32]);
        let fillers: [fn(&DataDir); 2] = [
            |dir| _ = dir.node_key().unwrap(),
            |dir| drop(open::open(dir.path(), StoreKind::Redb, dir.cipher()).unwrap()),
        ];
        for fill in fillers {
            let dir = tempfile::tempdir().unwrap();
            fill(&DataDir::lock(dir.path(), Some(&user)).unwrap());
            fs::remove_file(dir.path().join(NAME)).unwrap();
            assert!(
                [Some(&user), None].into_iter().all(|user| matches!(refusal(dir.path(), user), DataKeyError::Lost(_)))
            );
        }
    }
}
