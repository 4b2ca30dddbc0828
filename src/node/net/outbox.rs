//! Decides which bytes a link writes next, so that control messages such as heartbeats and votes do not wait behind
//! bulk data. Control messages leave at once. Data leaves as the send [`SendWindow`] allows, in pieces if necessary, so
//! that control messages can pass between the pieces.

use std::collections::VecDeque;
use std::sync::Arc;

use folkmoot_core::engine::limits::BACKLOG_MS;
use folkmoot_core::engine::message::Lane;
use tokio::sync::OwnedSemaphorePermit;

use super::frame::{FrameEncoder, FrameKind, write_frame};
use super::link_sender::{PeerTraffic, QueuedMessage};
use super::shared::TransportState;
use super::window::{SendAction, SendWindow};

/// Turns the queued messages of one link into the frames to write next. It sends control messages at once, and holds
/// data back until the send window has room.
#[derive(Debug)]
pub(super) struct FrameScheduler {
    pub window: SendWindow,
    /// The bytes to write next.
    pub wire: Vec<u8>,
    encoder: FrameEncoder,
    /// The number of messages in the encoder.
    messages: usize,
    /// Data that waits for the window.
    waiting: VecDeque<QueuedMessage>,
    /// The frame of data that is being sent in pieces.
    partly_sent: Option<PartlySentFrame>,
    /// The time at which the peer must learn that data still waits.
    backlog_due_us: u64,
    shared: Arc<TransportState>,
    traffic: Arc<PeerTraffic>,
}

#[derive(Debug)]
struct PartlySentFrame {
    frame: Vec<u8>,
    sent: usize,
    _permit: OwnedSemaphorePermit,
}

impl FrameScheduler {
    pub fn new(shared: Arc<TransportState>, traffic: Arc<PeerTraffic>) -> Self {
        let window = SendWindow::new();
        Self {
            window,
            wire: Vec::new(),
            encoder: FrameEncoder::default(),
            messages: 0,
            waiting: VecDeque::new(),
            partly_sent: None,
            backlog_due_us: 0,
            shared,
            traffic,
        }
    }

    pub fn push(&mut self, queued: QueuedMessage, now_us: u64) {
        if queued.lane == Lane::Data {
            if !self.has_data() {
                self.backlog_due_us = now_us + BACKLOG_MS * 1_000;
            }
            return self.waiting.push_back(queued);
        }
        // Control overtakes only the data that must wait.
        self.send_data(now_us);
        if !self.encoder.has_room(&queued.message) {
            self.seal_control();
        }
        self.encode(&queued.message);
    }

    /// Completes `wire`. Returns the window's last answer, or `None` if no data waits.
    pub fn fill(&mut self, now_us: u64) -> Option<SendAction> {
        self.seal_control();
        self.send_data(now_us)
    }

    /// True if `wire` should be written before more is added.
    pub fn is_full(&self) -> bool {
        self.wire.len() >= 64 << 10
    }

    fn has_data(&self) -> bool {
        self.partly_sent.is_some() || !self.waiting.is_empty()
    }

    fn send_data(&mut self, now_us: u64) -> Option<SendAction> {
        while self.has_data() {
            let has_probe = match self.window.next_action(now_us) {
                SendAction::Probe => true,
                SendAction::Send(room) if !self.is_full() => {
                    // Data must not overtake control.
                    self.seal_control();
                    if now_us >= self.backlog_due_us {
                        self.backlog_due_us = now_us + BACKLOG_MS * 1_000;
                        write_frame(&mut self.wire, FrameKind::Backlog, &[]);
                    }
                    let mut sent = 0;
                    while sent < room
                        && let Some(bytes) = self.send_piece(room - sent)
                    {
                        sent += bytes;
                    }
                    self.window.on_sent(sent, now_us)
                }
                turn => return Some(turn),
            };
            if has_probe {
                write_frame(&mut self.wire, FrameKind::Probe, &[]);
            }
        }
        None
    }

    /// Returns the size of the piece, or `None` if no data is left.
    fn send_piece(&mut self, room: usize) -> Option<usize> {
        let mut begun = self.partly_sent.take().or_else(|| self.begin_frame(room))?;
        let piece = &begun.frame[begun.sent..begun.frame.len().min(begun.sent + room)];
        let bytes = piece.len();
        match bytes == begun.frame.len() {
            true => self.wire.extend_from_slice(piece),
            false => write_frame(&mut self.wire, FrameKind::Piece, piece),
        }
        begun.sent += bytes;
        self.partly_sent = (begun.sent < begun.frame.len()).then_some(begun);
        Some(bytes)
    }

    /// Encodes the next waiting messages as one frame. A large frame compresses better, but the peer gets no message
    /// before the whole frame has arrived. So messages are added only up to the size of a few pieces.
    fn begin_frame(&mut self, room: usize) -> Option<PartlySentFrame> {
        let QueuedMessage { message, mut permit, .. } = self.waiting.pop_front()?;
        self.encode(&message);
        let mut bytes = message.len();
        while let Some(next) = self.waiting.pop_front_if(|next| {
            bytes + next.message.len() <= room.max(4 << 10) && self.encoder.has_room(&next.message)
        }) {
            bytes += next.message.len();
            self.encode(&next.message);
            permit.merge(next.permit);
        }
        let mut frame = Vec::new();
        self.seal(&mut frame);
        Some(PartlySentFrame { frame, sent: 0, _permit: permit })
    }

    fn encode(&mut self, message: &[u8]) {
        self.encoder.push(message);
        self.messages += 1;
        self.traffic.bytes_out.add(message.len());
    }

    fn seal_control(&mut self) {
        if self.messages > 0 {
            let mut wire = std::mem::take(&mut self.wire);
            self.seal(&mut wire);
            self.wire = wire;
        }
    }

    /// Appends a frame with the messages of the encoder.
    fn seal(&mut self, to: &mut Vec<u8>) {
        let encoded = self.encoder.finish(to);
        let counters = &self.shared.counters;
        counters.frames_out.add(1);
        counters.messages_out.add(std::mem::take(&mut self.messages));
        counters.bytes_out.add(encoded.wire_bytes);
        counters.payload_bytes_out.add(encoded.payload_bytes);
        counters.compression_tried.add(usize::from(encoded.compression_tried));
        if encoded.compression_paid {
            counters.compression_paid.add(1);
            counters.compression_raw_bytes.add(encoded.payload_bytes);
            counters.compression_wire_bytes.add(encoded.wire_bytes);
        }
    }
}
