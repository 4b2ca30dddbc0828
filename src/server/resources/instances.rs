//! `/v1/instances`: registers and finds instances of services. `/v1/prometheus`: the same, as targets for Prometheus.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use folkmoot_contract::{InstanceHeartbeat, InstancePage, Role, ServiceEvents, TargetGroup, WAIT_MS_MAX};
use folkmoot_fleet::name::NAME_MAX;
use folkmoot_fleet::services::{INSTANCES, Instance, InstanceSpec, ServiceError};
use folkmoot_node::{CatalogPart, ListedInstance, MemberHost, Node};

use crate::http::caller::Caller;
use crate::http::operation::{ApiRequest, HandlerResult, Operations};
use crate::http::permission::Subject;
use crate::http::problem::{Kind, OF_WRITES, Problem};
use crate::http::query::{AFTER, LIMIT, Parameter};
use crate::http::serve::Api;

static SERVICE: Parameter = Parameter::text("service", NAME_MAX, "Only the instances of this service.");
static TAG: Parameter = Parameter::text("tag", 2_048, "Only the instances with this tag.");
static AVAILABLE: Parameter = Parameter::flag("available", "Only the available instances, or only the others.");
static INDEX: Parameter =
    Parameter::number("index", "The `index` of an earlier answer. The node waits up to 30 s for a change.");
static NODE: Parameter = Parameter::text("node", NAME_MAX, "The node of the instance. The default is this node.");

const WRITES: &[&[Kind]] = &[OF_WRITES, &[Kind::NotFound, Kind::BadService]];
/// How often a request asks a node that has just started, and the pause in between. A start takes about 2 s.
const START_POLLS: (u32, Duration) = (60, Duration::from_millis(50));

pub(crate) fn operations(api: &mut Operations) {
    api.on("GET /v1/instances", "listInstances", list)
        .needs(Role::Read, Subject::Handler)
        .description("Lists instances of services, and says which ones clients should use.")
        .takes(&[&SERVICE, &TAG, &AVAILABLE, &INDEX, &AFTER, &LIMIT]);
    api.on("PUT /v1/instances/{service}/{id}", "registerInstance", register)
        .needs(Role::Write, Subject::Handler)
        .needs_no_key()
        .description("Registers an instance on this node, or replaces the service's instance with this id.")
        .problems_of(WRITES);
    api.on("DELETE /v1/instances/{service}/{id}", "removeInstance", remove)
        .needs(Role::Write, Subject::Handler)
        .description("Removes an instance.")
        .takes(&[&NODE])
        .problems_of(WRITES);
    api.on("POST /v1/instances/{service}/{id}/heartbeat", "heartbeatInstance", heartbeat)
        .needs(Role::Write, Subject::Handler)
        .needs_no_key()
        .description("Reports the health of an instance of this node to its checks that have a `ttl_ms`.")
        .problems_of(WRITES);
    api.on("GET /v1/instances/{service}/{id}/events", "listInstanceEvents", events)
        .needs(Role::Read, Subject::Handler)
        .description("Lists the last 32 changes of an instance, oldest first.")
        .takes(&[&NODE])
        .problems(&[Kind::NotFound]);
    api.on("GET /v1/prometheus/services", "listServiceTargets", service_targets)
        .needs(Role::Read, Subject::Handler)
        .description("Lists instances of services for Prometheus's `http_sd_configs`.")
        .takes(&[&SERVICE, &TAG, &AVAILABLE]);
    api.on("GET /v1/prometheus/members", "listMemberTargets", member_targets)
        .needs(Role::Read, Subject::Cluster)
        .description("Lists the APIs of the members for Prometheus's `http_sd_configs`.");
}

/// Refuses a caller that can see no instance of this service, or of any service.
pub(crate) fn check_reader(caller: &Caller, service: Option<&str>) -> Result<(), Problem> {
    caller.check_any(&service.map_or_else(|| format!("{INSTANCES}/"), |service| format!("{INSTANCES}/{service}/")))
}

/// Checks the access to an instance that was found by its id. The error does not name its service.
pub(crate) fn check_instance(caller: &Caller, instance: &Instance) -> Result<(), Problem> {
    caller.check_document(&format!("{INSTANCES}/{instance}")).map_err(|problem| {
        let detail = "this id belongs to an instance to which the token has no access: choose another id";
        Problem::new(problem.kind(), detail)
    })
}

/// The selected instances that the caller may see.
pub(crate) fn visible(
    node: &Node,
    caller: &Caller,
    service: Option<&str>,
    tags: &[&str],
) -> HandlerResult<Vec<ListedInstance>> {
    let mut listed = node.instances().list(service, tags)?;
    if !caller.has_collection(INSTANCES) {
        listed.retain(|it| caller.has_document(&format!("{INSTANCES}/{}", it.instance)));
    }
    Ok(listed)
}

/// A registration also needs access to the instance that it replaces, and to the service that it joins.
pub(crate) fn check_registration(node: &Node, caller: &Caller, service: &str, id: &str) -> HandlerResult<()> {
    let check = |service: &str| caller.check_document(&format!("{INSTANCES}/{service}/{}/{id}", node.name()));
    check(service)?;
    // Discovery ignores the case of a name, but the scope of a token does not.
    if !caller.has_collection(INSTANCES) {
        node.instances().spellings(service).iter().try_for_each(|spelling| check(spelling))?;
    }
    node.instances().own(id).iter().try_for_each(|old| check_instance(caller, old))
}

/// Waits a moment if the node has just started.
pub(crate) async fn started(node: &Node) {
    for _ in 0..START_POLLS.0 {
        if node.instances().check_ready() != Err(ServiceError::Starting) {
            return;
        }
        tokio::time::sleep(START_POLLS.1).await;
    }
}

/// Waits until the index of `part` differs from `index`, the time is over, or the API stops.
pub(crate) async fn changed(api: &Api, part: CatalogPart<'_>, index: u64, wait: Duration) {
    let instances = api.node.instances();
    let mut stopping = api.stopping.clone();
    tokio::select! {
        _ = tokio::time::timeout(wait, instances.changed(part, index)) => {}
        _ = stopping.wait_for(|stopping| *stopping) => {}
    }
}

/// The index, and the instances that the parameters select.
async fn select(req: &ApiRequest) -> HandlerResult<(u64, Vec<ListedInstance>)> {
    let service = req.params.text(&SERVICE);
    let part = service.map_or(CatalogPart::All, CatalogPart::Service);
    check_reader(&req.caller, service)?;
    started(&req.node).await;
    if let Some(index) = req.params.integer(&INDEX) {
        changed(&req.api, part, index, req.wait(WAIT_MS_MAX).await?).await;
        req.caller.check_current(&req.node)?;
    }
    let index = req.node.instances().index(part);
    let mut listed = visible(&req.node, &req.caller, service, req.params.text(&TAG).as_slice())?;
    if req.params.text(&AVAILABLE).is_some() {
        listed.retain(|it| it.available == req.params.flag(&AVAILABLE));
    }
    Ok((index, listed))
}

async fn list(req: ApiRequest) -> HandlerResult<InstancePage> {
    let (index, listed) = select(&req).await?;
    let order = |name: &str| (name.split('/').next().map(str::to_ascii_lowercase), name.to_owned());
    let after = req.params.after().map(order);
    let rest = &listed[listed.partition_point(|it| Some(order(&it.instance.to_string())) <= after)..];
    let page = &rest[..rest.len().min(req.params.limit())];
    let next = page.last().filter(|_| page.len() < rest.len()).map(|last| last.instance.to_string());
    Ok(InstancePage { items: page.iter().map(Into::into).collect(), next, index })
}

async fn register(req: ApiRequest, spec: InstanceSpec) -> HandlerResult<Instance> {
    if spec.port == 0 {
        let cause = "clients cannot connect to the port 0: register the port on which the program listens";
        return Err(ServiceError::Instance(cause.to_owned()).into());
    }
    check_registration(&req.node, &req.caller, req.name(), req.second_name())?;
    Ok(req.node.instances().register(req.name(), req.second_name(), spec).await?)
}

async fn remove(req: ApiRequest) -> HandlerResult<Instance> {
    let (service, node, id) = named(&req)?;
    Ok(req.node.instances().remove(service, node, id).await?)
}

async fn heartbeat(req: ApiRequest, InstanceHeartbeat { healthy }: InstanceHeartbeat) -> HandlerResult<Instance> {
    let (service, node, id) = named(&req)?;
    if req.node.instances().own(id).is_none_or(|own| own.service != service) {
        return Err(ServiceError::NoInstance(format!("{service}/{node}/{id}")).into());
    }
    Ok(req.node.instances().heartbeat(id, None, healthy)?)
}

async fn events(req: ApiRequest) -> HandlerResult<ServiceEvents> {
    let (service, node, id) = named(&req)?;
    Ok(ServiceEvents { items: req.node.instances().events(service, node, id)? })
}

/// The service, the node and the id in the request. Checks that the caller has access to this instance.
fn named(req: &ApiRequest) -> HandlerResult<(&str, &str, &str)> {
    let service = req.name();
    let node = req.params.text(&NODE).unwrap_or(req.node.name());
    let id = req.second_name();
    req.caller.check_document(&format!("{INSTANCES}/{service}/{node}/{id}"))?;
    Ok((service, node, id))
}

async fn service_targets(req: ApiRequest) -> HandlerResult<Vec<TargetGroup>> {
    let target = |listed: &ListedInstance| {
        let Instance { service, id, spec, status, .. } = &*listed.instance;
        let mut labels = labels_of(&listed.host);
        labels.extend([
            label("service", service),
            label("instance", id),
            label("tags", &format!(",{},", spec.tags.join(","))),
            label("health", status.health.name()),
            label("available", &listed.available.to_string()),
        ]);
        labels.extend(spec.meta.iter().map(|(key, value)| label(&format!("meta_{key}"), value)));
        TargetGroup { targets: vec![listed.endpoint()], labels }
    };
    // Prometheus would guess a missing port, and scrape whatever listens there.
    Ok(select(&req).await?.1.iter().filter(|it| it.instance.spec.port != 0).map(target).collect())
}

async fn member_targets(req: ApiRequest) -> HandlerResult<Vec<TargetGroup>> {
    started(&req.node).await;
    let target = |host: &MemberHost| {
        let (scheme, authority) = host.api.split_once("://")?;
        // On the host of Prometheus, the loopback address of another host would lead to the wrong node.
        let loopback = authority.parse::<SocketAddr>().ok().filter(|api| api.ip().is_loopback());
        let target = match (loopback.filter(|_| host.id != req.node.id()), host.address.parse()) {
            (Some(api), Ok(ip)) => SocketAddr::new(ip, api.port()).to_string(),
            (Some(api), Err(_)) => format!("{}:{}", host.address, api.port()),
            (None, _) => authority.to_owned(),
        };
        let mut labels = labels_of(host);
        labels.insert("__scheme__".to_owned(), scheme.to_owned());
        Some(TargetGroup { targets: vec![target], labels })
    };
    Ok(req.node.instances().hosts()?.iter().filter_map(|host| target(host)).collect())
}

fn labels_of(host: &MemberHost) -> BTreeMap<String, String> {
    let reachable = label("reachable", &host.reachable.to_string());
    [label("node", &host.name), label("address", &host.address), label("region", &host.region), reachable].into()
}

/// Prometheus refuses the whole answer if the name of one label is invalid.
fn label(name: &str, value: &str) -> (String, String) {
    (format!("__meta_folkmoot_{}", name.replace(|c: char| !c.is_ascii_alphanumeric(), "_")), value.to_owned())
}
