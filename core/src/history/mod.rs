//! Layer 4: the history of a node. The [`ledger`] keeps every value that was written concurrently with another, and the
//! [`audit`] records findings and decisions.
//!
//! This layer does not access replicas, disks or peers. Callers store the returned bytes and load them again.

pub mod audit;
pub mod ledger;
