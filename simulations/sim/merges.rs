//! Generates writes to fields whose resolvers need a base. Their schema never changes, so the oracle knows the right
//! result of each merge.

use folkmoot_core::document::plan::{Edit, Write};
use serde_json::{Value as Json, json};

use super::rng::Rng;

pub const COLLECTION: &str = "merges";
pub const STOCK: &str = "stock";
pub const SPEC: &str = "spec";
pub const OWNER: &str = "owner";
pub const NOTE: &str = "note";

pub fn schema() -> Json {
    let field = |resolver| json!({"type": "contested", "resolver": resolver, "fallback": ["first_writer"]});
    let mut fields =
        json!({STOCK: field("three_way"), SPEC: field("three_way"), OWNER: field("discard"), NOTE: field("text")});
    fields[STOCK]["merge"] = json!({"default": "sum_of_changes"});
    // With a time to live, a write of the same value is a new version too.
    fields[SPEC]["ttl_ms"] = json!(3_600_000);
    json!({ "fields": fields })
}

/// The values come from small ranges. So writers often roll a change back, or write the same value.
pub fn write(rng: &mut Rng) -> Write {
    let (field, value) = match rng.below(4) {
        0 => (STOCK, json!(90 + rng.below(11))),
        1 => (SPEC, json!({"image": rng.below(2), "replicas": rng.below(3)})),
        2 => (OWNER, json!(rng.below(1_000))),
        _ => (
            NOTE,
            json!(format!("a {} fox and its {} dog", ["red", "old"][rng.index(2)], ["big", "shy"][rng.index(2)])),
        ),
    };
    let field = field.to_owned();
    match rng.below(50) {
        0 => Write::Delete,
        1..=3 => Write::Edits(vec![Edit::Unset { field }]),
        _ => Write::Upsert(vec![Edit::Set { field, value }]),
    }
}
