//! `/v1/waits`: ends the wait of a request for a lock, a task or a cached value.
//!
//! A client could simply close its connection. But the grant may be on its way at that moment, and then nobody would
//! release it. A withdrawn request still gets its answer, so the client always learns what it holds.

use std::future::pending;

use folkmoot_contract::Role;
use tokio::sync::broadcast::error::RecvError;

use crate::http::operation::{ApiRequest, HandlerResult, Operations};
use crate::http::permission::Subject;

/// A waiting request can miss a withdrawal if this many others follow at once. Its client then repeats it.
pub(crate) const WITHDRAWALS_MAX: usize = 256;
pub(crate) const WAIT: (&str, &str) =
    ("Folkmoot-Wait", "A random id of this request. The operation `withdrawWait` at the same node ends its wait.");

/// The id of the token that began a wait, and the id of the wait. So nobody can end the wait of another token.
pub(crate) type WaitName = (Option<String>, Vec<u8>);

/// Says nothing about the withdrawn request. Its own answer does.
#[derive(Debug, serde::Serialize, schemars::JsonSchema)]
struct WaitWithdrawn {}

pub(crate) fn operations(api: &mut Operations) {
    api.on("DELETE /v1/waits/{id}", "withdrawWait", withdraw)
        .needs(Role::Read, Subject::Nothing)
        .without_data()
        .needs_no_key()
        .without_session()
        .description(
            "Ends the wait of the request that has this id in its header `Folkmoot-Wait`. That request then answers as \
             if its `wait_ms` had passed. Its answer may still be a grant, which you must release. The node stores \
             nothing, so repeat the withdrawal until that answer arrives. Both requests must have the same token.",
        );
}

async fn withdraw(req: ApiRequest) -> HandlerResult<WaitWithdrawn> {
    let _ = req.api.withdrawals.send(name_of(&req, req.name().as_bytes()).into());
    Ok(WaitWithdrawn {})
}

/// Completes when the client withdraws this request.
pub(super) fn withdrawn(req: &ApiRequest) -> impl Future<Output = ()> + Send + use<> {
    let named = req.headers.get(WAIT.0).map(|id| (name_of(req, id.as_bytes()), req.api.withdrawals.subscribe()));
    async move {
        let Some((name, mut withdrawals)) = named else { return pending().await };
        loop {
            match withdrawals.recv().await {
                Ok(withdrawn) if *withdrawn == name => return,
                Ok(_) | Err(RecvError::Lagged(_)) => {}
                Err(RecvError::Closed) => return pending().await,
            }
        }
    }
}

fn name_of(req: &ApiRequest, id: &[u8]) -> WaitName {
    (req.caller.token().map(|token| token.id.clone()), id.to_vec())
}
