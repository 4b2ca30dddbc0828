//! Paths and queries of requests.

use serde::Serialize;
use serde_json::{Value, json};

use super::Error;
pub use crate::document::Address;

/// The path of a document in the API. `/` stays a separator, and other reserved characters are encoded.
pub fn path(address: &Address) -> String {
    format!("/v1/docs/{}/{}", address.collection(), encode(address.id(), true))
}

/// Encodes a name as one path segment. Refuses an empty name, because the path would point to another resource.
pub fn segment(name: &str) -> Result<String, Error> {
    if name.is_empty() { Err(Error::Name("a name is empty")) } else { Ok(encode(name, false)) }
}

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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reserved_bytes_are_encoded_and_slashes_are_not() {
        let address: Address = "vms/rack/7/a b/ü?x#y%z".parse().unwrap();
        assert_eq!(path(&address), "/v1/docs/vms/rack/7/a%20b/%C3%BC%3Fx%23y%25z");
        assert_eq!(query(&json!({ "a": null, "b": false, "c": 7, "d": "x/y&z" })), "?c=7&d=x%2Fy%26z");
        assert_eq!(query(&json!({ "a": null })), "");
    }
}
