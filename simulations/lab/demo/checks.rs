//! The expected state of every node after the split has healed.

use folkmoot_client::Client;
use folkmoot_terminal::exit::Error;
use futures::future::try_join_all;
use serde_json::{Value, json};

use crate::demo::report::Check;
use crate::demo::script;
use crate::documents;

/// Reads the demo's documents from every node, and compares them with the expected values.
pub async fn all(clients: &[Client]) -> Result<Vec<Check>, Error> {
    Ok(evaluate(&try_join_all(clients.iter().map(holding)).await?))
}

/// Asks one node for the values that the script wrote.
async fn holding(client: &Client) -> Result<Value, Error> {
    let vms = documents::read(client, "vms").await?;
    let tasks = documents::read(client, "tasks").await?;
    let read = async |document: &str| client.read::<Value>(&format!("/v1/docs/{document}")).await;
    let contested = |document: &Value, field: &str| {
        let siblings = document["siblings"][field].as_array().into_iter().flatten();
        let siblings = sorted(siblings.map(|sibling| &sibling["value"]));
        json!({ "value": document["fields"][field], "siblings": siblings })
    };
    let vm = read("vms/vm-07").await?;
    Ok(json!({
        "power_state": contested(&vm, "power_state"),
        "note": contested(&read("vms/vm-12").await?, "note"),
        "labels": sorted(vm["fields"]["labels"].as_array().into_iter().flatten()),
        "requests": read("fleet/totals").await?["fields"]["requests"],
        "deleted": !vms.contains_key("vm-21"),
        "documents": [vms.len(), tasks.len()],
    }))
}

fn sorted<'a>(words: impl Iterator<Item = &'a Value>) -> Vec<&'a str> {
    let mut words: Vec<&str> = words.filter_map(Value::as_str).collect();
    words.sort_unstable();
    words
}

/// Lists each check as `(key, expected value, text for the report)`.
fn expected() -> [(&'static str, Value, String); 6] {
    let vms = script::VMS - 1;
    let requests = script::REQUESTS;
    // One more is the task that elm finishes.
    let tasks = script::TASKS_TOGETHER + script::TASKS_WEST + script::TASKS_EAST + 1;
    [
        (
            "power_state",
            json!({ "value": "paused", "siblings": ["paused", "stopped"] }),
            r#"vms/vm-07 power_state shows "paused"; "stopped" stays visible as a sibling"#.to_owned(),
        ),
        (
            "note",
            json!({ "value": "keep it", "siblings": ["drain it", "keep it"] }),
            r#"vms/vm-12 note shows "keep it"; "drain it" stays visible as a sibling"#.to_owned(),
        ),
        (
            "labels",
            json!(["eu", "gpu", "spot"]),
            "vms/vm-07 labels is {eu, gpu, spot}: `gpu` and `spot` were added and `old` was removed; `eu` stays, \
             because one side added it again"
                .to_owned(),
        ),
        (
            "requests",
            json!(requests),
            format!("fleet/totals requests is {requests}: each increment of both sides counts once"),
        ),
        ("deleted", json!(true), "vms/vm-21, deleted on one side and changed on the other, stays deleted".to_owned()),
        ("documents", json!([vms, tasks]), format!("{vms} VMs and {tasks} tasks: no write of either side is missing")),
    ]
}

fn evaluate(holdings: &[Value]) -> Vec<Check> {
    let check = |(part, expected, claim): (&str, Value, String)| {
        let shown: Vec<Value> = holdings.iter().map(|holding| holding[part].clone()).collect();
        Check::on_each(claim, &shown, |shown| *shown == expected)
    };
    expected().into_iter().map(check).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_check_fails_and_names_the_node_that_differs() {
        let good: Value = expected().into_iter().map(|(part, value, _)| (part.to_owned(), value)).collect();
        assert_eq!(good["documents"], json!([29, 121]));
        assert!(evaluate(&[good.clone(), good.clone()]).iter().all(|check| check.held));
        for (index, (part, ..)) in expected().into_iter().enumerate() {
            let mut wrong = good.clone();
            wrong[part] = json!("other");
            let checks = evaluate(&[good.clone(), wrong]);
            let broken: Vec<usize> = (0..checks.len()).filter(|at| !checks[*at].held).collect();
            assert_eq!((broken, &checks[index].found), (vec![index], &vec!["ash: \"other\"".to_owned()]));
        }
    }
}
