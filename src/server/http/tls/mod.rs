//! TLS for the API.
//!
//! [`handshake`] accepts a client and chooses the certificate. By default, the node issues its own certificates
//! ([`issuer`]) with the CA of its cluster ([`authority`]). An operator can provide a certificate instead ([`files`]).
//!
//! No timer renews a certificate. Each handshake checks the clock, the CA and the files, so a step of the clock cannot
//! leave an invalid certificate in use.

mod authority;
mod files;
mod handshake;
mod issuer;
#[cfg(test)]
mod tests;

pub use files::CertificateFiles;
pub(crate) use handshake::Tls;
