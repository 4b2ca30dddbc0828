//! Encodes names and parameters for the URL of a request.

use serde::Serialize;
use serde_json::{Value, json};

/// Percent-encodes all bytes except the unreserved characters of RFC 3986. With `keep_slash`, `/` is not encoded.
pub fn encode(text: &str, keep_slash: bool) -> String {
    let mut out = String::with_capacity(text.len());
    for byte in text.bytes() {
        match byte {
            b'A'..=b'Z' | b'a'..=b'z' | b'0'..=b'9' | b'-' | b'.' | b'_' | b'~' => out.push(byte as char),
            b'/' if keep_slash => out.push('/'),
            _ => out.push_str(&format!("%{byte:02X}")),
        }
    }
    out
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
