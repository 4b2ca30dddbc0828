//! Issues and renews the certificates of this node.
//!
//! Each local address gets its own certificate when a client first connects to it. So a listener on `0.0.0.0` also
//! serves addresses that the host gets later, and a client does not learn the other addresses of the host.

use std::collections::{BTreeSet, HashMap};
use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;

use folkmoot_node::secret::Secret;
use parking_lot::Mutex;

use super::authority::{Authority, Certificate, IssueError};

/// A certificate is replaced at this age.
pub const RENEW_AFTER_S: u64 = 24 * 3_600;
/// A client's clock may differ from the node's clock by this much. A certificate is valid for this long before it is
/// issued, and for this long after it is replaced.
pub const SKEW_S_MAX: u64 = 24 * 3_600;
/// The maximum number of cached certificates. Few hosts have more addresses, but `127.0.0.0/8` alone has 16 million.
const CERTIFICATES_MAX: usize = 64;
/// Every certificate has these names. A client uses them through an SSH tunnel or the published port of a container.
const LOCAL_NAMES: [&str; 3] = ["localhost", "127.0.0.1", "::1"];

pub struct Issuer {
    names: Vec<String>,
    state: Mutex<Option<State>>,
}

struct State {
    seed: Secret,
    authority: Arc<Authority>,
    /// The observed hosts in the issued certificates.
    observed: Vec<String>,
    /// The certificate of each local address, and the time at which it was issued.
    issued: HashMap<IpAddr, (Certificate, u64)>,
}

impl Issuer {
    /// Every certificate gets `names`, which are DNS names or IP addresses.
    pub fn new(names: impl Iterator<Item = String>) -> Self {
        Self { names: names.chain(LOCAL_NAMES.map(String::from)).collect(), state: Mutex::default() }
    }

    pub fn authority(&self, seed: &[u8; 32]) -> Result<Arc<Authority>, IssueError> {
        Ok(State::of(&mut self.state.lock(), seed)?.authority.clone())
    }

    /// Sets the addresses at which peers have reached this node. Later certificates have them too.
    pub fn set_observed(&self, seed: &[u8; 32], hosts: Vec<String>) -> Result<(), IssueError> {
        let mut state = self.state.lock();
        let state = State::of(&mut state, seed)?;
        if state.observed != hosts {
            state.observed = hosts;
            state.issued.clear();
        }
        Ok(())
    }

    /// The certificate for a client that connected to `address`.
    pub fn certificate(&self, seed: &[u8; 32], address: IpAddr, now_s: u64) -> Result<Certificate, IssueError> {
        let mut state = self.state.lock();
        let State { authority, observed, issued, .. } = State::of(&mut state, seed)?;
        // The range has a start, because the clock can also step back.
        if let Some((certificate, at_s)) = issued.get(&address)
            && (*at_s..at_s + RENEW_AFTER_S).contains(&now_s)
        {
            return Ok(certificate.clone());
        }
        let names: BTreeSet<String> =
            self.names.iter().chain(&*observed).cloned().chain([address.to_string()]).collect();
        let from_s = now_s.saturating_sub(SKEW_S_MAX);
        let expires_s = now_s + RENEW_AFTER_S + SKEW_S_MAX;
        let certificate = authority.issue(names.into_iter().collect(), from_s, expires_s)?;
        if issued.len() >= CERTIFICATES_MAX {
            issued.clear();
        }
        issued.insert(address, (certificate.clone(), now_s));
        Ok(certificate)
    }
}

/// Leaves out the seed.
impl fmt::Debug for Issuer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Issuer").field("names", &self.names).finish_non_exhaustive()
    }
}

impl State {
    /// Returns the state for `seed`. A new seed drops the old CA and all its certificates.
    fn of<'a>(slot: &'a mut Option<Self>, seed: &[u8; 32]) -> Result<&'a mut Self, IssueError> {
        let state = match slot.take().filter(|state| *state.seed == *seed) {
            Some(state) => state,
            None => Self {
                seed: Secret::new(seed),
                authority: Arc::new(Authority::derive(seed)?),
                observed: Vec::new(),
                issued: HashMap::new(),
            },
        };
        Ok(slot.insert(state))
    }
}

#[cfg(test)]
mod tests {
    use rustls::RootCertStore;
    use rustls::client::WebPkiServerVerifier;
    use rustls::client::danger::ServerCertVerifier;
    use rustls::pki_types::pem::PemObject;
    use rustls::pki_types::{CertificateDer, UnixTime};

    use super::*;

    const SEED: [u8; 32] = [7; 32];
    const NOW_S: u64 = 1_800_000_000;
    const ADDRESS: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(10, 0, 0, 5));

    fn issuer() -> Issuer {
        Issuer::new(["db.example.com", "203.0.113.7"].map(String::from).into_iter())
    }

    /// Verifies like an ordinary client that got the CA certificate from another node.
    fn verifies(certificate: &Certificate, seed: &[u8; 32], name: &str, at_s: u64) -> bool {
        let mut roots = RootCertStore::empty();
        roots.add(CertificateDer::from_pem_slice(Authority::derive(seed).unwrap().pem().as_bytes()).unwrap()).unwrap();
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let verifier = WebPkiServerVerifier::builder_with_provider(Arc::new(roots), provider).build().unwrap();
        let chain = &certificate.key.cert;
        let at = UnixTime::since_unix_epoch(std::time::Duration::from_secs(at_s));
        verifier.verify_server_cert(&chain[0], &chain[1..], &name.try_into().unwrap(), &[], at).is_ok()
    }

    #[test]
    fn a_certificate_has_the_address_of_the_connection_and_the_names_of_the_node() {
        let issuer = issuer();
        let certificate = issuer.certificate(&SEED, ADDRESS, NOW_S).unwrap();
        for name in ["10.0.0.5", "localhost", "127.0.0.1", "::1", "db.example.com", "203.0.113.7"] {
            assert!(verifies(&certificate, &SEED, name, NOW_S), "{name}");
        }
        assert!(!verifies(&certificate, &SEED, "fd00::9", NOW_S));
        let later = issuer.certificate(&SEED, "fd00::9".parse().unwrap(), NOW_S).unwrap();
        assert!(verifies(&later, &SEED, "fd00::9", NOW_S));
        issuer.set_observed(&SEED, vec!["198.51.100.1".into()]).unwrap();
        assert!(verifies(&issuer.certificate(&SEED, ADDRESS, NOW_S).unwrap(), &SEED, "198.51.100.1", NOW_S));
    }

    #[test]
    fn a_certificate_is_renewed_with_time_and_after_a_clock_step() {
        let issuer = issuer();
        let at = |now_s| issuer.certificate(&SEED, ADDRESS, now_s).unwrap();
        let first = at(NOW_S);
        assert_eq!(at(NOW_S + RENEW_AFTER_S - 1).key.cert, first.key.cert);
        assert!(!verifies(&first, &SEED, "10.0.0.5", NOW_S + 3 * RENEW_AFTER_S), "it is short-lived");
        let year_s = 365 * 24 * 3_600;
        for now_s in [NOW_S + RENEW_AFTER_S - 1, NOW_S + RENEW_AFTER_S + 1, NOW_S + year_s, NOW_S - year_s, NOW_S] {
            for client_s in [now_s - SKEW_S_MAX, now_s, now_s + SKEW_S_MAX] {
                assert!(verifies(&at(now_s), &SEED, "10.0.0.5", client_s), "node at {now_s}, client at {client_s}");
            }
        }
    }

    #[test]
    fn a_new_seed_replaces_the_ca_and_the_certificates_at_once() {
        let issuer = issuer();
        issuer.certificate(&SEED, ADDRESS, NOW_S).unwrap();
        let after = issuer.certificate(&[8; 32], ADDRESS, NOW_S).unwrap();
        assert!(verifies(&after, &[8; 32], "10.0.0.5", NOW_S) && !verifies(&after, &SEED, "10.0.0.5", NOW_S));
    }

    /// Client strings contain this hash, so it must be the same in every version.
    #[test]
    fn the_key_of_a_seed_never_changes() {
        let hash = Authority::derive(&SEED).unwrap().key_hash;
        let expected = "0f4dfbe41bfcbfdb1bc82b126e6f8b371f39067122be7467e7d87c32b660a637";
        assert_eq!(hex::encode(hash), expected);
    }

    #[test]
    fn the_number_of_cached_certificates_is_bounded() {
        let issuer = issuer();
        for last in 0..=CERTIFICATES_MAX as u8 {
            issuer.certificate(&SEED, [127, 0, 0, last].into(), NOW_S).unwrap();
        }
        assert!(issuer.state.lock().as_ref().unwrap().issued.len() <= CERTIFICATES_MAX);
    }
}
