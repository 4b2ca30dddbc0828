//! A splice counts in the unit that its writer names.

use folkmoot::document::Edit;
use folkmoot_client::{Address, Client, WriteOptions};
use serde_json::{Value, json};

use crate::harness::Cluster;

/// Before the `b`, it has 3 code points, 4 units of UTF-16, and 7 bytes.
const TEXT: &str = "aü😀b";

async fn start() -> Cluster {
    let cluster = Cluster::start(1).await;
    let schema = json!({ "fields": { "body": { "type": "text", "default": TEXT } } });
    cluster[0].http.ask("PUT", "/v1/schemas/notes", &[], schema).await.ok();
    cluster
}

fn splice(unit: &str, at: usize, delete: usize, insert: &str) -> Value {
    json!({ "field": "body", "splice": { "at": at, "delete": delete, "insert": insert, "unit": unit } })
}

#[tokio::test]
async fn each_unit_finds_the_same_place_in_the_text_that_the_earlier_operations_leave() {
    let cluster = start().await;
    let http = &cluster[0].http;
    for (unit, before_b, emoji) in [("code-points", 3, 1), ("utf-16", 4, 2), ("utf-8", 7, 4)] {
        let name = format!("notes/{unit}");
        http.ops(&name, json!([splice(unit, before_b, 1, "c")])).await.ok();
        assert_eq!(http.fields(&name).await["body"], "aü😀c", "{unit}");
        let ops =
            json!([splice(unit, 0, 0, "🎉"), splice(unit, before_b, emoji, "-"), splice(unit, before_b + 2, 0, "!")]);
        http.ops(&name, ops).await.ok();
        assert_eq!(http.fields(&name).await["body"], "🎉aü-c!", "{unit}");
        http.ops(&name, json!([{ "field": "body", "set": "😀😀" }, splice(unit, emoji, 0, " ")])).await.ok();
        assert_eq!(http.fields(&name).await["body"], "😀 😀", "{unit}");
    }
    http.ops("notes/plain", json!([{ "field": "body", "splice": { "at": 3, "insert": "-" } }])).await.ok();
    assert_eq!(http.fields("notes/plain").await["body"], "aü😀-b", "without a unit, code points count");
}

#[tokio::test]
async fn a_position_inside_a_character_or_outside_the_text_is_refused() {
    let cluster = start().await;
    let http = &cluster[0].http;
    // The edit of a large text is computed without the replica's lock, and its error takes another way.
    for padding in [0, 10_000] {
        let body = TEXT.to_owned() + &"x".repeat(padding);
        http.put("notes/a", json!({ "body": body })).await.ok();
        for (op, said) in [
            (splice("utf-16", 3, 0, "x"), "position 3 is inside the character '😀'".to_owned()),
            (splice("utf-16", 2, 1, ""), "position 3 is inside the character '😀'".to_owned()),
            (splice("utf-8", 2, 0, "x"), "position 2 is inside the character 'ü'".to_owned()),
            (splice("utf-16", padding + 6, 0, "x"), format!("the text has {} UTF-16 units", padding + 5)),
            (splice("utf-8", 1, usize::MAX, ""), format!("the text has {} bytes", padding + 8)),
        ] {
            let refusal = http.ops("notes/a", json!([op])).await.refused(422, "does-not-fit");
            assert!(refusal.contains(&said), "{refusal}");
        }
        assert_eq!(http.fields("notes/a").await["body"], body);
    }
}

#[tokio::test]
async fn rust_replaces_a_range_of_bytes() {
    let cluster = start().await;
    cluster[0].http.put("notes/a", json!({})).await.ok();
    let client = Client::new(&format!("127.0.0.1:{}", cluster[0].ready.api_port())).unwrap();
    let edits =
        vec![Edit::replace_range("body", TEXT.find('b').unwrap()..TEXT.len(), "c"), Edit::splice("body", 3, 0, "-")];
    client.documents().edit(&Address::new("notes", "a").unwrap(), edits, &WriteOptions::default()).await.unwrap();
    assert_eq!(cluster[0].http.fields("notes/a").await["body"], "aü😀-c");
}
