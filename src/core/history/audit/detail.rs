//! The *detail* of an audit record holds the further facts about its event, as a JSON value of limited size. Equal
//! values are always encoded as the same text.
//!
//! The audit itself reads only the JSON keys that are defined below. All other keys are for human readers.

use serde_json::{Map, Value, json};

use crate::crdt::value::within_depth;

/// The maximum size of a detail as text. The limit keeps a record small, even if its document is large.
pub const DETAIL_BYTES_MAX: usize = 64 << 10;
/// The maximum nesting depth of a detail. It must stay below 128, because JSON parsers refuse deeper values.
pub const DETAIL_DEPTH_MAX: usize = 32;

/// The ids of the nodes that wrote the concurrent values, as text.
pub const NODES: &str = "nodes";
/// The names of the hosts that an event is about.
pub const HOSTS: &str = "hosts";
/// The exact stamps of the writes that an event is about. With them, a reader finds their authors in the history.
pub const STAMPS: &str = "stamps";
/// The new value.
pub const VALUE: &str = "value";
/// The resolver that settled the conflict.
pub const STRATEGY: &str = "strategy";
/// The clock before the change, see [`RollbackMark`](super::RollbackMark).
pub const BEFORE: &str = "before";
/// The incarnation of the node, in hex.
pub const INCARNATION: &str = "incarnation";
/// The parts that were left out because the detail was too long.
pub const CUT: &str = "cut";

/// A shortened detail lists at most this many names of omitted members. Each name or shortened text is cut to
/// `CUT_NAME_BYTES_MAX`.
const CUT_NAMES_MAX: usize = 16;
const CUT_NAME_BYTES_MAX: usize = 64;
/// The number of bytes reserved for the list of omitted members. The list has up to 16 names of 64 bytes, and two
/// numbers. JSON escaping can turn each byte of a name into 6 bytes.
const CUT_RESERVE: usize = 8 << 10;

/// The text of `value`, shortened to the limits. The keys of objects are sorted, and numbers have their shortest form.
/// So parsing the text and writing it again gives the same bytes.
pub(super) fn to_bounded_text(value: &Value) -> String {
    if within_depth(value, DETAIL_DEPTH_MAX) {
        let text = value.to_string();
        if text.len() <= DETAIL_BYTES_MAX { text } else { shorten_detail(value, text.len()).to_string() }
    } else {
        json!({ CUT: { "deeper_than": DETAIL_DEPTH_MAX } }).to_string()
    }
}

/// Shortens a detail of `bytes` bytes. It keeps the small members of an object, so that the actor and the strategy
/// remain even if a value is huge.
fn shorten_detail(value: &Value, bytes: usize) -> Value {
    let Value::Object(members) = value else {
        return json!({ CUT: { "bytes": bytes, "start": start_of(&value.to_string()) } });
    };
    let len_of =
        |(name, value): (&String, &Value)| Value::from(name.as_str()).to_string().len() + value.to_string().len();
    let mut sized: Vec<(usize, &String)> = members.iter().map(|member| (len_of(member), member.0)).collect();
    sized.sort_unstable();
    let mut left = DETAIL_BYTES_MAX - CUT_RESERVE;
    let mut kept = Map::new();
    let mut left_out: Vec<&String> = Vec::new();
    for (len, name) in sized {
        // Two bytes for the colon and the comma.
        let fits = name != CUT && len + 2 <= left;
        match members.get(name).filter(|_| fits) {
            Some(member) => {
                left -= len + 2;
                kept.insert(name.clone(), member.clone());
            }
            None => left_out.push(name),
        }
    }
    left_out.sort_unstable();
    let names: Vec<&str> = left_out.iter().take(CUT_NAMES_MAX).map(|name| start_of(name)).collect();
    kept.insert(CUT.to_owned(), json!({ "bytes": bytes, "left_out": names, "members": left_out.len() }));
    Value::Object(kept)
}

fn start_of(text: &str) -> &str {
    &text[..text.floor_char_boundary(CUT_NAME_BYTES_MAX)]
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn any_value() -> impl Strategy<Value = Value> {
        let leaf = prop_oneof![
            Just(Value::Null),
            any::<bool>().prop_map(Value::from),
            any::<i64>().prop_map(Value::from),
            any::<u64>().prop_map(Value::from),
            any::<f64>().prop_map(Value::from),
            any::<String>().prop_map(Value::from),
        ];
        leaf.prop_recursive(4, 32, 4, |inner| {
            prop_oneof![
                prop::collection::vec(inner.clone(), 0..4).prop_map(Value::from),
                prop::collection::btree_map(any::<String>(), inner, 0..4)
                    .prop_map(|members| Value::Object(members.into_iter().collect())),
            ]
        })
    }

    proptest! {
        #[test]
        fn reading_a_detail_and_writing_it_again_gives_the_same_bytes(value in any_value()) {
            let text = to_bounded_text(&value);
            let read: Value = serde_json::from_str(&text).unwrap();
            prop_assert_eq!(to_bounded_text(&read), text);
        }
    }

    #[test]
    fn members_are_written_in_order() {
        let value: Value = serde_json::from_str(r#"{"b":1,"a":{"d":1,"c":2}}"#).unwrap();
        assert_eq!(to_bounded_text(&value), r#"{"a":{"c":2,"d":1},"b":1}"#);
    }

    #[test]
    fn a_huge_member_is_left_out_and_the_small_ones_stay() {
        let huge = "é\u{1}".repeat(DETAIL_BYTES_MAX);
        let value = json!({ "strategy": "vote", "value": huge, "nodes": ["a", "b"], "cut": "theirs" });
        let text = to_bounded_text(&value);
        assert!(text.len() <= DETAIL_BYTES_MAX, "{}", text.len());
        let read: Value = serde_json::from_str(&text).unwrap();
        assert_eq!((&read["strategy"], &read["nodes"]), (&json!("vote"), &json!(["a", "b"])));
        assert_eq!(read[CUT]["left_out"], json!(["cut", "value"]));
    }

    #[test]
    fn no_detail_is_longer_than_its_bound() {
        let many: Map<String, Value> = (0..9_000).map(|i| (format!("\u{1}{i}\u{1}").repeat(9), json!(i))).collect();
        let start = Value::from("\u{1}".repeat(DETAIL_BYTES_MAX));
        let mut deep = json!(1);
        for _ in 0..5_000 {
            deep = Value::Array(vec![deep]);
        }
        for value in [Value::Object(many), start, json!(vec![0; DETAIL_BYTES_MAX]), deep] {
            let text = to_bounded_text(&value);
            assert!(text.len() <= DETAIL_BYTES_MAX, "{}", text.len());
            assert!(serde_json::from_str::<Value>(&text).unwrap().get(CUT).is_some(), "{text}");
        }
    }
}
