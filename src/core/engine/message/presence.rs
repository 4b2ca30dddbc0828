//! The bytes of a pulse, and of the metrics of a host.

use super::{Beat, HostMetrics, Pulse, read_size};
use crate::clock::NodeId;
use crate::document::codec::{DecodeError, Reader, Writer};
use crate::engine::members::host_metrics::HOST_METRICS_BYTES_MAX;

impl Pulse {
    pub(super) fn write(self, w: &mut Writer) {
        w.u8(((self.beat as u8) << 1) | u8::from(self.cannot_write));
        w.varint(self.votes);
    }

    pub(super) fn read(r: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let flags = r.u8()?;
        let beat = match flags >> 1 {
            0 => Beat::Steady,
            1 => Beat::Probe,
            2 => Beat::Answer,
            _ => return Err(DecodeError::Bounds("the kind of a heartbeat")),
        };
        Ok(Self { beat, cannot_write: flags & 1 == 1, votes: r.varint()? })
    }
}

impl HostMetrics {
    pub(super) fn write(&self, w: &mut Writer) {
        w.raw(&self.node.0);
        w.varint(self.age_ms);
        w.varint(self.values.len() as u64);
        w.raw(&self.values);
    }

    pub(super) fn read(r: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let (node, age_ms) = (NodeId(r.array()?), r.varint()?);
        let length = read_size(r, HOST_METRICS_BYTES_MAX)?;
        Ok(Self { node, age_ms, values: r.raw(length)?.into() })
    }
}
