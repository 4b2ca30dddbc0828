//! The errors of resolving, reopening and undoing conflicts.

use folkmoot_core::conflict::merge::SIDES_MAX;
use folkmoot_core::crdt::Resolver;
use folkmoot_core::document::AddressError;

use super::super::write::WriteError;

#[derive(Debug, Clone, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum ResolveError {
    #[error("there is no conflict {0}: it may have been resolved, or its documents have changed")]
    NotFound(String),
    #[error("the conflict {id} is over: {told}. `folkmoot get conflicts/{id}` shows the details")]
    Over { id: String, told: String },
    #[error("no sibling has the dot {dot}: the conflict has {known}")]
    NoSuchSibling { dot: String, known: String },
    #[error("{resolver} cannot resolve this conflict: {cause}")]
    Unable { resolver: Resolver, cause: String },
    #[error("the documents violate the rule `{rule}`: {cause}. No resolver can fix this: change {documents}")]
    OfRule { rule: String, cause: String, documents: String },
    #[error("there is no recorded decision on {0}: only decisions of people can be undone")]
    NotDecided(String),
    #[error("{id} is already {status}: `folkmoot conflicts ls` lists the conflict that is open now")]
    Reopened { id: String, status: String },
    #[error(
        "{document} has changed: `{field}` no longer has the decided value. Write the value that you want, or undo a \
         single value by its dot"
    )]
    WrittenSince { document: String, field: String },
    #[error(
        "{0} is not a conflict, a decision, or the dot of a value in this node's ledger. Each node has its own \
         ledger: try another node"
    )]
    NotInLedger(String),
    #[error("{0} cannot be changed through a conflict, because all nodes depend on it: use its own operations")]
    System(String),
    #[error(
        "the document conflicts/{id} has {siblings} values: a conflict that is opened again must have 2 to \
             {SIDES_MAX}"
    )]
    Unlikely { id: String, siblings: usize },
    #[error("no value was overruled: readers see all of them")]
    NothingOverruled,
    #[error("several values were overruled; choose one by its dot: {0}")]
    Several(String),
    #[error(transparent)]
    Address(#[from] AddressError),
    #[error(transparent)]
    Write(#[from] WriteError),
}
