//! Links with limited bandwidth. As in the real transport, data leaves in pieces, and control passes between them.

use std::collections::VecDeque;
use std::sync::Arc;

use folkmoot_core::engine::limits::BACKLOG_MS;
use folkmoot_core::engine::message::{Lane, Message};
use folkmoot_core::engine::{Input, LinkId, Mutant};

use super::driver::Driver;
use super::probe::Probe;
use super::world::{Next, World};

/// A piece of data takes this long. That is the queue which the real transport allows in the network.
const PIECE_MS: u64 = 20;

/// The messages that wait in one direction of a link.
#[derive(Debug, Default)]
pub struct Outbox {
    control: VecDeque<Arc<[u8]>>,
    data: VecDeque<Arc<[u8]>>,
    /// The sent part of the first data message.
    sent_bytes: usize,
    is_busy: bool,
    /// The message that is complete when the link is free again.
    leaving: Option<Arc<[u8]>>,
    backlog_due_us: u64,
}

impl Outbox {
    /// Begins to send a control message or a piece of data, and returns its size.
    fn begin(&mut self, piece_bytes: usize) -> Option<usize> {
        if let Some(message) = self.control.pop_front() {
            return Some(self.leaving.insert(message).len());
        }
        let left = self.data.front()?.len() - self.sent_bytes;
        match left <= piece_bytes {
            true => {
                self.leaving = self.data.pop_front();
                self.sent_bytes = 0;
            }
            false => self.sent_bytes += piece_bytes,
        }
        Some(left.min(piece_bytes))
    }
}

/// Dispatches a message as soon as the bandwidth allows.
pub(super) fn enqueue(world: &mut World, from: usize, to: usize, link: u64, message: Arc<[u8]>) {
    if world.network.settings.kilobytes_per_s == 0 {
        return world.dispatch(from, to, link, message);
    }
    let Some(open) = world.network.links.get_mut(&link) else { return };
    let side = open.side(from);
    let outbox = &mut open.outboxes[side];
    if Message::lane(&message) == Lane::Control && world.hooks.mutant != Some(Mutant::ControlWaits) {
        world.probes.reached_if(Probe::DataOvertaken, !outbox.data.is_empty());
        outbox.control.push_back(message);
    } else {
        if outbox.data.is_empty() {
            outbox.backlog_due_us = world.now_us + BACKLOG_MS * 1_000;
        }
        outbox.data.push_back(message);
    }
    if !outbox.is_busy {
        transmit(world, link, from);
    }
}

/// The link is free for the next bytes of `from`.
pub(super) fn transmit(world: &mut World, link: u64, from: usize) {
    let Some(open) = world.network.links.get_mut(&link).filter(|open| open.open[open.side(from)]) else { return };
    let side = open.side(from);
    let to = open.other(from);
    let bytes_per_ms = world.network.settings.kilobytes_per_s;
    let outbox = &mut open.outboxes[side];
    if world.network.faults.is_cut(from, to) || world.hosts[from].paused {
        outbox.is_busy = true;
        return world.after(PIECE_MS * 1_000, Next::Transmit { link, from });
    }
    let has_backlog = !outbox.data.is_empty() && world.now_us >= outbox.backlog_due_us;
    if has_backlog {
        outbox.backlog_due_us = world.now_us + BACKLOG_MS * 1_000;
    }
    let complete = outbox.leaving.take();
    let next = outbox.begin(PIECE_MS.saturating_mul(bytes_per_ms) as usize);
    outbox.is_busy = next.is_some();
    if let Some(message) = complete {
        world.dispatch(from, to, link, message);
    }
    if has_backlog {
        world.after(world.network.delay_us(from, to), Next::Backlog { link, to });
    }
    if let Some(bytes) = next {
        world.after(bytes as u64 * 1_000 / bytes_per_ms, Next::Transmit { link, from });
    }
}

/// A replica ignores the backlog of a link that it does not have.
pub(super) fn backlog_arrives(driver: &mut Driver, link: u64, to: usize) {
    let Some(open) = driver.world.network.links.get(&link) else { return };
    driver.input(to, Input::Backlog { peer: open.nodes[1 - open.side(to)], link: LinkId(link) });
}
