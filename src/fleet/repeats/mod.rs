//! Deduplicates retried writes. A client numbers its writes, so it can repeat one whose answer was lost without
//! applying it twice. For that, the cluster keeps only one record for each client.
//!
//! The idea comes from RIFL (Lee et al., 2015) and from Kafka's idempotent producer. A client gets a [`Ticket`] from a
//! node, and numbers its writes. It sends one write at a time, so each number also says that the client needs no
//! earlier answer. The record has the highest number and its outcome. It changes in the same batch as the write.
//!
//! A missing record proves that a write is new only if the record cannot be anywhere else. There are three such places:
//!
//! | the record may be | the rule |
//! |---|---|
//! | deleted | the deleting batch raises the *horizon*. A client whose id is not newer must get a new id |
//! | at another node | a ticket names its node, and only this node applies the write |
//! | lost in a crash, but sent before | a ticket names its process. A later process first hears from all members |
//!
//! Start reading at [`NumberedWrite::admit`].

mod horizon;
mod record;
mod ticket;

pub use folkmoot_core::document::collections::REPEATS as COLLECTION;
pub use horizon::{ClientRetention, client_count, plan_expiry};
pub use record::{Admission, NumberedWrite, Refusal};
pub use ticket::{ClientId, ParseTicketError, Ticket};
