//! The parts that the operations on schemas and policies share.

use serde_json::{Map, Value};

use super::condition;
use super::operation::{Ask, Outcome};
use super::problem::{Kind, Problem};
use crate::document::{Address, SchemaError};
use crate::engine::schemas::DEFINITION;
use crate::node::{DocumentWrite, Missing, Receipt, WriteBody};

/// Replaces the definition in the document of a schema or a policy.
pub(super) async fn define(ask: &Ask, address: Address, definition: Value) -> Outcome<Receipt> {
    let (if_match, create_only) = condition::of_write(&ask.headers)?;
    let body = WriteBody::Put(Map::from_iter([(DEFINITION.to_owned(), definition)]));
    let write = DocumentWrite { address, body, if_match, create_only, missing: Missing::Create };
    Ok(ask.node.write(vec![write], ask.durability()).await?)
}

/// Builds the problem for an invalid schema or policy. The problem includes the line and column of the error.
pub(super) fn not_valid(kind: Kind, what: &str, error: &SchemaError) -> Problem {
    let problem = Problem::new(kind, format!("the {what} is not valid, at {error}"));
    problem.with("line", error.line).with("column", error.column)
}
