//! Relays a connection between two members that cannot dial each other, by copying bytes between a stream to each of
//! them. Such a *circuit* has no limit in time or in bytes, because it carries an ordinary link.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use folkmoot_core::clock::NodeId;
use futures::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use libp2p::Stream;
use parking_lot::Mutex;

use super::request::{self, NatRequest, NatRequester};
use crate::net::shared::TransportState;

/// The most circuits of one member at one relay. A member has up to 64 neighbours. Both ends may dial at once, and
/// before the relay has noticed that their old circuits are dead.
pub const CIRCUITS_PER_MEMBER_MAX: usize = 256;
/// The buffer of each direction. The relay reads no more until it has passed these bytes on.
const BUFFER_BYTES: usize = 8 << 10;

#[derive(Debug)]
pub(super) struct Relay {
    shared: Arc<TransportState>,
    requester: NatRequester,
    /// The number of circuits of each member.
    circuits: Mutex<BTreeMap<NodeId, usize>>,
}

/// A permit for one relayed connection (a circuit). Until it is dropped, it counts towards the relay's limit for each
/// of the two members.
struct CircuitPermit<'a>(&'a Relay, [NodeId; 2]);

impl Relay {
    pub fn new(shared: Arc<TransportState>, requester: NatRequester) -> Self {
        Self { shared, requester, circuits: Mutex::default() }
    }

    /// Answers a request for a circuit. Returns when one end has closed the circuit.
    pub async fn serve(&self, from: NodeId, to: NodeId, mut near: Stream) -> io::Result<()> {
        let (_permit, far) = match self.connect(from, to).await {
            Ok(connected) => connected,
            Err(reason) => {
                request::write(&mut near, &Err::<(), _>(reason)).await?;
                return near.close().await;
            }
        };
        request::write(&mut near, &Ok::<(), String>(())).await?;
        let (from_near, to_near) = near.split();
        let (from_far, to_far) = far.split();
        tokio::select! {
            ended = self.copy(from_near, to_far) => ended,
            ended = self.copy(from_far, to_near) => ended,
        }
    }

    async fn connect(&self, from: NodeId, to: NodeId) -> Result<(CircuitPermit<'_>, Stream), String> {
        let permit = self.admit([from, to])?;
        let far = self.requester.send(to, &NatRequest::Circuit).await.map_err(|error| error.to_string())?;
        Ok((permit, far))
    }

    fn admit(&self, ends: [NodeId; 2]) -> Result<CircuitPermit<'_>, String> {
        if let Some(end) = ends.iter().find(|end| !self.shared.planner.lock().is_linked_member(end)) {
            return Err(format!("{} is not a member with a direct link to it", end.short()));
        }
        let mut circuits = self.circuits.lock();
        if let Some(end) = ends.iter().find(|end| circuits.get(*end) >= Some(&CIRCUITS_PER_MEMBER_MAX)) {
            let reason =
                format!("{} has {CIRCUITS_PER_MEMBER_MAX} circuits; add a member that all can dial", end.short());
            tracing::warn!(reason, "refused to relay a link");
            return Err(reason);
        }
        ends.iter().for_each(|end| *circuits.entry(*end).or_default() += 1);
        Ok(CircuitPermit(self, ends))
    }

    async fn copy(&self, mut from: impl AsyncRead + Unpin, mut to: impl AsyncWrite + Unpin) -> io::Result<()> {
        let mut buffer = vec![0; BUFFER_BYTES];
        while let count @ 1.. = from.read(&mut buffer).await? {
            self.shared.counters.relayed_bytes.add(count);
            to.write_all(&buffer[..count]).await?;
            to.flush().await?;
        }
        to.close().await
    }
}

impl Drop for CircuitPermit<'_> {
    fn drop(&mut self) {
        let mut circuits = self.0.circuits.lock();
        for end in self.1 {
            if let Some(count @ 2..) = circuits.remove(&end) {
                circuits.insert(end, count - 1);
            }
        }
    }
}
