//! The errors of resolving, reopening and undoing conflicts.

use folkmoot_contract::base::shell;
use folkmoot_core::conflict::merge::SIDES_MAX;
use folkmoot_core::crdt::Resolver;
use folkmoot_core::document::AddressError;
use folkmoot_fleet::broken_as_write_error;

use super::super::write::WriteError;

/// The reason why a conflict was not resolved, reopened or undone.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum ResolveError {
    /// No conflict has this id.
    #[error("there is no conflict {0}: it may have been resolved, or its documents have changed")]
    NotFound(String),
    /// The conflict has ended.
    #[error(
        "the conflict {id} is over: {outcome}. `folkmoot get {record}` shows the details",
        record = shell::document(&format!("conflicts/{id}"))
    )]
    Over {
        /// The id of the conflict.
        id: String,
        /// How the conflict ended.
        outcome: String,
    },
    /// No sibling has the dot.
    #[error("no sibling has the dot {dot}: the conflict has {known}")]
    NoSuchSibling {
        /// The dot in the request.
        dot: String,
        /// The dots and values of the siblings.
        known: String,
    },
    /// The resolver cannot resolve this conflict.
    #[error("{resolver} cannot resolve this conflict: {cause}")]
    Unable {
        /// The resolver in the request.
        resolver: Resolver,
        /// What went wrong.
        cause: String,
    },
    /// The conflict is a violated rule. Only a change of the documents ends it.
    #[error("the documents violate the rule `{rule}`: {cause}. No resolver can fix this: change {documents}")]
    OfRule {
        /// The name of the rule.
        rule: String,
        /// What went wrong.
        cause: String,
        /// The names of the documents that violate the rule.
        documents: String,
    },
    /// The conflict is an edit that lost against a deletion. It can only be undone, with all its edits.
    #[error(
        "{document} is deleted, so there is no value to choose: `folkmoot conflicts undo {conflict}` brings it back",
        conflict = shell::operand(id)
    )]
    OfDeletion {
        /// The id of the conflict.
        id: String,
        /// The name of the document.
        document: String,
    },
    /// The deleted document cannot be brought back. Nothing was written.
    #[error("{document} stays deleted: {cause}. The edit was {edits}")]
    StaysDeleted {
        /// The name of the document.
        document: String,
        /// The cause, and the next step.
        cause: String,
        /// The edits, as JSON.
        edits: String,
    },
    /// The value cannot resolve a conflict between statements.
    #[error("this is a conflict between two statements: {0}")]
    NoStatement(String),
    /// No person has resolved this conflict.
    #[error("there is no recorded decision on {0}: only decisions of people can be undone")]
    NotDecided(String),
    /// The decision no longer applies.
    #[error("{id} is already {status}: `folkmoot conflicts ls` lists the conflict that is open now")]
    Reopened {
        /// The id of the conflict.
        id: String,
        /// The status of the decision.
        status: String,
    },
    /// The field no longer has the decided value.
    #[error(
        "{document} has changed: `{field}` no longer has the decided value. Write the value that you want, or undo a \
         single value by its dot"
    )]
    WrittenSince {
        /// The name of the document.
        document: String,
        /// The name of the field.
        field: String,
    },
    /// This node knows no conflict, decision or overruled value with this id.
    #[error(
        "{0} is not a conflict, a decision, or the dot of a value in this node's ledger. Each node has its own \
         ledger: try another node"
    )]
    NotInLedger(String),
    /// A record of version 0.2 may mean a field with a dot, or a key of a map.
    #[error(
        "in {document}, `{path}` may mean a field or a key of a removed map: write the value with `folkmoot patch`"
    )]
    Ambiguous {
        /// The name of the document.
        document: String,
        /// The name in the record.
        path: String,
    },
    /// This document belongs to a system collection.
    #[error("{0} cannot be changed through a conflict, because all nodes depend on it: use its own operations")]
    System(String),
    /// The recorded decision has too few or too many values.
    #[error(
        "the document conflicts/{id} has {siblings} values: a conflict that is opened again must have 2 to \
             {SIDES_MAX}"
    )]
    Unlikely {
        /// The id of the conflict.
        id: String,
        /// The number of values.
        siblings: usize,
    },
    /// Readers see all values, so there is nothing to restore.
    #[error("no value was overruled: readers see all of them")]
    NothingOverruled,
    /// These values were overruled. Choose one by its dot.
    #[error("several values were overruled; choose one by its dot: {0}")]
    Several(String),
    /// A name is not valid.
    #[error(transparent)]
    Address(#[from] AddressError),
    /// The write failed. The cause says whether it was applied.
    #[error(transparent)]
    Write(#[from] WriteError),
}

broken_as_write_error!(ResolveError);
