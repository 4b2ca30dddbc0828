//! All buffers are bounded. This oracle checks them against the engine's limits.

use folkmoot_core::document::batch::BATCH_BYTES_MAX;
use folkmoot_core::engine::{Limits, Replica};

use super::{Verdict, wrong};

pub fn check(replica: &Replica, limits: &Limits) -> Verdict {
    let held = [
        ("parked batches", replica.parked_batches().len(), limits.parked_batches),
        ("bytes of parked batches", replica.parked_batches().bytes(), limits.parked_bytes),
        ("sessions served", replica.sync().server().len(), limits.serves),
        ("bytes staged", replica.sync().puller().current().map_or(0, |(_, bytes)| bytes), limits.staged_bytes),
        ("incidents", replica.incidents().count(), limits.incidents),
        ("peers", replica.peers().iter().count(), limits.peers + replica.members().len()),
        ("bytes in the journal", replica.state().journal().bytes(), limits.record_bytes),
    ];
    if let Some((what, held, allowed)) = held.into_iter().find(|(_, held, allowed)| held > allowed) {
        return wrong("bounds", format!("the node has {held} {what}, but at most {allowed} are allowed"));
    }
    let windows = replica.peers().iter().filter_map(|(_, peer)| peer.link.as_ref()).map(|link| link.window_bytes());
    match windows.max() {
        // The batch that fills a window is still sent.
        Some(bytes) if bytes > limits.live_window_bytes + BATCH_BYTES_MAX => wrong(
            "bounds",
            format!("{bytes} bytes are in flight to one peer, but at most {} are allowed", limits.live_window_bytes),
        ),
        _ => Ok(()),
    }
}
