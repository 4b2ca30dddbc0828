//! Runs the function of an update, and writes only the leaves that it has changed.

use std::time::Duration;

use folkmoot_contract::{Document, ProblemKind, Receipt};
use folkmoot_handles::backend::Indivisible;
use reqwest::Method;
use serde_json::{Map, Value, json};

use super::address::{Address, path};
use super::nodes::{Nodes, Request};
use super::session::parse;
use super::writes::UpdatePlace;
use super::{Body, SessionError, WriteOptions};

/// An update fails if other writers get in its way this many times.
const ATTEMPTS_MAX: u32 = 100;
const MEDIA: &str = "application/vnd.folkmoot.update+json";

pub(super) async fn run(
    nodes: &Nodes,
    place: UpdatePlace,
    address: &Address,
    mut change: impl FnMut(&mut Map<String, Value>),
    options: WriteOptions,
) -> Result<Map<String, Value>, SessionError> {
    let mut fields = Map::new();
    let plan = |before: &Map<String, Value>| {
        fields = before.clone();
        change(&mut fields);
        Ok::<_, SessionError>((steps_between(before, &fields, ""), Indivisible::new()))
    };
    apply(nodes, place, address, plan, options).await?;
    Ok(fields)
}

/// Reads the document, and writes the steps that `plan` returns for its fields. Returns `None` if there are none.
pub(super) async fn apply<E: From<SessionError>>(
    nodes: &Nodes,
    place: UpdatePlace,
    address: &Address,
    mut plan: impl FnMut(&Map<String, Value>) -> Result<(Vec<Value>, Indivisible), E>,
    mut options: WriteOptions,
) -> Result<Option<Receipt>, E> {
    place.wait_for_earlier().await;
    let mut attempt = 1;
    loop {
        let answer = nodes.read_through_outage(place.marked(Request::get(path(address)))).await?;
        let before: Document = parse(&answer)?;
        let (steps, indivisible) = plan(&before.fields)?;
        if steps.is_empty() {
            return Ok(None);
        }
        options.request.if_match = answer.etag.or(before.etag);
        match write(&place, address, steps, indivisible, &options).await {
            Err(error) if error.kind() == Some(ProblemKind::PreconditionFailed) && attempt < ATTEMPTS_MAX => {}
            written => return Ok(Some(written?)),
        }
        let pause_ms = rand::random_range(0..=1_u64 << attempt.min(8));
        tokio::time::sleep(Duration::from_millis(pause_ms)).await;
        attempt += 1;
    }
}

async fn write(
    place: &UpdatePlace,
    address: &Address,
    steps: Vec<Value>,
    indivisible: Indivisible,
    options: &WriteOptions,
) -> Result<Receipt, SessionError> {
    let body = if indivisible.is_empty() {
        Body { media: MEDIA, ..Body::json_patch(Value::Array(steps)) }
    } else {
        Body::typed(&json!({ "steps": steps, "indivisible": indivisible }))
    };
    let path = options.path(address);
    place.write(Request { method: Method::PATCH, path, body: Some(body), options: options.request.clone() }).await
}

/// The difference as the steps of a JSON Patch below `pointer`. Only objects are compared key by key.
fn steps_between(before: &Map<String, Value>, after: &Map<String, Value>, pointer: &str) -> Vec<Value> {
    let pointer_to = |key: &str| format!("{pointer}/{}", key.replace('~', "~0").replace('/', "~1"));
    let removed = before.keys().filter(|key| !after.contains_key(key.as_str()));
    let mut steps: Vec<Value> = removed.map(|key| json!({ "op": "remove", "path": pointer_to(key) })).collect();
    for (key, value) in after {
        match (before.get(key), value) {
            (Some(Value::Object(old)), Value::Object(new)) => steps.extend(steps_between(old, new, &pointer_to(key))),
            (Some(old), new) if old == new => {}
            _ => steps.push(json!({ "op": "add", "path": pointer_to(key), "value": value })),
        }
    }
    steps
}

#[cfg(test)]
mod tests {
    use axum::Router;
    use axum::http::{HeaderMap, StatusCode};
    use axum::routing::get;
    use tokio::sync::mpsc;

    use super::*;
    use crate::SessionOptions;
    use crate::http::tests::serve;

    #[tokio::test]
    async fn an_update_sends_only_the_changed_leaves() {
        let (sender, mut received) = mpsc::channel(2);
        let fields = json!({ "price": 20.0, "a/b": { "kept": [1], "~": 1 }, "gone": null });
        let document = json!({ "collection": "notes", "id": "a", "fields": fields, "siblings": {} }).to_string();
        let read = move || async move { ([("etag", "\"1\"")], document) };
        let refuse = move |headers: HeaderMap, body: String| async move {
            sender.send((headers, body)).await.unwrap();
            let status = StatusCode::UNPROCESSABLE_ENTITY;
            (status, json!({ "type": "urn:folkmoot:problem:no", "title": "No", "status": status.as_u16() }).to_string())
        };
        let routes = Router::new().route("/v1/docs/notes/a", get(read).patch(refuse));
        let client = serve(routes.route("/v1/ticket", get(async || r#"{"ticket":"t"}"#))).await;
        let change = |fields: &mut Map<String, Value>| {
            fields.remove("gone");
            fields["a/b"]["~"] = json!(2);
        };
        let session = client.session(SessionOptions::default());
        let address = Address::new("notes", "a").unwrap();
        let error = session.update(&address, change, &WriteOptions::default()).await.unwrap_err();
        assert!(matches!(&error, SessionError::Refused(problem) if problem.status == 422), "{error}");

        let steps = json!([{ "op": "remove", "path": "/gone" }, { "op": "add", "path": "/a~1b/~0", "value": 2 }]);
        let (headers, body) = received.try_recv().unwrap();
        assert_eq!(headers["content-type"], MEDIA);
        assert_eq!(headers["if-match"], "\"1\"");
        assert_eq!(serde_json::from_str::<Value>(&body).unwrap(), steps);
    }
}
