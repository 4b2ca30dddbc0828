//! Reads JSON from outside: bodies, frames, files and arguments. Use [`parse`] for them, not `serde_json` directly.

use serde::Deserialize;

use super::number::check_numbers;

/// The byte order mark. Some editors and shells on Windows put it at the start of each UTF-8 file.
pub const BOM: &str = "\u{feff}";

/// The reason why a JSON text from outside was refused, and where in the text. Lines and columns count from 1. They are
/// 0 if the place is unknown.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{cause}{}", place(*.line, *.column))]
pub struct JsonError {
    /// The line of the mistake, counted from 1.
    pub line: usize,
    /// The position within that line.
    pub column: usize,
    /// What is wrong.
    pub cause: String,
    /// True if a number was refused. False if the syntax or the shape is wrong.
    pub is_inexact: bool,
}

/// Parses JSON. Skips a byte order mark, and refuses numbers that would not be stored as they were written.
pub fn parse<'a, T: Deserialize<'a>>(text: &'a (impl AsRef<[u8]> + ?Sized)) -> Result<T, JsonError> {
    serde_json::from_slice(checked(text.as_ref())?).map_err(placed)
}

/// The text without its byte order mark, if all its numbers are exact.
fn checked(text: &[u8]) -> Result<&[u8], JsonError> {
    let text = text.strip_prefix(BOM.as_bytes()).unwrap_or(text);
    check_numbers(text).map_err(|bad| JsonError {
        line: bad.line,
        column: bad.column,
        cause: bad.to_string(),
        is_inexact: true,
    })?;
    Ok(text)
}

fn placed(error: serde_json::Error) -> JsonError {
    let line = error.line();
    let column = error.column();
    let cause = error.to_string();
    let cause = cause.strip_suffix(&place(line, column)).unwrap_or(&cause).to_owned();
    JsonError { line, column, cause, is_inexact: false }
}

/// For code that looks at a text before it parses it.
pub fn without_bom(text: &str) -> &str {
    text.strip_prefix(BOM).unwrap_or(text)
}

/// Tells JSON from TOML, which never starts with `{`.
pub fn is_object(text: &str) -> bool {
    without_bom(text).trim_start().starts_with('{')
}

fn place(line: usize, column: usize) -> String {
    if line == 0 { String::new() } else { format!(" at line {line} column {column}") }
}
