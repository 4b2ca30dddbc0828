//! `GET /v1/export`: sends whole collections as JSON lines, all from one state of this node.

use std::ops::ControlFlow;

use axum::body::{Body, Bytes};
use axum::http::{HeaderValue, header};
use axum::response::Response;
use folkmoot_contract::{Document, Exported, Role};
use folkmoot_core::document::address::{check_collection, split_name};
use folkmoot_node::data::export::DocumentExport;
use folkmoot_node::{Node, ResolvedDocument};
use tokio::sync::{Semaphore, mpsc};

use crate::http::body::JSON_LINES;
use crate::http::caller::Caller;
use crate::http::openapi::TEXT;
use crate::http::operation::{ApiRequest, HandlerResult, Operations, Raw, with_clock};
use crate::http::permission::{Permission, Subject};
use crate::http::problem::{Kind, Problem};
use crate::http::query::Parameter;
use crate::http::wire;

static COLLECTIONS: Parameter = Parameter::text(
    "collections",
    8_192,
    "Only these collections, as in `vms,tasks`. The default is all but those that describe the running cluster.",
);
/// Each export has a thread, and keeps the earlier version of every document that changes while it runs.
static EXPORTS: Semaphore = Semaphore::const_new(4);
/// The lines are sent in pieces of about this size.
const PIECE_BYTES: usize = 64 << 10;

pub(crate) fn operations(api: &mut Operations) {
    api.on("GET /v1/export", "exportDocuments", export)
        .needs(Role::Read, Subject::Handler)
        .description(
            "Returns documents as the JSON lines that `/v1/import` takes, with the schemas first. All lines show one \
             state of this node. If the export fails halfway, the connection breaks before the end of the body.",
        )
        .takes(&[&COLLECTIONS])
        .gives_as(JSON_LINES, TEXT);
}

async fn export(req: ApiRequest) -> HandlerResult {
    let named = req.params.text(&COLLECTIONS).map(|names| Vec::from_iter(names.split(',').map(str::to_owned)));
    if named.is_none() && Permission::Needs(Role::Read, Subject::Cluster).check(&req.caller, &[]).is_err() {
        return Err(Problem::new(Kind::Forbidden, "this token is limited to some collections: name a collection"));
    }
    let export = DocumentExport::begin(req.node.data(), named)?;
    // The clock is read after the snapshot, so it covers every line.
    let clock = req.clock_now();
    for collection in export.collections() {
        check_collection(collection)?;
        req.caller.check_all(&format!("{collection}/"))?;
    }
    let busy = |_| Problem::new(Kind::Busy, "other clients are exporting documents: try again when they have finished");
    let permit = EXPORTS.try_acquire().map_err(busy)?;
    let node = req.node.clone();
    let caller = req.caller.clone();
    let (sender, mut receiver) = mpsc::channel(1);
    let thread = tokio::task::spawn_blocking(move || {
        let _permit = permit;
        send_lines(export, &node, &caller, &sender)
    });
    let mut response = Response::new(Body::from_stream(async_stream::stream! {
        while let Some(piece) = receiver.recv().await {
            yield Ok(piece);
        }
        // An error breaks the connection, so that the client cannot take a part for the whole.
        if !thread.await.unwrap_or(false) {
            yield Err(std::io::Error::other("the export was cut short"));
        }
    }));
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(JSON_LINES));
    Ok(Raw(with_clock(response, &clock)))
}

/// Returns false if the client has left, its token is no longer valid, or the node is broken.
fn send_lines(export: DocumentExport, node: &Node, caller: &Caller, sender: &mpsc::Sender<Bytes>) -> bool {
    let send = |piece: Vec<u8>| caller.check_current(node).is_ok() && sender.blocking_send(piece.into()).is_ok();
    let mut piece = Vec::new();
    let mut is_sent = true;
    let read = export.for_each(exported, |line| {
        piece.extend_from_slice(&line);
        piece.push(b'\n');
        if piece.len() >= PIECE_BYTES {
            is_sent = send(std::mem::take(&mut piece));
        }
        if is_sent { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    });
    is_sent && read.is_ok() && (piece.is_empty() || send(piece))
}

fn exported(name: &str, resolved: ResolvedDocument) -> Exported {
    let (collection, id) = split_name(name).unwrap_or_default();
    let Document { id, fields, expired_fields, .. } = wire::document(id, resolved);
    Exported { collection: collection.to_owned(), id, fields, expired_fields }
}
