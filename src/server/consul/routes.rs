//! Answers the requests to Consul's API. They pass the same checks as those to our own API.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::body::Body;
use axum::extract::Request;
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode, header};
use axum::response::Response;
use folkmoot_contract::url::decoded;
use folkmoot_contract::{Role, redact};
use folkmoot_fleet::name::shortened;
use folkmoot_fleet::services::Instance;
use folkmoot_node::{CatalogPart, ListedInstance, MemberHost};
use serde::{Serialize, Serializer};
use serde_json::json;

use super::query::{DATACENTER, Query};
use super::refusal::Refusal;
use super::{registration, views};
use crate::http::body::{self, Accepted, JSON};
use crate::http::caller::Caller;
use crate::http::connection::Activity;
use crate::http::gate::{admit, identify, method_of};
use crate::http::openapi::OBJECT;
use crate::http::operation::{DATA_WAIT_MS, wait_for_data};
use crate::http::permission::{Permission, Subject};
use crate::http::permits::RequestPermit;
use crate::http::problem::{Kind, Problem};
use crate::http::serve::Api;
use crate::http::trees::COPIES_MAX;
use crate::http::via::Channel;
use crate::resources::instances::{changed, check_instance, check_reader, check_registration, started, visible};

const INDEX: &str = "x-consul-index";
const BODY: &[Accepted] = &[(JSON, OBJECT)];
const NO_KV: &str = "Folkmoot's documents merge, so they lack the guarantees of Consul's KV store: use `folkmoot put`";
const NO_SESSIONS: &str = "Folkmoot does not have Consul's sessions: use `folkmoot lock run`";
const NO_WARNING: &str = "a check of Folkmoot is passing or critical: send one of these";
const ONLY_DISCOVERY: &str = "Folkmoot serves only a part of Consul's API: docs/fleet/consul.md lists it";

#[derive(Clone, Copy)]
enum ConsulRoute<'a> {
    Read(Read<'a>),
    Register,
    Deregister(&'a str),
    /// The id of the check, and whether it passes. With `None`, the body says so.
    Heartbeat(&'a str, Option<bool>),
}

#[derive(Clone, Copy)]
enum Read<'a> {
    Agent,
    AgentServices,
    AgentService(&'a str),
    AgentChecks,
    Datacenters,
    Nodes,
    Node(&'a str),
    Services,
    Service(&'a str),
    Health(&'a str),
    Checks(&'a str),
    State(&'a str),
}

/// A request whose caller is known.
struct Call<'a> {
    api: &'a Api,
    caller: Caller,
    query: Query,
    turn: RequestPermit,
}

pub(crate) async fn answer(api: Arc<Api>, channel: Channel, activity: Arc<Activity>, request: Request) -> Response {
    let began = Instant::now();
    let method = method_of(request.method());
    let mut response = serve(&api, channel, activity, request).await.unwrap_or_else(|Refusal(status, text)| {
        let mut response = Response::new(Body::from(redact(&text).into_owned()));
        *response.status_mut() = status;
        response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("text/plain; charset=utf-8"));
        response
    });
    let headers = response.headers_mut();
    headers.entry(INDEX).or_insert(HeaderValue::from(1));
    // Consul's client for Go fails without these two.
    headers.insert("x-consul-lastcontact", HeaderValue::from(0));
    headers.insert("x-consul-knownleader", HeaderValue::from_static("true"));
    headers.insert("x-consul-effective-consistency", HeaderValue::from_static("stale"));
    headers.insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    api.metrics.on_request("consul", method, response.status().as_u16(), began.elapsed());
    response
}

async fn serve(
    api: &Api,
    channel: Channel,
    activity: Arc<Activity>,
    mut request: Request,
) -> Result<Response, Refusal> {
    translate_headers(request.headers_mut());
    admit(api, channel, &request)?;
    let caller = identify(api, channel, &request)?;
    let (parts, body) = request.into_parts();
    let role = if parts.method == Method::GET { Role::Read } else { Role::Write };
    Permission::Needs(role, Subject::Handler).check(&caller, &[])?;
    let path = decoded(parts.uri.path(), false).ok_or_else(|| Refusal::bad("the path is not UTF-8"))?;
    let route = ConsulRoute::of(&parts.method, &path)?;
    let query = Query::parse(parts.uri.query().unwrap_or_default())?;
    wait_for_data(&api.node, Duration::from_millis(DATA_WAIT_MS)).await?;
    let call = Call { api, turn: RequestPermit::new(activity, &caller), caller, query };
    if let ConsulRoute::Read(read) = route {
        return call.read(read).await;
    }
    let body = body::receive(&parts.headers, body, BODY, &api.pools.bodies).await?;
    let body = body.with_room(&api.node, COPIES_MAX).await?;
    call.turn.enter(&api.pools.work).await?;
    call.caller.check_current(&api.node)?;
    let instances = api.node.instances();
    match route {
        ConsulRoute::Read(_) => {}
        ConsulRoute::Register => {
            let (service, id, spec) = registration::parse(body.json()?)?;
            check_registration(&api.node, &call.caller, &service, &id)?;
            instances.replace(&service, &id, spec).await?;
        }
        ConsulRoute::Deregister(id) => {
            let own = call.found(instances.own(id), "service", id)?;
            instances.remove(&own.service, &own.node, id).await?;
        }
        ConsulRoute::Heartbeat(id, passes) => {
            let passes = passes.map_or_else(|| is_passing(&body.json()?), Ok)?;
            instances.heartbeat(&call.found(instances.own_by_check(id), "check", id)?.id, Some(id), passes)?;
        }
    }
    Ok(Response::new(Body::empty()))
}

/// Consul's clients have their own header for the token, and send JSON with any `Content-Type`.
fn translate_headers(headers: &mut HeaderMap) {
    headers.remove(header::CONTENT_TYPE);
    if let Some(token) = headers.remove("x-consul-token").filter(|token| !token.is_empty())
        && let Ok(bearer) = HeaderValue::from_bytes(&[b"Bearer ", token.as_bytes()].concat())
    {
        headers.insert(header::AUTHORIZATION, bearer);
    }
}

fn is_passing(update: &BTreeMap<String, serde_json::Value>) -> Result<bool, Refusal> {
    match update.iter().find(|(name, _)| name.eq_ignore_ascii_case("status")).and_then(|(_, status)| status.as_str()) {
        Some("passing") => Ok(true),
        Some("critical") => Ok(false),
        Some("warning") => Err(Refusal::unsupported(NO_WARNING)),
        _ => Err(Refusal::bad("`Status` must be passing or critical")),
    }
}

impl<'a> ConsulRoute<'a> {
    fn of(method: &Method, path: &'a str) -> Result<Self, Refusal> {
        let path =
            path.strip_prefix("/v1/").ok_or_else(|| Refusal(StatusCode::NOT_FOUND, ONLY_DISCOVERY.to_owned()))?;
        let route = match path.splitn(4, '/').collect::<Vec<_>>()[..] {
            ["agent", "service", "register"] => Self::Register,
            ["agent", "service", "deregister", id] => Self::Deregister(id),
            ["agent", "check", "pass", id] => Self::Heartbeat(id, Some(true)),
            ["agent", "check", "fail", id] => Self::Heartbeat(id, Some(false)),
            ["agent", "check", "update", id] => Self::Heartbeat(id, None),
            ["agent", "check", "warn", _] => return Err(Refusal::unsupported(NO_WARNING)),
            ["catalog" | "health", "service" | "checks", ""] => return Err(Refusal::bad("Missing service name")),
            ["agent", "self"] => Self::Read(Read::Agent),
            ["agent", "services"] => Self::Read(Read::AgentServices),
            ["agent", "service", id] => Self::Read(Read::AgentService(id)),
            ["agent", "checks"] => Self::Read(Read::AgentChecks),
            ["catalog", "datacenters"] => Self::Read(Read::Datacenters),
            ["catalog", "nodes"] => Self::Read(Read::Nodes),
            ["catalog", "node", name] => Self::Read(Read::Node(name)),
            ["catalog", "services"] => Self::Read(Read::Services),
            ["catalog", "service", name] => Self::Read(Read::Service(name)),
            ["health", "service", name] => Self::Read(Read::Health(name)),
            ["health", "checks", name] => Self::Read(Read::Checks(name)),
            ["health", "state", state] => Self::Read(Read::State(state)),
            ["kv" | "txn", ..] => return Err(Refusal::unsupported(NO_KV)),
            ["session", ..] => return Err(Refusal::unsupported(NO_SESSIONS)),
            _ => return Err(Refusal::unsupported(ONLY_DISCOVERY)),
        };
        let allowed = if matches!(route, Self::Read(_)) { Method::GET } else { Method::PUT };
        if *method != allowed {
            return Err(Refusal(StatusCode::METHOD_NOT_ALLOWED, format!("this path takes only {allowed}")));
        }
        Ok(route)
    }
}

impl Call<'_> {
    async fn read(&self, read: Read<'_>) -> Result<Response, Refusal> {
        let Api { node, pools, .. } = self.api;
        let instances = self.api.node.instances();
        let (part, service) = match read {
            Read::Service(name) | Read::Health(name) | Read::Checks(name) => (CatalogPart::Service(name), Some(name)),
            Read::State(_) | Read::AgentChecks => (CatalogPart::All, None),
            _ => (CatalogPart::Definitions, None),
        };
        check_reader(&self.caller, service)?;
        started(node).await;
        let _in_line = match self.query.index {
            Some(index) => {
                self.turn.enter(&pools.long_polls).await?;
                changed(self.api, part, index, self.query.wait).await;
                // One change can wake thousands of queries. They answer one by one, and other requests pass between.
                let in_line = self.api.woken.lock().await;
                tokio::task::yield_now().await;
                Some(in_line)
            }
            None => self.turn.enter(&pools.reads).await.map(|()| None)?,
        };
        self.caller.check_current(node)?;
        let index = instances.index(part);
        let body = self.render(read, service)?;
        let busy = || Problem::new(Kind::Busy, "slow clients occupy the memory for large answers: try again");
        let share = pools.answers.take(body.len()).ok_or_else(busy)?;
        let mut response = Response::new(Body::from(body));
        response.extensions_mut().insert(Arc::new(share));
        response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(JSON));
        response.headers_mut().insert(INDEX, index.into());
        Ok(response)
    }

    fn render(&self, read: Read<'_>, service: Option<&str>) -> Result<Vec<u8>, Refusal> {
        let node = &self.api.node;
        let tags: Vec<&str> = self.query.tags.iter().filter(|_| service.is_some()).map(String::as_str).collect();
        let listed = visible(node, &self.caller, service, &tags)?;
        let all = || listed.iter().map(|it| &*it.instance);
        let services_on = |name: &str| -> BTreeMap<_, _> {
            all().filter(|it| it.node == name).map(|it| (&it.id, views::service(it))).collect()
        };
        let host = |name: &str| self.hosts(&listed).map(|hosts| hosts.into_iter().find(|host| host.name == name));
        let rendered = match read {
            Read::Agent => serde_json::to_vec(&host(node.name())?.as_deref().map(views::agent)),
            Read::AgentServices => serde_json::to_vec(&services_on(node.name())),
            Read::AgentService(id) => {
                serde_json::to_vec(&views::service(&self.found(node.instances().own(id), "service", id)?))
            }
            Read::AgentChecks => {
                let own = all().filter(|it| it.node == node.name()).flat_map(views::checks);
                serde_json::to_vec(&BTreeMap::from_iter(own.map(|check| (check.check_id.clone(), check))))
            }
            Read::Datacenters => array([DATACENTER]),
            Read::Nodes => array(self.hosts(&listed)?.iter().map(|host| views::node(host))),
            Read::Node(name) => {
                let view = |host: Arc<MemberHost>| json!({ "Node": views::node(&host), "Services": services_on(name) });
                serde_json::to_vec(&host(name)?.map(view))
            }
            Read::Services => serde_json::to_vec(&views::tags_by_service(&listed)),
            Read::Service(_) => array(listed.iter().map(views::catalog_entry)),
            Read::Health(_) => array(listed.iter().filter(|it| it.available || !self.query.passing).map(views::health)),
            Read::Checks(_) => array(all().flat_map(views::checks)),
            Read::State(state) => {
                // Traefik watches this list. It would miss an instance that has no check here.
                let unchecked = all().filter(|it| !it.spec.is_checked()).map(views::passing_check);
                let hosts = self.hosts(&listed)?;
                let checks = hosts.iter().map(|host| views::node_check(host)).chain(all().flat_map(views::checks));
                array(checks.chain(unchecked).filter(|check| state == "any" || state == check.status))
            }
        };
        rendered.map_err(|error| Problem::new(Kind::Internal, format!("{error}: this is a bug")).into())
    }

    /// A token that is limited to collections sees only this node, and the hosts of the instances that it sees.
    fn hosts(&self, listed: &[ListedInstance]) -> Result<Vec<Arc<MemberHost>>, Refusal> {
        let mut hosts = self.api.node.instances().hosts()?;
        if self.caller.token().is_some_and(|token| token.collections.is_some()) {
            hosts.retain(|host| host.id == self.api.node.id() || listed.iter().any(|it| it.host.id == host.id));
        }
        Ok(hosts)
    }

    fn found(&self, own: Option<Instance>, kind: &str, id: &str) -> Result<Instance, Refusal> {
        let text = format!("Unknown {kind} ID \"{}\": ask the node at which it was registered", shortened(id));
        let own = own.ok_or(Refusal(StatusCode::NOT_FOUND, text))?;
        check_instance(&self.caller, &own)?;
        Ok(own)
    }
}

/// Writes a JSON array, without first collecting its items.
fn array(items: impl IntoIterator<Item: Serialize>) -> serde_json::Result<Vec<u8>> {
    let mut serializer = serde_json::Serializer::new(Vec::new());
    serializer.collect_seq(items)?;
    Ok(serializer.into_inner())
}
