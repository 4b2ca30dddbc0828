//! Both sides of each partition lower some numbers. The merge must count every change.
//!
//! All rounds use the same documents, so their values get a long ancestry.

use std::collections::BTreeSet;

use folkmoot_client::{Body, Client, RequestOptions};
use folkmoot_sim::rng::Rng;
use folkmoot_terminal::exit::Error;
use reqwest::Method;
use serde_json::{Value, json};

use super::fault::{Fault, name};
use super::fleet::Fleet;

/// With more than ten unknown bases, the alert `conflict_backlog` would fire.
const DOCUMENTS: usize = 8;
/// The manual promises that a side keeps the base through this many writers.
const WRITERS_MAX: usize = 4;

/// One document in one round.
#[derive(Debug)]
pub struct Merge {
    id: usize,
    base: i64,
    author: usize,
    sides: [Side; 2],
}

#[derive(Debug, Default)]
struct Side {
    /// Each host that will write, and the amount that it subtracts.
    planned: Vec<(usize, i64)>,
    writers: BTreeSet<usize>,
    value: i64,
    options: RequestOptions,
}

pub async fn declare(client: &Client) -> Result<(), Error> {
    let field = json!({ "type": "contested", "resolver": "three_way", "merge": { "default": "sum_of_changes" } });
    client.call::<Value>(Method::PUT, "/v1/schemas/stock", &json!({ "fields": { "left": field } })).await?;
    Ok(())
}

pub fn plan(round: usize, fault: &Fault) -> Vec<Merge> {
    let mut rng = Rng::of(round as u64, "merges");
    let merge = |id: usize| {
        let base = rng.between(10_000, 1_000_000) as i64;
        let sides = [(0, 1 + id % 3), (1, 1 + id)].map(|(side, writes)| {
            let hosts = fault.sides[side].iter().cycle().skip(rng.index(fault.sides[side].len())).take(writes);
            let planned = hosts.map(|host| (*host, rng.between(1, 999) as i64)).collect();
            Side { planned, value: base, ..Side::default() }
        });
        // The author writes again on one side. So the base depends on the number of writers on the other side.
        Merge { id, base, author: sides[(id + round) % 2].planned[0].0, sides }
    };
    (0..DOCUMENTS).map(merge).collect()
}

impl Merge {
    /// Writes the base, unless an earlier call did. Fails until both sides have it.
    pub async fn prepare(&mut self, fleet: &Fleet) -> Result<(), Error> {
        if self.sides[0].options.clock.is_none() {
            let clock = put(&fleet.clients[self.author], self.id, self.base, &RequestOptions::default()).await?;
            self.sides.iter_mut().for_each(|side| side.options.clock.clone_from(&clock));
        }
        for side in &self.sides {
            fleet.clients[side.planned[0].0].send(Method::GET, &path(self.id), None, &side.options).await?;
        }
        Ok(())
    }

    /// Writes on both sides of the partition. A host that does not get the previous value in time loses its turn.
    pub async fn diverge(&mut self, fleet: &Fleet) -> Result<(), Error> {
        for side in &mut self.sides {
            for (host, amount) in &side.planned {
                match put(&fleet.clients[*host], self.id, side.value - amount, &side.options).await {
                    Ok(clock) => {
                        side.value -= amount;
                        side.options.clock = clock;
                        side.writers.insert(*host);
                    }
                    Err(error) if error.may_retry() => {}
                    Err(error) => return Err(error.into()),
                }
            }
        }
        Ok(())
    }

    /// See `forgotten` in docs/data/conflicts.md. No other reason for an unknown base can apply here.
    pub fn may_forget_base(&self) -> bool {
        self.sides.iter().all(|side| side.writers.len() > WRITERS_MAX || side.writers.contains(&self.author))
    }

    fn value(&self) -> i64 {
        self.sides[0].value + self.sides[1].value - self.base
    }

    fn accepts(&self, document: &Value) -> bool {
        let (shown, Some(siblings)) = (&document["fields"]["left"], document["siblings"]["left"].as_array()) else {
            return false;
        };
        let has_both = self.sides.iter().all(|side| siblings.iter().any(|sibling| sibling["value"] == side.value));
        let is_merged = *shown == self.value() && siblings.iter().all(|sibling| sibling["base"] == self.base);
        // The second side has written last, and readers see the newest value.
        let is_forgotten = *shown == self.sides[1].value && siblings.iter().all(|it| it["no_base"] == "forgotten");
        siblings.len() == 2 && has_both && (is_merged || is_forgotten && self.may_forget_base())
    }
}

pub async fn check(merges: &[Merge], fleet: &Fleet, host: usize) -> Result<usize, Error> {
    for merge in merges {
        let document: Value = fleet.clients[host].read(&path(merge.id)).await?;
        if !merge.accepts(&document) {
            let [one, other] = &merge.sides;
            let base = merge.base;
            let value = merge.value();
            let sum = format!("{} and {} with the base {base} give {value}", one.value, other.value);
            return Err(Error::Oracle(format!("{sum}, but {} shows {document}", name(host))));
        }
    }
    Ok(merges.len())
}

async fn put(
    client: &Client,
    id: usize,
    value: i64,
    options: &RequestOptions,
) -> Result<Option<String>, folkmoot_client::Error> {
    Ok(client.send(Method::PUT, &path(id), Some(Body::json(json!({ "left": value }))), options).await?.clock)
}

fn path(id: usize) -> String {
    format!("/v1/docs/stock/{id}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_base_may_be_unknown_only_if_neither_side_must_keep_it() {
        let side =
            |value, writers: &[usize]| Side { value, writers: writers.iter().copied().collect(), ..Side::default() };
        let merge =
            |writers: &[usize]| Merge { id: 0, base: 100, author: 0, sides: [side(99, &[0]), side(98, writers)] };
        let unknown = |shown: i64, reason: &str| {
            let siblings = [99, 98].map(|value| json!({ "value": value, "no_base": reason }));
            json!({ "fields": { "left": shown }, "siblings": { "left": siblings } })
        };
        assert!(merge(&[1, 2, 3, 4, 5]).accepts(&unknown(98, "forgotten")));
        assert!(!merge(&[1, 2, 3, 4]).accepts(&unknown(98, "forgotten")));
        assert!(!merge(&[1, 2, 3, 4, 5]).accepts(&unknown(98, "ambiguous")));
        assert!(!merge(&[1, 2, 3, 4, 5]).accepts(&unknown(197, "forgotten")));
    }
}
