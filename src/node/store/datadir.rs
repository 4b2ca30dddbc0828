//! The data directory. It contains the node's key and the cluster's keys. Only one process at a time can use the
//! directory.

use std::collections::BTreeMap;
use std::fs::{File, Permissions, TryLockError};
use std::io::{self, Read, Seek, Write};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

use folkmoot_contract::base::shell;
use folkmoot_core::clock::ClusterId;
use parking_lot::Mutex;
use xxhash_rust::xxh3::xxh3_64;
use zeroize::Zeroizing;

use super::encryption::{Cipher, CipherContext, DataKeyError, data_key};
use super::{durable, ownership};
use crate::secret::{self, Secret};

pub(super) const NODE_KEY: &str = "node.key";
/// An encrypted secret file begins with these bytes. One message follows.
pub(super) const ENCRYPTED_MAGIC: &[u8] = b"folkmoot-encrypted 1\n";
const CLUSTER_KEYS: &str = "cluster.keys";
const AGES: &str = "ages";
/// Has the id of the cluster in the store, in hexadecimal digits. It is outside the store, so it outlasts its loss.
const CLUSTER_ID: &str = "cluster.id";
const CLUSTER_KEYS_MAGIC: &[u8] = b"folkmoot-cluster-keys 1\n";
/// The largest secret file is `cluster.keys`. It has up to 5 keys, each with up to 4,096 ids of 32 bytes.
const SECRET_BYTES_MAX: u64 = 2 << 20;
/// The small files that a running node writes again if they get lost. Without them, the next start could not read its
/// data, would be another node, could not reach its cluster, or would not know the past of the directory.
const KEPT_FILES: [&str; 8] =
    [data_key::NAME, NODE_KEY, CLUSTER_KEYS, CLUSTER_ID, "remote", "restored", "store/FORMAT.copy", "store/FORMAT"];
const LOCK: &str = "lock";

/// A locked data directory. The lock is released when this value is dropped or the process ends.
#[derive(Debug)]
pub struct DataDir {
    path: PathBuf,
    cipher: Option<Cipher>,
    lock: Mutex<File>,
    /// The last known content of each of the [`KEPT_FILES`] that exists.
    kept_files: Mutex<BTreeMap<&'static str, Zeroizing<Vec<u8>>>>,
}

impl Drop for DataDir {
    /// Closing the file is not enough: a child process has a copy of the descriptor until it calls `exec`.
    fn drop(&mut self) {
        let _ = self.lock.lock().unlock();
    }
}

impl DataDir {
    /// Creates the directory (mode 0700) if it is missing, and locks it. With the user's `key`, a new directory is
    /// encrypted. Fails if the key does not fit an existing directory.
    pub fn lock(path: &Path, key: Option<&Cipher>) -> Result<Self, DataDirError> {
        ownership::create_secure_dir(path)?;
        data_key::check_format(path)?;
        let lock = Mutex::new(take_lock(path)?);
        Ok(Self { path: path.to_owned(), cipher: data_key::unlock(path, key)?, lock, kept_files: Mutex::default() })
    }

    /// Replaces the user's key of an encrypted directory that is not in use.
    pub fn change_key(path: &Path, old: &Cipher, new: &Cipher) -> Result<(), DataDirError> {
        // Without this check, a wrong path would become a new encrypted directory.
        if !data_key::exists(path)? {
            return Err(DataKeyError::NothingToChange(path.to_owned()).into());
        }
        let _locked = Self::lock(path, Some(old))?;
        data_key::rewrap(path, old, new)
    }

    /// The data key, if the directory is encrypted.
    pub fn cipher(&self) -> Option<&Cipher> {
        self.cipher.as_ref()
    }

    /// The path of the directory.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// The seed of the node's ed25519 key, from `node.key`. The first start creates this file.
    ///
    /// The file has mode 0600 and contains one line:
    /// `folkmoot-node-key 1 <64 hex digits: seed> <16 hex digits: xxh3-64 of the seed>`. A damaged key is an error. It
    /// is never replaced, because a node with a new key is a new node.
    pub fn node_key(&self) -> Result<Secret, DataDirError> {
        if let Some(text) = self.read_secret(NODE_KEY)? {
            return parse_key(&text).ok_or_else(|| DataDirError::KeyIsDamaged { path: self.path.join(NODE_KEY) });
        }
        let seed = Secret::try_random().map_err(|error| DataDirError::NoRandomness(error.to_string()))?;
        self.write_secret(NODE_KEY, &print_key(&seed))?;
        Ok(seed)
    }

    /// Reads `cluster.keys`, and passes its body to `parse`. Returns `None` if the file does not exist.
    ///
    /// The file has mode 0600. It contains the line `folkmoot-cluster-keys 1`, the body, and the xxh3-64 of the body.
    pub fn read_cluster_keys<T>(&self, parse: impl FnOnce(&[u8]) -> Option<T>) -> Result<Option<T>, DataDirError> {
        let path = self.path.join(CLUSTER_KEYS);
        let read = self.read_secret(CLUSTER_KEYS).map_err(|error| match error {
            DataDirError::Undecryptable { path } => DataDirError::ClusterKeysAreDamaged { path },
            error => error,
        });
        let Some(bytes) = read? else { return Ok(None) };
        let parts = bytes.strip_prefix(CLUSTER_KEYS_MAGIC).and_then(<[u8]>::split_last_chunk);
        let intact = parts.filter(|(body, checksum)| xxh3_64(body).to_le_bytes() == **checksum);
        intact.and_then(|(body, _)| parse(body)).map(Some).ok_or(DataDirError::ClusterKeysAreDamaged { path })
    }

    /// The content of the file `ages`, which `ttl_delete` uses. `None` if there is no such file.
    pub fn read_ages(&self) -> Result<Option<Vec<u8>>, DataDirError> {
        Ok(self.read_secret(AGES)?.map(|content| content.to_vec()))
    }

    /// Replaces the file `ages`.
    pub fn save_ages(&self, content: &[u8]) -> Result<(), DataDirError> {
        self.write_secret(AGES, content)
    }

    /// True if the store in this directory has belonged to a cluster at some time.
    pub(crate) fn has_had_cluster(&self) -> bool {
        self.path.join(CLUSTER_ID).exists()
    }

    /// The cluster that was last [noted](Self::note_cluster). `None` if the note is missing or damaged.
    pub(crate) fn noted_cluster(&self) -> Option<ClusterId> {
        let mut text = String::new();
        File::open(self.path.join(CLUSTER_ID)).ok()?.take(64).read_to_string(&mut text).ok()?;
        let cluster = ClusterId(hex::FromHex::from_hex(text.get(..32)?).ok()?);
        (text == print_cluster(cluster)).then_some(cluster)
    }

    /// Call this once the store has the id of its cluster.
    pub(crate) fn note_cluster(&self, cluster: ClusterId) {
        if self.noted_cluster() != Some(cluster)
            && let Err(error) =
                durable::write_file(&self.path.join(CLUSTER_ID), print_cluster(cluster).as_bytes(), 0o600)
        {
            tracing::warn!(%error, "cannot write the file {CLUSTER_ID}; the next start tries again");
        }
        self.kept_files.lock().insert(CLUSTER_ID, Zeroizing::new(print_cluster(cluster).into_bytes()));
    }

    /// Replaces `cluster.keys`. After a power cut, the file has its old body or its new body.
    pub fn save_cluster_keys(&self, body: &[u8]) -> Result<(), DataDirError> {
        let bytes = Zeroizing::new([CLUSTER_KEYS_MAGIC, body, &xxh3_64(body).to_le_bytes()].concat());
        // The old keys must not come back in the place of the new ones.
        let mut kept_files = self.kept_files.lock();
        self.write_secret(CLUSTER_KEYS, &bytes)?;
        kept_files.remove(CLUSTER_KEYS);
        kept_files.extend(read_small_file(&self.path.join(CLUSTER_KEYS)).map(|content| (CLUSTER_KEYS, content)));
        Ok(())
    }

    /// Writes each small file again that somebody has deleted or emptied since the last call.
    pub(crate) fn keep_small_files(&self) -> Result<(), DataDirError> {
        if matches!(self.path.join(LOCK).try_exists(), Ok(false)) {
            *self.lock.lock() = take_lock(&self.path)?;
        }
        let mut kept_files = self.kept_files.lock();
        for name in KEPT_FILES {
            let path = self.path.join(name);
            let found = read_small_file(&path);
            let is_lost = |kept: &&Zeroizing<Vec<u8>>| match &found {
                Ok(content) => content.is_empty() && !kept.is_empty(),
                Err(error) => error.kind() == io::ErrorKind::NotFound,
            };
            if let Some(kept) = kept_files.get(name).filter(is_lost) {
                let unwritten = |cause| DataDirError::Io { what: "write", path: path.clone(), cause };
                durable::write_file(&path, kept, 0o600).map_err(unwritten)?;
                tracing::warn!(path = %path.display(), "this file was deleted or emptied. The node wrote it again");
            } else {
                kept_files.extend(found.map(|content| (name, content)));
            }
        }
        Ok(())
    }

    /// Returns `None` if the file does not exist. Refuses a file that other users can read.
    fn read_secret(&self, name: &str) -> Result<Option<Zeroizing<Vec<u8>>>, DataDirError> {
        let path = self.path.join(name);
        let unread = |cause| DataDirError::Io { what: "read", path: self.path.join(name), cause };
        let file = match File::open(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            file => file.map_err(unread)?,
        };
        let metadata = file.metadata().map_err(unread)?;
        let mode = metadata.permissions().mode() & 0o777;
        if mode & 0o077 != 0 {
            return Err(DataDirError::KeyIsOpen { path, mode });
        }
        let bytes = secret::read(file, metadata.len().min(SECRET_BYTES_MAX)).map_err(unread)?;
        let Some(cipher) = &self.cipher else { return Ok(Some(bytes)) };
        let content =
            bytes.strip_prefix(ENCRYPTED_MAGIC).and_then(|rest| cipher.decrypt(CipherContext::SecretFile(name), rest));
        content.map(Zeroizing::new).map(Some).ok_or(DataDirError::Undecryptable { path })
    }

    /// Replaces a small file that contains a secret. It has mode 0600, and is encrypted if the directory is.
    fn write_secret(&self, name: &str, content: &[u8]) -> Result<(), DataDirError> {
        let bytes = match &self.cipher {
            Some(cipher) => &[ENCRYPTED_MAGIC, &cipher.encrypt(CipherContext::SecretFile(name), content)].concat(),
            None => content,
        };
        let path = self.path.join(name);
        durable::write_file(&path, bytes, 0o600).map_err(|cause| DataDirError::Io { what: "write", path, cause })
    }
}

/// The reason why the data directory, or a key file in it, cannot be used. After any of these errors, nothing has
/// changed, except that the directory may have been created.
#[derive(Debug, thiserror::Error)]
pub enum DataDirError {
    /// Another node uses the directory.
    #[error("{path} is in use by {holder}; stop it, or choose another data directory", path = path.display())]
    Locked {
        /// The file or directory.
        path: PathBuf,
        /// The process that has the lock.
        holder: String,
    },
    /// Another user owns the directory, a file in it, or a part of its path.
    #[error("{path} belongs to the user with the id {owner}. Run the program as that user, or choose another data directory", path = path.display())]
    Foreign {
        /// The file, link or directory.
        path: PathBuf,
        /// The id of its user.
        owner: u32,
    },
    /// Other users could replace the directory, or its files.
    #[error(
        "every user can replace the files in {path}; run `chmod o-w {quoted}`, or choose another data directory",
        path = path.display(),
        quoted = shell::path(path)
    )]
    Replaceable {
        /// The data directory, or one above it.
        path: PathBuf,
    },
    /// The directory is a place such as `/tmp`.
    #[error("all users share {path}; choose a new directory inside it", path = path.display())]
    Shared {
        /// The directory.
        path: PathBuf,
    },
    /// Other users can read a key.
    #[error(
        "{path} can be read by others (mode {mode:03o}); run `chmod 600 {quoted}`, and make a new key if someone may \
         have read it",
        path = path.display(),
        quoted = shell::path(path)
    )]
    KeyIsOpen {
        /// The file or directory.
        path: PathBuf,
        /// The permissions of the file.
        mode: u32,
    },
    /// The key of the node cannot be parsed.
    #[error("{path} is not a valid node key; restore it from a backup, or move it away to start as a new node", path = path.display())]
    KeyIsDamaged {
        /// The file or directory.
        path: PathBuf,
    },
    /// The cluster keys cannot be parsed.
    #[error("{path} is damaged. Move it away. If the cluster has other members, run `folkmoot invite` on one of them, and start this node with --join", path = path.display())]
    ClusterKeysAreDamaged {
        /// The file or directory.
        path: PathBuf,
    },
    /// The data key does not open a file.
    #[error("{path} is damaged, or does not belong to the file data.key beside it; restore both from one backup, or start with an empty --data-dir and --join. If no other member has the data, read `folkmoot checkpoint rescue --help`", path = path.display())]
    Undecryptable {
        /// The file or directory.
        path: PathBuf,
    },
    /// The encryption key does not fit the directory.
    #[error(transparent)]
    Encryption(#[from] DataKeyError),
    /// The system gave no random bytes.
    #[error("the system gave no random bytes for a key: {0}; try again")]
    NoRandomness(String),
    /// The operating system reported an error.
    #[error("cannot {what} {path}: {cause}; {}", advice(cause), path = path.display())]
    Io {
        /// The operation that failed.
        what: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// What went wrong.
        cause: io::Error,
    },
}

/// The advice for a read-only directory. The systemd unit of the package makes all directories but its own read-only,
/// and the owner and the permissions then look right.
pub const READ_ONLY_ADVICE: &str =
    "under systemd, allow the directory with ReadWritePaths= in `systemctl edit folkmoot`. Otherwise check its mount";

fn advice(cause: &io::Error) -> &'static str {
    match cause.kind() {
        io::ErrorKind::ReadOnlyFilesystem => READ_ONLY_ADVICE,
        _ => "check its owner, its permissions and the disk",
    }
}

fn read_small_file(path: &Path) -> io::Result<Zeroizing<Vec<u8>>> {
    let file = File::open(path)?;
    let len = file.metadata()?.len().min(SECRET_BYTES_MAX);
    secret::read(file, len)
}

fn take_lock(path: &Path) -> Result<File, DataDirError> {
    let io = |what: &'static str| move |cause| DataDirError::Io { what, path: path.to_owned(), cause };
    let mut lock = File::options()
        .read(true)
        .write(true)
        .create(true)
        .truncate(false)
        .mode(0o600)
        .custom_flags(rustix::fs::OFlags::NOFOLLOW.bits() as i32)
        .open(path.join(LOCK))
        .map_err(io("write to"))?;
    // Everybody who can read the file can lock it, and an existing file may have any mode.
    lock.set_permissions(Permissions::from_mode(0o600)).map_err(io("write to"))?;
    match lock.try_lock() {
        Ok(()) => {}
        Err(TryLockError::WouldBlock) => {
            return Err(DataDirError::Locked { path: path.to_owned(), holder: holder(&mut lock) });
        }
        Err(TryLockError::Error(cause)) => return Err(io("lock")(cause)),
    }
    // The process id is only for the error message of a second process. The lock itself keeps that process out.
    lock.set_len(0).and_then(|()| lock.rewind()).map_err(io("write to"))?;
    writeln!(lock, "{}", std::process::id()).map_err(io("write to"))?;
    Ok(lock)
}

fn holder(lock: &mut File) -> String {
    let mut text = String::new();
    let read = lock.take(32).read_to_string(&mut text);
    // The file can be empty if the holder has locked it but has not written its process id yet.
    match (read, text.trim().parse::<u32>()) {
        (Ok(_), Ok(pid)) => format!("process {pid}"),
        _ => "another process".to_owned(),
    }
}

fn print_cluster(cluster: ClusterId) -> String {
    format!("{cluster} {:016x}\n", xxh3_64(&cluster.0))
}

const KEY_MAGIC: &[u8] = b"folkmoot-node-key 1 ";

fn print_key(seed: &Secret) -> Zeroizing<Vec<u8>> {
    let checksum = format!(" {:016x}\n", xxh3_64(seed.as_slice()));
    Zeroizing::new([KEY_MAGIC, &seed.to_hex(), checksum.as_bytes()].concat())
}

fn parse_key(text: &[u8]) -> Option<Secret> {
    let seed = Secret::from_hex(text.strip_prefix(KEY_MAGIC)?.get(..64)?)?;
    // Only one text is valid for a seed, so this detects every changed bit.
    (*print_key(&seed) == text).then_some(seed)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn a_copy_of_the_descriptor_does_not_keep_the_lock() {
        let dir = tempfile::tempdir().unwrap();
        let first = DataDir::lock(dir.path(), None).unwrap();
        let _in_a_child = first.lock.lock().try_clone().unwrap();
        drop(first);
        DataDir::lock(dir.path(), None).unwrap();
    }

    #[test]
    fn a_second_lock_names_the_directory_and_the_holder() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a/b");
        let first = DataDir::lock(&path, None).unwrap();
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o700);
        let error = DataDir::lock(&path, None).unwrap_err().to_string();
        assert!(error.contains(path.to_str().unwrap()), "{error}");
        assert!(error.contains(&format!("process {}", std::process::id())), "{error}");
        drop(first);
        DataDir::lock(&path, None).unwrap();
    }

    fn with_key() -> (tempfile::TempDir, DataDir, PathBuf) {
        let dir = tempfile::tempdir().unwrap();
        let data_dir = DataDir::lock(dir.path(), None).unwrap();
        data_dir.node_key().unwrap();
        let path = dir.path().join("node.key");
        (dir, data_dir, path)
    }

    #[test]
    fn a_key_is_generated_only_once() {
        let dir = tempfile::tempdir().unwrap();
        let seed = DataDir::lock(dir.path(), None).unwrap().node_key().unwrap();
        assert_eq!(DataDir::lock(dir.path(), None).unwrap().node_key().unwrap(), seed);
        let mode = fs::metadata(dir.path().join("node.key")).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
        let other = tempfile::tempdir().unwrap();
        assert_ne!(DataDir::lock(other.path(), None).unwrap().node_key().unwrap(), seed);
    }

    #[test]
    fn a_key_others_can_read_is_refused() {
        let (_dir, data_dir, path) = with_key();
        for mode in [0o640, 0o604, 0o620] {
            fs::set_permissions(&path, fs::Permissions::from_mode(mode)).unwrap();
            let error = data_dir.node_key().unwrap_err().to_string();
            assert!(error.contains(&format!("chmod 600 {}", path.display())), "{error}");
        }
        fs::set_permissions(&path, fs::Permissions::from_mode(0o400)).unwrap();
        data_dir.node_key().unwrap();
    }

    #[test]
    fn the_cluster_keys_are_private_and_every_changed_bit_is_detected() {
        let (dir, data_dir, _) = with_key();
        let read = || data_dir.read_cluster_keys(|body| Some(body.to_vec()));
        assert_eq!(read().unwrap(), None);
        data_dir.save_cluster_keys(b"body").unwrap();
        assert_eq!(read().unwrap().unwrap(), b"body");
        let path = dir.path().join(CLUSTER_KEYS);
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        let good = fs::read(&path).unwrap();
        for bit in 0..good.len() * 8 {
            let mut flipped = good.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            fs::write(&path, &flipped).unwrap();
            assert!(matches!(read(), Err(DataDirError::ClusterKeysAreDamaged { .. })), "bit {bit}");
        }
    }

    #[test]
    fn deleted_key_files_come_back_with_their_newest_content() {
        let dir = tempfile::tempdir().unwrap();
        let user = Cipher::new(&[1; 32]);
        let running = DataDir::lock(dir.path(), Some(&user)).unwrap();
        let seed = running.node_key().unwrap();
        running.save_cluster_keys(b"old").unwrap();
        running.keep_small_files().unwrap();
        running.save_cluster_keys(b"rotated").unwrap();
        for name in ["data.key", "node.key", "cluster.keys"] {
            fs::remove_file(dir.path().join(name)).unwrap();
        }
        running.keep_small_files().unwrap();
        drop(running);
        let restarted = DataDir::lock(dir.path(), Some(&user)).unwrap();
        assert_eq!(restarted.node_key().unwrap(), seed);
        assert_eq!(restarted.read_cluster_keys(|body| Some(body.to_vec())).unwrap().unwrap(), b"rotated");
    }

    #[test]
    fn an_encrypted_directory_shows_no_key() {
        let dir = tempfile::tempdir().unwrap();
        let user = Cipher::new(&[1; 32]);
        let lock = || DataDir::lock(dir.path(), Some(&user)).unwrap();
        let seed = lock().node_key().unwrap();
        lock().save_cluster_keys(b"the cluster keys").unwrap();
        assert_eq!(lock().node_key().unwrap(), seed);
        assert_eq!(lock().read_cluster_keys(|body| Some(body.to_vec())).unwrap().unwrap(), b"the cluster keys");
        let files = [NODE_KEY, CLUSTER_KEYS].map(|name| fs::read(dir.path().join(name)).unwrap()).concat();
        for secret in [&seed[..16], &print_key(&seed)[24..40], b"the cluster keys"] {
            assert!(!files.windows(16).any(|bytes| bytes == secret));
        }
    }

    #[test]
    fn a_damaged_key_is_refused_and_kept() {
        let (_dir, data_dir, path) = with_key();
        let good = fs::read(&path).unwrap();
        let flips = (0..good.len() * 8).map(|bit| {
            let mut flipped = good.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            flipped
        });
        for bad in flips.chain([Vec::new(), good[..40].to_vec(), [&good[..], b"x"].concat()]) {
            fs::write(&path, &bad).unwrap();
            assert!(matches!(data_dir.node_key(), Err(DataDirError::KeyIsDamaged { .. })), "{bad:?}");
            assert_eq!(fs::read(&path).unwrap(), bad);
        }
    }
}
