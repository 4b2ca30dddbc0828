//! The result of checking a chain: which faults it has, and which records its signed heads prove.

use serde::{Deserialize, Serialize};

/// A report lists at most this many findings. All others are only counted.
pub const FINDINGS_MAX: usize = 1_000;

/// A fault in a chain, with the index where it was found.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error, schemars::JsonSchema)]
#[schemars(inline)]
#[serde(tag = "cause", rename_all = "snake_case")]
pub enum Finding {
    /// Records are missing within the chain.
    #[error("records {first} to {last} were deleted")]
    Deleted {
        /// The index of the first one.
        first: u64,
        /// The index of the last one.
        last: u64,
    },
    /// The hash of a record does not match its content.
    #[error("record {index} was edited: its hash does not match its content")]
    Edited {
        /// The position of the record in its chain.
        index: u64,
    },
    /// A row is not a valid record.
    #[error("the row at {index} is not a valid record: {error}")]
    Unreadable {
        /// The position of the record in its chain.
        index: u64,
        /// What is wrong.
        error: String,
    },
    /// A record is stored under the wrong index.
    #[error("record {holds} is stored in the place of record {index}")]
    Misplaced {
        /// Where it is stored.
        index: u64,
        /// The index that the record itself has.
        holds: u64,
    },
    /// A record does not follow from the one before it.
    #[error(
        "record {index} does not follow from the record before it: one of the two was replaced, and its hash was \
         recomputed"
    )]
    Unlinked {
        /// The position of the record in its chain.
        index: u64,
    },
    /// A record exists twice.
    #[error("record {index} exists twice")]
    Duplicate {
        /// The position of the record in its chain.
        index: u64,
    },
    /// A record is stored after a later one.
    #[error("record {index} is stored after a later record")]
    OutOfOrder {
        /// The position of the record in its chain.
        index: u64,
    },
    /// A row does not belong to this chain.
    #[error("the row with the key {key} does not belong to this chain")]
    Foreign {
        /// Its key, as text.
        key: String,
    },
    /// Records are older than the start of the chain.
    #[error(
        "records {first} to {last} are older than the chain's base: their removal was interrupted, or somebody put \
         them back"
    )]
    Leftover {
        /// The index of the first one.
        first: u64,
        /// The index of the last one.
        last: u64,
    },
    /// The start of the chain is not valid.
    #[error("the chain's base is not valid: {error}")]
    BadBase {
        /// What is wrong.
        error: String,
    },
    /// The signed record and all later ones are missing.
    #[error(
        "the end of the chain is missing: record {anchored} is signed, but {}{}",
        ends(.stored), explained(.started)
    )]
    Truncated {
        /// The index of the last stored record.
        stored: Option<u64>,
        /// The index that the signed head names.
        anchored: u64,
        /// The record of a restart that may explain this.
        started: Option<u64>,
    },
    /// A record differs from its signed head.
    #[error(
        "record {anchored} differs from its signed head: {} were rewritten{}",
        stretch(.after), explained(.started)
    )]
    Rewritten {
        /// The last record that is still proven.
        after: Option<u64>,
        /// The index that the signed head names.
        anchored: u64,
        /// The record of a restart that may explain this.
        started: Option<u64>,
    },
    /// The node signed two different records with one index.
    #[error(
        "the node signed two different records with the index {index}: its data directory was copied, or an old copy \
         was restored"
    )]
    Forked {
        /// The position of the record in its chain.
        index: u64,
    },
    /// The signature of a head is not from the node of the chain.
    #[error("a head at record {index} was not signed by the chain's node: find out who provided it")]
    RefusedAnchor {
        /// The index that the signed head names.
        index: u64,
    },
}

fn ends(stored: &Option<u64>) -> String {
    stored.map_or("there are no records".to_owned(), |last| format!("the last record here is {last}"))
}

fn stretch(after: &Option<u64>) -> String {
    after.map_or("the records up to it".to_owned(), |after| format!("the records after record {after}"))
}

fn explained(started: &Option<u64>) -> String {
    let explained = |index| {
        format!(
            " (a process started at record {index}, so the cause may also be a restored disk, or a disk that lost \
             synced data)"
        )
    };
    started.map(explained).unwrap_or_default()
}

/// A range of record indexes. Both ends are included.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[schemars(inline)]
pub struct Span {
    /// The index of the first record.
    pub first: u64,
    /// The index of the last record, inclusive.
    pub last: u64,
}

/// The result of checking a chain.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[schemars(rename = "AuditChain")]
pub struct Report {
    /// The number of records that were checked.
    pub records: u64,
    /// The index of the last record that was removed to save space, if any.
    pub base: Option<u64>,
    /// The index of the last row.
    pub last: Option<u64>,
    /// The number of signed heads that match the chain.
    pub anchors: u64,
    /// The number of signed heads that are older than the base. They cannot be checked, because their records were
    /// removed.
    pub anchors_before_base: u64,
    /// The index of the newest signed record, if this copy of the chain is too old to contain it. If a node's own chain
    /// lacks a signed record, the report has a finding instead.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub later: Option<u64>,
    /// The ranges of proven records. A record is proven if an unbroken series of hashes links it to a matching signed
    /// head. All other records may have been changed.
    pub proven: Vec<Span>,
    /// The faults that the check found.
    pub findings: Vec<Finding>,
    /// The number of findings that are not listed.
    pub more_findings: u64,
}

impl Report {
    /// Returns true if there are no findings.
    pub fn is_whole(&self) -> bool {
        self.findings.is_empty()
    }

    /// Returns true if a signed head proves the record `index`.
    pub fn proves(&self, index: u64) -> bool {
        self.proven.iter().any(|span| span.first <= index && index <= span.last)
    }

    /// Adds a finding. Beyond [`FINDINGS_MAX`], it is only counted.
    pub fn note(&mut self, finding: Finding) {
        match self.findings.len() < FINDINGS_MAX {
            true => self.findings.push(finding),
            false => self.more_findings += 1,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn findings_are_readable_with_and_without_an_index() {
        let cut = |stored| Finding::Truncated { stored, anchored: 80, started: None }.to_string();
        assert_eq!(
            cut(Some(79)),
            "the end of the chain is missing: record 80 is signed, but the last record here is 79"
        );
        assert_eq!(cut(None), "the end of the chain is missing: record 80 is signed, but there are no records");
        let anew = |after| Finding::Rewritten { after, anchored: 8, started: None }.to_string();
        assert!(anew(Some(3)).contains("the records after record 3 were rewritten"), "{}", anew(Some(3)));
        assert!(anew(None).contains("the records up to it were rewritten"), "{}", anew(None));
    }
}
