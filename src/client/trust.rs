//! Decides which certificates a client accepts, and explains why it refused one.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use folkmoot_system::pem::{self, CA_FILE_BYTES_MAX};
use ring::digest::{SHA256, digest};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::verify_server_cert_signed_by_trust_anchor;
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme};

use super::error::Error;

/// The certificate authorities (CAs) that a client trusts.
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub enum Trust {
    /// The CAs of the operating system.
    #[default]
    System,
    /// Only the CAs in this PEM file.
    File(PathBuf),
    /// Only the CA whose public key has this SHA-256. The certificate may have any name, because the CA signs only for
    /// members of one cluster, and each member is as good as another.
    KeyHash([u8; 32]),
}

/// The settings of TLS, or `None` for the defaults of reqwest. A client for plain HTTP passes no `trust`. It reads no
/// file, so it also works on a host without CAs.
pub(super) fn tls_config(trust: Option<&Trust>) -> Result<Option<ClientConfig>, Error> {
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let algorithms = provider.signature_verification_algorithms;
    let config = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
    let config = config.map_err(|error| Error::Setup(error.to_string()))?;
    let config = match trust {
        None => config.with_root_certificates(RootCertStore::empty()),
        Some(Trust::File(path)) => config.with_root_certificates(read_roots(path)?),
        Some(&Trust::KeyHash(hash)) => {
            config.dangerous().with_custom_certificate_verifier(Arc::new(ClusterVerifier { hash, algorithms }))
        }
        Some(Trust::System) => {
            // reqwest loads the CAs of the system, and uses the provider of the process. The program may have set one.
            let _ = rustls::crypto::ring::default_provider().install_default();
            return Ok(None);
        }
    };
    Ok(Some(config.with_no_client_auth()))
}

fn read_roots(path: &Path) -> Result<RootCertStore, Error> {
    let shown = path.display();
    let bytes = std::fs::File::open(crate::target::with_home(path)).and_then(|file| pem::read(file, CA_FILE_BYTES_MAX));
    let bytes = bytes.map_err(|error| Error::Address(format!("cannot read the CA file {shown}: {error}")))?;
    let mut roots = RootCertStore::empty();
    let certificates = CertificateDer::pem_slice_iter(&bytes);
    roots.add_parsable_certificates(certificates.map_while(Result::ok));
    if roots.is_empty() {
        return Err(Error::Address(format!(
            "{shown} has no certificate in PEM format; `folkmoot keys show --ca` prints one"
        )));
    }
    Ok(roots)
}

/// Finds the CA in the chain that the server sends. Then verifies the server's certificate with this CA alone.
#[derive(Debug)]
struct ClusterVerifier {
    hash: [u8; 32],
    algorithms: WebPkiSupportedAlgorithms,
}

impl ServerCertVerifier for ClusterVerifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let has_key = |ca: ParsedCertificate<'_>| digest(&SHA256, &ca.subject_public_key_info()).as_ref() == self.hash;
        let ca = chain.iter().find(|ca| ParsedCertificate::try_from(*ca).is_ok_and(has_key));
        let mut roots = RootCertStore::empty();
        roots.add(ca.ok_or(CertificateError::ApplicationVerificationFailure)?.clone())?;
        // Anybody can send the certificate of the CA. Only the signature proves that the server is a member.
        let certificate = ParsedCertificate::try_from(certificate)?;
        verify_server_cert_signed_by_trust_anchor(&certificate, &roots, &[], now, self.algorithms.all)?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls12_signature(message, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature(message, certificate, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

/// Finds the TLS error among the causes of `error`.
pub(super) fn tls_error<'a>(error: &'a (dyn std::error::Error + 'static)) -> Option<&'a rustls::Error> {
    // `io::Error::source` skips the error that it wraps.
    let cause = |error: &&'a (dyn std::error::Error + 'static)| match error.downcast_ref::<io::Error>() {
        Some(error) => error.get_ref().map(|inner| inner as &(dyn std::error::Error + 'static)),
        None => (*error).source(),
    };
    std::iter::successors(Some(error), cause).find_map(|error| error.downcast_ref())
}

/// Says why a certificate was refused, and what to do.
pub(super) fn explain(error: &CertificateError) -> String {
    const CLOCKS: &str = "Check the clocks of this host and of the node";
    let time = |time: &UnixTime| {
        let time = i64::try_from(time.as_secs()).ok().and_then(|seconds| jiff::Timestamp::from_second(seconds).ok());
        time.unwrap_or(jiff::Timestamp::MAX)
    };
    match error {
        CertificateError::UnknownIssuer => "an unknown CA signed its certificate. Set FOLKMOOT_CONNECT to a client \
            string from `folkmoot token create NAME --role read`. Or save the output of `folkmoot keys show --ca` on a \
            node, and pass the file with --ca-file"
            .to_owned(),
        CertificateError::ApplicationVerificationFailure => "its CA is not the CA in the client string. The node \
            belongs to another cluster, `folkmoot keys rotate --ca` has replaced the CA, or the cluster was \
            restored without its join string. Get a new client string with `folkmoot token create`"
            .to_owned(),
        CertificateError::ExpiredContext { time: now, not_after } => format!(
            "its certificate expired at {}, and the time here is {}. {CLOCKS}. If the node uses `tls_cert`, renew that \
             certificate",
            time(not_after),
            time(now)
        ),
        CertificateError::NotValidYetContext { time: now, not_before } => {
            format!("its certificate is valid from {}, and the time here is {}. {CLOCKS}", time(not_before), time(now))
        }
        CertificateError::NotValidForNameContext { expected, .. } => format!(
            "its certificate does not have the name `{}`. Use another name of the node, or add this name to its \
             setting `api_names` (or to the certificate in `tls_cert`)",
            expected.to_str()
        ),
        // `openssl req -x509` makes such a certificate by default. `rustls` has no variant for this error.
        CertificateError::Other(other) if format!("{other:?}").contains("CaUsedAsEndEntity") => "its certificate is \
            marked as a CA. Give the node a certificate with the extension `basicConstraints=CA:FALSE`"
            .to_owned(),
        other => format!("its certificate is not valid ({other})"),
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, IsCa, KeyPair, PublicKeyData, date_time_ymd};

    use super::*;

    /// All these CAs have the same name.
    fn ca() -> CertifiedIssuer<'static, KeyPair> {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap()
    }

    /// A certificate for the year 2030.
    fn signed_by(ca: &CertifiedIssuer<'static, KeyPair>) -> CertificateDer<'static> {
        let mut params = CertificateParams::new(["node".to_owned()]).unwrap();
        params.not_before = date_time_ymd(2030, 1, 1);
        params.not_after = date_time_ymd(2031, 1, 1);
        params.signed_by(&KeyPair::generate().unwrap(), ca).unwrap().der().clone()
    }

    #[test]
    fn only_a_valid_certificate_that_the_ca_of_the_hash_signed_is_accepted() {
        let ours = ca();
        let theirs = ca();
        let hash = digest(&SHA256, &ours.key().subject_public_key_info()).as_ref().try_into().unwrap();
        let algorithms = rustls::crypto::ring::default_provider().signature_verification_algorithms;
        let refusal = |certificate: &CertificateDer<'_>, chain: &[CertificateDer<'_>], year: u64| {
            let now = UnixTime::since_unix_epoch(Duration::from_secs(((year - 1970) * 365 + 180) * 86_400));
            let name = "another-name".try_into().unwrap();
            match (ClusterVerifier { hash, algorithms }).verify_server_cert(certificate, chain, &name, &[], now) {
                Ok(_) => String::new(),
                Err(rustls::Error::InvalidCertificate(error)) => explain(&error),
                Err(error) => panic!("{error}"),
            }
        };
        let good = signed_by(&ours);
        let forged = signed_by(&theirs);
        let both = [theirs.der().clone(), ours.der().clone()];
        assert_eq!(refusal(&good, &both, 2030), "");
        assert!(refusal(&forged, &both, 2030).contains("is not valid"), "the CA is only in the chain");
        assert!(refusal(&forged, &both[..1], 2030).contains("keys rotate --ca"));
        assert!(refusal(ours.der(), &both, 2030).contains("marked as a CA"));
        assert!(refusal(&good, &[], 2030).contains("not the CA in the client string"));
        assert!(refusal(&good, &both, 2031).contains("expired at 2031-01-01T00:00:00Z"));
        assert!(refusal(&good, &both, 2029).contains("valid from 2030-01-01T00:00:00Z"));
    }
}
