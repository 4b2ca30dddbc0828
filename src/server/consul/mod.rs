//! The part of Consul's HTTP API that discovery needs. It translates to [`Node::instances`], and has no state.
//! `docs/fleet/consul.md` lists the differences.
//!
//! Start with `routes`. `query` and `registration` read requests, and `views` has the answers.
//!
//! [`Node::instances`]: folkmoot_node::Node::instances

mod query;
mod refusal;
mod registration;
mod routes;
mod views;

pub(crate) use query::DATACENTER;
pub(crate) use registration::parse as parse_registration;
pub(crate) use routes::answer;
