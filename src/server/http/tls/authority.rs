//! The certificate authority (CA) of a cluster. Every member derives the same key from the same seed.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use p256::pkcs8::EncodePrivateKey;
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa,
    KeyPair, KeyUsagePurpose, PKCS_ECDSA_P256_SHA256, PublicKeyData, SerialNumber, date_time_ymd,
};
use ring::digest::{SHA256, digest};
use rustls::pki_types::PrivatePkcs8KeyDer;
use rustls::sign::CertifiedKey;
use zeroize::Zeroizing;

/// Changing this text changes the CA of every cluster, and breaks all client strings.
const KEY_CONTEXT: &str = "folkmoot 2026 API certificate authority P-256 key";

/// A certificate could not be made. This happens only if the system gives no random numbers.
#[derive(Debug, thiserror::Error)]
pub enum IssueError {
    #[error("cannot make a certificate: {0}")]
    Certificate(#[from] rcgen::Error),
    #[error("cannot encode the key of the CA: {0}")]
    Encoding(#[from] p256::pkcs8::Error),
    #[error("cannot use the key of a new certificate: {0}")]
    Key(#[from] rustls::Error),
}

/// A certificate chain with its private key.
#[derive(Debug, Clone)]
pub struct Certificate {
    pub key: Arc<CertifiedKey>,
    /// Seconds since the Unix epoch.
    pub expires_s: u64,
}

pub struct Authority {
    issuer: CertifiedIssuer<'static, KeyPair>,
    /// The SHA-256 of the public key, in the DER form `SubjectPublicKeyInfo`.
    pub key_hash: [u8; 32],
}

impl Authority {
    /// The certificates of two calls differ in serial number and signature. They have the same name and key, so a
    /// client can use either of them.
    pub fn derive(seed: &[u8; 32]) -> Result<Self, IssueError> {
        let key = key_of(seed)?;
        let mut key_hash = [0; 32];
        key_hash.copy_from_slice(digest(&SHA256, &key.subject_public_key_info()).as_ref());
        // A trust store finds a CA by its name, so two clusters need different names.
        let suffix = hex::encode(&key_hash[..4]);
        let mut params = named(CertificateParams::default(), &format!("Folkmoot CA {suffix}"));
        params.not_before = date_time_ymd(2000, 1, 1);
        params.not_after = date_time_ymd(2200, 1, 1);
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        Ok(Self { issuer: CertifiedIssuer::self_signed(params, key)?, key_hash })
    }

    pub fn pem(&self) -> String {
        self.issuer.pem()
    }

    /// Issues a server certificate with a new key. `names` are DNS names or IP addresses. The chain includes the CA,
    /// because a client string has only the hash of its key.
    pub fn issue(&self, names: Vec<String>, from_s: u64, expires_s: u64) -> Result<Certificate, IssueError> {
        let time = |seconds| date_time_ymd(1970, 1, 1) + Duration::from_secs(seconds);
        let mut params = named(CertificateParams::new(names)?, "Folkmoot node");
        params.not_before = time(from_s);
        params.not_after = time(expires_s);
        params.is_ca = IsCa::ExplicitNoCa;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        // Python's strict mode, the default since 3.13, refuses a certificate without this extension.
        params.use_authority_key_identifier_extension = true;
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
        let chain = vec![params.signed_by(&key, &self.issuer)?.der().clone(), self.issuer.der().clone()];
        let key = PrivatePkcs8KeyDer::from(key.serialize_der()).into();
        let key = CertifiedKey::from_der(chain, key, &rustls::crypto::ring::default_provider())?;
        Ok(Certificate { key: Arc::new(key), expires_s })
    }
}

/// Leaves out the private key.
impl fmt::Debug for Authority {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Authority")
    }
}

fn key_of(seed: &[u8; 32]) -> Result<KeyPair, IssueError> {
    let mut candidates = blake3::Hasher::new_derive_key(KEY_CONTEXT).update(seed).finalize_xof();
    // One of 2^32 candidates is not a valid P-256 key.
    let secret = loop {
        let mut candidate = Zeroizing::new([0; 32]);
        candidates.fill(candidate.as_mut_slice());
        if let Ok(secret) = p256::SecretKey::from_slice(candidate.as_slice()) {
            break secret;
        }
    };
    let der = secret.to_pkcs8_der()?;
    Ok(KeyPair::from_pkcs8_der_and_sign_algo(&der.as_bytes().into(), &PKCS_ECDSA_P256_SHA256)?)
}

/// Sets the subject and a random serial number. Firefox refuses two different certificates that have the same issuer
/// and serial number.
fn named(mut params: CertificateParams, name: &str) -> CertificateParams {
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);
    params.serial_number = Some(SerialNumber::from_slice(&rand::random::<[u8; 16]>()));
    params
}
