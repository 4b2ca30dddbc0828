//! The greeting that two nodes exchange to agree on one link.
//!
//! Two nodes can have several connections with each other. This happens if both dial at the same time, or if only one
//! of them notices the loss of an old connection. Only the node with the *smaller id* opens links, one attempt at a
//! time. It does not matter which node dialled. The *opener* names its current link. The other node, the *acceptor*,
//! gives one of two answers:
//!
//! - If both nodes have the same open link, they **keep** it and close the new connection.
//! - Otherwise the new link **replaces** the old one at both ends.
//!
//! So a link stays up when both nodes dial at the same time. If one node has lost a link, that link never blocks a new
//! one.
//!
//! Before its greeting, each node offers its [protocol versions](super::protocol). This costs no round trip.

use std::io;
use std::iter::{Once, once};
use std::time::Duration;

use futures::future::BoxFuture;
use futures::{AsyncReadExt, AsyncWriteExt, FutureExt};
use libp2p::core::upgrade::{InboundUpgrade, OutboundUpgrade, UpgradeInfo};
use libp2p::{Stream, StreamProtocol};

use super::protocol::{OFFER_BYTES, ProtocolMismatch, ProtocolRange};

/// The libp2p protocol name of a link. It has no version, because if libp2p refused a name, neither node would learn
/// the versions of the other.
const PROTOCOL: StreamProtocol = StreamProtocol::new("/folkmoot/link");
const MAGIC: [u8; 4] = *b"fkm1";
const HELLO_BYTES: usize = 24;
/// The time limit for the acceptor's answer. libp2p allows 10 s for the whole greeting.
pub(super) const GREETING_MAX: Duration = Duration::from_secs(5);

/// A random id for a link (the one long-lived stream between two nodes), with which both ends tell whether they mean
/// the same link. The node that opens the link chooses it. 0 stands for no link.
pub(super) type LinkNonce = u64;

/// A message of the greeting in which two nodes agree whether a new stream becomes their link, or their current link
/// stays.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Hello {
    /// From the opener: `nonce` names the new link, and `current` names the link that it would replace.
    Open { nonce: LinkNonce, current: LinkNonce },
    /// From the acceptor: the new link replaces the old one.
    Accept { nonce: LinkNonce },
    /// From the acceptor: the old link stays.
    Keep { nonce: LinkNonce },
}

impl Hello {
    pub fn to_bytes(self) -> [u8; HELLO_BYTES] {
        let (kind, nonce, current) = match self {
            Self::Open { nonce, current } => (1u32, nonce, current),
            Self::Accept { nonce } => (2, nonce, 0),
            Self::Keep { nonce } => (3, nonce, 0),
        };
        let mut bytes = [0; HELLO_BYTES];
        bytes[..4].copy_from_slice(&MAGIC);
        bytes[4..8].copy_from_slice(&kind.to_le_bytes());
        bytes[8..16].copy_from_slice(&nonce.to_le_bytes());
        bytes[16..].copy_from_slice(&current.to_le_bytes());
        bytes
    }

    /// `None` for anything that is not a greeting.
    pub fn parse(bytes: &[u8; HELLO_BYTES]) -> Option<Self> {
        let (magic, rest) = bytes.split_first_chunk::<4>()?;
        let (kind, rest) = rest.split_first_chunk::<4>()?;
        let (nonce, rest) = rest.split_first_chunk::<8>()?;
        let current = u64::from_le_bytes(*rest.first_chunk::<8>()?);
        let nonce = u64::from_le_bytes(*nonce);
        if *magic != MAGIC || nonce == 0 {
            return None;
        }
        match u32::from_le_bytes(*kind) {
            1 => Some(Self::Open { nonce, current }),
            2 => Some(Self::Accept { nonce }),
            3 => Some(Self::Keep { nonce }),
            _ => None,
        }
    }

    /// The acceptor's answer to `Open`. `my_current` names the acceptor's open link with that peer, if there is one.
    pub fn answer(nonce: LinkNonce, their_current: LinkNonce, my_current: Option<LinkNonce>) -> Self {
        match my_current {
            Some(mine) if mine == their_current => Self::Keep { nonce },
            _ => Self::Accept { nonce },
        }
    }
}

/// The libp2p upgrade that exchanges the greetings on a new stream, before the stream can become the link between two
/// nodes. The node that opens the stream sends `nonce` and `current`, the ids of the new link and of its current one.
/// The accepting node sends only its range of protocol versions here, because [`Pairing`](super::pairing::Pairing)
/// decides on its answer.
///
/// The crate `libp2p-stream` is not suitable here. It picks any connection of a peer, even one that is dead at the
/// other end. It does not report on which connection a stream arrived. It drops streams that are not accepted quickly.
/// It also never frees the senders of closed connections.
#[derive(Debug, Clone, Copy)]
pub(super) struct GreetingUpgrade {
    pub protocols: ProtocolRange,
    pub nonce: LinkNonce,
    pub current: LinkNonce,
}

/// The outcome of the greeting on a new stream: the peer's valid message with its offer and the agreed protocol
/// version, no common version, or invalid bytes.
#[derive(Debug)]
pub(super) enum GreetingOutcome {
    Valid { stream: Stream, hello: Hello, protocol: u16, theirs: ProtocolRange },
    Incompatible(ProtocolMismatch),
    Malformed,
}

impl UpgradeInfo for GreetingUpgrade {
    type Info = StreamProtocol;
    type InfoIter = Once<StreamProtocol>;

    fn protocol_info(&self) -> Self::InfoIter {
        once(PROTOCOL)
    }
}

impl InboundUpgrade<Stream> for GreetingUpgrade {
    type Output = GreetingOutcome;
    type Error = io::Error;
    type Future = BoxFuture<'static, io::Result<GreetingOutcome>>;

    fn upgrade_inbound(self, mut stream: Stream, _: StreamProtocol) -> Self::Future {
        async move {
            stream.write_all(&self.protocols.to_bytes()).await?;
            read_greeting(stream, self.protocols, |hello| matches!(hello, Hello::Open { .. })).await
        }
        .boxed()
    }
}

impl OutboundUpgrade<Stream> for GreetingUpgrade {
    type Output = GreetingOutcome;
    type Error = io::Error;
    type Future = BoxFuture<'static, io::Result<GreetingOutcome>>;

    fn upgrade_outbound(self, mut stream: Stream, _: StreamProtocol) -> Self::Future {
        let Self { protocols, nonce, current } = self;
        let answers = [Hello::Accept { nonce }, Hello::Keep { nonce }];
        async move {
            let greeting = [protocols.to_bytes(), Hello::Open { nonce, current }.to_bytes().to_vec()].concat();
            stream.write_all(&greeting).await?;
            read_greeting(stream, protocols, |hello| answers.contains(hello)).await
        }
        .boxed()
    }
}

async fn read_greeting(
    mut stream: Stream,
    ours: ProtocolRange,
    is_valid: impl Fn(&Hello) -> bool,
) -> io::Result<GreetingOutcome> {
    stream.flush().await?;
    let mut offer = [0; OFFER_BYTES];
    stream.read_exact(&mut offer).await?;
    let Some(theirs) = ProtocolRange::parse(offer) else { return Ok(GreetingOutcome::Malformed) };
    let protocol = match ours.negotiate(theirs) {
        Ok(protocol) => protocol,
        Err(mismatch) => {
            // Dropping an open stream resets it, and the peer might not get our offer.
            let _ = stream.close().await;
            return Ok(GreetingOutcome::Incompatible(mismatch));
        }
    };
    let mut bytes = [0; HELLO_BYTES];
    stream.read_exact(&mut bytes).await?;
    let hello = Hello::parse(&bytes).filter(is_valid);
    Ok(hello.map_or(GreetingOutcome::Malformed, |hello| GreetingOutcome::Valid { stream, hello, protocol, theirs }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_greeting_round_trips_and_invalid_bytes_are_refused() {
        for hello in [Hello::Open { nonce: 7, current: 9 }, Hello::Accept { nonce: 1 }, Hello::Keep { nonce: u64::MAX }]
        {
            assert_eq!(Hello::parse(&hello.to_bytes()), Some(hello));
        }
        assert_eq!(Hello::parse(&[0; HELLO_BYTES]), None);
        assert_eq!(Hello::parse(&Hello::Accept { nonce: 0 }.to_bytes()), None);
        let mut kind = Hello::Accept { nonce: 1 }.to_bytes();
        kind[4] = 9;
        assert_eq!(Hello::parse(&kind), None);
    }

    #[test]
    fn the_bytes_of_a_greeting_never_change() {
        let bytes = b"fkm1\x01\0\0\0\x07\0\0\0\0\0\0\0\x09\0\0\0\0\0\0\0";
        assert_eq!(&Hello::Open { nonce: 7, current: 9 }.to_bytes(), bytes);
    }

    #[test]
    fn only_a_link_that_both_sides_have_is_kept() {
        assert_eq!(Hello::answer(5, 0, None), Hello::Accept { nonce: 5 });
        assert_eq!(Hello::answer(5, 4, Some(4)), Hello::Keep { nonce: 5 });
        assert_eq!(Hello::answer(5, 0, Some(4)), Hello::Accept { nonce: 5 }, "the opener lost the link");
        assert_eq!(Hello::answer(5, 4, None), Hello::Accept { nonce: 5 }, "the acceptor lost the link");
        assert_eq!(Hello::answer(5, 3, Some(4)), Hello::Accept { nonce: 5 }, "the links differ");
    }
}
