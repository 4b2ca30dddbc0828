//! The operations of `/v1/ws`, and the handshake that turns a request into a WebSocket.

use std::time::Duration;

use axum::body::Body;
use axum::http::Request;
use folkmoot_contract::{Role, SocketSummary};
use tokio_tungstenite::tungstenite::handshake::server::create_response;

use super::link::Link;
use super::session::Session;
use crate::http::connection::take_over;
use crate::http::operation::{ApiRequest, HandlerResult, Operations, Raw};
use crate::http::permission::Subject;
use crate::http::problem::{Kind, Problem};
use crate::http::query::{Parameter, Takes};

/// The id of the operation that opens a WebSocket.
pub(crate) const OPEN: &str = "openSocket";
const TIMEOUT_MS_MAX: u64 = 60_000;

static TIMEOUT_MS: Parameter = Parameter {
    name: "timeout_ms",
    takes: Takes::Integer { min: 1_000, max: TIMEOUT_MS_MAX },
    description: "The node closes the connection if the client is silent for this long, or if an event has to wait this long \
           (default 60000).",
};

pub(crate) fn operations(api: &mut Operations) {
    api.on("GET /v1/ws", OPEN, open)
        .needs(Role::Read, Subject::Handler)
        .without_data()
        .description(
            "Opens a WebSocket with subscriptions to documents, conflicts and alerts. See docs/data/websocket.md.",
        )
        .takes(&[&TIMEOUT_MS])
        .problems(&[Kind::Behind]);
    api.on("GET /v1/ws/connections", "summarizeSockets", summary).for_admins().without_data().description(
        "Lists the WebSocket connections of this node with their backlogs, and counts them for each token.",
    );
}

async fn open(req: ApiRequest) -> HandlerResult {
    let refuse = |cause: String| {
        let detail = format!(
            "this path needs a WebSocket client ({cause}). A proxy must forward the headers Upgrade and Connection. \
             For plain HTTP, use /v1/watch"
        );
        Problem::new(Kind::BadRequest, detail)
    };
    let mut request = Request::new(());
    request.headers_mut().clone_from(&req.headers);
    let response = create_response(&request).map_err(|error| refuse(error.to_string()))?;
    let upgrade = req.upgrade.clone().ok_or_else(|| refuse("the request is not HTTP/1.1".to_owned()))?;
    req.wait_for_earlier_holders().await?;
    // Release the permit before waiting for a socket permit, because writes need it.
    req.turn.leave();
    let permit = req.api.sockets.connections.enter_as(req.caller.token().map(|token| token.id.as_str())).await?;
    let api = req.api.clone();
    let caller = req.caller.clone();
    let timeout = Duration::from_millis(req.params.integer(&TIMEOUT_MS).unwrap_or(TIMEOUT_MS_MAX));
    tokio::spawn(async move {
        let _permit = permit;
        let Some((stream, unread)) = upgrade.await.ok().and_then(take_over) else { return };
        let link = Link::new(stream, unread, timeout).await;
        Session::new(api, caller, link, timeout).serve().await;
    });
    Ok(Raw(response.map(|()| Body::empty())))
}

async fn summary(req: ApiRequest) -> HandlerResult<SocketSummary> {
    Ok(req.api.sockets.summary().await)
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncReadExt;

    use crate::http::permits::RequestLimits;
    use crate::test_server::Server;

    const HANDSHAKE: &str = "GET /v1/ws HTTP/1.1\r\nhost: HOST\r\nconnection: upgrade\r\nupgrade: websocket\r\n\
                             sec-websocket-version: 13\r\nsec-websocket-key: dGhlIHNhbXBsZSBub25jZQ==\r\n\r\n";

    #[tokio::test]
    async fn websockets_have_their_own_limit_and_leave_http_its_connections() {
        let server = Server::within(RequestLimits { sockets: 40, ..RequestLimits::of(32) }).await;
        let mut clients = Vec::new();
        for n in 0..=40 {
            let mut client = server.begin(HANDSHAKE).await;
            let mut status = [0; 12];
            client.read_exact(&mut status).await.unwrap();
            assert_eq!(&status, if n < 40 { b"HTTP/1.1 101" } else { b"HTTP/1.1 503" }, "{n}");
            clients.push(client);
        }
        assert_eq!(server.get("/v1/ws/connections").await.value()["connections"], 40);
    }
}
