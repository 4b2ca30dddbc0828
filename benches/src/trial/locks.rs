//! One lock moves from host to host. Each holder reads a document under it, and then writes its fencing token there.
//!
//! A read must show at least the token of the last acknowledged write of an earlier holder. The field has the type
//! `max`, so a write with an unknown outcome hides nothing if it turns up later. No request has a session token, so
//! only the lock orders them.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use folkmoot_client::{Client, Method, RequestOptions};
use folkmoot_contract::{Document, LockGrant, LockRequest, ProblemKind};
use folkmoot_lab::documents;
use folkmoot_terminal::exit::Error;
use serde_json::{Value, json};
use tokio::time::sleep;

use super::fault::{Fault, name};
use super::fleet::Fleet;
use super::journal::{Journal, Oracle, retry};

const LOCK: &str = "ledger";
const COLLECTION: &str = "locked";
/// Long enough for a read that waits 2 s at a node that lags.
const LEASE_MS: u64 = 10_000;
const WAIT_MS: u64 = 2_000;
const HOLDERS_PER_ROUND: u32 = 50;
const PAUSE_MIN: Duration = Duration::from_millis(200);

pub async fn declare(client: &Client) -> Result<(), Error> {
    let schema = json!({ "fields": { "token": { "type": "max" } } });
    client.call::<Value>(Method::PUT, &format!("/v1/schemas/{COLLECTION}"), &schema).await?;
    Ok(())
}

#[derive(Debug, Default)]
pub struct Locks {
    /// The host of each acknowledged write, by its token.
    acknowledged: RefCell<BTreeMap<u64, usize>>,
    turns: Cell<usize>,
}

impl Locks {
    /// Takes the lock at all hosts in turn, until the load is over. The holders also read at both sides in turn, so
    /// they meet nodes that lack the last write.
    pub async fn load(&self, fleet: &Fleet, fault: &Fault, round: Duration, is_over: &Cell<bool>, journal: &Journal) {
        while !is_over.get() {
            sleep((round / HOLDERS_PER_ROUND).max(PAUSE_MIN)).await;
            let turn = self.turns.replace(self.turns.get() + 1);
            let host = turn % fleet.roles.hosts;
            let reader = fault.in_turn(turn % 2, turn / 2).next().unwrap_or(host);
            // In a fault, any step may fail.
            if fleet.runs(host) && self.hold(fleet, host, reader, journal).await.is_err() {
                journal.count("locks: holders that a fault has stopped", 1);
            }
        }
    }

    /// Holds the lock once, while no fault is in the way.
    pub async fn hold_surely(&self, fleet: &Fleet, host: usize, reader: usize, journal: &Journal) {
        let held = retry(journal.settle, async || self.hold(fleet, host, reader, journal).await).await;
        journal.step(held.map_err(|error| Error::Failed(format!("{} cannot use the lock: {error}", name(host)))));
    }

    /// Takes the lock at `host`, reads there and at `reader`, writes at `host`, and releases the lock.
    async fn hold(&self, fleet: &Fleet, host: usize, reader: usize, journal: &Journal) -> Result<(), Error> {
        let client = &fleet.clients[host];
        let request = LockRequest { holder: name(host), lease_ms: LEASE_MS, wait_ms: WAIT_MS, request: None };
        let grant: LockGrant = client.call(Method::POST, &format!("/v1/locks/{LOCK}"), &request).await?;
        let worked = async {
            self.read(fleet, host, &grant, journal).await?;
            self.read(fleet, reader, &grant, journal).await?;
            let write = documents::put(&format!("{COLLECTION}/{LOCK}"), json!({ "token": grant.token }));
            documents::send_with(client, &[write], "local", &under(&grant)).await
        }
        .await;
        if worked.is_ok() {
            self.acknowledged.borrow_mut().insert(grant.token, host);
            journal.count("locks: acknowledged writes", 1);
        }
        // The warning is about writes with an unknown outcome, which no holder needs.
        let released = client.locks().release_and_dismiss_warning(LOCK, grant.token).await;
        worked?;
        released?;
        Ok(())
    }

    /// A node that lags may refuse the read, but must not show an older value.
    async fn read(
        &self,
        fleet: &Fleet,
        host: usize,
        grant: &LockGrant,
        journal: &Journal,
    ) -> Result<(), folkmoot_client::Error> {
        let client = &fleet.clients[host];
        let shown = match client.send(Method::GET, &format!("/v1/docs/{COLLECTION}/{LOCK}"), None, &under(grant)).await
        {
            Ok(answer) => client.parse::<Document>(&answer)?.fields.get("token").and_then(Value::as_u64),
            Err(error) if error.kind() == Some(ProblemKind::NotFound) => None,
            Err(error) if error.kind() == Some(ProblemKind::Behind) => {
                journal.count("locks: reads that a node refused as `behind`", 1);
                return Ok(());
            }
            Err(error) => return Err(error),
        };
        journal.record(Oracle::Locks, self.judge(host, grant.token, shown));
        Ok(())
    }

    /// The host that has made a write has it anyway, so only a read at another host counts.
    fn judge(&self, host: usize, token: u64, shown: Option<u64>) -> Result<usize, Error> {
        let acknowledged = self.acknowledged.borrow();
        let Some((&last, &writer)) = acknowledged.range(..token).next_back() else { return Ok(0) };
        if shown < Some(last) {
            let missed = format!("misses the write of holder {last} on {}", name(writer));
            return Err(Error::Oracle(format!(
                "holder {token} reads {} on {}, and {missed}",
                json!(shown),
                name(host)
            )));
        }
        Ok(usize::from(writer != host))
    }
}

fn under(grant: &LockGrant) -> RequestOptions {
    RequestOptions { lock_marks: grant.mark.as_deref().map(Arc::from), ..RequestOptions::default() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_holder_must_see_the_last_write_of_an_earlier_one() {
        let locks = Locks { acknowledged: RefCell::new([(3, 0), (5, 0), (9, 0)].into()), ..Locks::default() };
        let judged = [None, Some(3), Some(5), Some(6)].map(|shown| locks.judge(1, 7, shown).ok());
        assert_eq!(judged, [None, None, Some(1), Some(1)]);
        assert_eq!([locks.judge(0, 7, Some(5)).ok(), locks.judge(1, 3, None).ok()], [Some(0); 2]);
    }
}
