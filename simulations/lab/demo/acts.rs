//! Two steps after the partition. In the first, a policy resolves a conflict, and an undo restores the overruled
//! value. In the second, another host takes over a VM.

use std::time::{Duration, Instant};

use folkmoot_client::Client;
use folkmoot_client::view::short_digest;
use folkmoot_contract::{VmRunRequest, VmStopRequest, WAIT_MS_MAX};
use folkmoot_terminal::exit::Error;
use futures::future::try_join_all;
use reqwest::Method;
use serde_json::{Map, Value, json};

use crate::demo::report::Check;
use crate::demo::script::{ASH, CONTESTED, ELM, OAK};
use crate::driver::{Driver, Fault};
use crate::processes::until;

/// The time limit of each wait. Most take under a second, but the demo must not fail on an overloaded host.
pub const STEP_TIMEOUT: Duration = Duration::from_secs(120);

/// The answers of all nodes to one request.
pub async fn read_all(clients: &[Client], path: &str) -> Result<Vec<Value>, Error> {
    Ok(try_join_all(clients.iter().map(|client| client.read(path))).await?)
}

const FIELD: &str = "power_state";
const RULE: &str = "stopped wins";

/// Resolves a conflict with a policy, finds the decision in the ledger, and restores the overruled value. Each step
/// uses a different node, to show that any node can handle conflicts.
pub async fn settle_conflict(cluster: &Driver) -> Result<Vec<Check>, Error> {
    let clients = cluster.clients();
    let mut checks = Vec::new();
    let listed = list(&clients).await?;
    let [conflict, ..] = &listed[..] else { return Ok(checks) };
    let id = conflict["id"].as_str().unwrap_or_default();
    checks.push(one_conflict(&listed, id));

    let policy = json!({ "rules": [{
        "name": RULE, "collections": ["vms"], "fields": [FIELD], "resolver": "priority", "order": ["stopped", "paused"],
    }] });
    clients[ASH].call::<Value>(Method::PUT, "/v1/policies/demo", &policy).await?;
    cluster.wait_equal(STEP_TIMEOUT).await?;
    checks.push(decided(&list(&clients).await?, id));

    let (check, dot) = remembered(&clients[OAK]).await?;
    checks.push(check);
    clients[ELM].post(&format!("/v1/conflicts/{id}/undo"), json!({ "dot": dot, "by": "demo" })).await?;
    cluster.wait_equal(STEP_TIMEOUT).await?;
    let claim =
        format!("after an undo on elm, all three nodes show \"paused\", and {CONTESTED} has no siblings any more");
    let holds = |document: &Value| {
        document["fields"][FIELD] == "paused" && document["siblings"].as_object().is_some_and(Map::is_empty)
    };
    checks.push(Check::on_each(claim, &read_all(&clients, &format!("/v1/docs/{CONTESTED}")).await?, holds));
    Ok(checks)
}

/// Reads the conflict from each node. The value is `null` for a node that does not list the conflict.
async fn list(clients: &[Client]) -> Result<Vec<Value>, Error> {
    let is_it = |item: &&Value| item["document"] == CONTESTED && item["field"] == FIELD;
    let found = |page: Value| page["items"].as_array().into_iter().flatten().find(is_it).cloned().unwrap_or_default();
    Ok(read_all(clients, "/v1/conflicts?collection=vms&limit=1000").await?.into_iter().map(found).collect())
}

fn one_conflict(listed: &[Value], id: &str) -> Check {
    let claim = format!(
        "all three nodes list the conflict {} about {CONTESTED} {FIELD}: \"paused\" won over \"stopped\", by priority",
        short_digest(id)
    );
    let holds =
        |conflict: &Value| conflict["id"] == id && conflict["resolver"] == "priority" && conflict["value"] == "paused";
    Check::on_each(claim, listed, holds)
}

fn decided(listed: &[Value], id: &str) -> Check {
    let policy = listed.first().and_then(|conflict| conflict["policy"].as_str()).unwrap_or("no policy");
    let claim = format!("a new policy on ash changes the result to \"stopped\" on all three nodes: {policy}");
    let holds = |conflict: &Value| {
        let by = conflict["policy"].as_str().unwrap_or_default();
        conflict["id"] == id && conflict["value"] == "stopped" && by.starts_with("demo@") && by.ends_with(RULE)
    };
    Check::on_each(claim, listed, holds)
}

/// Checks that oak's ledger contains both values. Also returns the dot of the value "paused".
async fn remembered(oak: &Client) -> Result<(Check, Value), Error> {
    let ledger: Value = oak.read(&format!("/v1/ledger?document={CONTESTED}&limit=1000")).await?;
    let items = || ledger["items"].as_array().into_iter().flatten().filter(|item| item["field"] == FIELD);
    let of = |value: &str| items().find(|item| item["value"] == value).cloned().unwrap_or_default();
    let paused = of("paused");
    let stopped = of("stopped");
    let claim = String::from(
        "oak's ledger still has both values, and shows that \"paused\" won by priority after the partition",
    );
    let holds = |ledger: &Value| {
        let paused = &ledger[0];
        let stopped = &ledger[1];
        stopped["overruled"] == true && stopped["rule"] == "priority" && stopped["winner"] == paused["dot"]
    };
    let dot = paused["dot"].clone();
    Ok((Check::on_each(claim, &[json!([paused, stopped])], holds), dot))
}

/// Nodes notice a silent cut within two seconds. The lease is longer, so elm still holds it when a renewal is refused.
const LEASE: Duration = Duration::from_secs(4);
/// The longest wait that a node allows.
const TAKEN_TIMEOUT: Duration = Duration::from_millis(WAIT_MS_MAX);
const VM: &str = "web";

/// The node elm runs a VM and is cut off. Before its lease ends, elm learns that it cannot renew. After the end of the
/// lease, oak takes over the VM. When the network heals, all nodes see the VM on two hosts until elm stops it.
pub async fn move_vm(cluster: &Driver) -> Result<Vec<Check>, Error> {
    let clients = cluster.clients();
    let oak = &clients[OAK];
    let elm = &clients[ELM];
    oak.post("/v1/vms/web", json!({ "cpus": 2, "memory_mb": 1024 })).await?;
    cluster.wait_equal(STEP_TIMEOUT).await?;
    let token = run(elm, "elm", Duration::ZERO).await?;
    cluster.wait_equal(STEP_TIMEOUT).await?;
    // On a busy host, the steps above use up much of the lease.
    let asked = Instant::now();
    until("elm renews its lease", STEP_TIMEOUT, async || match elm.vms().renew(VM, token).await {
        Err(error) if error.may_retry() => Ok(None),
        renewed => Ok(Some(renewed?)),
    })
    .await?;
    cluster.apply(&Fault::partition(&[vec![OAK, ASH], vec![ELM]])).await?;

    let warned = refused(elm, token).await?;
    // The refusal is the check. How early it comes depends on the load of the host.
    let claim = match (asked + LEASE).checked_duration_since(warned).map(|early| early.as_secs_f64()) {
        Some(early) => format!("it learns {early:.1} s before the end of its lease that it cannot renew"),
        None => "it cannot renew its lease".to_owned(),
    };
    let mut checks = vec![Check::new(format!("elm runs VM web and is cut off: {claim}"), true)];
    let taken = run(oak, "oak", TAKEN_TIMEOUT).await?;
    let after = asked.elapsed().saturating_sub(LEASE).as_secs_f64();
    let claim = format!("oak takes over the VM {after:.1} s after the end of that lease, with a higher token");
    checks.push(Check::new(claim, asked.elapsed() >= LEASE && taken > token));

    cluster.apply(&Fault::Heal).await?;
    cluster.wait_equal(STEP_TIMEOUT).await?;
    let of_vms = "/v1/conflicts?severity=warning&collection=vms";
    let lists = |count: usize| move |page: &Value| page["items"].as_array().is_some_and(|items| items.len() == count);
    let claim =
        "elm has not reported a stop, so all three nodes list a conflict: the VM may run on two hosts".to_owned();
    checks.push(Check::on_each(claim, &read_all(&clients, of_vms).await?, lists(1)));
    let stop = VmStopRequest { worker: "elm".to_owned(), token, supervisor: false, crash: None };
    until("elm reports the stop", STEP_TIMEOUT, async || match elm.vms().stop(VM, &stop).await {
        Err(error) if error.may_retry() => Ok(None),
        stopped => Ok(Some(stopped?)),
    })
    .await?;
    cluster.wait_equal(STEP_TIMEOUT).await?;
    let claim = "after elm reports the stop, the conflict is over on all three nodes".to_owned();
    checks.push(Check::on_each(claim, &read_all(&clients, of_vms).await?, lists(0)));
    Ok(checks)
}

/// Lets a worker run the VM, and returns the fencing token.
async fn run(client: &Client, worker: &str, wait: Duration) -> Result<u64, Error> {
    let lease_ms = LEASE.as_millis() as u64;
    let wait_ms = wait.as_millis() as u64;
    let request = VmRunRequest { worker: worker.to_owned(), lease_ms, wait_ms, supervisor: false, machine: None };
    until("the voters hand out the VM", STEP_TIMEOUT, async || match client.vms().run(VM, &request).await {
        Err(error) if error.may_retry() => Ok(None),
        granted => Ok(Some(granted?.token)),
    })
    .await
}

/// Keeps renewing the lease until the node refuses because it has no quorum. Returns the time of the refusal.
async fn refused(client: &Client, token: u64) -> Result<Instant, Error> {
    until("elm's renewal is refused", STEP_TIMEOUT, async || match client.vms().renew(VM, token).await {
        Err(error) if error.status() == Some(503) => Ok(Some(Instant::now())),
        Ok(_) | Err(folkmoot_client::Error::Refused(_)) => Ok(None),
        Err(error) => Err(error.into()),
    })
    .await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_that_lists_another_conflict_or_another_value_is_named() {
        let good = json!({ "id": "c", "value": "paused", "resolver": "priority" });
        let mut other = good.clone();
        other["id"] = "d".into();
        assert!(one_conflict(&[good.clone(), good.clone()], "c").held);
        let check = one_conflict(&[good.clone(), other, Value::Null], "c");
        assert!(!check.held && check.found.len() == 2 && check.found[0].starts_with("ash: "), "{check:?}");
        let mut settled = good;
        settled["value"] = "stopped".into();
        assert!(!decided(&[settled.clone()], "c").held, "no policy");
        settled["policy"] = format!("demo@1/{RULE}").into();
        assert!(decided(&[settled], "c").held);
    }
}
