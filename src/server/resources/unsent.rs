//! `/v1/unsent`: the writes that this host had not sent when the cluster forgot it.

use folkmoot_contract::base::error::{Error, ErrorKind};
use folkmoot_contract::{ResendReport, ResendRequest, RestoreRequest, UnsentDiscarded};

use crate::http::operation::{ApiRequest, HandlerResult, Operations};
use crate::http::problem::{Kind, OF_QUORUMS, OF_WRITES, Problem};

pub(crate) fn operations(api: &mut Operations) {
    api.on("POST /v1/unsent/resend", "resendUnsent", resend)
        .for_admins()
        .needs_no_key()
        .description(
            "Brings back the writes that this host had not sent when the cluster forgot it, and deletes its old store \
             once another member has them. They merge like any concurrent writes, and a repeat changes nothing. It \
             continues if the client disconnects.",
        )
        .body::<ResendRequest>()
        .may_take(RestoreRequest::TIME_MAX)
        .problems_of(&[OF_WRITES, OF_QUORUMS, &[Kind::WrongState, Kind::Held, Kind::NoHistory]]);
    api.on("DELETE /v1/unsent", "discardUnsent", discard)
        .for_admins()
        .needs_no_key()
        .description(
            "Deletes the writes that this host had not sent when the cluster forgot it. This cannot be undone.",
        )
        .problems(&[Kind::Storage]);
}

async fn resend(req: ApiRequest) -> HandlerResult<ResendReport> {
    let request = req.received()?.json_or_default()?;
    req.wait_for_others().await?;
    req.node.cluster().resend(request).await.map_err(problem)
}

async fn discard(req: ApiRequest) -> HandlerResult<UnsentDiscarded> {
    req.node.cluster().discard_unsent().await.map_err(problem)
}

fn problem(error: Error) -> Problem {
    match error.kind() {
        ErrorKind::WrongState => Problem::new(Kind::WrongState, error.to_string()),
        ErrorKind::Storage => Problem::new(Kind::Storage, error.to_string()),
        _ => error.into(),
    }
}
