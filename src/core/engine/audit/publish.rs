//! Publishes this node's own anchor as the field `audit` of `members/<node>`, in hex.

use serde_json::Value as Json;

use crate::clock::NodeId;
use crate::document::{Edit, Write};
use crate::engine::{Awaited, Now, Replica};
use crate::history::audit::Anchor;
use crate::history::audit::chain::ANCHOR_MS;

/// The field that holds the anchor in a member's document.
pub const FIELD: &str = "audit";
/// The minimum delay between startup and the first anchor. It avoids an extra write while the node is starting.
const FIRST_MS: u64 = 5_000;
/// Nodes publish their anchors at different times within a window of `SPREAD_MS * members`. The id of a node determines
/// its time in the window. If 1,000 nodes start together, their anchors are spread over 50 seconds.
const SPREAD_MS: u64 = 50;
/// The maximum length of the window. It is less than a minute, so a node can still publish an anchor every minute.
const SPREAD_MS_MAX: u64 = 50_000;
/// The retry delay if the write of an anchor is refused. This can happen if the clock has fallen behind.
const AGAIN_MS: u64 = 1_000;

impl Replica {
    /// Schedules the first anchor. It comes at least a minute after the last anchor of the previous process.
    pub(super) fn plan_anchor(&mut self, now: Now) {
        let own = self.id.node;
        let last_ms = self.audit.anchors.of(&own).map(|anchor| anchor.at_ms).max().unwrap_or(0);
        let since_ms = now.wall_ms.saturating_sub(last_ms);
        self.audit.due_ms = now.mono_ms() + ANCHOR_MS.saturating_sub(since_ms).max(FIRST_MS);
        self.audit.published = self.published_anchor_of(&own);
    }

    /// If an anchor is due, writes it to this node's member document. An anchor is due at most once a minute, and only
    /// if there are new records.
    pub(in crate::engine) fn publish_anchor_if_due(&mut self, now: Now) {
        if !self.is_anchor_due(now) {
            return;
        }
        self.audit.due_ms = now.mono_ms() + ANCHOR_MS - self.spread_ms();
        self.mark_head(now);
        let Some(anchor) = self.audit.marked else { return };
        let Ok(address) = self.member_address(self.id.node) else { return };
        let set = Edit::Set { field: FIELD.into(), value: anchor.to_hex().into() };
        match self.write(&[(address, Write::Edits(vec![set]))], Awaited::Here, now) {
            Ok(_) => (self.audit.published, self.audit.marked) = (Some(anchor), None),
            Err(_) => self.audit.due_ms = now.mono_ms() + AGAIN_MS,
        }
    }

    /// Returns true if this node would write an anchor now.
    pub fn is_anchor_due(&self, now: Now) -> bool {
        let audit = &self.audit;
        if now.mono_ms() < audit.due_ms
            || now.mono_ms() < audit.due_ms.saturating_add(self.spread_ms())
            || self.cluster().is_none()
        {
            return false;
        }
        let member = self.members.get(&self.id.node).is_some_and(|member| !member.left);
        member && (audit.chain.anchor_due(u64::MAX) || audit.marked.is_some())
    }

    /// The extra delay of this node. It keeps nodes that started together from publishing their anchors together.
    fn spread_ms(&self) -> u64 {
        let [high, low, ..] = self.id.node.0;
        let over_ms = (self.members.present().count() as u64 * SPREAD_MS).min(SPREAD_MS_MAX);
        (over_ms * u64::from(u16::from_be_bytes([high, low]))) >> 16
    }

    /// Returns the anchor from a member's document. Returns `None` unless the anchor has that member's valid signature.
    fn published_anchor_of(&self, node: &NodeId) -> Option<Anchor> {
        let view = self.view(&format!("{}/{node}", crate::engine::members::member::COLLECTION))?;
        let anchor = view.fields.get(FIELD).and_then(Json::as_str).and_then(|hex| Anchor::from_hex(hex).ok())?;
        let check =
            |node: &NodeId, message: &[u8; 32], signature: &[u8; 64]| self.keys.verify(node, message, signature);
        (anchor.node == *node && anchor.verify(&check)).then_some(anchor)
    }

    /// Stores the anchor from a member's document.
    pub(in crate::engine) fn hold_anchor(&mut self, node: &NodeId) {
        if let Some(anchor) = self.published_anchor_of(node) {
            self.audit.anchors.make_room(
                node,
                |node| self.members.get(node).is_some_and(|it| it.left),
                &mut self.audit.rows,
            );
            self.audit.anchors.hold(&anchor, *node == self.id.node, &mut self.audit.rows);
            self.persistence.touch();
        }
    }
}
