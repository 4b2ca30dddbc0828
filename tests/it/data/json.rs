//! Each way in keeps an integer or refuses it, and skips a byte order mark.

use serde_json::json;

use crate::harness::{Cluster, LIMIT, run_with_input};

const TWO_TO_64: &str = "18446744073709551616";
const BOM: &str = "\u{feff}";
const JSON: &str = "application/json";
const LINE: &str = r#"{"collection":"c","id":"a","fields":{"v":N}}"#;
const SCHEMA: &str = r#"{"fields":{"v":{"type":"contested","resolver":"priority","order":[N]}}}"#;
const SCHEMA_TOML: &str = "[fields.v]\ntype = 'contested'\nresolver = 'priority'\norder = [N]";
const POLICY: &str = r#"{"rules":[{"name":"a","resolver":"priority","order":[N]}]}"#;

#[tokio::test]
async fn a_body_may_have_a_byte_order_mark_but_no_integer_above_64_bits() {
    let cluster = Cluster::start_on(&["memory"]).await;
    let http = &cluster[0].http;
    for (method, path, media, body) in [
        ("PUT", "/v1/docs/c/a", JSON, r#"{"v":{"deep":[-N]}}"#),
        ("PATCH", "/v1/docs/c/a", "application/merge-patch+json", r#"{"v":N}"#),
        ("POST", "/v1/batch", JSON, r#"{"writes":[{"op":"put","collection":"c","id":"a","fields":{"v":N}}]}"#),
        ("POST", "/v1/import", "application/x-ndjson", LINE),
        ("PUT", "/v1/schemas/d", JSON, SCHEMA),
        ("PUT", "/v1/schemas/d", "application/toml", SCHEMA_TOML),
        ("PUT", "/v1/policies/p", JSON, POLICY),
        ("POST", "/mcp", JSON, r#"{"jsonrpc":"2.0","id":1,"method":"tools/list","params":{"_meta":{"v":N}}}"#),
    ] {
        let headers = [("content-type", media), ("accept", "application/json, text/event-stream")];
        let send = async |body: String| http.send(method, path, &headers, body).await.unwrap();
        send(body.replace('N', TWO_TO_64)).await.refused(400, "bad-json");
        send(BOM.to_owned() + &body.replace('N', "7")).await.ok();
    }
    http.get(&format!("/v1/docs/c?where=v%3D%3D{TWO_TO_64}")).await.refused(400, "bad-query");
}

#[tokio::test]
async fn the_input_of_a_command_may_have_a_byte_order_mark_but_no_integer_above_64_bits() {
    let cluster = Cluster::start_on(&["memory"]).await;
    let file = cluster.dir().join("input");
    for (command, input) in [
        ("put c/a -", r#"{"v":[N]}"#),
        ("import -", LINE),
        ("schema put d -", SCHEMA),
        ("schema put d -", SCHEMA_TOML),
        (&format!("conflicts policy put p {}", file.display()), POLICY),
    ] {
        let args = Vec::from_iter(command.split(' '));
        let api = [("FOLKMOOT_API", cluster[0].http.base.as_str())];
        let run = async |input: String| {
            std::fs::write(&file, &input).unwrap();
            run_with_input(&args, &api, &input, LIMIT).await
        };
        run(BOM.to_owned() + &input.replace('N', "7")).await.ok();
        assert_ne!(run(input.replace('N', TWO_TO_64)).await.code, Some(0), "{command}");
    }
    assert!(cluster[0].cli(&["set", "add", "c/b", "v", TWO_TO_64]).await.failed(2).contains("up to 64 bits"));
}

#[tokio::test]
async fn each_field_type_keeps_a_large_integer_or_refuses_it() {
    let mut cluster = Cluster::start(1).await;
    cluster.voters(1).await;
    let http = &cluster[0].http;
    let mut kept = Vec::new();
    for kind in "contested lww fww mv max min json map gset orset gcounter pncounter quorum".split(' ') {
        http.ask("PUT", &format!("/v1/schemas/{kind}"), &[], json!({ "fields": { "v": { "type": kind } } })).await.ok();
        for number in [json!((1_u64 << 53) + 1), json!((1_u64 << 63) + 1), json!(u64::MAX), json!(i64::MIN + 1)] {
            let value = match kind {
                "gset" | "orset" => json!([number]),
                "json" | "map" => json!({ "a": number, "b": [number] }),
                _ => number.clone(),
            };
            let name = format!("{kind}/n{number}");
            let durability = if kind == "quorum" { kind } else { "local" };
            http.put(&name, json!({})).await.ok();
            let path = format!("/v1/docs/{name}?durability={durability}");
            let media = "application/merge-patch+json";
            let reply = http.ask("PATCH", &path, &[("content-type", media)], json!({ "v": value })).await;
            if kind == "gcounter" && !number.is_u64() || kind == "pncounter" && !number.is_i64() {
                reply.refused(422, "does-not-fit");
            } else {
                reply.ok();
                kept.push((name, value));
            }
        }
    }
    cluster[0].stop().await;
    cluster.restart(0).await;
    for (name, value) in kept {
        assert_eq!(cluster[0].http.fields(&name).await["v"], value, "{name}");
    }
}
