//! Encodes and decodes names and parameters for the URL of a request.

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use serde::Serialize;
use serde_json::{Value, json};

const ENCODED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');
const ENCODED_IN_PATH: &AsciiSet = &ENCODED.remove(b'/');

/// Percent-encodes all bytes except the unreserved characters of RFC 3986. With `keep_slash`, `/` is not encoded.
pub fn encode(text: &str, keep_slash: bool) -> String {
    utf8_percent_encode(text, if keep_slash { ENCODED_IN_PATH } else { ENCODED }).to_string()
}

/// Decodes percent-encoded text. Returns `None` if an escape is invalid or the bytes are not UTF-8.
pub fn decoded(text: &str, plus_is_space: bool) -> Option<String> {
    if !text.bytes().any(|byte| matches!(byte, b'%' | b'+')) {
        return Some(text.to_owned());
    }
    // The library keeps an invalid escape as it is.
    let is_escape = |rest: &str| rest.bytes().take(2).filter(u8::is_ascii_hexdigit).count() == 2;
    if !text.split('%').skip(1).all(is_escape) {
        return None;
    }
    let text = if plus_is_space { &text.replace('+', " ") } else { text };
    percent_decode_str(text).decode_utf8().ok().map(String::from)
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_complete_escapes_of_utf8_are_decoded() {
        assert_eq!(decoded("%c3%BC+%2B%2541", true).unwrap(), "ü +%41");
        assert_eq!(decoded("a+b", false).unwrap(), "a+b");
        for text in ["%", "%4", "%4g", "%%41", "%+1", "%ü", "%ff"] {
            assert_eq!(decoded(text, true), None, "{text}");
        }
    }
}
