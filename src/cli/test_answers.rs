//! Makes answers of the API from the few fields that matter to a test.

use folkmoot_contract::{AlertView, MemberView};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

/// All other fields get their default values, also in the lists `members` and `alerts`.
pub fn answer<T: Default + Serialize + DeserializeOwned>(fields: Value) -> T {
    serde_json::from_value(merge(json!(T::default()), fields)).unwrap()
}

pub fn answers<T: Default + Serialize + DeserializeOwned>(items: Value) -> Vec<T> {
    items.as_array().unwrap().iter().cloned().map(answer).collect()
}

fn merge(mut base: Value, given: Value) -> Value {
    let Value::Object(fields) = given else { return given };
    for (key, value) in fields {
        base[&key] = match key.as_str() {
            "members" => json!(answers::<MemberView>(value)),
            "alerts" => json!(answers::<AlertView>(value)),
            _ => merge(base[&key].take(), value),
        };
    }
    base
}
