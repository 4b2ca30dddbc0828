//! The handshake of a private network. The bytes on the wire are those of libp2p's `pnet`: each side sends a nonce, and
//! encrypts all later bytes with XSalsa20.
//!
//! libp2p's own code takes only one key, but a listener must accept two keys during a rotation. Every dialler begins
//! with the same bytes. So the listener tries its keys on these bytes.
//!
//! This layer only keeps strangers out. The noise protocol above it authenticates the peers and protects the messages.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use futures::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use salsa20::XSalsa20;
use salsa20::cipher::{KeyIvInit, StreamCipher};

use super::network_keys::SharedKeys;
use crate::secret::Secret;

/// The first bytes of every libp2p connection.
const OPENING: [u8; 20] = *b"\x13/multistream/1.0.0\n";
/// The whole answer to a dialler with a retired key.
const NOTICE: [u8; 20] = *b"\x13/folkmoot/retired/\n";
/// The error of a dial that got the notice.
pub(super) const RETIRED: &str = "the cluster key was rotated, and this node has an old key";
/// The error of the listener in that case.
pub(super) const HAS_RETIRED: &str = "the peer has a retired cluster key";
/// A dialler sends about 100 bytes before it waits for an answer.
const DRAINED_BYTES_MAX: u64 = 4 << 10;
/// The most bytes that one write encrypts. This is also the size limit of a noise frame.
const WRITE_BYTES_MAX: usize = 64 << 10;

type Nonce = [u8; 24];

/// A connection of a private network: it wraps a socket, and encrypts all bytes with the pre-shared key (XSalsa20).
pub(super) struct PnetStream<S> {
    socket: S,
    incoming: XSalsa20,
    outgoing: XSalsa20,
    /// Decrypted bytes that the handshake has read already.
    unread: &'static [u8],
    /// Encrypted bytes that the socket has not taken yet.
    unsent: Vec<u8>,
    /// Set on the dialling side, as long as the answer may still be the notice that its key is retired.
    watch: Option<RetiredNoticeMatcher>,
}

struct RetiredNoticeMatcher {
    keys: SharedKeys,
    key: Secret,
    /// The part of the notice that has not arrived yet.
    missing: &'static [u8],
}

pub(super) async fn dial<S: AsyncRead + AsyncWrite + Unpin>(
    mut socket: S,
    keys: SharedKeys,
) -> io::Result<PnetStream<S>> {
    let (ours, theirs) = exchange_nonces(&mut socket).await?;
    let key = keys.for_dial();
    let private = PnetStream::new(socket, cipher(&key, &theirs), cipher(&key, &ours));
    let watch = Some(RetiredNoticeMatcher { keys, key, missing: &NOTICE });
    Ok(PnetStream { watch, ..private })
}

pub(super) async fn accept<S: AsyncRead + AsyncWrite + Unpin>(
    mut socket: S,
    keys: SharedKeys,
) -> io::Result<PnetStream<S>> {
    let (ours, theirs) = exchange_nonces(&mut socket).await?;
    let mut first = [0; OPENING.len()];
    socket.read_exact(&mut first).await?;
    let fits = |key: &Secret| {
        let mut incoming = cipher(key, &theirs);
        let mut plain = first;
        incoming.apply_keystream(&mut plain);
        (plain == OPENING).then(|| (incoming, cipher(key, &ours)))
    };
    let keys = keys.get();
    if let Some((incoming, outgoing)) = fits(&keys.current).or_else(|| keys.next.iter().find_map(fits)) {
        return Ok(PnetStream { unread: &OPENING, ..PnetStream::new(socket, incoming, outgoing) });
    }
    let Some((incoming, outgoing)) = keys.retired.iter().find_map(fits) else {
        return Err(io::Error::other("the peer does not have the cluster key"));
    };
    let mut retired = PnetStream::new(socket, incoming, outgoing);
    retired.write_all(&NOTICE).await?;
    retired.close().await?;
    // Closing a socket with unread bytes resets the connection. The dialler could then lose the notice.
    let _ = futures::io::copy(retired.take(DRAINED_BYTES_MAX), &mut futures::io::sink()).await;
    Err(io::Error::other(HAS_RETIRED))
}

/// Returns this node's nonce, and the peer's nonce.
async fn exchange_nonces<S: AsyncRead + AsyncWrite + Unpin>(socket: &mut S) -> io::Result<(Nonce, Nonce)> {
    let ours: Nonce = rand::random();
    let mut theirs: Nonce = Nonce::default();
    socket.write_all(&ours).await?;
    socket.flush().await?;
    socket.read_exact(&mut theirs).await?;
    Ok((ours, theirs))
}

fn cipher(key: &[u8; 32], nonce: &Nonce) -> XSalsa20 {
    XSalsa20::new(key.into(), nonce.into())
}

impl<S: AsyncWrite + Unpin> PnetStream<S> {
    fn new(socket: S, incoming: XSalsa20, outgoing: XSalsa20) -> Self {
        Self { socket, incoming, outgoing, unread: &[], unsent: Vec::new(), watch: None }
    }

    fn poll_send(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.unsent.is_empty() {
            match ready!(Pin::new(&mut self.socket).poll_write(context, &self.unsent))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                sent => drop(self.unsent.drain(..sent)),
            }
        }
        Poll::Ready(Ok(()))
    }

    /// Fails if `read` completes the notice.
    fn check_notice(&mut self, read: &[u8]) -> io::Result<()> {
        let Some(watch) = self.watch.take() else { return Ok(()) };
        match watch.missing.strip_prefix(read) {
            Some([]) => {
                watch.keys.on_retired_notice(&watch.key);
                return Err(io::Error::other(RETIRED));
            }
            Some(missing) => self.watch = Some(RetiredNoticeMatcher { missing, ..watch }),
            None => {}
        }
        Ok(())
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncRead for PnetStream<S> {
    fn poll_read(mut self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &mut [u8]) -> Poll<io::Result<usize>> {
        if !self.unread.is_empty() {
            return Poll::Ready(io::Read::read(&mut self.unread, buffer));
        }
        let count = ready!(Pin::new(&mut self.socket).poll_read(context, buffer))?;
        self.incoming.apply_keystream(&mut buffer[..count]);
        Poll::Ready(self.check_notice(&buffer[..count]).map(|()| count))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for PnetStream<S> {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        ready!(this.poll_send(context))?;
        let taken = bytes.len().min(WRITE_BYTES_MAX);
        this.unsent.extend_from_slice(&bytes[..taken]);
        this.outgoing.apply_keystream(&mut this.unsent);
        // The cipher has advanced, so the bytes count as written. If the socket is full, the next call sends them.
        let _ = this.poll_send(context)?;
        Poll::Ready(Ok(taken))
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_send(context))?;
        Pin::new(&mut self.socket).poll_flush(context)
    }

    fn poll_close(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_send(context))?;
        Pin::new(&mut self.socket).poll_close(context)
    }
}

#[cfg(test)]
mod tests {
    use libp2p::pnet::{PnetConfig, PreSharedKey};
    use libp2p::tcp::tokio::TcpStream;

    use super::super::NetworkKeys;
    use super::*;

    async fn sockets() -> (TcpStream, TcpStream) {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let dialler = tokio::net::TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        (TcpStream(dialler), TcpStream(listener.accept().await.unwrap().0))
    }

    fn keys() -> SharedKeys {
        SharedKeys::new(NetworkKeys {
            current: Secret::new(&[2; 32]),
            next: vec![Secret::new(&[3; 32])],
            retired: vec![Secret::new(&[1; 32])],
        })
    }

    /// Dials with libp2p's own code, and sends `request`. Returns all that a listener with [`keys`] sends back. If the
    /// listener accepts the key, it echoes the request.
    async fn answer_to(key: [u8; 32], request: &[u8]) -> Vec<u8> {
        let (dialler, listener) = sockets().await;
        let echo = async {
            let Ok(mut accepted) = accept(listener, keys()).await else { return };
            let mut all = Vec::new();
            accepted.read_to_end(&mut all).await.unwrap();
            accepted.write_all(&all).await.unwrap();
            accepted.close().await.unwrap();
        };
        let ask = async {
            let mut dialled = PnetConfig::new(PreSharedKey::new(key)).handshake(dialler).await.unwrap();
            dialled.write_all(request).await.unwrap();
            dialled.close().await.unwrap();
            let mut answer = Vec::new();
            dialled.read_to_end(&mut answer).await.unwrap();
            answer
        };
        tokio::join!(echo, ask).1
    }

    #[tokio::test]
    async fn a_listener_talks_to_libp2p_with_the_current_and_the_next_key() {
        let request = [&OPENING[..], &vec![7; 3 * WRITE_BYTES_MAX]].concat();
        assert!(answer_to([2; 32], &request).await == request);
        assert!(answer_to([3; 32], &request).await == request);
    }

    #[tokio::test]
    async fn a_retired_key_gets_only_the_notice_and_an_unknown_key_gets_nothing() {
        assert_eq!(answer_to([1; 32], &OPENING).await, NOTICE);
        assert_eq!(answer_to([9; 32], &OPENING).await, [0; 0]);
    }

    #[tokio::test]
    async fn a_dialler_tries_its_next_key_only_after_a_notice() {
        let own = SharedKeys::new(NetworkKeys {
            current: Secret::new(&[1; 32]),
            next: vec![Secret::new(&[2; 32])],
            retired: Vec::new(),
        });
        let dials_with = |key: [u8; 32]| (0..100).any(|_| *own.for_dial() == key);
        assert!(!dials_with([2; 32]));
        let (dialler, listener) = sockets().await;
        let ask = async {
            let mut dialled = dial(dialler, own.clone()).await.unwrap();
            dialled.write_all(&OPENING).await.unwrap();
            dialled.read_exact(&mut [0; 1]).await.unwrap();
            dialled.read_exact(&mut [0; 19]).await.unwrap_err()
        };
        assert_eq!(tokio::join!(ask, accept(listener, keys())).0.to_string(), RETIRED);
        assert!(own.is_retired() && dials_with([1; 32]) && dials_with([2; 32]));
    }
}
