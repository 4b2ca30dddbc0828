//! The ids of nodes, incarnations, replicas and clusters. Unlike slots, which each node numbers for itself, these ids
//! mean the same on every node.

use std::fmt;
use std::str::FromStr;

use folkmoot_base::ParseError;
use serde::{Deserialize, Serialize};

/// A node: the ed25519 public key of its libp2p identity. Printed as its libp2p peer id (`12D3KooW…`).
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct NodeId(pub [u8; 32]);

/// The bytes before the ed25519 key in a libp2p peer id: a multihash header, then a protobuf header. See "Peer Ids and
/// Keys" in the libp2p specs.
const PEER_ID_HEADER: [u8; 6] = [0x00, 0x24, 0x08, 0x01, 0x12, 0x20];

impl NodeId {
    /// Reads the bytes of a libp2p peer id. Returns `None` unless they contain an ed25519 key.
    pub fn from_peer_id(bytes: &[u8]) -> Option<Self> {
        bytes.strip_prefix(&PEER_ID_HEADER)?.try_into().ok().map(Self)
    }

    /// A hash of 64 bits. It stands for the node where its whole id would take too much room.
    pub fn key(&self) -> u64 {
        xxhash_rust::xxh3::xxh3_64(&self.0)
    }

    /// The last six characters of the printed id. They are enough to identify a node in the logs of a cluster.
    pub fn short(&self) -> String {
        let full = self.to_string();
        full[full.len() - 6..].to_owned()
    }
}

impl fmt::Display for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut bytes = [0u8; 38];
        bytes[..6].copy_from_slice(&PEER_ID_HEADER);
        bytes[6..].copy_from_slice(&self.0);
        f.write_str(&bs58::encode(bytes).into_string())
    }
}

impl fmt::Debug for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.short())
    }
}

pub(crate) fn parse_error(text: &str, what: &'static str) -> ParseError {
    ParseError::new(format!("`{text:.80}` is not a {what}"))
}

impl FromStr for NodeId {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let error = || parse_error(text, "node id (a libp2p peer id of an ed25519 key, 12D3KooW…)");
        if text.len() > 64 {
            return Err(error());
        }
        let bytes = bs58::decode(text).into_vec().map_err(|_| error())?;
        Self::from_peer_id(&bytes).ok_or_else(error)
    }
}

/// The id of one run of a node. Each start generates 128 new random bits. So two runs of one node never share dots
/// (rule R4 in `ARCHITECTURE.md`).
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Incarnation(pub [u8; 16]);

/// A replica: one incarnation of a node. Each op is written by one replica.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ReplicaId {
    /// The node that writes under this id.
    pub node: NodeId,
    /// Tells the replicas of one node apart.
    #[doc(hidden)]
    pub incarnation: Incarnation,
}

impl ReplicaId {
    /// The length of an encoded replica id, in bytes. The node id comes first, followed by the incarnation.
    pub const LEN: usize = 48;

    /// A hash of 40 bits, for session tokens. In a cluster with a thousand replicas, the chance of a collision is one
    /// in two million. If two replicas have the same key, a node cannot distinguish them in a token.
    pub fn key(&self) -> u64 {
        xxhash_rust::xxh3::xxh3_64(&self.to_bytes()) & ((1 << 40) - 1)
    }

    /// The node's id, followed by the incarnation.
    pub fn to_bytes(&self) -> [u8; Self::LEN] {
        let mut bytes = [0; Self::LEN];
        bytes[..32].copy_from_slice(&self.node.0);
        bytes[32..].copy_from_slice(&self.incarnation.0);
        bytes
    }

    /// The inverse of [`Self::to_bytes`].
    pub fn from_bytes(bytes: &[u8; Self::LEN]) -> Self {
        let mut node = [0; 32];
        let mut incarnation = [0; 16];
        node.copy_from_slice(&bytes[..32]);
        incarnation.copy_from_slice(&bytes[32..]);
        Self { node: NodeId(node), incarnation: Incarnation(incarnation) }
    }
}

/// `12D3KooW…/0f3a…`: the node, then the incarnation in hex.
impl fmt::Display for ReplicaId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/", self.node)?;
        write_hex(f, &self.incarnation.0)
    }
}

impl fmt::Debug for ReplicaId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/", self.node.short())?;
        write_hex(f, &self.incarnation.0[..3])
    }
}

impl fmt::Debug for Incarnation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write_hex(f, &self.0)
    }
}

impl FromStr for ReplicaId {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let error = || parse_error(text, "replica id (<node id>/<32 hex digits>)");
        let (node, incarnation) = text.split_once('/').ok_or_else(error)?;
        Ok(Self { node: node.parse()?, incarnation: Incarnation(parse_hex(incarnation).ok_or_else(error)?) })
    }
}

/// The id of a cluster. The node that creates the cluster generates these 128 random bits.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ClusterId(pub [u8; 16]);

impl fmt::Display for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write_hex(f, &self.0)
    }
}

impl fmt::Debug for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write_hex(f, &self.0[..3])
    }
}

pub(crate) fn write_hex(f: &mut fmt::Formatter<'_>, bytes: &[u8]) -> fmt::Result {
    f.write_str(&hex::encode(bytes))
}

/// Parses exactly 32 hexadecimal digits.
pub fn parse_hex(text: &str) -> Option<[u8; 16]> {
    hex::FromHex::from_hex(text).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_round_trip_through_text() {
        let node = NodeId([7; 32]);
        assert!(node.to_string().starts_with("12D3KooW"));
        assert_eq!(node.to_string().parse::<NodeId>(), Ok(node));
        let replica = ReplicaId { node, incarnation: Incarnation([0xab; 16]) };
        assert_eq!(replica.to_string().parse::<ReplicaId>(), Ok(replica));
        assert_eq!(ReplicaId::from_bytes(&replica.to_bytes()), replica);
    }

    #[test]
    fn an_invalid_id_is_refused() {
        for text in ["", "12D3KooW", "QmYyQSo1c1Ym7orWxLYvCrM2EmxFTANf8wXmmE7DWjhx5N", "é"] {
            assert!(text.parse::<NodeId>().is_err(), "{text}");
        }
        assert!(format!("{}/zz", NodeId([7; 32])).parse::<ReplicaId>().is_err());
    }
}
