//! A DNS server for services and members. It translates to [`Node::instances`], has no state, and never forwards.
//!
//! `listeners` and `udp` have the sockets, `packet` reads a query and writes its answer, and `zone` finds the records.
//!
//! [`Node::instances`]: folkmoot_node::Node::instances

mod listeners;
mod packet;
mod udp;
mod zone;

pub use listeners::DnsListeners;
pub(crate) use listeners::run;
pub use zone::DnsDomain;
