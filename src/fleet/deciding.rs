//! Reads and changes the *decided* fields of a document, which have the type `quorum`. Such a field does not merge: it
//! changes only if a majority of the voters agrees, and the voters make one decision at a time.

use folkmoot_core::crdt::Value;
use folkmoot_core::document::Address;
use folkmoot_core::document::decided::OWNERS;
use folkmoot_core::engine::consensus::owners;
use folkmoot_core::engine::paxos::lock::RequestId;
use folkmoot_core::engine::paxos::{
    DecidedFields, Decision, DecisionError, FieldsChange, FieldsOutcome, FieldsVerdict, Handover, QuorumError,
    QuorumReply, QuorumRequest,
};
use serde_json::{Map, Value as Json};

use super::handover;
use super::host::Host;
use super::leases::{Grant, not_held};
use super::partitions::evidence;
use super::write::Reserved;

/// The maximum number of tries for one decision. A decision is tried again only if another node has just decided for
/// its own creation of the document.
const OWNER_TRIES_MAX: usize = 64;

/// The state of a document's quorum fields after the voters have changed or read them, and the grant of the document's
/// lock if the request took it.
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub struct Decided<T> {
    /// Increases with every decision about the document.
    pub version: u64,
    /// All decided fields of the document.
    pub fields: Map<String, Json>,
    /// The lock, if the decision took it.
    pub grant: Option<Grant<T>>,
    /// What the earlier holders of the lock have written.
    pub(crate) handover: Handover,
}

/// The reason why a change of quorum fields failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum DecideError {
    /// This node does not have the document.
    #[error("{0} does not exist on this node")]
    NotFound(Address),
    /// The voters have decided fields of the document, which is still on its way to this node.
    #[error("the voters have decided fields of {0}, but that document has not reached this node yet")]
    NotArrived(Address),
    /// A field is not of type `quorum`.
    #[error(
        "field `{field}` is not of type quorum: write it with another durability, or declare it with \
         `type = \"quorum\"` in the schema of `{collection}`"
    )]
    Field {
        /// Its name.
        field: String,
        /// The collection whose schema must declare it.
        collection: String,
    },
    /// A field does not have the expected value.
    #[error("`{field}` of {address} does not have the value that the request expects")]
    Differs {
        /// The document that the request names.
        address: Address,
        /// The name of the field.
        field: String,
    },
    /// Another client has the lock of the document.
    #[error("`{holder}` holds the lock of {address}, under the token {token}")]
    Held {
        /// The document that the request names.
        address: Address,
        /// The name of that client.
        holder: String,
        /// Its fencing token.
        token: u64,
    },
    /// The caller does not have the lock of the document.
    #[error("{}", not_held(&format!("the lock of {address}"), *token, *now))]
    NotHolder {
        /// The document that the request names.
        address: Address,
        /// The fencing token in the request.
        token: u64,
        /// The latest fencing token of the lock.
        now: u64,
    },
    /// The quorum fields of the document would exceed 64 KiB.
    #[error("the quorum fields of {0} would exceed 64 KiB, the limit for a document")]
    TooLarge(Address),
    /// The request is malformed. The text says how.
    #[error("{0}")]
    Invalid(String),
    /// The voters gave no decision.
    #[error(transparent)]
    Quorum(#[from] QuorumError),
    /// Only a built-in command may change the document.
    #[error(transparent)]
    Reserved(#[from] Reserved),
    /// The node is stopping, and takes no more requests.
    #[error("this node is shutting down")]
    ShuttingDown,
}

/// Asks a quorum to decide. The document must exist on this node, and the fields must have the type `quorum`. After
/// this function returns, reads at this node show the decision. Other nodes receive it like any write. A request that
/// is repeated soon afterwards is applied only once.
pub async fn decide<H: Host>(
    host: &H,
    request: RequestId,
    address: &Address,
    decision: &Decision,
) -> Result<Decided<H::Time>, DecideError> {
    if !host.read_replica(|replica| replica.state().is_visible(address.as_str())) {
        return Err(DecideError::NotFound(address.clone()));
    }
    decide_before_creation(host, request, address, decision).await
}

/// Like [`decide`], but in a built-in collection it also works before the document exists. The decision is stored under
/// the document's name.
pub async fn decide_before_creation<H: Host>(
    host: &H,
    request: RequestId,
    address: &Address,
    decision: &Decision,
) -> Result<Decided<H::Time>, DecideError> {
    let change = host.read_replica(|replica| decision.change(request, replica.schemas().of(address.collection()).0));
    let mut change = change.map_err(|error| match error {
        DecisionError::Field(field) => DecideError::Field { field, collection: address.collection().to_owned() },
        DecisionError::Invalid(why) => DecideError::Invalid(why),
    })?;
    if change.take.is_some() {
        evidence::record_lost_lease(host, address.as_str()).await;
    }
    change.handover = handover::of_decision(host, address.as_str(), &change);
    let asked = host.monotonic_now();
    let FieldsVerdict { outcome, register } = propose_as_owner(host, address, &change).await?;
    let holder = || register.lock.held.as_ref().map_or_else(String::new, |held| held.holder.clone());
    let address = address.clone();
    let now = register.lock.token;
    match outcome {
        FieldsOutcome::Done => {
            let grant = decision.take.as_ref().map(|take| Grant {
                clock: register.lock.handover.writes.clone(),
                ..Grant::new(address.as_str(), &take.holder, now, asked + take.lease)
            });
            let fields = fields_of(host, &address, &register.fields);
            Ok(Decided { version: register.fields.version, fields, grant, handover: register.lock.handover })
        }
        FieldsOutcome::Held => Err(DecideError::Held { address, holder: holder(), token: now }),
        FieldsOutcome::NotHolder => {
            Err(DecideError::NotHolder { address, token: decision.token.unwrap_or_default(), now })
        }
        FieldsOutcome::Differs(field) => Err(DecideError::Differs { address, field }),
        FieldsOutcome::TooLarge => Err(DecideError::TooLarge(address)),
        FieldsOutcome::Unknown => Err(QuorumError::Unknown.into()),
    }
}

/// Asks a quorum for the decided fields of a document. Later reads at this node show this state or a newer one.
pub async fn read_decided<H: Host>(host: &H, address: &Address) -> Result<Decided<H::Time>, DecideError> {
    let guard = propose_fields(host, address, FieldsChange::read(RequestId(0))).await?.register;
    let fields = fields_of(host, address, &guard.fields);
    Ok(Decided { version: guard.fields.version, fields, grant: None, handover: guard.lock.handover })
}

/// Proposes a change of quorum fields, and waits for the decision.
pub async fn propose_fields<H: Host>(
    host: &H,
    address: &Address,
    change: FieldsChange,
) -> Result<FieldsVerdict, DecideError> {
    if host.is_stopping() {
        return Err(DecideError::ShuttingDown);
    }
    match host.propose(address.as_str(), QuorumRequest::Fields(change)).await? {
        QuorumReply::Fields(verdict) => Ok(verdict),
        _ => Err(QuorumError::Unknown.into()),
    }
}

/// Like [`propose_fields`], but the change neither sees nor keeps the fields of a deleted document with the same name.
async fn propose_as_owner<H: Host>(
    host: &H,
    address: &Address,
    change: &FieldsChange,
) -> Result<FieldsVerdict, DecideError> {
    let mut known: Option<DecidedFields> = None;
    for _ in 0..OWNER_TRIES_MAX {
        let name = address.as_str();
        let old = known
            .as_ref()
            .filter(|it| host.read_replica(|replica| owners::are_of_predecessor(name, it, replica.state())));
        let request = old.map(|old| (host.new_request_id(), old));
        let next = host.read_replica(|replica| match request {
            Some((request, old)) => Some(owners::clearing_change(request, change.token, name, old, replica.state())),
            None => owners::bind_to_document(change.clone(), address, known.as_ref(), replica.state()),
        });
        let next = next.ok_or_else(|| DecideError::NotFound(address.clone()))?;
        let is_clearing = old.is_some();
        let verdict = propose_fields(host, address, next).await?;
        match &verdict.outcome {
            FieldsOutcome::Done if is_clearing => {}
            FieldsOutcome::Differs(field) if field == OWNERS => {}
            _ => return Ok(verdict),
        }
        known = Some(verdict.register.fields);
    }
    Err(QuorumError::Unknown.into())
}

fn fields_of<H: Host>(host: &H, address: &Address, fields: &DecidedFields) -> Map<String, Json> {
    if host.read_replica(|replica| owners::are_of_predecessor(address.as_str(), fields, replica.state())) {
        return Map::new();
    }
    let value = |bytes: &Vec<u8>| Value::decode(bytes).ok().map(Value::into_json);
    fields.iter().filter_map(|(name, decided)| Some((name.to_owned(), value(decided.value.as_ref()?)?))).collect()
}
