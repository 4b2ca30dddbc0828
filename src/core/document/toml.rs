//! Parses untrusted TOML, such as a user's schema or policy. Use [`from_toml`] or [`check_toml`] for it, because deeply
//! nested input can make the crate `toml` overflow the stack.

use std::ops::Range;

use serde::de::DeserializeOwned;
use toml::Spanned;
pub use toml::Table;
use toml::de::{DeTable, DeValue};

use super::SchemaError;
use crate::crdt::value::LEVELS_MAX;

/// The parser allows 80 nested brackets, each with a key of 80 parts. To drop these 6,400 levels, it recurses. Only the
/// used part of this stack takes memory.
const STACK_BYTES: usize = 32 << 20;

/// Parses TOML. The error has the message of the parser, and does not quote the line.
pub fn from_toml<T: DeserializeOwned>(text: &str) -> Result<T, SchemaError> {
    check_toml(text)?;
    toml::from_str(text).map_err(|error| placed(text, error.span(), error.message()))
}

/// Checks the syntax, and that the text nests no deeper than JSON may.
pub fn check_toml(text: &str) -> Result<(), SchemaError> {
    stacker::grow(STACK_BYTES, || {
        let table = DeTable::parse(text).map_err(|error| placed(text, error.span(), error.message()))?;
        let Some(span) = table.get_ref().values().find_map(|value| too_deep(value, 2)) else { return Ok(()) };
        let cause = format!("tables and arrays nest deeper than {LEVELS_MAX} levels: write deeper values as text");
        Err(placed(text, Some(span), &cause))
    })
}

/// The place of the first table or array beyond the limit. The whole text is the level 1.
fn too_deep(value: &Spanned<DeValue<'_>>, level: usize) -> Option<Range<usize>> {
    match value.get_ref() {
        DeValue::Table(_) | DeValue::Array(_) if level > LEVELS_MAX => Some(value.span()),
        DeValue::Table(table) => table.values().find_map(|value| too_deep(value, level + 1)),
        DeValue::Array(items) => items.iter().find_map(|value| too_deep(value, level + 1)),
        _ => None,
    }
}

fn placed(text: &str, span: Option<Range<usize>>, cause: &str) -> SchemaError {
    let before = text.get(..span.map_or(0, |span| span.start).min(text.len())).unwrap_or_default();
    let column = before.chars().rev().take_while(|c| *c != '\n').count() + 1;
    SchemaError { line: before.matches('\n').count() + 1, column, cause: cause.to_owned() }
}

#[cfg(test)]
mod tests {
    use serde_json::Value as Json;

    use super::*;
    use crate::document::Schema;

    /// A line with `brackets` nested tables. Each key has `parts` parts.
    fn nested(brackets: usize, parts: usize) -> String {
        let key = vec!["a"; parts].join(".");
        format!("{}{key}=1{}", format!("{key}={{").repeat(brackets), "}".repeat(brackets))
    }

    #[test]
    fn the_deepest_text_that_the_parser_accepts_is_refused() {
        let text = format!("# deep\n{}", nested(79, 79));
        let error = Schema::parse(&text).unwrap_err().to_string();
        assert!(error.starts_with("line 2,") && error.contains("deeper than 100 levels"), "{error}");
        assert_eq!(Schema::parse(&format!("{text}\nbroken")).unwrap_err().line, 3);
    }

    #[test]
    fn a_text_can_have_as_many_levels_as_json() {
        assert!(from_toml::<Json>(&nested(9, 10)).is_ok());
        assert!(from_toml::<Json>(&nested(9, 10).replace('1', "[1]")).is_err());
    }
}
