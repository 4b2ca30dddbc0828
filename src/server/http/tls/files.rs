//! A certificate that the operator provides as two PEM files. The node reads the files again while it runs.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use folkmoot_node::store::permissions;
use folkmoot_node::{Error, ErrorKind};
use folkmoot_system::pem;
use parking_lot::Mutex;
use rustls::client::verify_server_cert_signed_by_trust_anchor;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::sign::CertifiedKey;

use super::authority::Certificate;

/// The maximum size of each file. A chain of ten RSA certificates has about 20 KiB.
const FILE_BYTES_MAX: u64 = 256 << 10;

/// The files do not contain a usable certificate and key. The message never quotes the files.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
struct CertificateError(String);

/// The files of a certificate chain and of its private key.
#[derive(Debug)]
pub struct CertificateFiles {
    chain: PathBuf,
    key: PathBuf,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    certificate: Certificate,
    /// The second in which the files were last read.
    read_s: u64,
    /// The last error that was logged.
    error: Option<CertificateError>,
}

impl CertificateFiles {
    /// Reads both PEM files. The chain starts with the certificate of the server.
    pub fn load(chain: &Path, key: &Path) -> Result<Self, Error> {
        let certificate = read_pair(chain, key).map_err(|error| Error::new(ErrorKind::Invalid, error))?;
        if certificate.expires_s < UnixTime::now().as_secs() {
            tracing::warn!(
                "the certificate in {} has expired: clients refuse it until you replace it",
                chain.display()
            );
        }
        let state = Mutex::new(State { certificate, read_s: 0, error: None });
        Ok(Self { chain: chain.to_owned(), key: key.to_owned(), state })
    }

    /// Returns the last good certificate. Reads the files at most once in each second.
    pub(super) fn certificate(&self, now_s: u64) -> Certificate {
        let mut state = self.state.lock();
        if std::mem::replace(&mut state.read_s, now_s) != now_s {
            let error = self.reload(&mut state.certificate, now_s).err();
            if let Some(error) = error.as_ref().filter(|_| error != state.error) {
                tracing::error!(%error, "the API keeps its old certificate");
            }
            state.error = error;
        }
        state.certificate.clone()
    }

    fn reload(&self, current: &mut Certificate, now_s: u64) -> Result<(), CertificateError> {
        let new = read_pair(&self.chain, &self.key)?;
        if new.expires_s < now_s {
            return Err(CertificateError(format!("the certificate in {} has expired", self.chain.display())));
        }
        if new.key.cert != current.key.cert {
            let from_s = new.key.cert.first().and_then(start_s).unwrap_or_default();
            if now_s < from_s && now_s <= current.expires_s {
                let file = self.chain.display();
                return Err(CertificateError(format!(
                    "the certificate in {file} is not valid yet by this host's clock"
                )));
            }
            tracing::info!("the API uses the new certificate in {}", self.chain.display());
            *current = new;
        }
        Ok(())
    }
}

fn read_pair(chain_path: &Path, key_path: &Path) -> Result<Certificate, CertificateError> {
    let chain_file = chain_path.display();
    let key_file = key_path.display();
    let no_chain = || CertificateError(format!("{chain_file} (tls_cert) is not a complete certificate in PEM format"));
    let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&read(chain_path, false)?).collect();
    let chain = chain.map_err(|_| no_chain())?;
    let first = chain.first().ok_or_else(no_chain)?;
    let expires_s = expiry_s(first).ok_or_else(|| {
        CertificateError(format!(
            "the first certificate in {chain_file} (tls_cert) is not a valid X.509 certificate of version 3. Issue it \
             again, with the extension subjectAltName"
        ))
    })?;
    let key = PrivateKeyDer::from_pem_slice(&read(key_path, true)?).map_err(|_| {
        CertificateError(format!("{key_file} (tls_key) is not a complete private key in PEM format without a password"))
    })?;
    match CertifiedKey::from_der(chain, key, &rustls::crypto::ring::default_provider()) {
        Ok(key) => Ok(Certificate { key: Arc::new(key), expires_s }),
        Err(rustls::Error::InconsistentKeys(_)) => Err(CertificateError(format!(
            "the key in {key_file} does not belong to the first certificate in {chain_file}"
        ))),
        Err(_) => Err(CertificateError(format!(
            "the key in {key_file} is not supported: use RSA with 2048 to 4096 bits, P-256, P-384 or Ed25519"
        ))),
    }
}

fn read(path: &Path, is_secret: bool) -> Result<Vec<u8>, CertificateError> {
    let unreadable = |error: io::Error| CertificateError(format!("cannot read {}: {error}", path.display()));
    let file = permissions::open(path).map_err(unreadable)?;
    if is_secret {
        permissions::check_secret(&file, path).map_err(unreadable)?;
    }
    pem::read(file, FILE_BYTES_MAX).map_err(unreadable)
}

fn expiry_s(certificate: &CertificateDer<'_>) -> Option<u64> {
    match error_at(certificate, Duration::MAX)? {
        rustls::CertificateError::ExpiredContext { not_after, .. } => Some(not_after.as_secs()),
        _ => None,
    }
}

fn start_s(certificate: &CertificateDer<'_>) -> Option<u64> {
    match error_at(certificate, Duration::ZERO)? {
        rustls::CertificateError::NotValidYetContext { not_before, .. } => Some(not_before.as_secs()),
        _ => None,
    }
}

/// `rustls` reports the dates of a certificate only in an error. So the callers pass a `time` that is out of range.
fn error_at(certificate: &CertificateDer<'_>, time: Duration) -> Option<rustls::CertificateError> {
    let parsed = ParsedCertificate::try_from(certificate).ok()?;
    let roots = rustls::RootCertStore::empty();
    match verify_server_cert_signed_by_trust_anchor(&parsed, &roots, &[], UnixTime::since_unix_epoch(time), &[]) {
        Err(rustls::Error::InvalidCertificate(error)) => Some(error),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    /// The first second of the years 2040 and 2041.
    const EXPIRIES_S: [u64; 2] = [2_208_988_800, 2_240_611_200];
    const NOW_S: u64 = 1_800_000_000;

    /// A certificate that is valid for 20 years and expires when `year` starts, and its key.
    fn pair(year: i32) -> (String, String) {
        let key = rcgen::KeyPair::generate().unwrap();
        let mut params = rcgen::CertificateParams::default();
        params.not_before = rcgen::date_time_ymd(year - 20, 1, 1);
        params.not_after = rcgen::date_time_ymd(year, 1, 1);
        (params.self_signed(&key).unwrap().pem(), key.serialize_pem())
    }

    #[test]
    fn only_a_complete_and_valid_pair_replaces_the_certificate() {
        let dir = tempfile::tempdir().unwrap();
        let chain = dir.path().join("chain.pem");
        let key = dir.path().join("key.pem");
        let write = |pair: (&str, &str)| fs::write(&chain, pair.0).and_then(|()| fs::write(&key, pair.1)).unwrap();
        let old = pair(2040);
        let new = pair(2041);
        let expired = pair(2020);
        let early = pair(2070);
        write((&old.0, &old.1));
        let set_mode = |mode| fs::set_permissions(&key, fs::Permissions::from_mode(mode)).unwrap();
        set_mode(0o644);
        assert!(CertificateFiles::load(&chain, &key).unwrap_err().to_string().contains("chmod o-r"));
        // Debian gives keys to the group `ssl-cert`.
        set_mode(0o640);
        let files = CertificateFiles::load(&chain, &key).unwrap();
        let mut now_s = NOW_S;
        for (pair, expected) in [
            ((&*new.0, &*old.1), "does not belong"),
            ((&new.0[..200], &*new.1), "not a complete certificate"),
            ((&*new.0, &new.1[..100]), "not a complete private key"),
            (("", ""), "not a complete certificate"),
            ((&*new.1, &*new.0), "not a complete certificate"),
            ((&*expired.0, &*expired.1), "has expired"),
            ((&*early.0, &*early.1), "not valid yet"),
            (("-----BEGIN CERTIFICATE-----\nMAA=\n-----END CERTIFICATE-----\n", &*new.1), "version 3"),
        ] {
            write(pair);
            now_s += 1;
            assert_eq!(files.certificate(now_s).expires_s, EXPIRIES_S[0], "{expected}");
            let error = files.state.lock().error.clone().unwrap().to_string();
            assert!(error.contains(expected) && !error.contains(&new.1[30..60]), "{error}");
        }
        write((&new.0, &new.1));
        assert_eq!(files.certificate(now_s + 1).expires_s, EXPIRIES_S[1]);
        fs::remove_file(&key).unwrap();
        assert_eq!(files.certificate(now_s + 2).expires_s, EXPIRIES_S[1]);
        assert!(CertificateFiles::load(&chain, &key).unwrap_err().to_string().starts_with("cannot read"));
        write((&early.0, &early.1));
        set_mode(0o600);
        assert!(files.certificate(EXPIRIES_S[1] + 1).expires_s > EXPIRIES_S[1], "an expired certificate is no better");
    }
}
