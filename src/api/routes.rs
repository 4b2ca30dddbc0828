//! Lists all operations, and builds the router from this list.

use std::sync::LazyLock;

use axum::Router;
use axum::extract::{Request, State};
use axum::middleware::from_fn_with_state;
use axum::response::Response;
use axum::routing::{MethodFilter, on};

use super::operation::{Operation, Operations};
use super::problem::{Kind, Problem};
use super::serve::Api;
use super::{
    advisor, agents, audit, batch, capacity, cluster, conflicts, docs, gate, health, import, knowledge, locks, openapi,
    partitions, policies, replicas, schemas, tasks, vms, watch, workers,
};

/// Every operation of the API.
static OPERATIONS: LazyLock<Vec<Operation>> = LazyLock::new(|| {
    let mut api = Operations { all: Vec::new(), session: true };
    for add in [
        docs::operations,
        batch::operations,
        import::operations,
        watch::operations,
        schemas::operations,
        conflicts::operations,
        policies::operations,
        advisor::operations,
        knowledge::operations,
        vms::operations,
        tasks::operations,
        workers::operations,
        agents::operations,
        partitions::operations,
        replicas::operations,
        capacity::operations,
    ] {
        add(&mut api);
    }
    // These operations do not wait for the session's clock, because an operator needs them while the node is cut off.
    api.session = false;
    for add in [audit::operations, locks::operations, cluster::operations, health::operations, openapi::operations] {
        add(&mut api);
    }
    api.all
});

pub(super) fn operations() -> impl Iterator<Item = &'static Operation> {
    OPERATIONS.iter()
}

pub(super) fn router(api: Api) -> Router {
    let mut router = Router::new();
    for operation in operations() {
        let Ok(filter) = MethodFilter::try_from(operation.method.clone()) else { continue };
        let handler = move |State(api): State<Api>, request: Request| operation.serve(api, request);
        router = router.route(operation.path, on(filter, handler));
    }
    router
        .method_not_allowed_fallback(method_not_allowed)
        .fallback(no_such_path)
        .layer(from_fn_with_state(api.clone(), gate::gate))
        .with_state(api)
}

async fn method_not_allowed(request: Request) -> Response {
    let method: String = request.method().as_str().chars().take(40).collect();
    let detail = format!("this path does not support {method}: see the Allow header");
    Problem::new(Kind::MethodNotAllowed, detail).render(request.uri().path())
}

async fn no_such_path(request: Request) -> Response {
    let detail = "this path does not exist: /openapi.json lists all paths";
    Problem::new(Kind::NoSuchPath, detail).render(request.uri().path())
}
