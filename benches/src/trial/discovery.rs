//! Each permanent host has an instance of one service. It registers only once, so a new host must take the instance
//! over.

use folkmoot_terminal::exit::Error;
use serde::Deserialize;

use super::fault::{host_of, name, names};
use super::fleet::Fleet;

#[derive(Deserialize)]
struct Instances {
    items: Vec<Instance>,
}

#[derive(Deserialize)]
struct Instance {
    node: String,
}

/// The node's own API stands in for the service.
pub async fn register(fleet: &Fleet, host: usize) -> Result<(), Error> {
    fleet.run(host, &format!("service add web --port 7117 --http {}/healthz", fleet.clients[host].api())).await
}

/// The node of `host` must offer the instances of all `required` hosts, and only those of `allowed` hosts.
pub async fn check(fleet: &Fleet, host: usize, required: &[usize], allowed: &[usize]) -> Result<usize, Error> {
    let list: Instances = fleet.clients[host].read("/v1/instances?service=web&available=true&limit=1000").await?;
    let offered: Vec<usize> = list.items.iter().filter_map(|instance| host_of(&instance.node)).collect();
    let missing = names(required.iter().filter(|host| !offered.contains(host)));
    let extra = names(offered.iter().filter(|host| !allowed.contains(host)));
    match missing.is_empty() && extra.is_empty() {
        true => Ok(1),
        false => Err(Error::Oracle(format!("{} leaves out [{missing}], and wrongly offers [{extra}]", name(host)))),
    }
}
