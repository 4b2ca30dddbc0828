//! Files with certificates and keys.
//!
//! Some editors on Windows begin a file with a byte order mark, and a bundle of such files has one before each
//! certificate. OpenSSL skips these marks, but rustls skips the certificates behind them.

use std::fs::File;
use std::io::{self, Read};

use crate::files::read_bytes;

/// The maximum size of a file with CA certificates. The whole bundle of a Linux distribution has about 250 KiB.
pub const CA_FILE_BYTES_MAX: u64 = 4 << 20;
const BOM: char = '\u{feff}';

/// Reads a PEM file without its byte order marks, and fails if it has more than `bytes_max`.
pub fn read(source: impl Read, bytes_max: u64) -> io::Result<Vec<u8>> {
    let bytes = read_bytes(source, bytes_max)?;
    if let [0xff, 0xfe, ..] | [0xfe, 0xff, ..] = bytes[..] {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "it is in UTF-16: save it as UTF-8"));
    }
    Ok(without_marks(&bytes))
}

/// The CAs in `$SSL_CERT_FILE` if it has a byte order mark, or else nothing. Add them to the CAs of the system, because
/// rustls reads that file by itself. It also reports the errors.
pub fn overlooked_cas() -> Vec<u8> {
    let Some(path) = std::env::var_os("SSL_CERT_FILE") else { return Vec::new() };
    match File::open(path).and_then(|file| read_bytes(file, CA_FILE_BYTES_MAX)) {
        Ok(bytes) if String::from_utf8_lossy(&bytes).contains(BOM) => without_marks(&bytes),
        _ => Vec::new(),
    }
}

/// The comments between the certificates can have any encoding.
fn without_marks(bytes: &[u8]) -> Vec<u8> {
    String::from_utf8_lossy(bytes).replace(BOM, "").into_bytes()
}
