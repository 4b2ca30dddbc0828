//! The answers of Consul's API.

use std::collections::{BTreeMap, BTreeSet};

use folkmoot_fleet::services::{Check, Instance};
use folkmoot_node::{ListedInstance, MemberHost};
use serde::Serialize;
use serde_json::{Value, json};

use super::query::DATACENTER;

type Meta = BTreeMap<String, String>;

/// The id of the check that tells whether a node is reachable.
const NODE_CHECK: &str = "serfHealth";

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct NodeView<'a> {
    #[serde(rename = "ID")]
    id: String,
    node: &'a str,
    address: &'a str,
    datacenter: &'a str,
    tagged_addresses: BTreeMap<&'a str, &'a str>,
    meta: Meta,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct ServiceView<'a> {
    #[serde(rename = "ID")]
    id: &'a str,
    service: &'a str,
    tags: &'a [String],
    /// Empty if the instance has the address of its node.
    address: &'a str,
    meta: &'a Meta,
    port: u16,
    weights: Weights,
    enable_tag_override: bool,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct Weights {
    passing: u8,
    warning: u8,
}

#[derive(Default, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct CheckView<'a> {
    node: &'a str,
    #[serde(rename = "CheckID")]
    pub check_id: String,
    name: String,
    pub status: &'a str,
    notes: &'a str,
    output: String,
    #[serde(rename = "ServiceID")]
    service_id: &'a str,
    service_name: &'a str,
    service_tags: &'a [String],
    r#type: &'a str,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct HealthView<'a> {
    node: NodeView<'a>,
    service: ServiceView<'a>,
    checks: Vec<CheckView<'a>>,
}

pub(super) fn node(host: &MemberHost) -> NodeView<'_> {
    let id = hex::encode(host.id.0);
    let address = host.address.as_str();
    NodeView {
        // Consul's ids have the form of a UUID.
        id: [&id[..8], &id[8..12], &id[12..16], &id[16..20], &id[20..32]].join("-"),
        node: &host.name,
        address,
        datacenter: DATACENTER,
        tagged_addresses: [("lan", address), ("wan", address)].into(),
        meta: Meta::new(),
    }
}

pub(super) fn service(Instance { id, service, spec, .. }: &Instance) -> ServiceView<'_> {
    ServiceView {
        id,
        service,
        tags: &spec.tags,
        address: spec.address.as_deref().unwrap_or_default(),
        meta: &spec.meta,
        port: spec.port,
        weights: Weights { passing: 1, warning: 1 },
        enable_tag_override: false,
    }
}

pub(super) fn checks(instance: &Instance) -> impl Iterator<Item = CheckView<'_>> {
    let checks = instance.spec.checks.iter().zip(&instance.checks).zip(instance.check_ids());
    checks.map(move |((check, result), check_id)| CheckView {
        check_id,
        status: status(result.is_passing()),
        output: result.answer.map(|answer| answer.to_string()).unwrap_or_default(),
        r#type: match check.probe {
            Some(Check::Http(_)) => "http",
            Some(Check::Tcp(_)) => "tcp",
            Some(Check::Command(_)) => "script",
            None => "ttl",
        },
        ..passing_check(instance)
    })
}

pub(super) fn passing_check(instance: &Instance) -> CheckView<'_> {
    CheckView {
        node: &instance.node,
        check_id: format!("service:{}", instance.id),
        name: format!("Service '{}' check", instance.service),
        status: status(true),
        service_id: &instance.id,
        service_name: &instance.service,
        service_tags: &instance.spec.tags,
        ..CheckView::default()
    }
}

pub(super) fn node_check(host: &MemberHost) -> CheckView<'_> {
    CheckView {
        node: &host.name,
        check_id: NODE_CHECK.to_owned(),
        name: "Serf Health Status".to_owned(),
        status: status(host.reachable),
        output: if host.reachable { "Agent alive and reachable" } else { "Agent not live or unreachable" }.to_owned(),
        ..CheckView::default()
    }
}

pub(super) fn health(ListedInstance { instance, host, available, .. }: &ListedInstance) -> HealthView<'_> {
    // Clients such as Traefik look at the checks themselves. They must get the fallback too.
    let mut checks = vec![CheckView { status: status(host.reachable || *available), ..node_check(host) }];
    checks.extend(self::checks(instance));
    HealthView { node: node(host), service: service(instance), checks }
}

pub(super) fn catalog_entry(ListedInstance { instance, host, .. }: &ListedInstance) -> Value {
    let node = node(host);
    let service = service(instance);
    json!({
        "ID": node.id, "Node": node.node, "Address": node.address, "Datacenter": node.datacenter,
        "TaggedAddresses": node.tagged_addresses, "NodeMeta": node.meta,
        "ServiceKind": "", "ServiceID": service.id, "ServiceName": service.service, "ServiceTags": service.tags,
        "ServiceAddress": service.address, "ServiceMeta": service.meta, "ServicePort": service.port,
        "ServiceWeights": service.weights, "ServiceEnableTagOverride": service.enable_tag_override,
    })
}

pub(super) fn tags_by_service(listed: &[ListedInstance]) -> BTreeMap<&str, BTreeSet<&String>> {
    let mut services: BTreeMap<&str, BTreeSet<&String>> = BTreeMap::new();
    for ListedInstance { instance, .. } in listed {
        services.entry(&instance.service).or_default().extend(&instance.spec.tags);
    }
    services
}

pub(super) fn agent(host: &MemberHost) -> Value {
    let version = env!("CARGO_PKG_VERSION");
    json!({
        "Config": { "Datacenter": DATACENTER, "NodeName": host.name, "NodeID": node(host).id, "Version": version },
        "Member": { "Name": host.name, "Addr": host.address, "Status": 1 },
        "Meta": {},
    })
}

fn status(is_passing: bool) -> &'static str {
    if is_passing { "passing" } else { "critical" }
}
