//! The parts that the operations on schemas and policies share.

use folkmoot_core::document::{Address, SchemaError};
use folkmoot_core::engine::schemas::DEFINITION;
use folkmoot_node::{DocumentWrite, Missing, Receipt, WriteBody};
use serde_json::{Map, Value};

use crate::http::condition;
use crate::http::operation::{ApiRequest, HandlerResult};
use crate::http::problem::{Kind, Problem};
use crate::http::query::Parameter;

pub(crate) static FORCE: Parameter =
    Parameter::flag("force", "Accept the change even if it deletes documents, or affects many of them.");

/// Replaces the definition in the document of a schema or a policy.
pub(crate) async fn define(req: &ApiRequest, address: Address, definition: Value) -> HandlerResult<Receipt> {
    let (if_match, create_only) = condition::of_write(&req.headers)?;
    let body = WriteBody::Put(Map::from_iter([(DEFINITION.to_owned(), definition)]));
    let write = DocumentWrite { if_match, create_only, missing: Missing::Create, ..DocumentWrite::new(address, body) };
    Ok(match req.params.flag(&FORCE) {
        true => req.node.write_forced(vec![write], req.durability()).await?,
        false => req.node.write(vec![write], req.durability()).await?,
    })
}

/// Builds the problem for an invalid schema or policy. The problem includes the line and column of the error.
pub(crate) fn not_valid(kind: Kind, what: &str, error: &SchemaError) -> Problem {
    let problem = Problem::new(kind, format!("the {what} is not valid, at {error}"));
    problem.with("line", error.line).with("column", error.column)
}
