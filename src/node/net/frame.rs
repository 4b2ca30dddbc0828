//! Frames: the format of messages on a stream.
//!
//! ```text
//! frame   = length: u32 le | flags: u8 | body[length]
//! body    = payload                                            flags 0
//!         | raw length: u32 le | xxh3 of payload: u64 le | lz4  flags 1
//!         | the next bytes of a frame with flags 0 or 1         flags 2: a piece
//!         | nothing                                             flags 3: probe, 4: echo, 5: backlog
//! payload = (length: u32 le | message[length])+
//! ```
//!
//! Noise already protects the bytes on the wire. The checksum detects an LZ4 block that was built wrongly but still
//! decompresses. The decoder does not trust any length field. Before it allocates memory, it checks the length against
//! the limit and against the number of bytes received.

use xxhash_rust::xxh3::xxh3_64;

use super::compress::{CompressOutcome, Compressor, decompressed_bytes_max};

/// The maximum payload size of a frame that contains several messages. A larger frame would only delay its first
/// message.
pub(super) const FRAME_BYTES: usize = 16 << 10;
pub(super) const HEADER_BYTES: usize = 5;
const PREFIX_BYTES: usize = 4;
const COMPRESSED_HEADER_BYTES: usize = 12;
const COMPRESSED: u8 = FrameKind::Compressed as u8;

/// The type of a frame, as the flags byte in its header gives it: messages, a piece of a larger frame, or a signal for
/// flow control.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FrameKind {
    Plain,
    Compressed,
    /// A part of a frame. Other frames can pass between two pieces.
    Piece,
    /// Asks for an echo, see [`window`](super::window).
    Probe,
    Echo,
    /// More data waits at the sender.
    Backlog,
}

pub(super) fn write_frame(wire: &mut Vec<u8>, kind: FrameKind, body: &[u8]) {
    wire.reserve(HEADER_BYTES + body.len());
    wire.extend_from_slice(&(body.len() as u32).to_le_bytes());
    wire.push(kind as u8);
    wire.extend_from_slice(body);
}

/// The reason why a frame is invalid. The peer is disconnected, and nothing of the frame is delivered.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(super) enum FrameError {
    #[error("a frame of {bytes} bytes where at most {max} are allowed")]
    FrameTooLarge { bytes: usize, max: usize },
    #[error("a frame with unknown flags {flags:#04x}")]
    Flags { flags: u8 },
    #[error("a frame without a message")]
    Empty,
    #[error("a message of {bytes} bytes where at most {max} are allowed")]
    MessageTooLarge { bytes: usize, max: usize },
    #[error("a message that runs {beyond} bytes past the end of its frame")]
    Truncated { beyond: usize },
    #[error("a compressed frame that claims {claimed} bytes, more than it can hold")]
    RawLength { claimed: usize },
    #[error("a compressed frame that does not decompress to the length it claims")]
    Compression,
    #[error("a compressed frame whose checksum does not match")]
    Checksum,
    #[error("pieces that do not form one frame")]
    Pieces,
    #[error("more probes or echoes than a window can have")]
    Probes,
}

/// Packs outgoing messages for a peer into a frame, the unit that is written to the stream, and compresses the frame if
/// that makes it smaller.
#[derive(Debug, Default)]
pub(super) struct FrameEncoder {
    payload: Vec<u8>,
    compressor: Compressor,
}

/// The sizes of an encoded frame, and whether compression was tried and made it smaller. The traffic statistics add
/// these up.
#[derive(Debug)]
pub(super) struct EncodedFrameStats {
    pub wire_bytes: usize,
    pub payload_bytes: usize,
    pub compression_tried: bool,
    pub compression_paid: bool,
}

impl FrameEncoder {
    /// True if `message` fits into this frame. An empty frame takes any message.
    pub fn has_room(&self, message: &[u8]) -> bool {
        self.payload.is_empty() || self.payload.len() + PREFIX_BYTES + message.len() <= FRAME_BYTES
    }

    pub fn push(&mut self, message: &[u8]) {
        self.payload.reserve(PREFIX_BYTES + message.len());
        self.payload.extend_from_slice(&(message.len() as u32).to_le_bytes());
        self.payload.extend_from_slice(message);
    }

    /// Appends a frame with the messages that were pushed since the previous call.
    pub fn finish(&mut self, wire: &mut Vec<u8>) -> EncodedFrameStats {
        let payload = std::mem::take(&mut self.payload);
        let start = wire.len();
        let outcome = self.compressor.compress(&payload);
        if let CompressOutcome::Compressed(block) = &outcome {
            let length = (COMPRESSED_HEADER_BYTES + block.len()) as u32;
            wire.extend_from_slice(&length.to_le_bytes());
            wire.push(COMPRESSED);
            wire.extend_from_slice(&(payload.len() as u32).to_le_bytes());
            wire.extend_from_slice(&xxh3_64(&payload).to_le_bytes());
            wire.extend_from_slice(block);
        } else {
            write_frame(wire, FrameKind::Plain, &payload);
        }
        EncodedFrameStats {
            wire_bytes: wire.len() - start,
            payload_bytes: payload.len(),
            compression_tried: outcome != CompressOutcome::Skipped,
            compression_paid: matches!(outcome, CompressOutcome::Compressed(_)),
        }
    }
}

/// The validated header of a frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct FrameHeader {
    /// The number of bytes after the header.
    pub body_bytes: usize,
    pub kind: FrameKind,
}

impl FrameHeader {
    pub fn parse(bytes: [u8; HEADER_BYTES], message_bytes_max: usize) -> Result<Self, FrameError> {
        let [a, b, c, d, flags] = bytes;
        let body_bytes = u32::from_le_bytes([a, b, c, d]) as usize;
        let max = payload_bytes_max(message_bytes_max);
        let (kind, min, max) = match flags {
            0 => (FrameKind::Plain, PREFIX_BYTES, max),
            1 => (FrameKind::Compressed, COMPRESSED_HEADER_BYTES, max),
            2 => (FrameKind::Piece, 1, HEADER_BYTES + max),
            3 => (FrameKind::Probe, 0, 0),
            4 => (FrameKind::Echo, 0, 0),
            5 => (FrameKind::Backlog, 0, 0),
            _ => return Err(FrameError::Flags { flags }),
        };
        if body_bytes > max {
            return Err(FrameError::FrameTooLarge { bytes: body_bytes, max });
        }
        if body_bytes < min {
            return Err(FrameError::Empty);
        }
        Ok(Self { body_bytes, kind })
    }

    /// The header of the frame in `pieces`, once that frame is complete.
    pub fn of_pieces(pieces: &[u8], message_bytes_max: usize) -> Result<Option<Self>, FrameError> {
        let Some((head, body)) = pieces.split_first_chunk() else { return Ok(None) };
        let header = Self::parse(*head, message_bytes_max)?;
        if body.len() > header.body_bytes || !matches!(header.kind, FrameKind::Plain | FrameKind::Compressed) {
            return Err(FrameError::Pieces);
        }
        Ok((body.len() == header.body_bytes).then_some(header))
    }
}

/// The largest payload: one message of the largest size, or several small ones.
fn payload_bytes_max(message_bytes_max: usize) -> usize {
    FRAME_BYTES.max(message_bytes_max + PREFIX_BYTES)
}

/// Checks all messages of a frame and returns its payload. `scratch` holds the payload if it was compressed.
pub(super) fn decode_payload<'a>(
    header: FrameHeader,
    body: &'a [u8],
    scratch: &'a mut Vec<u8>,
    message_bytes_max: usize,
) -> Result<&'a [u8], FrameError> {
    let payload =
        if header.kind == FrameKind::Compressed { decompress(body, scratch, message_bytes_max)? } else { body };
    let mut rest = payload;
    while !rest.is_empty() {
        (_, rest) = split(rest, message_bytes_max)?;
    }
    if payload.is_empty() {
        return Err(FrameError::Empty);
    }
    Ok(payload)
}

fn decompress<'a>(body: &[u8], scratch: &'a mut Vec<u8>, message_bytes_max: usize) -> Result<&'a [u8], FrameError> {
    let Some((head, block)) = body.split_first_chunk::<COMPRESSED_HEADER_BYTES>() else {
        return Err(FrameError::Truncated { beyond: COMPRESSED_HEADER_BYTES - body.len() });
    };
    let [a, b, c, d, checksum @ ..] = *head;
    let claimed = u32::from_le_bytes([a, b, c, d]) as usize;
    if claimed > payload_bytes_max(message_bytes_max) || claimed > decompressed_bytes_max(block.len()) {
        return Err(FrameError::RawLength { claimed });
    }
    *scratch = vec![0; claimed];
    let written = lz4_flex::block::decompress_into(block, scratch).map_err(|_| FrameError::Compression)?;
    if written != claimed {
        return Err(FrameError::Compression);
    }
    if xxh3_64(scratch) != u64::from_le_bytes(checksum) {
        return Err(FrameError::Checksum);
    }
    Ok(scratch)
}

fn split(payload: &[u8], message_bytes_max: usize) -> Result<(&[u8], &[u8]), FrameError> {
    let Some((prefix, rest)) = payload.split_first_chunk::<PREFIX_BYTES>() else {
        return Err(FrameError::Truncated { beyond: PREFIX_BYTES - payload.len() });
    };
    let bytes = u32::from_le_bytes(*prefix) as usize;
    if bytes > message_bytes_max {
        return Err(FrameError::MessageTooLarge { bytes, max: message_bytes_max });
    }
    rest.split_at_checked(bytes).ok_or(FrameError::Truncated { beyond: bytes.saturating_sub(rest.len()) })
}

/// The messages of a payload, in the order they were sent. The iterator stops at the first malformed message.
pub(super) fn messages(mut payload: &[u8], message_bytes_max: usize) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        let (message, rest) = split(payload, message_bytes_max).ok()?;
        payload = rest;
        Some(message)
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const MAX: usize = 1 << 20;

    fn decode(wire: &[u8]) -> Result<Vec<Vec<u8>>, FrameError> {
        let (head, body) = wire.split_first_chunk().ok_or(FrameError::Truncated { beyond: 0 })?;
        let header = FrameHeader::parse(*head, MAX)?;
        let body = body.get(..header.body_bytes).ok_or(FrameError::Truncated { beyond: 0 })?;
        let mut scratch = Vec::new();
        let decoded = messages(decode_payload(header, body, &mut scratch, MAX)?, MAX).map(<[u8]>::to_vec).collect();
        // The allocated memory depends on the actual size of the body, not on the claimed length.
        assert!(scratch.capacity() <= decompressed_bytes_max(body.len()));
        Ok(decoded)
    }

    fn encode(messages: &[Vec<u8>]) -> Vec<u8> {
        let mut encoder = FrameEncoder::default();
        messages.iter().for_each(|message| encoder.push(message));
        let mut wire = Vec::new();
        encoder.finish(&mut wire);
        wire
    }

    #[test]
    fn the_bytes_of_a_frame_stay() {
        assert_eq!(encode(&[b"ab".to_vec(), b"c".to_vec()]), b"\x0b\0\0\0\0\x02\0\0\0ab\x01\0\0\0c");
    }

    #[test]
    fn each_kind_of_malformed_frame_has_its_own_error() {
        let frame = |length: u32, flags: u8, body: &[u8]| [&length.to_le_bytes()[..], &[flags], body].concat();
        let bomb = [&(1u32 << 19).to_le_bytes()[..], &[0; 8], &[0; 4]].concat();
        let mut damaged = encode(&[vec![7; 4_000]]);
        damaged[HEADER_BYTES + 5] ^= 1;
        let cases = [
            (frame(u32::MAX, 0, &[]), FrameError::FrameTooLarge { bytes: u32::MAX as usize, max: MAX + 4 }),
            (frame(4, 6, &[0; 4]), FrameError::Flags { flags: 6 }),
            (frame(4, 3, &[0; 4]), FrameError::FrameTooLarge { bytes: 4, max: 0 }),
            (frame(0, 0, &[]), FrameError::Empty),
            (frame(4, 0, &u32::MAX.to_le_bytes()), FrameError::MessageTooLarge { bytes: u32::MAX as usize, max: MAX }),
            (frame(4, 0, &9u32.to_le_bytes()), FrameError::Truncated { beyond: 9 }),
            (frame(6, 0, &[0; 6]), FrameError::Truncated { beyond: 2 }),
            (frame(16, 1, &bomb), FrameError::RawLength { claimed: 1 << 19 }),
            (damaged, FrameError::Checksum),
        ];
        for (wire, expected) in cases {
            assert_eq!(decode(&wire), Err(expected));
        }
    }

    #[test]
    fn pieces_must_form_exactly_one_frame_of_messages() {
        let mut wire = encode(&[vec![1, 2, 3]]);
        assert!((0..wire.len()).all(|end| FrameHeader::of_pieces(&wire[..end], MAX) == Ok(None)));
        assert_eq!(FrameHeader::of_pieces(&wire, MAX), Ok(Some(FrameHeader { body_bytes: 7, kind: FrameKind::Plain })));
        assert_eq!(FrameHeader::of_pieces(&[&wire[..], &[0]].concat(), MAX), Err(FrameError::Pieces));
        wire[4] = FrameKind::Piece as u8;
        assert_eq!(FrameHeader::of_pieces(&wire, MAX), Err(FrameError::Pieces));
    }

    #[test]
    fn a_frame_takes_any_first_message_and_then_only_what_fits() {
        let mut encoder = FrameEncoder::default();
        assert!(encoder.has_room(&[0; MAX]));
        encoder.push(&[0; 10_000]);
        assert!(encoder.has_room(&[0; 6_000]));
        assert!(!encoder.has_room(&[0; 7_000]));
        encoder.finish(&mut Vec::new());
        assert!(encoder.has_room(&[0; MAX]));
    }

    fn any_messages() -> impl Strategy<Value = Vec<Vec<u8>>> {
        let message = prop_oneof![
            prop::collection::vec(any::<u8>(), 0..300),
            (any::<u8>(), 0usize..5_000).prop_map(|(byte, length)| vec![byte; length]),
        ];
        prop::collection::vec(message, 1..12)
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(512))]
        #[test]
        fn messages_round_trip(messages in any_messages()) {
            prop_assert_eq!(decode(&encode(&messages)), Ok(messages));
        }

        #[test]
        fn a_cut_frame_delivers_nothing(messages in any_messages(), cut in any::<prop::sample::Index>()) {
            let wire = encode(&messages);
            prop_assert!(decode(&wire[..cut.index(wire.len())]).is_err());
        }
    }

    /// Decodes 10,000 random inputs, and 10,000 compressed frames with one flipped bit. Nothing panics, and a changed
    /// message is never accepted.
    #[test]
    fn hostile_bytes_never_panic() {
        let mut seed = 1u64;
        let mut random = || {
            seed = xxh3_64(&seed.to_le_bytes());
            seed as usize
        };
        let good = encode(&[b"some text that compresses ".repeat(100), vec![1, 2, 3]]);
        assert_eq!(good[4], COMPRESSED);
        let mut refused = 0;
        for _ in 0..10_000 {
            let mut bytes: Vec<u8> = (0..random() % 200).map(|_| random() as u8).collect();
            if let Some(flags) = bytes.get_mut(4) {
                *flags &= 1;
            }
            if bytes.len() > HEADER_BYTES {
                // Write the true length. Otherwise nearly all inputs would fail the first check.
                let length = (bytes.len() - HEADER_BYTES) as u32;
                bytes[..4].copy_from_slice(&length.to_le_bytes());
            }
            refused += usize::from(decode(&bytes).is_err());
            let mut changed = good.clone();
            let at = random() % changed.len();
            let bit = 1 << (random() % 8);
            changed[at] ^= bit;
            // A changed LZ4 block can still decompress to the original bytes. Every other change must be refused.
            if let Ok(messages) = decode(&changed) {
                assert_eq!(encode(&messages), good, "byte {at}, bit {bit}");
            }
        }
        assert!(refused > 9_900, "{refused}");
    }
}
