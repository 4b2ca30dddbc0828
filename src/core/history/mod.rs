//! Layer 4: the history of a node. The [`ledger`] keeps every value that was written concurrently with another, and the
//! [`audit`] records findings and decisions. The [`archive`] keeps past ops.
//!
//! This layer does not access replicas, disks or peers. Callers store its data and deliver its messages.

pub mod archive;
pub mod audit;
pub mod authors;
pub mod ledger;
