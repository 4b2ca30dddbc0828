//! Runs a request that has an idempotency key, or replays the answer of an earlier request with that key.

use std::time::Duration;

use folkmoot_core::clock::Clock;
use folkmoot_core::document::AddressError;
use folkmoot_fleet::repeats::Refusal;

use super::IdempotencyKey;

use super::fingerprint::fingerprint_text;
use super::numbered::prepare;
use super::quota::KeyCountsByToken;
use super::record::{IdempotentRequest, ReplayedAnswer, RequestIdentity, record_count};
#[cfg(doc)]
use crate::Node;
use crate::data::DataNode;
use crate::data::write::{DocumentWrite, Durability, Receipt, WriteError, wait_clock_durable};

/// Says how long nodes remember idempotency keys, and how many. Use the same values on all nodes: a key is forgotten
/// everywhere when one node deletes it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct KeyRetention {
    /// A key is remembered for at least this long. Choose more than the time for which your clients repeat a write.
    pub age: Duration,
    /// With this many keys, the node refuses writes with new keys. It never forgets a key to make room. Concurrent
    /// requests and the other nodes can add keys above the limit.
    pub keys_max: usize,
}

impl Default for KeyRetention {
    /// The default allows 5 new keys in each second, all day.
    fn default() -> Self {
        Self { age: Duration::from_secs(24 * 3_600), keys_max: 500_000 }
    }
}

/// For this long after its start, a node waits for a member before it treats a key as new. The members may have a write
/// that this node sent to them, and then lost in a crash. A node that is cut off must accept writes, so the wait ends.
const CATCH_UP_WAIT: Duration = Duration::from_secs(5);
/// The scope of the keys of an embedding program. No name of a token contains a space.
const EMBEDDED: &str = "embedded node";

/// The reason why a write with an idempotency key or a sequence number failed. Nothing was written, unless the
/// [`WriteError`] says otherwise.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum IdempotencyError {
    /// The key was used for a different request.
    #[error(
        "this idempotency key was already used for a different request; nothing was written. Use a new key for a new \
         write, or repeat the first request unchanged"
    )]
    Reused,
    /// The node has reached this limit of keys.
    #[error(
        "this node has reached its limit of {0} idempotency keys; nothing was written. Try again when old keys have \
         expired, raise the setting `idempotency_keys`, or lower `idempotency_age`"
    )]
    Full(usize),
    /// The caller's access token holds this many keys, and may not have more.
    #[error(
        "this token holds {0} idempotency keys, and the node keeps the remaining keys for other callers; nothing was \
         written. Try again when old keys have expired, raise the setting `idempotency_keys`, or lower \
         `idempotency_age`"
    )]
    ShareUsed(usize),
    /// A numbered write of a client was refused.
    #[error(
        "{0}; this attempt wrote nothing. If an earlier attempt got no answer, it may have been applied. Otherwise \
         send the write with a new ticket and a higher number"
    )]
    Numbered(#[from] Refusal),
    /// A decision of the voters cannot have a key.
    #[error(
        "a write with the durability `quorum` cannot have an idempotency key or a number; nothing was written. To \
         make it safe to repeat, send a JSON Patch that checks the old value with `test`"
    )]
    Quorum,
    /// A name is not valid.
    #[error(transparent)]
    Address(#[from] AddressError),
    /// The write failed. The cause says whether it was applied.
    #[error(transparent)]
    Write(#[from] WriteError),
}

/// The outcome of a request with an idempotency key: either it ran now, or it was a repeat and gets the first answer.
#[derive(Debug)]
pub enum IdempotentOutcome<T> {
    /// The key was new, so the request ran.
    First(T),
    /// The key was known, so nothing was written.
    Repeat(ReplayedAnswer),
}

/// The limits on the idempotency keys of a node, and how many keys each access token has used.
#[derive(Debug, Default)]
pub(crate) struct KeyBudget {
    pub(super) retention: KeyRetention,
    token_counts: KeyCountsByToken,
}

impl KeyBudget {
    pub fn new(retention: KeyRetention) -> Self {
        Self { retention, token_counts: KeyCountsByToken::default() }
    }
}

/// A guard that counts a newly written idempotency key against the quota of the caller's access token. It counts when
/// it is dropped, because a client can disconnect while its request waits for the disk.
struct KeyQuotaGuard<'a> {
    node: &'a DataNode,
    keyed: &'a IdempotentRequest,
}

impl Drop for KeyQuotaGuard<'_> {
    fn drop(&mut self) {
        let inner = &self.node.inner;
        let scope = self.keyed.scope.as_str();
        let is_key = matches!(self.keyed.identity, RequestIdentity::Key { .. });
        // Callers without a token are admins, and may use all keys.
        if is_key && self.keyed.is_applied() && !["", EMBEDDED].contains(&scope) {
            let KeyBudget { retention, token_counts } = &self.node.state.idempotency;
            token_counts.add(scope, inner.started.elapsed(), retention.age);
        }
    }
}

/// Applies the writes unless this node knows the key already. See [`Node::write_once`].
pub(crate) async fn write_once(
    node: &DataNode,
    key: &IdempotencyKey,
    writes: Vec<DocumentWrite>,
    durability: Durability,
) -> Result<Receipt, IdempotencyError> {
    let request = IdempotentRequest::new(EMBEDDED, key, &[fingerprint_text(&writes).as_bytes()])?;
    let protected = node.under_locks_of_caller(durability)?;
    let node = protected.as_ref().unwrap_or(node).with_request(Some(request));
    let write = async { Ok::<_, IdempotencyError>(node.write(writes, durability).await?) };
    let outcome = run_once(&node, durability, write).await?;
    if protected.is_some() {
        Box::pin(node.confirm_writes()).await?;
    }
    Ok(match outcome {
        IdempotentOutcome::First(receipt) | IdempotentOutcome::Repeat(ReplayedAnswer { receipt, .. }) => receipt,
    })
}

/// Runs `request`, unless the key of this handle was used before. `request` must make all its changes in one call
/// of [`Node::write`] on this handle.
pub async fn run_once<T, E: From<IdempotencyError>>(
    node: &DataNode,
    durability: Durability,
    request: impl Future<Output = Result<T, E>>,
) -> Result<IdempotentOutcome<T>, E> {
    let Some(keyed) = &node.keyed else { return request.await.map(IdempotentOutcome::First) };
    if durability == Durability::Quorum {
        return Err(IdempotencyError::Quorum.into());
    }
    let room = match &keyed.identity {
        RequestIdentity::Number(write) => prepare(node, write).await.map_err(IdempotencyError::Write),
        RequestIdentity::Key { .. } => {
            catch_up_after_start(node).await;
            // Count first. If the count includes the record of a concurrent repeat, the next step finds that record.
            check_room(node, keyed)
        }
    };
    if let Some(replay) = replay_answer(node, keyed, durability).await? {
        return Ok(IdempotentOutcome::Repeat(replay));
    }
    room?;
    let _counted = KeyQuotaGuard { node, keyed };
    match request.await {
        Ok(answer) => Ok(IdempotentOutcome::First(answer)),
        Err(error) if keyed.is_applied() => Err(error),
        // A concurrent repeat may have come first. Then any error is possible: a deletion finds no document, for
        // example. The error counts only if the key is still unused.
        Err(error) => replay_answer(node, keyed, durability).await?.map(IdempotentOutcome::Repeat).ok_or(error),
    }
}

/// The number of idempotency keys, and their limit. If an access token is nearer to its own limit, returns the number
/// and the limit of that token instead.
pub(crate) fn key_usage(node: &DataNode) -> (usize, usize) {
    let KeyBudget { retention: KeyRetention { age, keys_max }, token_counts } = &node.state.idempotency;
    let used = record_count(&node.inner.replica.read());
    let held = token_counts.largest(node.inner.started.elapsed(), *age);
    // Each new key of the token also takes one of the free keys.
    let share_max = (held + keys_max.saturating_sub(used)).div_ceil(2).max(held);
    if held.saturating_mul(*keys_max) > used.saturating_mul(share_max) { (held, share_max) } else { (used, *keys_max) }
}

/// Fails if the node or the caller has too many keys.
fn check_room(node: &DataNode, keyed: &IdempotentRequest) -> Result<(), IdempotencyError> {
    let KeyRetention { age, keys_max } = node.state.idempotency.retention;
    let free = keys_max.saturating_sub(record_count(&node.inner.replica.read()));
    match node.state.idempotency.token_counts.held(&keyed.scope, node.inner.started.elapsed(), age) {
        _ if free == 0 => Err(IdempotencyError::Full(keys_max)),
        held if held >= free => Err(IdempotencyError::ShareUsed(held)),
        _ => Ok(()),
    }
}

async fn catch_up_after_start(node: &DataNode) {
    let Some(wait) = CATCH_UP_WAIT.checked_sub(node.inner.started.elapsed()) else { return };
    node.inner.wait_until(wait, || node.inner.replica.read().membership().has_caught_up()).await;
}

/// Returns the first answer when the first write has reached `durability`. Returns `None` if the key is unused.
async fn replay_answer(
    node: &DataNode,
    keyed: &IdempotentRequest,
    durability: Durability,
) -> Result<Option<ReplayedAnswer>, IdempotencyError> {
    let Some(found) = keyed.find_earlier_attempt(node, durability)? else { return Ok(None) };
    let first_write: Clock = [(found.dot.slot(), found.dot.seq())].into_iter().collect();
    wait_clock_durable(node, &first_write, durability).await?;
    Ok(Some(found.replay))
}
