//! Keeps the list of current conflicts. After each change, the document and the rules over its collection are checked
//! again.
//!
//! | file | purpose |
//! |---|---|
//! | `list` | the list of conflicts: by id, by document, by collection |
//! | `packed` | the few bytes in which the list keeps a conflict |
//! | `results` | the cached results of the checks, by document and register |
//! | `dirty_set` | collects the changed documents that the next check must look at |
//! | `detection` | finds the conflicts of documents after a change |
//! | `scans` | lists the documents that a new schema or policy affects |
//! | `violations` | counts the documents that break a rule, and lists only the first ones |
//! | `throttle` | limits the time that the expressions of rules and policies get |
//! | `across` | checks rules over whole collections, from time to time |
//! | `reading` | [`DocumentReader`]: reads documents and resolves their conflicts |
//! | [`escalation`] | acts on conflicts that wait for too long |
//! | [`vote`] | settles a conflict by a vote among the voters |
//! | `siblings` | records overruled values in the ledger |

mod across;
mod detection;
mod dirty_set;
pub mod escalation;
#[cfg(test)]
mod history_tests;
mod list;
mod packed;
mod reading;
#[cfg(test)]
mod register_tests;
mod results;
#[cfg(test)]
mod rule_tests;
mod scans;
mod siblings;
#[cfg(test)]
mod tests;
mod throttle;
mod violations;
pub(crate) mod vote;

pub use detection::PolicyPreviewSlice;
pub(super) use list::{ConflictListDiff, DetectionContext, DetectionFinding};
pub use list::{Conflicts, DetectionProgress};
pub use packed::ListedConflict;
pub use reading::DocumentReader;
pub use violations::LISTED_PER_RULE_MAX;
pub use vote::OUTCOME;
