//! A node's storage on disk: the write-ahead log, the key-value store, and the data directory that contains them.
//!
//! A store keeps the rows of the engine ([`folkmoot_core::engine::rows::persist`]): ordered maps, written in atomic
//! batches. Start with [`Store`] in `checked.rs`. [`open`](fn@open) opens a store. [`DataDir`] is the directory that
//! contains the store, the lock file and the node's key.
//!
//! ```text
//! contract       the guarantees and errors of a store
//! checked        the code that all backends share: trees, checksums, panics, the space reserve
//! runs           the layout of the documents' pages: sorted runs, and their compaction
//! sled, redb     the backends: one flat ordered map each
//! log            the write-ahead log, which takes each commit before the store does
//! redo           the file that makes a large flush atomic
//! history        the files of the archive
//! open           the directory's layout and format
//! datadir        the lock and the key
//! location       reads a path as the user meant it, or refuses it
//! ownership      refuses a directory that another user controls
//! permissions    refuses a file of settings or a key that is open to other users
//! encryption     encrypts all of these files, if the user gives a key
//! tree_checksum  finds missing records
//! watermark      detects that the last batches are missing
//! quarantine     sets a damaged store aside, and reads back what is intact
//! damaged        reads every intact row of a copy, for a rescue
//! repair         what a start repairs by itself; `sled_repair` does it for the files of sled
//! ```
//!
//! This module does not know what the bytes mean. Only a rewrite replaces a store. It never returns a record with a
//! wrong checksum. It reports an error if records or the last durable batches are missing. It cannot detect that the
//! whole directory was restored from a backup. Peers detect that.

mod checked;
mod contract;
mod damaged;
mod datadir;
pub mod durable;
mod encryption;
mod history;
pub mod location;
mod log;
mod open;
pub mod ownership;
pub mod permissions;
mod quarantine;
mod record;
mod redb;
mod redo;
mod repair;
mod runs;
mod sled;
mod sled_repair;
mod tree_checksum;
mod watermark;

#[cfg(test)]
mod conformance_tests;
#[cfg(test)]
mod crash_tests;
#[cfg(test)]
mod damage_tests;
#[cfg(test)]
mod full_disk_tests;

pub use checked::Store;
pub use checked::flush::FlushStep;
pub use checked::rewrite::rewrite_bytes;
pub use contract::{KEY_BYTES_MAX, ScanVisitor, StoreError, WriteEffect};
pub(crate) use damaged::ReadableRows;
pub use damaged::StoreCopy;
pub use datadir::{DataDir, DataDirError, READ_ONLY_ADVICE};
pub use encryption::{CheckpointKeys, Cipher, DataKeyError, Decryptor, Encryptor, EnvelopeError};
pub use history::HistoryDir;
pub(crate) use history::HistoryLimiter;
pub use log::{LogDir, LogWriter};
pub(crate) use open::raise_format;
pub use open::{OpenError, StoreFormat, StoreKind, disk_id, format_of, open, read_format};
pub use quarantine::{SalvageCounts, quarantine, quarantined_stores, salvage, set_history_aside, write_marker};
pub(crate) use repair::{remove_temporary_files, remove_watermarks, renew_lost_watermarks, repair_derived_files};
pub(crate) use runs::STEP_BYTES;
