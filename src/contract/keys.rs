//! `/v1/invite` and `/v1/keys`: the join string and the cluster key.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// A join string, and its public parts.
#[derive(Clone, Serialize, Deserialize, JsonSchema)]
pub struct Invitation {
    /// The string for `folkmoot run --join`. It is a secret: its holder can become a member.
    pub join: String,
    /// The number of the cluster key in the invitation. Each rotation raises it.
    pub key_number: u64,
    /// The addresses that a new host dials.
    pub addresses: Vec<String>,
}

/// Does not print the string, so that it cannot get into a log.
impl std::fmt::Debug for Invitation {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Invitation").field("addresses", &self.addresses).finish_non_exhaustive()
    }
}

/// The cluster key that a node uses, without its secret.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct ClusterKey {
    /// Each rotation takes a higher number.
    pub number: u64,
    /// A hash of the key. Nodes with the same key show the same fingerprint.
    pub fingerprint: String,
    /// Which key each member has.
    pub members: Vec<MemberKey>,
}

impl ClusterKey {
    /// True if the last report of this member has only older keys.
    pub fn is_missed_by(&self, node: &str) -> bool {
        let newest = self.members.iter().find(|member| member.node == node).and_then(|it| it.next.or(it.number));
        newest.is_some_and(|newest| newest < self.number)
    }
}

/// The keys of a member, as it last reported them.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct MemberKey {
    /// The id of the node.
    pub node: String,
    /// The readable name of the node.
    pub name: String,
    /// The number of the key that the member uses. Null if this node has no report of the member.
    pub number: Option<u64>,
    /// The number of a newer key that the member has, but does not use yet.
    pub next: Option<u64>,
}

/// The result of a rotation.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct Rotation {
    /// The number of the new key.
    pub number: u64,
    /// Identifies the new key without revealing it.
    pub fingerprint: String,
    /// True if the certificate authority of the API was replaced too.
    pub ca_replaced: bool,
    /// The names of the members that did not confirm the new key, including permanent members that have expired. They
    /// may need a new join string.
    pub missed: Vec<String>,
    /// Those of `missed` that are ephemeral. Usually their hosts have ended, and need nothing.
    #[serde(default)]
    pub missed_ephemeral: Vec<String>,
}
