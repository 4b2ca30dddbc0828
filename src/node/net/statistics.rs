//! Counts the traffic of the transport.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

macro_rules! counters {
    ($($(#[$doc:meta])* $name:ident,)*) => {
        /// A snapshot of the transport's traffic and connection counters. They are totals since the process started,
        /// over all links and all restarts of the transport.
        #[derive(Debug, Clone, Copy)]
        pub struct Statistics {
            $($(#[$doc])* pub $name: u64,)*
        }

        /// The running counts behind [`Statistics`].
        #[derive(Debug, Default)]
        pub(super) struct Counters {
            $(pub $name: Counter,)*
        }

        impl Counters {
            pub fn snapshot(&self) -> Statistics {
                Statistics { $($name: self.$name.get(),)* }
            }
        }
    };
}

counters! {
    /// The total size of the frames read from the streams. It excludes the overhead of Noise, yamux and TCP.
    bytes_in,
    /// Bytes sent, after compression.
    bytes_out,
    /// Frames received.
    frames_in,
    /// Frames sent.
    frames_out,
    /// Messages received.
    messages_in,
    /// Messages sent.
    messages_out,
    /// Payload bytes of all frames sent, before compression: compare with `bytes_out`.
    payload_bytes_out,
    /// Bytes of received messages, after decompression.
    payload_bytes_in,
    /// Frames that were compressed to see if they shrink.
    compression_tried,
    /// Frames that shrank enough and were sent compressed.
    compression_paid,
    /// Payload bytes of the frames that were sent compressed.
    compression_raw_bytes,
    /// The total size on the wire of the frames that were sent compressed.
    compression_wire_bytes,
    /// Bytes that this node has passed from one member to another, as their relay.
    relayed_bytes,
    /// Links opened.
    links_up,
    /// Links ended.
    links_down,
    /// Attempts to connect.
    dials,
    /// Dials that failed.
    dials_failed,
    /// The number of refused inbound connections. The causes are a wrong key, a blocked peer, a peer that is not
    /// allowed, a connection limit, or an unknown protocol.
    refused,
    /// The number of invalid frames and greetings. The node closed the connection in each case.
    malformed,
    /// Links closed because their queue was full, or was the longest when all queues together were full.
    queue_overflows,
    /// Links closed because the peer read nothing.
    write_stalls,
    /// Restarts of the transport.
    restarts,
}

#[derive(Debug, Default)]
pub(super) struct Counter(AtomicU64);

impl Counter {
    pub fn add(&self, n: usize) {
        self.0.fetch_add(n as u64, Relaxed);
    }

    pub fn get(&self) -> u64 {
        self.0.load(Relaxed)
    }
}
