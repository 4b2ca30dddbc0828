//! Layer 4: the history of a node. The [`ledger`] keeps every value that was written concurrently with another, and the
//! [`audit`] records findings and decisions.
//!
//! Nothing here knows a replica, a disk or a peer. Callers store the returned bytes and load them again.

pub mod audit;
pub mod ledger;
