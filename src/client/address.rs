//! Paths and queries of requests.

pub use folkmoot_contract::base::address::Address;
pub use folkmoot_contract::url::{encode, query};

use super::Error;

/// The path of a document in the API. `/` stays a separator, and other reserved characters are encoded.
pub fn path(address: &Address) -> String {
    format!("/v1/docs/{}/{}", address.collection(), encode(address.id(), true))
}

/// Encodes a name as one path segment. Refuses an empty name, because the path would point to another resource.
pub fn segment(name: &str) -> Result<String, Error> {
    if name.is_empty() { Err(Error::Name("a name is empty")) } else { Ok(encode(name, false)) }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn reserved_bytes_are_encoded_and_slashes_are_not() {
        let address: Address = "vms/rack/7/a b/ü?x#y%z".parse().unwrap();
        assert_eq!(path(&address), "/v1/docs/vms/rack/7/a%20b/%C3%BC%3Fx%23y%25z");
        assert_eq!(query(&json!({ "a": null, "b": false, "c": 7, "d": "x/y&z" })), "?c=7&d=x%2Fy%26z");
        assert_eq!(query(&json!({ "a": null })), "");
    }
}
