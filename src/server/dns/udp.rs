//! A UDP socket that answers from the address to which the query was sent.
//!
//! On `0.0.0.0`, the kernel would choose the sender by its routes. A resolver that has asked another address of the
//! host drops such an answer (RFC 2181, section 4.1).

use std::io::{self, IoSlice, IoSliceMut};
use std::net::SocketAddr;
use std::os::fd::AsRawFd;

use nix::libc::{in_pktinfo, in6_pktinfo};
use nix::sys::socket::{
    ControlMessage, ControlMessageOwned, MsgFlags, SockaddrStorage, recvmsg, sendmsg, setsockopt, sockopt,
};
use tokio::io::Interest;
use tokio::net::UdpSocket;

pub(super) struct Socket {
    socket: UdpSocket,
    control: Vec<u8>,
}

/// Both ends of a received datagram.
pub(super) struct DatagramAddresses {
    pub client: SocketAddr,
    local: Option<Local>,
}

enum Local {
    V4(in_pktinfo),
    V6(in6_pktinfo),
}

pub(super) fn bind(address: SocketAddr) -> io::Result<std::net::UdpSocket> {
    let socket = std::net::UdpSocket::bind(address)?;
    socket.set_nonblocking(true)?;
    match address {
        SocketAddr::V4(_) => setsockopt(&socket, sockopt::Ipv4PacketInfo, &true)?,
        SocketAddr::V6(_) => setsockopt(&socket, sockopt::Ipv6RecvPacketInfo, &true)?,
    }
    Ok(socket)
}

impl Socket {
    pub fn new(bound: std::net::UdpSocket) -> io::Result<Self> {
        Ok(Self { socket: UdpSocket::from_std(bound)?, control: nix::cmsg_space!(in6_pktinfo) })
    }

    pub async fn receive(&mut self, bytes: &mut [u8]) -> io::Result<(usize, DatagramAddresses)> {
        let fd = self.socket.as_raw_fd();
        let control = &mut self.control;
        let receive = || -> io::Result<_> {
            let mut parts = [IoSliceMut::new(bytes)];
            let message = recvmsg::<SockaddrStorage>(fd, &mut parts, Some(&mut control[..]), MsgFlags::empty())?;
            let client = message.address.as_ref().and_then(address_of).ok_or(io::ErrorKind::InvalidData)?;
            Ok((message.bytes, DatagramAddresses { client, local: message.cmsgs()?.find_map(Local::of) }))
        };
        self.socket.async_io(Interest::READABLE, receive).await
    }

    pub async fn reply(&self, bytes: &[u8], route: &DatagramAddresses) -> io::Result<usize> {
        let fd = self.socket.as_raw_fd();
        let client = SockaddrStorage::from(route.client);
        let local = route.local.as_ref().map(|local| match local {
            Local::V4(info) => ControlMessage::Ipv4PacketInfo(info),
            Local::V6(info) => ControlMessage::Ipv6PacketInfo(info),
        });
        let send = || Ok(sendmsg(fd, &[IoSlice::new(bytes)], local.as_slice(), MsgFlags::empty(), Some(&client))?);
        self.socket.async_io(Interest::WRITABLE, send).await
    }
}

impl Local {
    /// Keeps only the address. The route back may use another interface.
    fn of(message: ControlMessageOwned) -> Option<Self> {
        match message {
            ControlMessageOwned::Ipv4PacketInfo(info) => {
                // macOS fills in only the address from the packet's header.
                let ipi_spec_dst = if info.ipi_spec_dst.s_addr == 0 { info.ipi_addr } else { info.ipi_spec_dst };
                Some(Self::V4(in_pktinfo { ipi_ifindex: 0, ipi_spec_dst, ..info }))
            }
            ControlMessageOwned::Ipv6PacketInfo(info) => Some(Self::V6(in6_pktinfo { ipi6_ifindex: 0, ..info })),
            _ => None,
        }
    }
}

fn address_of(address: &SockaddrStorage) -> Option<SocketAddr> {
    let v4 = address.as_sockaddr_in().copied().map(SocketAddr::from);
    v4.or_else(|| address.as_sockaddr_in6().copied().map(SocketAddr::from))
}
