//! Lists all operations, and finds the operation of a request.

use std::collections::BTreeSet;
use std::sync::LazyLock;

use axum::http::{HeaderValue, Method, header};
use axum::response::Response;

use super::openapi;
use super::operation::{Operation, Operations};
use super::problem::{Kind, Problem};
use crate::resources::{
    advisor, agents, audit, batch, ca, cache, capacity, checkpoints, cluster, conflicts, delivery, docs, export,
    health, history, import, instances, keys, knowledge, locks, messages, nearest, partitions, policies, replicas,
    schemas, services, tasks, tokens, unsent, vms, waits, watch, workers, writes,
};
use crate::{mcp, socket};

/// Every operation of the API.
static OPERATIONS: LazyLock<Vec<Operation>> = LazyLock::new(|| {
    let mut api = Operations { all: Vec::new(), session: true };
    for add in [
        docs::operations,
        nearest::operations,
        batch::operations,
        writes::operations,
        import::operations,
        export::operations,
        history::operations,
        watch::operations,
        schemas::operations,
        conflicts::operations,
        policies::operations,
        advisor::operations,
        knowledge::operations,
        vms::operations,
        tasks::operations,
        workers::operations,
        services::operations,
        instances::operations,
        agents::operations,
        messages::operations,
        partitions::operations,
        replicas::operations,
        capacity::operations,
        cache::operations,
        checkpoints::operations,
    ] {
        add(&mut api);
    }
    // These operations do not wait for the session's clock, because an operator needs them while the node is cut off.
    api.session = false;
    for add in [
        audit::operations,
        tokens::operations,
        socket::operations,
        mcp::operations,
        locks::operations,
        waits::operations,
        cluster::operations,
        delivery::operations,
        unsent::operations,
        crate::resources::alerts::operations,
        keys::operations,
        super::idempotency::operations,
        health::operations,
        openapi::operations,
    ] {
        add(&mut api);
    }
    ca::operations(&mut api);
    api.all
});

pub(crate) fn operations() -> impl Iterator<Item = &'static Operation> {
    OPERATIONS.iter()
}

/// The operations of each path.
static ROUTER: LazyLock<matchit::Router<Vec<&'static Operation>>> = LazyLock::new(|| {
    let mut router = matchit::Router::new();
    for path in operations().map(|operation| operation.path).collect::<BTreeSet<_>>() {
        let of_path = operations().filter(|operation| operation.path == path).collect();
        router.insert(path, of_path).expect("the paths of the operations do not conflict");
    }
    router
});

/// The operations that share a path. Empty if the path is unknown.
#[derive(Clone, Copy)]
pub(crate) struct Route(&'static [&'static Operation]);

impl Route {
    pub fn of(path: &str) -> Self {
        Self(ROUTER.at(path).map_or(&[], |found| found.value))
    }

    /// The label for the metrics. The set of labels is fixed, so clients cannot create an unlimited number of time
    /// series.
    pub fn label(self) -> &'static str {
        self.0.first().map_or("unmatched", |operation| operation.path)
    }

    pub fn operation(self, method: &Method) -> Option<&'static Operation> {
        let method = if method == Method::HEAD { &Method::GET } else { method };
        self.0.iter().copied().find(|operation| operation.method == method)
    }

    /// The answer to a request that has no operation.
    pub fn refuse(self, method: &Method, path: &str) -> Response {
        if self.0.is_empty() {
            return Problem::new(Kind::NoSuchPath, "this path does not exist: /openapi.json lists all paths")
                .render(path);
        }
        let method: String = method.as_str().chars().take(40).collect();
        let detail = format!("this path does not support {method}: see the Allow header");
        let mut response = Problem::new(Kind::MethodNotAllowed, detail).render(path);
        let allowed: Vec<&str> = self.0.iter().map(|operation| operation.method.as_str()).collect();
        let allowed = HeaderValue::try_from(allowed.join(",").replace("GET", "GET,HEAD"));
        response.headers_mut().extend(allowed.map(|allowed| (header::ALLOW, allowed)));
        response
    }
}
