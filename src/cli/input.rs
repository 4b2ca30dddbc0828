//! Reads values from the command line, from stdin and from files.

use std::borrow::Cow;
use std::fs::File;
use std::path::Path;

use folkmoot_contract::UniqueKeys;
use folkmoot_core::document::address::{AddressError, check_collection};
use folkmoot_core::document::json::{self, JsonError};
use folkmoot_core::query::type_of;
use folkmoot_system::files::read_text;
use folkmoot_terminal::exit::Error;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};

/// The largest body that a node accepts.
const BODY_BYTES_MAX: u64 = 8 << 20;
/// The largest file that a command reads at once. A whole audit has 34 MiB.
const FILE_BYTES_MAX: u64 = 64 << 20;

/// Parses the text as JSON. Text that is not valid JSON becomes a string. So `5` is a number, but `"5"` and `five` are
/// strings. There is one exception: text that starts with `{`, `[{`, `[[` or `["` must be valid JSON. This rule catches
/// typing errors, and `[1/3] done` is still a string.
pub fn value(text: &str) -> Result<Value, Error> {
    let text = json::without_bom(text);
    let meant_json = ["{", "[{", "[[", "[\""].iter().any(|start| text.starts_with(start));
    match exact_value(text) {
        Ok(value) => Ok(value),
        // The syntax is right, so a number or a repeated key was refused.
        Err(error) if serde_json::from_str::<Value>(text).is_ok() => Err(Error::Usage(error.to_string())),
        Err(error) if meant_json => {
            let advice = "To pass it as a string, write it as a JSON string";
            Err(Error::Usage(format!("`{text}` is not valid JSON: {error}. {advice}")))
        }
        Err(_) => Ok(Value::String(text.to_owned())),
    }
}

/// Parses JSON, and refuses what would lose a digit or a value. A lone number that would read back in another spelling
/// becomes a string, because it may be a version or a hash, such as `1.10` or `1234e56`.
pub fn exact_value(text: &str) -> Result<Value, JsonError> {
    let UniqueKeys(value) = json::parse(text)?;
    let Value::Number(number) = &value else { return Ok(value) };
    // The store has no negative zero.
    let reads_back = number.to_string() == text && text != "-0.0";
    Ok(if reads_back { value } else { Value::String(text.to_owned()) })
}

/// Validates the name of a collection. Also accepts `vms/`, as a selection does.
pub fn collection(name: &str) -> Result<String, AddressError> {
    let name = name.strip_suffix('/').unwrap_or(name);
    check_collection(name).map(|()| name.to_owned())
}

/// Parses an argument as a JSON body. If the argument is `-`, the body is read from stdin.
pub fn body(argument: &str) -> Result<Value, Error> {
    let (text, place) = match argument {
        "-" => (Cow::Owned(stdin()?), "stdin"),
        text => (Cow::Borrowed(text), "the body"),
    };
    let parsed = json::parse(&*text).map(|UniqueKeys(value)| value);
    parsed.map_err(|error| Error::Usage(format!("{place} is not valid JSON: {error}")))
}

/// Parses a body that must be an object of fields.
pub fn fields(argument: &str) -> Result<Map<String, Value>, Error> {
    const FORM: &str = "an object of fields, as in '{\"status\":\"idle\"}'";
    match body(argument) {
        // Other stores take a plain value.
        Err(error) if argument != "-" && !argument.contains('{') => Err(Error::Usage(format!("{error}. Give {FORM}"))),
        body => in_form(body?, FORM),
    }
}

/// Parses a body that must be a list of operations.
pub fn operations(argument: &str) -> Result<Vec<Value>, Error> {
    in_form(body(argument)?, "a list of operations")
}

fn in_form<T: DeserializeOwned>(body: Value, form: &str) -> Result<T, Error> {
    let kind = type_of(&body);
    serde_json::from_value(body).map_err(|_| Error::Usage(format!("the body is {kind}; give {form}")))
}

pub fn file(path: &Path) -> Result<String, Error> {
    let text = File::open(path).and_then(|file| read_text(file, FILE_BYTES_MAX));
    text.map(without_bom).map_err(|error| Error::Usage(format!("cannot read {}: {error}", path.display())))
}

pub fn stdin() -> Result<String, Error> {
    let text = read_text(std::io::stdin(), BODY_BYTES_MAX);
    text.map(without_bom).map_err(|error| Error::Usage(format!("cannot read the body from stdin: {error}")))
}

fn without_bom(mut text: String) -> String {
    text.drain(..text.len() - json::without_bom(&text).len());
    text
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_value_is_parsed_as_json_or_else_as_a_string() {
        let value = |text| value(text).unwrap();
        assert_eq!(value("5"), json!(5));
        assert_eq!(value("-1.5"), json!(-1.5));
        assert_eq!(value("true"), json!(true));
        assert_eq!(value("\"5\""), json!("5"));
        assert_eq!(value("gpu"), json!("gpu"));
        assert_eq!(value(""), json!(""));
        assert_eq!(value("[draft] a note"), json!("[draft] a note"));
    }

    #[test]
    fn a_text_that_only_looks_like_a_number_keeps_its_spelling() {
        for text in ["1.10", "007", "1234e56", "1E5", "-0", "-0.0", "0e1", " 5"] {
            assert_eq!(value(text).unwrap(), json!(text));
        }
        assert_eq!(value("18446744073709551615").unwrap(), json!(u64::MAX));
        assert_eq!(value("[1.10, 1e-07]").unwrap(), json!([1.1, 1e-7]));
    }

    #[test]
    fn a_repeated_key_is_refused() {
        let text = r#"{"list":[{"a":1,"\u0061":2}]}"#;
        for error in [value(text).unwrap_err(), body(text).unwrap_err()] {
            assert!(error.to_string().contains("the key `a` is repeated"), "{error}");
        }
    }

    #[test]
    fn broken_json_is_an_error() {
        for text in [r#"{"to":"#, r#"[{"to":1]"#, r#"["a",]"#, "{to: 1}"] {
            assert!(value(text).unwrap_err().to_string().contains("is not valid JSON"), "{text}");
        }
    }

    #[test]
    fn a_number_that_would_be_rounded_is_refused() {
        assert!(value("12345678901234567890123").is_err());
        assert!(fields(r#"{"n":1e999}"#).unwrap_err().to_string().contains("`n`"));
    }

    #[test]
    fn the_error_for_a_wrong_body_names_its_type() {
        assert!(fields("[1]").unwrap_err().to_string().contains("is a list"));
        assert!(operations("{}").unwrap_err().to_string().contains("an object"));
        assert!(body("{bad").unwrap_err().to_string().contains("line 1"));
    }
}
