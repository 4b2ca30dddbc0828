//! Creates, checks and revokes the access tokens of the API.
//!
//! Each token is a document `tokens/<name>.<first digits of its hash>`. So tokens replicate like all data, and a node
//! checks them without asking other nodes. Two tokens never share a document, even if both sides of a partition create
//! the same name.

use std::num::NonZeroU32;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use folkmoot_contract::base::error::{Classified, ErrorKind};
use folkmoot_contract::{AccessToken, Durability, NewToken, RevokedTokens, Role, Scope, TokenState};
use folkmoot_core::document::address::{COLLECTION_BYTES_MAX, ID_BYTES_MAX};
use folkmoot_core::document::collections::TOKENS;
use folkmoot_core::document::{Address, Edit};
use folkmoot_fleet::{Host, broken_as_write_error};
use serde::{Deserialize, Serialize};
use serde_json::{Map, json};

use super::membership::member_state_name;
use crate::data::DataNode;
use crate::data::reserved::{REVOCATION, REVOKED};
use crate::runtime::names::is_system;
use crate::{DocumentWrite, Error, ResolvedDocument, WriteBody, WriteError};

const SECRET_PREFIX: &str = "fmt1_";
const NAME_BYTES_MAX: usize = 48;
/// Each request compares its documents with all scopes of its token.
const SCOPES_MAX: usize = 64;
/// Each token takes about 500 bytes on every node.
pub const TOKENS_MAX: usize = 10_000;
/// The node deletes expired tokens only if it has at least this many tokens.
const PRUNE_THRESHOLD: usize = 1_000;
/// This node's clock may be far ahead. So a token is deleted only if this many tokens were created after it expired.
const LATER_TOKENS_MIN: usize = PRUNE_THRESHOLD / 2;
/// A hundred years. A longer time is a mistake in the unit.
const TTL_MS_MAX: u64 = 100 * 365 * 86_400_000;
/// A change of tokens waits this long for the members that are alive.
const MEMBERS_WAIT: Duration = Duration::from_secs(2);
/// While a change of tokens waits for the members, it asks them this often which writes they have. Members on quiet
/// links, which have no regular heartbeat, report only if they are asked.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The reason why a token was not created or revoked.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum TokensError {
    /// The request is not valid.
    #[error("{0}; no token was created")]
    Invalid(String),
    /// The cluster has reached its limit of tokens.
    #[error("the cluster has {TOKENS_MAX} tokens, which is the limit: delete some with `folkmoot rm tokens/ID`")]
    TooMany,
    /// No token has this name or id.
    #[error("this node knows no token with this name or id: `folkmoot token ls --all` lists the tokens")]
    NotFound,
    /// The write failed. The cause says whether it was applied.
    #[error(transparent)]
    Write(#[from] WriteError),
}

impl Classified for TokensError {
    fn error_kind(&self) -> ErrorKind {
        match self {
            Self::Invalid(_) => ErrorKind::Invalid,
            Self::TooMany => ErrorKind::WrongState,
            Self::NotFound => ErrorKind::NotFound,
            Self::Write(error) => error.error_kind(),
        }
    }
}

broken_as_write_error!(TokensError);

/// The reason why the secret that a client presents is not accepted as an access token.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum TokenRefusal {
    /// No token has this secret.
    #[error("this node does not know the token")]
    Unknown,
    /// The token with this id has expired.
    #[error("the token {0} has expired")]
    Expired(String),
    /// The token with this id was revoked.
    #[error("the token {0} was revoked")]
    Revoked(String),
    /// The node does not have the tokens of its cluster yet.
    #[error("this node has not met its cluster yet, so it knows no tokens")]
    NoData,
}

/// A newly created access token, with its secret. The secret cannot be read again later.
#[non_exhaustive]
pub struct Issued {
    /// The name and the rights of the token.
    pub token: AccessToken,
    /// Clients send this text. The cluster stores only its hash.
    pub secret: String,
    /// The members that have not confirmed the token yet.
    pub missing: Vec<String>,
}

impl std::fmt::Debug for Issued {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Issued").field("token", &self.token).finish_non_exhaustive()
    }
}

/// The rights, the lifetime and the hashed secret of an access token, as stored in the field `grant` of the token's
/// document. They form one value, so a merge never combines the parts of two grants.
// A newer version may add restrictions. This version refuses such a token, because it cannot enforce them.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct StoredToken {
    /// The BLAKE3 hash of the secret, in hex. The secret has 256 random bits, so it needs no salt or slow hash.
    hash: String,
    role: Role,
    collections: Option<Vec<Scope>>,
    rate: Option<NonZeroU32>,
    created_ms: u64,
    expires_ms: Option<u64>,
    /// Who created the token. The audit of each node reads it.
    by: String,
}

/// Creates, lists, checks and revokes the access tokens with which clients use the API of a cluster.
#[derive(Debug, Clone, Copy)]
pub struct AccessTokens<'n>(&'n DataNode);

impl<'a> AccessTokens<'a> {
    pub(crate) fn of(node: &'a DataNode) -> Self {
        Self(node)
    }

    /// Creates a token. This needs no quorum. The audit names `by` as its creator.
    pub async fn create(self, request: NewToken, by: &str) -> Result<Issued, Error> {
        validate(&request).map_err(TokensError::Invalid)?;
        self.prune().await?;
        let NewToken { name, role, collections, ttl_ms, rate } = request;
        let secret = format!("{SECRET_PREFIX}{name}_{}", URL_SAFE_NO_PAD.encode(rand::random::<[u8; 32]>()));
        let hash = blake3::hash(secret.as_bytes());
        let created_ms = self.0.wall_ms();
        let expires_ms = ttl_ms.map(|ttl_ms| created_ms.saturating_add(ttl_ms));
        let grant =
            StoredToken { hash: hash.to_string(), role, collections, rate, created_ms, expires_ms, by: by.to_owned() };
        let id = id_of(&name, &hash);
        let fields = Map::from_iter([("grant".to_owned(), json!(grant)), (REVOKED.to_owned(), json!(false))]);
        if self.0.create_if_absent(address(&id).ok_or(TokensError::NotFound)?, fields).await?.is_none() {
            return Err(TokensError::Invalid("by chance, another token has the same id: try again".to_owned()).into());
        }
        tracing::info!(id, %role, by, "created a token");
        Ok(Issued {
            token: grant.into_access_token(&id, TokenState::Active),
            secret,
            missing: self.wait_for_replication().await,
        })
    }

    /// Revokes the token with this id, or all tokens with this name. This needs no quorum. The audit names `by`.
    pub async fn revoke(self, name_or_id: &str, by: &str) -> Result<RevokedTokens, Error> {
        self.0.check_has_data()?;
        let named: Vec<_> = self.all(None).filter(|token| token.id == name_or_id || token.name == name_or_id).collect();
        if named.is_empty() {
            return Err(TokensError::NotFound.into());
        }
        let set = |field: &str, value| Edit::Set { field: field.to_owned(), value };
        let write = |token: &AccessToken| {
            // A repeat must not replace the author of the first revocation.
            let is_first = token.state != TokenState::Revoked;
            let author = is_first.then(|| set(REVOCATION, json!({ "by": by, "at_ms": self.0.wall_ms() })));
            Some(DocumentWrite::edit(
                address(&token.id)?,
                author.into_iter().chain([set(REVOKED, json!(true))]).collect(),
            ))
        };
        let writes = named.iter().filter_map(write).collect();
        self.0.write_differences(writes, Durability::Local).await?;
        let revoked: Vec<String> = named.into_iter().map(|token| token.id).collect();
        tracing::info!(name_or_id, tokens = revoked.len(), by, "revoked tokens");
        Ok(RevokedTokens { revoked, missing: self.wait_for_replication().await })
    }

    /// Lists up to `limit` tokens after the id `after`. Also returns the cursor of the next page.
    pub fn list(self, after: Option<&str>, limit: usize) -> Result<(Vec<AccessToken>, Option<String>), Error> {
        Ok(self.0.if_intact(|| crate::data::read::paginate(self.all(after), limit, |token| &token.id))?)
    }

    /// Returns the token of a secret, if the token is active.
    #[doc(hidden)]
    pub fn check(self, secret: &str) -> Result<AccessToken, TokenRefusal> {
        let hash = blake3::hash(secret.as_bytes());
        let name = secret.strip_prefix(SECRET_PREFIX).and_then(|rest| rest.split_once('_'));
        let found = name.and_then(|(name, _)| self.read(&id_of(name, &hash)));
        // The comparison of two `blake3::Hash` takes constant time.
        match found.filter(|(_, stored)| *stored == hash).map(|(token, _)| token) {
            None if self.0.lacks_data().is_some() => Err(TokenRefusal::NoData),
            None => Err(TokenRefusal::Unknown),
            Some(token) => match token.state {
                TokenState::Active => Ok(token),
                TokenState::Expired => Err(TokenRefusal::Expired(token.id)),
                TokenState::Revoked => Err(TokenRefusal::Revoked(token.id)),
            },
        }
    }

    /// The token with this id, even if it has expired or was revoked.
    pub fn get(self, id: &str) -> Option<AccessToken> {
        self.read(id).map(|(token, _)| token)
    }

    fn read(self, id: &str) -> Option<(AccessToken, blake3::Hash)> {
        parse(id, self.0.read(&address(id)?).ok()?.document?, self.0.wall_ms())
    }

    fn all(self, after: Option<&str>) -> impl Iterator<Item = AccessToken> {
        let now_ms = self.0.wall_ms();
        self.0.documents(TOKENS, after).filter_map(move |(id, resolved)| Some(parse(&id, resolved, now_ms)?.0))
    }

    /// Makes room for a new token.
    async fn prune(self) -> Result<(), TokensError> {
        let tokens = self.all(None).collect::<Vec<_>>();
        let now_ms = self.0.wall_ms();
        if tokens.len() < PRUNE_THRESHOLD {
            return Ok(());
        }
        let mut created_ms: Vec<_> = tokens.iter().map(|token| token.created_ms).collect();
        created_ms.sort_unstable();
        let passed_ms = created_ms[tokens.len() - LATER_TOKENS_MIN];
        // An import can bring back a deleted token. So a revoked token is deleted before its expiry only at the limit.
        let revoked_ms = |token: &AccessToken| (token.state == TokenState::Revoked).then_some(now_ms);
        let end_ms = |token: &AccessToken| token.expires_ms.into_iter().chain(revoked_ms(token)).min();
        let ends = tokens.iter().filter_map(|token| Some((end_ms(token)?, &token.id)));
        let mut over: Vec<_> = ends.filter(|(end_ms, _)| *end_ms <= now_ms).collect();
        // At the limit, trust this node's clock, but only to make room for the new token.
        let excess = (tokens.len() + 1).saturating_sub(TOKENS_MAX);
        if over.len() < excess {
            return Err(TokensError::TooMany);
        }
        over.sort_unstable();
        over.truncate(over.partition_point(|(end_ms, _)| *end_ms <= passed_ms && *end_ms < now_ms).max(excess));
        let over = over.into_iter().filter_map(|(_, id)| address(id));
        let deletions: Vec<_> = over.map(|address| DocumentWrite::new(address, WriteBody::Delete)).collect();
        match self.0.write(deletions, Durability::Memory).await {
            // Another request has deleted the tokens first.
            Ok(_) | Err(WriteError::NotFound { .. }) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    /// Waits until the members that are alive have this node's writes. Returns the names of all that lack them.
    async fn wait_for_replication(self) -> Vec<String> {
        let seq = self.0.inner.replica.read().own_seq();
        // The name of each such member, and whether it is alive.
        let lacking = || -> Vec<_> {
            let replica = self.0.inner.replica.read();
            let others = replica.members().present_entries().filter(|(id, _)| **id != self.0.id());
            let lacking = others.filter(|(id, _)| replica.membership().own_seq_durable_at(id) < seq);
            lacking.map(|(id, member)| (member.name.clone(), member_state_name(&replica, id) == "alive")).collect()
        };
        for _ in 0..MEMBERS_WAIT.as_millis() / POLL_INTERVAL.as_millis() {
            if self.0.inner.wait_until(POLL_INTERVAL, || !lacking().iter().any(|(_, is_alive)| *is_alive)).await {
                break;
            }
            let _ = self
                .0
                .inner
                .with_replica(|it, now| it.request_durable_reports(&it.membership().own_ops_clock(seq), now));
        }
        lacking().into_iter().map(|(name, _)| name).collect()
    }
}

impl StoredToken {
    fn into_access_token(self, id: &str, state: TokenState) -> AccessToken {
        let Self { role, collections, rate, created_ms, expires_ms, .. } = self;
        let name = id.split('.').next().unwrap_or_default().to_owned();
        AccessToken { id: id.to_owned(), name, role, collections, rate, created_ms, expires_ms, state }
    }
}

/// How far the creation of a token may be ahead of this node's clock. It is a whole day, because a wrong time zone is
/// no reason to refuse a token.
const CREATED_AHEAD_MS_MAX: u64 = 86_400_000;

/// Returns `None` if the document is not a valid token. Such a document gives no access.
fn parse(id: &str, resolved: ResolvedDocument, now_ms: u64) -> Option<(AccessToken, blake3::Hash)> {
    let mut fields = resolved.view.fields;
    let grant: StoredToken = serde_json::from_value(fields.remove("grant")?).ok()?;
    let state = match grant.expires_ms {
        _ if fields.get(REVOKED) != Some(&json!(false)) => TokenState::Revoked,
        Some(expires_ms) if expires_ms <= now_ms => TokenState::Expired,
        // This host may have started with its clock in 1970. It cannot tell whether the token has expired.
        Some(_) if grant.created_ms > now_ms.saturating_add(CREATED_AHEAD_MS_MAX) => TokenState::Expired,
        _ => TokenState::Active,
    };
    let hash = grant.hash.parse().ok()?;
    Some((grant.into_access_token(id, state), hash))
}

fn id_of(name: &str, hash: &blake3::Hash) -> String {
    format!("{name}.{}", &hash.to_hex()[..8])
}

fn address(id: &str) -> Option<Address> {
    Address::new(TOKENS, id).ok()
}

fn validate(NewToken { name, role, collections, ttl_ms, .. }: &NewToken) -> Result<(), String> {
    let is_allowed = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
    if !(1..=NAME_BYTES_MAX).contains(&name.len()) || name.starts_with('-') || !name.bytes().all(is_allowed) {
        return Err(format!(
            "a name has up to {NAME_BYTES_MAX} characters of a-z, 0-9 and `-`, and no `-` at its start"
        ));
    }
    if ttl_ms.is_some_and(|ttl_ms| !(1..=TTL_MS_MAX).contains(&ttl_ms)) {
        return Err("the time to live must be between 1 ms and 100 years".to_owned());
    }
    let Some(scopes) = collections else { return Ok(()) };
    if *role == Role::Admin {
        return Err("an admin cannot be limited to collections: choose the role `write`".to_owned());
    }
    if !(1..=SCOPES_MAX).contains(&scopes.len()) {
        return Err(format!("name 1 to {SCOPES_MAX} collections or prefixes"));
    }
    if scopes.iter().any(|scope| scope.to_string().len() > COLLECTION_BYTES_MAX + ID_BYTES_MAX + 2) {
        return Err(format!("a prefix is longer than the longest id, which has {ID_BYTES_MAX} bytes"));
    }
    match scopes.iter().map(Scope::collection).find(|collection| is_system(collection)) {
        Some(collection) => Err(format!("`{collection}` is a system collection, and only admins can use it")),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Node;
    use crate::data::import::current_fields;

    fn request(name: &str) -> NewToken {
        NewToken { name: name.to_owned(), role: Role::Read, collections: None, ttl_ms: None, rate: None }
    }

    #[tokio::test]
    async fn only_the_whole_secret_is_accepted() {
        let node = Node::builder().start().await.unwrap();
        let tokens = node.access_tokens();
        let Issued { token, secret, .. } = tokens.create(request("ci"), "ada").await.unwrap();
        assert_eq!(tokens.check(&secret), Ok(token.clone()));
        for wrong in ["", "fmt1_", "fmt1_ci_", &token.id, &secret[..secret.len() - 1], &format!("{secret}A")] {
            assert_eq!(tokens.check(wrong), Err(TokenRefusal::Unknown), "{wrong}");
        }
        // An attacker can find a secret that leads to the same id. Move the document to the id of another secret.
        let forged = "fmt1_ci_forged";
        let fields = node.read(&address(&token.id).unwrap()).unwrap().document.unwrap().view.fields;
        node.data()
            .create_if_absent(address(&id_of("ci", &blake3::hash(forged.as_bytes()))).unwrap(), fields)
            .await
            .unwrap();
        assert_eq!(tokens.check(forged), Err(TokenRefusal::Unknown));
    }

    #[tokio::test]
    async fn an_id_revokes_one_token_and_a_name_revokes_all() {
        let node = Node::builder().start().await.unwrap();
        let tokens = node.access_tokens();
        let create = async |name| tokens.create(request(name), "ada").await.unwrap();
        let all = [create("ci").await, create("ci").await, create("ci-2").await];
        let accepted = || all.each_ref().map(|issued| tokens.check(&issued.secret).is_ok());
        tokens.revoke(&all[0].token.id, "ada").await.unwrap();
        assert_eq!(accepted(), [false, true, true]);
        assert_eq!(tokens.revoke("ci", "ada").await.unwrap().revoked.len(), 2);
        assert_eq!(accepted(), [false, false, true]);
        assert!(matches!(tokens.revoke("c", "ada").await.unwrap_err().downcast(), Ok(TokensError::NotFound)));
    }

    #[tokio::test]
    async fn an_import_or_a_restore_leaves_a_token_revoked() {
        let dir = tempfile::tempdir().unwrap();
        let node = Node::builder().data_dir(dir.path()).start().await.unwrap();
        let tokens = node.access_tokens();
        let too_early = crate::data::past::tests::now(&node);
        let Issued { token, secret, .. } = tokens.create(request("ci"), "ada").await.unwrap();
        let address = address(&token.id).unwrap();
        let exported = current_fields(node.data(), &address);
        let at = crate::data::past::tests::now(&node);
        tokens.revoke("ci", "ada").await.unwrap();
        assert_eq!(node.import(&address, exported).await.unwrap(), [REVOCATION, REVOKED]);
        let request = |at| serde_json::from_value(json!({ "documents": "tokens/", "at": at })).unwrap();
        assert_eq!(node.history().restore(&request(too_early)).await.unwrap().deleted, 0);
        assert_eq!(node.history().restore(&request(at)).await.unwrap().left_alone[0].fields, [REVOCATION, REVOKED]);
        assert_eq!(tokens.check(&secret), Err(TokenRefusal::Revoked(token.id)));
        node.shutdown().await.unwrap();
    }

    #[tokio::test]
    #[ignore = "slow"]
    async fn at_the_limit_a_revocation_makes_room() {
        let node = Node::builder().start().await.unwrap();
        let tokens = node.access_tokens();
        let first = tokens.create(NewToken { ttl_ms: Some(86_400_000), ..request("first") }, "ada").await.unwrap();
        let fields = node.read(&address(&first.token.id).unwrap()).unwrap().document.unwrap().view.fields;
        let copy = |n: &usize| DocumentWrite::new(address(&format!("c.{n}")).unwrap(), WriteBody::Put(fields.clone()));
        for numbers in Vec::from_iter(1..TOKENS_MAX).chunks(500) {
            node.write(numbers.iter().map(copy).collect(), Durability::Memory).await.unwrap();
        }
        assert!(matches!(tokens.create(request("new"), "ada").await.unwrap_err().downcast(), Ok(TokensError::TooMany)));
        tokens.revoke(&first.token.id, "ada").await.unwrap();
        tokens.create(request("new"), "ada").await.unwrap();
    }

    #[tokio::test]
    async fn expired_tokens_are_deleted_when_there_are_many() {
        let node = Node::builder().start().await.unwrap();
        let tokens = node.access_tokens();
        let kept = tokens.create(request("kept"), "ada").await.unwrap().token;
        let mut fields = node.read(&address(&kept.id).unwrap()).unwrap().document.unwrap().view.fields;
        tokens.revoke("kept", "ada").await.unwrap();
        let kept = AccessToken { state: TokenState::Revoked, ..kept };
        fields["grant"]["expires_ms"] = 1.into();
        let expired = |n| DocumentWrite::new(address(&format!("old.{n}")).unwrap(), WriteBody::Put(fields.clone()));
        node.write((0..PRUNE_THRESHOLD).map(expired).collect(), Durability::Memory).await.unwrap();
        let new = tokens.create(request("new"), "ada").await.unwrap().token;
        assert_eq!(tokens.list(None, 10).unwrap(), (vec![kept, new], None));
    }
}
