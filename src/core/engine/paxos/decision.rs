//! A request to change *decided fields*, in the form in which a program makes it, and the checks of its input. Decided
//! fields have the type `quorum`: they change by consensus among the voters, and not by merging.

use std::time::Duration;

use folkmoot_base::lock::LockError;
use serde_json::Value as Json;

use super::fields::{EncodedFieldValue, FieldsChange};
use super::lock::{HOLDER_MAX, LEASE_MS_MAX, LEASE_MS_MIN, LockChange, NAME_MAX, RequestId, Waiter};
use crate::crdt::value::{LEVELS_MAX, within_depth};
use crate::crdt::{FieldKind, Value};
use crate::document::PlanError;
use crate::document::address::has_dot_segment;
use crate::document::schema::{Schema, check_field_name};

/// A conditional write (compare-and-set) to fields of one document, which a majority of the voters decides. All fields
/// must have the type `quorum`. The change is applied completely or not at all.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Decision {
    /// Write only if these fields have these values. `None` means that the field must have no value.
    pub tests: Vec<(String, Option<Json>)>,
    /// The new values. `None` removes a value.
    pub set: Vec<(String, Option<Json>)>,
    /// The token of the document's lock. While somebody holds that lock, only writes with its token are accepted.
    pub token: Option<u64>,
    /// Acquires the document's lock together with the write. If the lock is not free, nothing is written.
    #[doc(hidden)]
    pub take: Option<Take>,
    /// Releases the document's lock together with the write.
    pub release: bool,
    /// See [`FieldsChange::yields`].
    #[doc(hidden)]
    pub yields: bool,
}

/// The part of a [`Decision`] that acquires the document's lock, in the same atomic step as the write.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Take {
    /// The name of the client that wants the lock.
    pub holder: String,
    /// The length of the lease.
    pub lease: Duration,
    /// The id of the request. A repeated request with the same id gets the same grant.
    pub request: RequestId,
}

/// The reason why a decision cannot be sent to a quorum. Nothing was changed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DecisionError {
    /// The field with this name is not of type `quorum`.
    #[error("field `{0}` is not of type quorum")]
    Field(String),
    /// The request is malformed. The text says how.
    #[error("{0}")]
    Invalid(String),
}

impl Decision {
    /// The change to send to the voters. `schema` is the schema of the document's collection.
    #[doc(hidden)]
    pub fn change(&self, request: RequestId, schema: &Schema) -> Result<FieldsChange, DecisionError> {
        let value = |(field, value): &(String, Option<Json>)| {
            check_field_name(field).map_err(|error| DecisionError::Invalid(error.to_string()))?;
            if schema.field(field).is_none_or(|declared| declared.kind != FieldKind::Quorum) {
                return Err(DecisionError::Field(field.clone()));
            }
            if value.as_ref().is_some_and(|value| !within_depth(value, LEVELS_MAX)) {
                return Err(DecisionError::Invalid(
                    PlanError::TooDeep { field: field.clone(), max: LEVELS_MAX }.to_string(),
                ));
            }
            Ok((field.clone(), value.as_ref().map(Value::encode_json)))
        };
        let values = |fields: &[(String, Option<Json>)]| {
            fields.iter().map(value).collect::<Result<Vec<(String, EncodedFieldValue)>, _>>()
        };
        Ok(FieldsChange {
            take: self.take.as_ref().map(Take::change).transpose()?,
            token: self.token,
            tests: values(&self.tests)?,
            set: values(&self.set)?,
            release: self.release,
            yields: self.yields,
            ..FieldsChange::read(request)
        })
    }
}

impl Take {
    fn change(&self) -> Result<LockChange, DecisionError> {
        let waiter = Waiter {
            holder: check_holder(&self.holder).map(|()| self.holder.clone())?,
            request: self.request,
            lease_ms: check_lease(self.lease)?,
        };
        Ok(LockChange::Acquire { waiter, waits: false, expired: None })
    }
}

/// Refuses a name that a lock cannot have.
pub fn check_lock(name: &str) -> Result<(), DecisionError> {
    if has_dot_segment(name) {
        let why = "the name of a lock cannot have `.` or `..` between slashes: HTTP clients remove them";
        return Err(DecisionError::Invalid(why.to_owned()));
    }
    check_name(name, "lock", NAME_MAX)
}

/// Refuses a name that is empty, is too long, or has control characters.
pub fn check_holder(name: &str) -> Result<(), DecisionError> {
    check_name(name, "holder", HOLDER_MAX)
}

fn check_name(name: &str, what: &str, bytes_max: usize) -> Result<(), DecisionError> {
    let fits = (1..=bytes_max).contains(&name.len()) && !name.chars().any(char::is_control);
    if fits {
        return Ok(());
    }
    Err(DecisionError::Invalid(format!(
        "the name of a {what} must have 1 to {bytes_max} bytes and no control characters"
    )))
}

/// Checks a lease and returns it in milliseconds.
pub fn check_lease(lease: Duration) -> Result<u64, DecisionError> {
    let ms = u64::try_from(lease.as_millis()).unwrap_or(u64::MAX);
    if (LEASE_MS_MIN..=LEASE_MS_MAX).contains(&ms) {
        return Ok(ms);
    }
    Err(DecisionError::Invalid(format!("a lease must be {LEASE_MS_MIN} to {LEASE_MS_MAX} ms long, not {ms} ms")))
}

impl From<DecisionError> for LockError {
    fn from(error: DecisionError) -> Self {
        Self::Invalid(error.to_string())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::document::builtin;

    #[test]
    fn a_value_that_a_reader_could_not_parse_is_refused() {
        let change = |levels: usize| {
            let result = (0..levels).fold(json!(1), |inner, _| json!([inner]));
            let decision = Decision { set: vec![("result".to_owned(), Some(result))], ..Decision::default() };
            decision.change(RequestId(1), builtin("tasks").unwrap()).map(drop)
        };
        assert_eq!(change(LEVELS_MAX), Ok(()));
        assert!(change(LEVELS_MAX + 1).unwrap_err().to_string().contains("`result` is nested deeper than 100"));
    }
}
