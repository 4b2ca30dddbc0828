//! `/v1/tokens`: access tokens, and what they allow.

use std::fmt;
use std::num::NonZeroU32;
use std::str::FromStr;

use folkmoot_base::address::{Address, AddressError, check_collection, collection_of};
use folkmoot_base::selection::Selection;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The role of a token. Each role includes the ones before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// Reads and watches documents, except those of system collections. Also sees the state of the cluster, unless the
    /// token is limited to collections.
    Read,
    /// Also changes these documents, and uses locks, tasks and VMs.
    Write,
    /// Does everything, like a member of the cluster.
    Admin,
}

impl Role {
    /// All variants, in the order of their declaration.
    pub const ALL: [Self; 3] = [Self::Read, Self::Write, Self::Admin];

    /// The spelling in JSON and on the command line.
    pub fn name(self) -> &'static str {
        match self {
            Self::Read => "read",
            Self::Write => "write",
            Self::Admin => "admin",
        }
    }
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl FromStr for Role {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        Self::ALL.into_iter().find(|role| role.name() == text).ok_or("choose read, write or admin")
    }
}

/// A collection (`vms`), the start of names (`vms/eu-*`, `tasks/run-7/`), or one document (`vms/vm-1`).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(into = "String", try_from = "String")]
#[schemars(with = "String")]
pub struct Scope {
    /// The start of `collection/id`. It always contains the slash.
    start: String,
    /// True if the name must be equal to `start`.
    exact: bool,
}

impl Scope {
    /// The collection to which the scope gives access.
    pub fn collection(&self) -> &str {
        collection_of(&self.start)
    }

    /// True if the document `name` is in this scope.
    pub fn has_document(&self, name: &str) -> bool {
        if self.exact { name == self.start } else { name.starts_with(&self.start) }
    }

    /// True if all documents whose names start with `prefix` are in this scope.
    pub fn has_all(&self, prefix: &str) -> bool {
        !self.exact && prefix.starts_with(&self.start)
    }

    /// True if at least one document whose name starts with `prefix` can be in this scope.
    pub fn has_any(&self, prefix: &str) -> bool {
        self.has_all(prefix) || self.start.starts_with(prefix)
    }
}

impl FromStr for Scope {
    type Err = AddressError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (collection, id) = text.split_once('/').unwrap_or((text, ""));
        check_collection(collection)?;
        if id.is_empty() || id.ends_with(['/', '*']) {
            return Ok(Self { start: format!("{collection}/{}", id.strip_suffix('*').unwrap_or(id)), exact: false });
        }
        Ok(Self { start: Address::parse(text)?.to_string(), exact: true })
    }
}

impl fmt::Display for Scope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.start.split_once('/') {
            Some((collection, "")) => f.write_str(collection),
            _ => write!(f, "{}{}", self.start, if self.exact { "" } else { "*" }),
        }
    }
}

impl From<Scope> for Selection {
    fn from(Scope { start, exact }: Scope) -> Self {
        Self { prefix: start, exact, after: None }
    }
}

impl From<Scope> for String {
    fn from(scope: Scope) -> Self {
        scope.to_string()
    }
}

impl TryFrom<String> for Scope {
    type Error = AddressError;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        text.parse()
    }
}

/// A request for a new token.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct NewToken {
    /// Names the user of the token: up to 48 characters of a-z, 0-9 and `-`. Several tokens can have the same name.
    #[schemars(pattern(r"^[a-z0-9][a-z0-9-]{0,47}$"))]
    pub name: String,
    /// What the token allows.
    pub role: Role,
    /// Limits the token to these documents. Leave it out to allow all collections.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 64))]
    pub collections: Option<Vec<Scope>>,
    /// The token expires after this many milliseconds. Without this field, it never expires.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ttl_ms: Option<u64>,
    /// The maximum number of requests per second at each node. Without this field, there is no limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rate: Option<NonZeroU32>,
}

/// A token, without its secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct AccessToken {
    /// The name, a dot, and eight hex digits.
    pub id: String,
    /// The label that its creator gave the token.
    pub name: String,
    /// What the token allows.
    pub role: Role,
    /// Null if the token allows all collections.
    pub collections: Option<Vec<Scope>>,
    /// The maximum number of requests per second at each node. Null if there is no limit.
    pub rate: Option<NonZeroU32>,
    /// Milliseconds since 1970.
    pub created_ms: u64,
    /// Milliseconds since 1970. Null if the token never expires.
    pub expires_ms: Option<u64>,
    /// Whether the token is still valid.
    pub state: TokenState,
}

/// The state of a token, by this node's data and clock.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum TokenState {
    /// Nodes accept the token.
    Active,
    /// Its lifetime has ended.
    Expired,
    /// An admin has withdrawn it.
    Revoked,
}

/// A new token. No node stores its secret, so this answer is the only copy.
#[derive(Clone, Serialize, Deserialize, JsonSchema)]
pub struct CreatedToken {
    /// The properties of the token, without its secret.
    #[serde(flatten)]
    pub token: AccessToken,
    /// Send it in the header `Authorization: Bearer SECRET`.
    pub secret: String,
    /// The client string: the addresses of nodes, the secret, and the hash of the CA's key. For `FOLKMOOT_CONNECT`.
    pub connect: String,
    /// The members that have not confirmed the token yet. They accept it as soon as they have it.
    pub missing: Vec<String>,
}

impl fmt::Debug for CreatedToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CreatedToken").field("token", &self.token).finish_non_exhaustive()
    }
}

/// The result of a revocation.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct RevokedTokens {
    /// The ids of the tokens.
    pub revoked: Vec<String>,
    /// The members that have not confirmed the revocation yet. They accept the tokens until they have it.
    pub missing: Vec<String>,
}

/// The result of a login or a logout.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct Login {
    /// The token in the cookie. Null after a logout.
    pub token: Option<AccessToken>,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn scope(text: &str) -> Scope {
        text.parse().unwrap()
    }

    #[test]
    fn a_scope_never_reaches_into_a_collection_with_a_longer_name() {
        for text in ["vms", "vms/", "vms/*"] {
            assert!(scope(text).has_document("vms/a") && !scope(text).has_document("vms2/a"), "{text}");
            assert!(scope(text).has_all("vms/") && !scope(text).has_all("vms"), "{text}");
        }
        for text in ["", "*", "vm*", "/a", "VMS", "vms/../a"] {
            assert!(text.parse::<Scope>().is_err(), "{text}");
        }
    }

    #[test]
    fn only_a_star_makes_a_prefix() {
        let one = scope("vms/eu-1");
        let prefix = scope("vms/eu-1*");
        assert!(one.has_document("vms/eu-1") && !one.has_document("vms/eu-10") && !one.has_all("vms/eu-1"));
        assert!(prefix.has_document("vms/eu-10") && prefix.has_all("vms/eu-1") && !prefix.has_all("vms/eu-"));
        assert!(one.has_any("vms/") && prefix.has_any("") && !prefix.has_any("vms/us-"));
    }

    #[test]
    fn a_scope_stays_the_same_when_it_is_stored_as_text() {
        for text in ["vms", "vms/eu-*", "vms/a", "vms/a/*", "vms/**"] {
            assert_eq!(scope(text).to_string(), text);
        }
    }
}
