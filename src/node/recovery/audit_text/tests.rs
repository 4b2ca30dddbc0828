use folkmoot_core::history::audit::{Kind, Record};
use serde_json::{Value as Json, json};

fn sentence(kind: Kind, detail: Json) -> String {
    let record = Record {
        index: 0,
        at_ms: 0,
        kind,
        actor: "ada".to_owned(),
        conflict: Some("4f0c".repeat(8)),
        document: Some("apps/web".to_owned()),
        field: Some("image".to_owned()),
        detail,
        previous: [0; 32],
        hash: [0; 32],
    };
    super::describe(&record, &|actor| actor.replace("id-", ""), &[])
}

#[test]
fn no_kind_of_record_shows_its_detail_or_a_whole_id() {
    for kind in Kind::ALL {
        let text = sentence(kind, json!({ "first": 1, "last": 2, "unknown": { "key": ["value"] } }));
        assert!(!text.contains(['{', '[', '"']) && !text.contains("null") && !text.contains("4f0c4f0c4"), "{text}");
    }
}

#[test]
fn a_conflict_is_told_with_its_writers_and_values() {
    let writes = json!([{ "node": "id-ash", "value": 1 }, { "node": "id-oak", "value": "b" }]);
    assert_eq!(
        sentence(Kind::Detected, json!({ "writes": writes, "status": "open" })),
        r#"ash wrote 1 and oak wrote "b" to image in apps/web concurrently; the conflict 4f0c4f0c waits for a decision"#
    );
    // Earlier versions recorded no values.
    let old = json!({ "nodes": ["id-oak", "id-ash"], "status": "settled" });
    assert_eq!(sentence(Kind::Detected, old), "ash and oak wrote image in apps/web concurrently");
    let group = json!({ "grouped": 900, "by": [{ "collection": "apps", "field": "image" }], "others": 0 });
    assert!(sentence(Kind::Detected, group).starts_with("900 more conflicts appeared in image of apps"));
}

#[test]
fn a_long_value_is_described_and_never_cut_off() {
    for (value, words) in [
        (json!({ "bytes": 5_000, "start": "{\"a\":" }), "a value of 5000 bytes"),
        (json!(vec![1; 200]), "a list of 200 elements"),
        (json!({ "a": "x".repeat(200) }), "an object with 1 key"),
        (json!("é".repeat(200)), "a text of 200 characters"),
    ] {
        let text = sentence(Kind::Resolved, json!({ "strategy": "manual", "value": value }));
        assert_eq!(text, format!("ada resolved the conflict of image in apps/web with {words}"));
    }
}
