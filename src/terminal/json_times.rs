//! Gives each point in time one format in the JSON of the commands: an ISO 8601 text in UTC.
//!
//! The HTTP API has many times as milliseconds since 1970, and cannot change them. So the commands convert them. A time
//! called `created` is printed as text under this name, and as a number under `created_ms`.

use folkmoot_contract::Time;
use folkmoot_contract::base::time::HybridTime;
use serde_json::{Map, Value};

/// The places of the times in the objects that commands print. `*` is each value of an object, and `[]` is each element
/// of an array. A path starts at the top, so that it never leads into the values of a user.
const PLACES: &[&str] = &[
    "at",
    "at_ms",
    "created_ms",
    "ended_ms",
    "expires_ms",
    "from_ms",
    "heartbeat_ms",
    "not_before_ms",
    "resolved_at",
    "seen_ms",
    "started_ms",
    "trained_ms",
    "until_ms",
    "alerts.[].at",
    "alerts.[].resolved_at",
    "attempts.[].ended_ms",
    "attempts.[].started_ms",
    "checkpoints.last.at",
    "conflict.siblings.[].at",
    "conflicts.[].writes.[].at_ms",
    "crashes.first_ms",
    "crashes.last_ms",
    "fence.at_ms",
    "last_check.at_ms",
    "metrics.*.at_ms",
    "model.trained_ms",
    "now.siblings.[].at",
    "observations.[].from_ms",
    "observations.[].until_ms",
    "observations.[].lost.[].from_ms",
    "observations.[].lost.[].until_ms",
    "resolved.[].at",
    "resolved.[].resolved_at",
    "siblings.[].at",
    "siblings.*.[].at",
    "task.attempts.[].ended_ms",
    "task.attempts.[].started_ms",
    "task.created_ms",
    "task.not_before_ms",
    "then.siblings.[].at",
    "unconfirmed.*",
    // `top` prints the answers to several requests.
    "alerts.alerts.[].at",
    "alerts.alerts.[].resolved_at",
    "alerts.resolved.[].at",
    "alerts.resolved.[].resolved_at",
    "conflicts.[].siblings.[].at",
];

/// Converts the times of one printed object. Returns false if it has none.
pub(crate) fn convert(value: &mut Value) -> bool {
    let mut has_times = false;
    for place in PLACES {
        has_times |= convert_at(value, place);
    }
    has_times
}

fn convert_at(value: &mut Value, path: &str) -> bool {
    let in_each = |values: Vec<&mut Value>, rest| {
        let converted = values.into_iter().map(|value| convert_at(value, rest));
        converted.filter(|is_converted| *is_converted).count() > 0
    };
    match (path.split_once('.').unwrap_or((path, "")), value) {
        (("", _), value) => text_of(value).map(|text| *value = text).is_some(),
        (("[]", rest), Value::Array(elements)) => in_each(elements.iter_mut().collect(), rest),
        (("*", rest), Value::Object(object)) => in_each(object.values_mut().collect(), rest),
        ((key, ""), Value::Object(object)) => convert_member(object, key),
        ((key, rest), Value::Object(object)) => object.get_mut(key).is_some_and(|value| convert_at(value, rest)),
        _ => false,
    }
}

fn convert_member(object: &mut Map<String, Value>, key: &str) -> bool {
    let Some(number) = object.get(key).cloned() else { return false };
    let Some(text) = text_of(&number) else { return false };
    match key.strip_suffix("_ms") {
        Some(name) => _ = object.entry(name).or_insert(text),
        None => {
            object.insert(key.to_owned(), text);
            object.insert(format!("{key}_ms"), number);
        }
    }
    true
}

/// The API says "no time" with null or 0. Returns `None` if the value is not a number of milliseconds.
fn text_of(value: &Value) -> Option<Value> {
    match value.as_u64().or(value.is_null().then_some(0))? {
        0 => Some(Value::Null),
        ms => Some(Time(HybridTime::end_of_ms(ms)).to_string().into()),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_time_becomes_a_text_beside_its_number_and_the_values_of_users_stay() {
        let ms = 1_700_000_000_250_u64;
        let text = "2023-11-14T22:13:20.250Z";
        let own = json!({ "at": ms, "created_ms": ms });
        let mut printed = json!({
            "created_ms": ms, "expires_ms": null, "lease_ms": 5, "fields": own, "unconfirmed": { "ash": ms },
            "siblings": [{ "at": ms, "value": own }],
        });
        assert!(convert(&mut printed));
        let expected = json!({
            "created": text, "created_ms": ms, "expires": null, "expires_ms": null, "lease_ms": 5, "fields": own,
            "unconfirmed": { "ash": text }, "siblings": [{ "at": text, "at_ms": ms, "value": own }],
        });
        assert_eq!(printed, expected);
    }
}
