//! The last step of the demo: a restore undoes a wrong bulk update of one collection, and other writes stay.

use folkmoot_client::Client;
use folkmoot_contract::{NOW, RestoreRequest};
use folkmoot_core::document::{Edit, Write};
use folkmoot_terminal::exit::Error;
use futures::future::try_join_all;
use serde_json::{Value, json};

use crate::demo::acts::STEP_TIMEOUT;
use crate::demo::report::Check;
use crate::demo::script::{ASH, ELM, OAK};
use crate::documents;
use crate::documents::{address, put};
use crate::driver::Driver;
use crate::processes::until;

pub async fn undo_bulk_update(cluster: &Driver) -> Result<Vec<Check>, Error> {
    let clients = cluster.clients();
    let before = documents::read(&clients[OAK], "vms").await?;
    let history = clients[ELM].history();
    let at = history.diff("vms/", NOW, NOW, None).await?.to.at.to_string();
    let edit = Write::Edits(vec![Edit::Set { field: "note".to_owned(), value: json!("retired") }]);
    let wrong: Vec<_> = before.keys().map(|id| (address(&format!("vms/{id}")), edit.clone())).collect();
    // The node elm was cut off a moment ago, and may still be fetching the history of that time.
    let complete = async || Ok(history.diff("vms/", &at, NOW, None).await?.from.complete.then_some(()));
    until("elm has the whole history", STEP_TIMEOUT, complete).await?;
    documents::send(&clients[ELM], &wrong, "local").await?;
    documents::send(&clients[ASH], &[put("tasks/later", json!({ "payload": 1 }))], "local").await?;
    cluster.wait_equal(STEP_TIMEOUT).await?;

    let count = wrong.len();
    let listed = history.diff("vms/", &at, NOW, None).await?.items.len();
    let claim = format!("a script overwrites the note of all {count} VMs: `history diff vms/` lists each of them");
    let mut checks = vec![Check::new(claim, listed == count)];
    history.restore(&RestoreRequest { documents: "vms/".to_owned(), at, ..RestoreRequest::default() }).await?;
    cluster.wait_equal(STEP_TIMEOUT).await?;
    let claim = format!("after `restore vms/ --at TIME`, all three nodes show the {count} VMs as they were");
    checks.push(Check::on_each(claim, &list_all(&clients, "vms").await?, |vms| *vms == json!(before)));
    let claim = "a task that ash created after the mistake is still there".to_owned();
    checks.push(Check::on_each(claim, &list_all(&clients, "tasks").await?, |tasks| tasks["later"]["payload"] == 1));
    Ok(checks)
}

/// Reads a collection from each node.
async fn list_all(clients: &[Client], collection: &str) -> Result<Vec<Value>, Error> {
    let lists = try_join_all(clients.iter().map(|client| documents::read(client, collection))).await?;
    Ok(lists.into_iter().map(Value::from_iter).collect())
}
