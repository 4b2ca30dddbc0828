//! The join string: all that a new host needs to become a member.
//!
//! It is `fm1` and then these bytes in URL-safe base64: a flag (1 for a cluster that does not exist yet), the cluster
//! id (16), the key number (varint), the key (32), the CA seed (32), the addresses (each a length and a binary
//! multiaddr), and the first 4 bytes of the BLAKE3 hash of all that.

use std::str::FromStr;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use folkmoot_core::clock::ClusterId;
use folkmoot_core::document::codec::{ByteReader, ByteWriter};
use libp2p::Multiaddr;
use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

use super::key::KeyGeneration;
use crate::net;
use crate::secret::Secret;

const PREFIX: &str = "fm1";
pub(super) const ADDRESSES_MAX: usize = 16;
/// Enough for [`ADDRESSES_MAX`] addresses with the longest host names.
const TEXT_BYTES_MAX: usize = 8 << 10;

/// The secret invitation with which a host joins a cluster. It has addresses of members, the id of the cluster, and the
/// cluster key. **Its holder can become a member.** Only [`JoinString::reveal`] returns the text. `Debug` and
/// `Serialize` hide the secrets.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JoinString {
    pub(super) target: JoinTarget,
    pub(super) key: KeyGeneration,
}

/// The part of a join string that is not secret: the cluster to join, and the addresses to dial.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct JoinTarget {
    pub cluster: ClusterId,
    /// True if the string was made before its cluster existed. The hosts at `addresses` may then create the cluster.
    pub is_new: bool,
    pub addresses: Vec<String>,
}

/// The reason why a join string could not be parsed or made. No message contains any part of the string, because the
/// string is a secret.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum JoinStringError {
    /// The text does not begin with `fm1`.
    #[error("this is not a join string. A join string begins with `fm1`, and `folkmoot invite` prints it")]
    Prefix,
    /// The text is incomplete, or has a typing error.
    #[error("the join string is incomplete or has a typing error. Copy the whole line that `folkmoot invite` prints")]
    Damaged,
    /// There are too few or too many addresses.
    #[error("give 2 to {ADDRESSES_MAX} different addresses. A single host needs no join string to create a cluster")]
    AddressCount,
    /// The address with this number is not valid.
    #[error("address {0} is not valid: write it as 10.0.0.5:7118, [fd00::5]:7118 or name:7118")]
    Address(usize),
}

impl JoinString {
    /// Makes a string for a cluster that does not exist yet. The hosts at `addresses` create the cluster as soon as all
    /// of them run with this string.
    #[doc(hidden)]
    pub fn for_new_cluster(addresses: &[String]) -> Result<Self, JoinStringError> {
        let mut checked: Vec<String> = Vec::new();
        for (index, text) in addresses.iter().enumerate() {
            let address = net::to_dialable(text).ok_or(JoinStringError::Address(index + 1))?;
            if !checked.contains(&address) {
                checked.push(address);
            }
        }
        if !(2..=ADDRESSES_MAX).contains(&checked.len()) {
            return Err(JoinStringError::AddressCount);
        }
        let target = JoinTarget { cluster: ClusterId(rand::random()), is_new: true, addresses: checked };
        Ok(Self { target, key: KeyGeneration::generate(Secret::random()) })
    }

    /// The addresses that a new node dials.
    pub fn addresses(&self) -> &[String] {
        &self.target.addresses
    }

    /// The number of the cluster key. Each rotation raises it.
    pub fn key_number(&self) -> u64 {
        self.key.number
    }

    /// True if one of the addresses is on another host.
    pub fn is_remote(&self) -> bool {
        self.addresses().iter().any(|address| net::is_exposed(address))
    }

    /// The text for `folkmoot run --join`. Keep it out of logs.
    pub fn reveal(&self) -> String {
        // A buffer that grows would leave a copy of the key behind.
        let mut writer = ByteWriter { bytes: Vec::with_capacity(TEXT_BYTES_MAX) };
        writer.u8(u8::from(self.target.is_new));
        writer.raw(&self.target.cluster.0);
        writer.varint(self.key.number);
        writer.raw(self.key.secret.as_slice());
        writer.raw(self.key.ca_seed.as_slice());
        for address in self.addresses().iter().filter_map(|text| text.parse::<Multiaddr>().ok()) {
            writer.slice(address.as_ref());
        }
        writer.raw(&checksum(&writer.bytes));
        let body = Zeroizing::new(URL_SAFE_NO_PAD.encode(Zeroizing::new(writer.bytes)));
        [PREFIX, &body].concat()
    }

    fn decode(text: &str) -> Option<Self> {
        let mut bytes = Zeroizing::new(Vec::new());
        URL_SAFE_NO_PAD.decode_vec(text, &mut bytes).ok()?;
        let (body, _) = bytes.split_last_chunk().filter(|(body, sum)| checksum(body) == **sum)?;
        let mut reader = ByteReader::new(body);
        let is_new = reader.u8().ok()? == 1;
        let cluster = ClusterId(reader.array().ok()?);
        let number = reader.varint().ok()?;
        let secret = Secret::from_slice(reader.raw(32).ok()?)?;
        let ca_seed = Secret::from_slice(reader.raw(32).ok()?)?;
        let mut addresses = Vec::new();
        while !reader.is_empty() {
            addresses.push(Multiaddr::try_from(reader.slice().ok()?.to_vec()).ok()?.to_string());
        }
        let key = KeyGeneration { number, secret, ca_seed, recipients: Vec::new() };
        let has_addresses = (1..=ADDRESSES_MAX).contains(&addresses.len());
        has_addresses.then_some(Self { target: JoinTarget { cluster, is_new, addresses }, key })
    }
}

fn checksum(body: &[u8]) -> [u8; 4] {
    let hash = blake3::hash(body);
    std::array::from_fn(|index| hash.as_bytes()[index])
}

#[doc(hidden)]
impl FromStr for JoinString {
    type Err = JoinStringError;

    fn from_str(text: &str) -> Result<Self, JoinStringError> {
        let body = text.trim().strip_prefix(PREFIX).ok_or(JoinStringError::Prefix)?;
        (body.len() <= TEXT_BYTES_MAX).then(|| Self::decode(body)).flatten().ok_or(JoinStringError::Damaged)
    }
}

impl Serialize for JoinString {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(&format_args!("{PREFIX}… (key {}, {})", self.key.number, self.addresses().join(" ")))
    }
}

/// From this index on, the id of a new or restored cluster has the same bytes as the id in its join string.
const SHARED_ID_OFFSET: usize = 8;

impl JoinTarget {
    pub fn admits(&self, cluster: ClusterId) -> bool {
        cluster == self.cluster || self.is_new && self.is_related(cluster)
    }

    /// True for the cluster of this string, and for each cluster that a restore with a join string connects to it.
    pub fn is_related(&self, cluster: ClusterId) -> bool {
        cluster.0[SHARED_ID_OFFSET..] == self.cluster.0[SHARED_ID_OFFSET..]
    }

    /// Draws the id of the new cluster. Half of it is random. So if hosts that lost their disks use the string again,
    /// their cluster does not merge with the remaining members of the first one.
    pub fn new_cluster_id(&self) -> ClusterId {
        ClusterId(std::array::from_fn(
            |index| if index < SHARED_ID_OFFSET { rand::random() } else { self.cluster.0[index] },
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn string() -> JoinString {
        JoinString::for_new_cluster(&["/ip4/10.0.0.5/tcp/7118".into(), "/dns/h2/tcp/7118".into()]).unwrap()
    }

    #[test]
    fn a_string_round_trips_and_every_truncation_or_typing_error_is_detected() {
        let string = string();
        let parse = |text: &str| text.parse::<JoinString>();
        let text = string.reveal();
        assert_eq!(parse(&format!(" {text}\n")), Ok(string));
        for at in PREFIX.len()..text.len() {
            assert_eq!(parse(&text[..at]), Err(JoinStringError::Damaged), "cut at {at}");
            let other = if &text[at..=at] == "A" { "B" } else { "A" };
            assert_eq!(parse(&[&text[..at], other, &text[at + 1..]].concat()), Err(JoinStringError::Damaged));
        }
        assert_eq!(parse(&text[1..]), Err(JoinStringError::Prefix));
    }

    #[test]
    fn debug_output_has_no_secret() {
        assert!(!format!("{:?}", string()).contains("secret"));
    }

    #[test]
    fn only_a_string_for_a_new_cluster_admits_the_ids_that_its_hosts_draw() {
        let target = string().target;
        let first = target.new_cluster_id();
        let second = target.new_cluster_id();
        assert!(first != second && target.admits(first) && !target.admits(ClusterId([7; 16])));
        let exact = JoinTarget { cluster: first, is_new: false, ..target };
        assert!(exact.admits(first) && !exact.admits(second));
    }
}
