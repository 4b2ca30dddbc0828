//! Keeps a query from silently missing the tasks of a worker. A query reads documents, and that of a worker has only
//! the tasks which it has listed in heartbeats. Those that it has claimed are in the documents of the tasks.

use folkmoot_core::query::{FieldMention, QueryError};
use folkmoot_fleet::workers::figures::comes_from_tasks;

/// Refuses the bare name of such a field in the query `text`. With `doc`, a query asks for the stored value.
pub(crate) fn refuse_unstored<'a>(
    collection: &str,
    text: &str,
    mentions: impl IntoIterator<Item = &'a FieldMention>,
) -> Result<(), QueryError> {
    match mentions.into_iter().find(|mention| comes_from_tasks(collection, &mention.field)) {
        Some(mention) => {
            let field = &mention.field;
            let cause = format!("{}. To use only the stored part, write doc.{field}", explanation(field));
            Err(mention.error(text, cause))
        }
        None => Ok(()),
    }
}

/// The warning for a query that reads the stored value of such a field.
pub(super) fn warning<'a>(collection: &str, fields: impl IntoIterator<Item = &'a str>) -> Option<String> {
    fields.into_iter().find(|field| comes_from_tasks(collection, field)).map(explanation)
}

fn explanation(field: &str) -> String {
    format!(
        "`{field}` in the document of a worker lacks the tasks that it has claimed: `folkmoot worker ls --json` and \
         /v1/workers list each worker with the whole value"
    )
}
