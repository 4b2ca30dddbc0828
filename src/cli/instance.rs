//! The parts of `service` that deal with instances.

use std::time::Duration;

use clap::Args;
use folkmoot_client::Client;
use folkmoot_contract::base::shell;
use folkmoot_contract::{InstanceQuery, InstanceStatus};
use folkmoot_fleet::services::{BreakerState, CheckOutcome, Instance};
use folkmoot_terminal::exit::Error;
use folkmoot_terminal::output::{Output, Table};

const PAGE: usize = 1_000;
/// The shortest time between two lists of `--watch`.
const WATCH_PAUSE: Duration = Duration::from_millis(100);

#[derive(Debug, Args)]
pub struct InstanceChoice {
    /// The name of the service
    pub name: String,
    /// The id of the instance
    #[arg(long)]
    pub id: Option<String>,
    /// The node of the instance
    #[arg(long)]
    pub node: Option<String>,
}

impl InstanceChoice {
    pub fn names_instance(&self) -> bool {
        self.id.is_some() || self.node.is_some()
    }

    pub fn matches(&self, instance: &Instance) -> bool {
        self.id.iter().all(|id| *id == instance.id) && self.node.iter().all(|node| *node == instance.node)
    }
}

/// Reads all pages. Also returns the index of the first one, so that a wait misses no change.
pub async fn read(client: &Client, query: InstanceQuery) -> Result<(Vec<InstanceStatus>, u64), folkmoot_client::Error> {
    let mut query = InstanceQuery { limit: Some(PAGE), ..query };
    let mut all = client.instances().list(&query).await?;
    while all.next.is_some() {
        query.after = all.next;
        query.index = None;
        let page = client.instances().list(&query).await?;
        all.items.extend(page.items);
        all.next = page.next;
    }
    Ok((all.items, all.index))
}

pub async fn of_service(client: &Client, name: &str) -> Result<Vec<InstanceStatus>, folkmoot_client::Error> {
    Ok(read(client, InstanceQuery { service: Some(name.to_owned()), ..InstanceQuery::default() }).await?.0)
}

/// Fails if this host has the service at another port under the default id. The user may mean a second instance.
pub async fn check_is_only(client: &Client, service: &str, port: u16) -> Result<(), Error> {
    let mut others = of_service(client, service).await?;
    others.retain(|other| other.instance.id == service && other.instance.spec.port != port);
    if others.is_empty() {
        return Ok(());
    }
    let node = client.workers().own().await?.worker;
    let Some(old) = others.iter().find(|other| Some(&other.instance.node) == node.as_ref()) else { return Ok(()) };
    Err(Error::Usage(format!(
        "this host already has an instance of {service}, at the port {}. Nothing was changed. To add a second one, give \
         it its own --id. To replace the first, add {}",
        old.instance.spec.port,
        shell::option("--id", service)
    )))
}

/// Prints the list, and prints it again after each change.
pub async fn watch(client: &Client, mut query: InstanceQuery, output: Output) -> Result<(), Error> {
    let mut shown = None;
    loop {
        let (instances, index) = read(client, query.clone()).await?;
        match output.json {
            _ if shown.as_ref() == Some(&instances) => {}
            true => output.compact(&instances)?,
            false => print(&instances, output).and_then(|()| output.line(""))?,
        }
        shown = Some(instances);
        query.index = Some(index);
        tokio::time::sleep(WATCH_PAUSE).await;
    }
}

pub fn print(instances: &[InstanceStatus], output: Output) -> Result<(), Error> {
    let mut table = Table::new(["SERVICE", "NODE", "ID", "ENDPOINT", "AVAILABLE", "HEALTH", "TAGS"]).wrap(&[5, 6]);
    for status in instances {
        let Instance { service, node, id, spec, .. } = &status.instance;
        let available = if status.available { "yes" } else { "no" };
        let health = health(status);
        let tags = spec.tags.join(" ");
        output.row(&mut table, status, [service.as_str(), node, id, &status.endpoint, available, &health, &tags])?;
    }
    output.table(table.if_empty("there are no such instances"))
}

pub fn health(InstanceStatus { instance, reachable, .. }: &InstanceStatus) -> String {
    let status = &instance.status;
    let notes = [
        (!instance.spec.is_checked()).then(|| "no check".to_owned()),
        status.answer.filter(|answer| answer.outcome != CheckOutcome::Passed).map(|answer| answer.to_string()),
        (status.breaker != BreakerState::Closed).then(|| format!("breaker {}", status.breaker)),
        status.lacks_recovery.then(|| "no recovery command for this service".to_owned()),
        (instance.spec.port == 0).then(|| "no port".to_owned()),
        (!reachable).then(|| "node unreachable".to_owned()),
    ];
    let notes = Vec::from_iter(notes.into_iter().flatten()).join(", ");
    if notes.is_empty() { status.health.to_string() } else { format!("{} ({notes})", status.health) }
}
