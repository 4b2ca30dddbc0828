//! Encodes names and parameters for the URL of a request.

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde::Serialize;
use serde_json::{Value, json};

const ENCODED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');
const ENCODED_IN_PATH: &AsciiSet = &ENCODED.remove(b'/');

/// Percent-encodes all bytes except the unreserved characters of RFC 3986. With `keep_slash`, `/` is not encoded.
pub fn encode(text: &str, keep_slash: bool) -> String {
    utf8_percent_encode(text, if keep_slash { ENCODED_IN_PATH } else { ENCODED }).to_string()
}

/// Formats a request as a query string, such as `?a=b&c=d`. Fields that are null or false are left out. If no field
/// remains, the string is empty.
pub fn query(request: &impl Serialize) -> String {
    let pair = |(name, value): (&String, &Value)| match value {
        Value::Null | Value::Bool(false) => None,
        Value::String(text) => Some(format!("{name}={}", encode(text, false))),
        other => Some(format!("{name}={other}")),
    };
    let pairs: Vec<String> = json!(request).as_object().into_iter().flatten().filter_map(pair).collect();
    if pairs.is_empty() { String::new() } else { format!("?{}", pairs.join("&")) }
}
