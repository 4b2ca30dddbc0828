//! The bytes of a client connection: a TCP or Unix socket, with or without TLS.
//!
//! All methods take `&self`, because `hyper` and the probes of [`super::connection`] share the stream. Both write
//! through it, so no unencrypted byte can get into a TLS connection.

use std::io::{self, BufRead, IoSlice, Read, Write};
use std::net::{IpAddr, SocketAddr};
use std::sync::OnceLock;
use std::task::{Context, Poll, ready};

use folkmoot_system::users;
use futures::FutureExt;
use parking_lot::Mutex;
use rustls::ServerConnection;
use tokio::io::{Interest, ReadBuf, Ready};
use tokio::net::{TcpStream, UnixStream};

use super::via::{Channel, Via};

/// The first byte of a TLS handshake. No HTTP method starts with it.
const TLS_HANDSHAKE: u8 = 0x16;

#[derive(Debug)]
pub(crate) struct Stream {
    pub transport: Transport,
    via: Via,
    remote: Option<IpAddr>,
    user: Option<u32>,
    /// It is set when the TLS handshake is complete.
    session: OnceLock<Mutex<Box<ServerConnection>>>,
}

/// The socket below a stream. Its reads and writes never block.
#[derive(Debug)]
pub(crate) enum Transport {
    Tcp(TcpStream),
    Unix(UnixStream),
}

/// Evaluates the same expression for both kinds of sockets. They have the same methods, but no common trait.
macro_rules! either {
    ($transport:expr, $socket:ident => $body:expr) => {
        match $transport {
            Transport::Tcp($socket) => $body,
            Transport::Unix($socket) => $body,
        }
    };
}

impl Stream {
    pub fn tcp(socket: TcpStream, peer: SocketAddr) -> Self {
        // Send answers at once: waiting for more data would only delay them.
        let _ = socket.set_nodelay(true);
        let via = socket.local_addr().map_or(Via::Network, |local| via(local.ip(), peer.ip()));
        let remote = (via == Via::Network).then(|| peer.ip().to_canonical());
        Self { transport: Transport::Tcp(socket), via, remote, user: None, session: OnceLock::new() }
    }

    /// Looks up the user of a connection over loopback. Fails if this process has no file descriptor left.
    pub fn with_user(mut self) -> io::Result<Self> {
        if let (Transport::Tcp(socket), Via::Loopback) = (&self.transport, self.via) {
            self.user = users::of_peer(socket)?;
            if self.user.is_some_and(users::is_own_or_root) {
                self.via = Via::OwnUser;
            }
        }
        Ok(self)
    }

    pub fn unix(socket: UnixStream) -> Self {
        let user = socket.peer_cred().ok().map(|peer| peer.uid());
        Self { transport: Transport::Unix(socket), via: Via::Socket, remote: None, user, session: OnceLock::new() }
    }

    /// Waits for the first byte. If it starts a TLS handshake, returns the address that the client connected to.
    pub async fn asks_for_tls(&self) -> io::Result<Option<IpAddr>> {
        let Transport::Tcp(socket) = &self.transport else { return Ok(None) };
        let mut first = [0];
        socket.peek(&mut first).await?;
        if first != [TLS_HANDSHAKE] {
            return Ok(None);
        }
        Ok(Some(socket.local_addr()?.ip().to_canonical()))
    }

    /// Sends and receives all further bytes through `session`.
    pub fn encrypt(&self, session: Box<ServerConnection>) {
        let _ = self.session.set(Mutex::new(session));
    }

    pub fn channel(&self) -> Channel {
        Channel { via: self.via, is_tls: self.session.get().is_some(), remote: self.remote, user: self.user }
    }

    /// Reads at most `wanted` bytes into `buf`, and returns their number. Returns 0 at the end of the stream.
    pub fn poll_read(&self, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>, wanted: usize) -> Poll<io::Result<usize>> {
        match self.session.get() {
            None => self.transport.poll_read(cx, buf, wanted),
            Some(session) => self.poll_decrypt(&mut session.lock(), cx, buf, wanted),
        }
    }

    fn poll_decrypt(
        &self,
        session: &mut ServerConnection,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
        wanted: usize,
    ) -> Poll<io::Result<usize>> {
        loop {
            let mut reader = session.reader();
            match reader.fill_buf() {
                Ok(bytes) => {
                    let len = bytes.len().min(wanted);
                    buf.put_slice(&bytes[..len]);
                    reader.consume(len);
                    return Poll::Ready(Ok(len));
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                // Many clients close without `close_notify`. That is safe: HTTP detects an incomplete request.
                Err(_) => return Poll::Ready(Ok(0)),
            }
            ready!(either!(&self.transport, socket => socket.poll_read_ready(cx)))?;
            match session.read_tls(&mut &self.transport) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => continue,
                read => read?,
            };
            session.process_new_packets().map_err(io::Error::other)?;
        }
    }

    pub fn poll_write_ready(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        either!(&self.transport, socket => socket.poll_write_ready(cx))
    }

    /// Calls `write` whenever the socket has space, until it does not fail with `WouldBlock`.
    pub fn poll_write_with<T>(
        &self,
        cx: &mut Context<'_>,
        write: impl Fn(&Self) -> io::Result<T>,
    ) -> Poll<io::Result<T>> {
        loop {
            ready!(self.poll_write_ready(cx))?;
            match write(self) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                outcome => return Poll::Ready(outcome),
            }
        }
    }

    pub fn try_write(&self, bytes: &[u8]) -> io::Result<usize> {
        self.try_write_with(|writer| writer.write(bytes))
    }

    pub fn try_write_vectored(&self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        self.try_write_with(|writer| writer.write_vectored(slices))
    }

    /// With TLS, the stream takes new bytes only after it has sent all older ones. So it buffers at most one write,
    /// which `rustls` limits to 64 KiB.
    fn try_write_with(&self, write: impl FnOnce(&mut dyn Write) -> io::Result<usize>) -> io::Result<usize> {
        let Some(session) = self.session.get() else { return write(&mut &self.transport) };
        let mut session = session.lock();
        self.transport.try_send(&mut session)?;
        let len = write(&mut session.writer())?;
        match self.transport.try_send(&mut session) {
            Err(error) if error.kind() != io::ErrorKind::WouldBlock => Err(error),
            _ => Ok(len),
        }
    }

    /// True if encrypted bytes wait for space in the socket.
    pub fn has_unsent(&self) -> bool {
        self.session.get().is_some_and(|session| session.lock().wants_write())
    }

    pub fn try_flush(&self) -> io::Result<()> {
        self.session.get().map_or(Ok(()), |session| self.transport.try_send(&mut session.lock()))
    }

    /// Queues the TLS message `close_notify`. It tells the client that nobody cut the connection.
    pub fn queue_close(&self) {
        if let Some(session) = self.session.get() {
            session.lock().send_close_notify();
        }
    }

    pub fn shut_down_sending(&self) {
        let _ = either!(&self.transport, socket => rustix::net::shutdown(socket, rustix::net::Shutdown::Write));
    }

    /// True if the client has ended its sending side. It may also have closed the whole connection.
    pub fn is_read_closed(&self) -> bool {
        matches!(self.transport.ready(Interest::READABLE).now_or_never(), Some(Ok(ready)) if ready.is_read_closed())
    }

    /// A socket reports its error only once. But after a reset it also has no peer, which every caller can see.
    pub fn has_failed(&self) -> bool {
        either!(&self.transport, socket => !matches!(socket.take_error(), Ok(None)) || socket.peer_addr().is_err())
    }
}

/// A listener on `[::]` sees IPv4 addresses in their IPv6 form, so both are converted first.
fn via(local: IpAddr, peer: IpAddr) -> Via {
    if local.to_canonical().is_loopback() && peer.to_canonical().is_loopback() { Via::Loopback } else { Via::Network }
}

impl Transport {
    pub async fn ready(&self, interest: Interest) -> io::Result<Ready> {
        either!(self, socket => socket.ready(interest).await)
    }

    /// Sends all bytes that `session` has queued. Fails with `WouldBlock` if some are left.
    pub fn try_send(&self, session: &mut ServerConnection) -> io::Result<()> {
        while session.wants_write() {
            if session.write_tls(&mut &*self)? == 0 {
                return Err(io::ErrorKind::WriteZero.into());
            }
        }
        Ok(())
    }

    fn poll_read(&self, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>, wanted: usize) -> Poll<io::Result<usize>> {
        loop {
            ready!(either!(self, socket => socket.poll_read_ready(cx)))?;
            let mut len = 0;
            let read = either!(self, socket => socket.try_io(Interest::READABLE, || {
                len = socket.try_read(buf.initialize_unfilled_to(wanted))?;
                // A short read has emptied the socket. If tokio knows that, it saves a system call.
                if (1..wanted).contains(&len) { Err(io::ErrorKind::WouldBlock.into()) } else { Ok(()) }
            }));
            match read {
                _ if len > 0 => buf.advance(len),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => continue,
                read => read?,
            }
            return Poll::Ready(Ok(len));
        }
    }
}

impl Read for &Transport {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        either!(self, socket => socket.try_read(buf))
    }
}

impl Write for &Transport {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        either!(self, socket => socket.try_write(bytes))
    }

    fn write_vectored(&mut self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        either!(self, socket => socket.try_write_vectored(slices))
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_reset_connection_stays_failed() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let client = std::net::TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let (socket, peer) = listener.accept().await.unwrap();
        let stream = Stream::tcp(socket, peer);
        drop(client);
        stream.transport.ready(Interest::READABLE).await.unwrap();
        stream.transport.ready(Interest::WRITABLE).await.unwrap();
        assert!(!stream.has_failed(), "the client may only have ended its sending side");

        stream.try_write(b"probe").unwrap();
        stream.transport.ready(Interest::ERROR).await.unwrap();
        assert_eq!([stream.has_failed(), stream.has_failed()], [true, true]);
    }

    #[test]
    fn a_connection_is_loopback_only_if_both_ends_are() {
        for (local, peer, expected) in [
            ("127.0.0.1", "127.0.0.9", Via::Loopback),
            ("::1", "::1", Via::Loopback),
            ("::ffff:127.0.0.1", "::ffff:127.0.0.1", Via::Loopback),
            ("127.0.0.1", "10.0.0.2", Via::Network),
            ("10.0.0.1", "127.0.0.1", Via::Network),
            ("10.0.0.1", "10.0.0.1", Via::Network),
            ("::ffff:10.0.0.1", "::ffff:10.0.0.2", Via::Network),
        ] {
            assert_eq!(via(local.parse().unwrap(), peer.parse().unwrap()), expected, "{peer} to {local}");
        }
    }
}
