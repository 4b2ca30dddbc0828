//! `/v1/delivery`: whether the work of this node has reached the rest of the cluster.

use folkmoot_contract::{Delivery, ParseError, Role, WAIT_MS_MAX};

use crate::http::operation::{ApiRequest, HandlerResult, Operations};
use crate::http::permission::Subject;
use crate::http::problem::{Kind, Problem};
use crate::http::query::{Parameter, Takes};

/// The text of a full session token has about 4 KiB.
const REST_BYTES_MAX: usize = 8 << 10;

static WAIT_MS: Parameter = Parameter {
    name: "wait_ms",
    takes: Takes::Integer { min: 0, max: WAIT_MS_MAX },
    description: "Wait this long for the delivery, in milliseconds (default 0). A node that is not cut off always allows \
                  its peers 2 s to confirm.",
};
static REST: Parameter = Parameter::text(
    "rest",
    REST_BYTES_MAX,
    "The `rest` of this node's last answer. The request then ignores the writes that were made since the first one.",
);

pub(crate) fn operations(api: &mut Operations) {
    api.on("GET /v1/delivery", "readDelivery", delivery)
        .needs(Role::Read, Subject::Nothing)
        .without_data()
        .description(
            "Tells whether a majority of the voters has saved all writes that this node has acknowledged so far, also \
             before a restart, and has settled its provisional reports. With a Folkmoot-Clock, it also covers the \
             writes of that session at other nodes. The status is 200 in any case, so check `delivered`.",
        )
        .takes(&[&WAIT_MS, &REST]);
}

async fn delivery(req: ApiRequest) -> HandlerResult<Delivery> {
    let malformed = |error: ParseError| Problem::new(Kind::BadParameter, format!("`rest`: {error}"));
    let rest = req.params.text(&REST).map(str::parse).transpose().map_err(malformed)?;
    let wait = req.wait(req.params.integer(&WAIT_MS).unwrap_or(0)).await?;
    Ok(req.node.cluster().delivery_of_session(&req.clock, rest, wait).await?)
}
