//! Layer 3: lists and resolves the conflicts that a CRDT cannot merge.
//!
//! Concurrent writes to a contested register leave *siblings*. A [`case`] describes one such register. A [`resolver`]
//! turns the siblings into one value. It chooses a sibling ([`choosing`]), merges all siblings ([`merging`]), or
//! evaluates an [`expression`]. The module [`merge`](mod@merge) merges objects and lists.
//!
//! The schema or a [`policy`] sets the resolver of a register. A [`detector`] applies a schema to documents. [`detect`]
//! derives the conflicts from the siblings and from the schema's rules. An [`advisor`] learns from people's decisions:
//! [`decisions`] turns them into training data, and [`advice`] asks the advisor. [`knowledge`] shows two statements as
//! siblings. [`difference`] shows people where long values differ.
//!
//! Everything here is a function of replicated state. No result depends on a clock, on reachable nodes or on the order
//! of arrival. So nodes that have seen the same writes resolve conflicts in the same way.

pub mod advice;
pub mod advisor;
pub mod case;
mod cel_error;
pub(crate) mod choosing;
mod cost;
pub mod decisions;
pub mod detect;
pub mod detector;
pub mod difference;
pub(crate) mod expression;
pub mod knowledge;
pub mod merge;
pub(crate) mod merging;
mod min_max;
pub mod policies;
pub mod policy;
pub mod resolver;
pub mod sample;
pub(crate) mod text;
pub mod variables;

pub use case::{Case, CustomResolverFn, CustomResolvers, Verdict, WaitsFor};
pub use detect::cross_document::DOCUMENTS_MAX as RULE_DOCUMENTS_MAX;
pub use detect::{Class, Conflict, Status};
pub use detector::ConflictDetector;
pub use expression::{Expression, ExpressionError};
pub use policies::Policies;
pub use policy::{Policy, parse_policy};
