//! Encryption at rest. `docs/cluster/encryption.md` says what it protects, and docs/internals/formats.md has the
//! formats.
//!
//! The user's key encrypts a random *data key*. The data key encrypts the files of one data directory.
//!
//! ```text
//! cipher    encrypts one message, and binds it to its place. Start reading here
//! data_key  the file `data.key`; refuses a wrong key before any other file is read
//! rows      the rows of a store, including their keys
//! chunks    files that are read in parts: the history
//! envelope  files that open with the user's key alone: checkpoints
//! ```
//!
//! Nothing here knows where the user's key comes from.

pub(super) mod chunks;
mod cipher;
pub(super) mod data_key;
mod envelope;
pub(super) mod rows;

pub use chunks::Encryptor;
pub use cipher::Cipher;
pub(super) use cipher::CipherContext;
pub use data_key::DataKeyError;
pub use envelope::{CheckpointKeys, Decryptor, EnvelopeError};
