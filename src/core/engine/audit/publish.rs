//! Publishes this node's *signed head*: its signature over the newest record of its audit chain. The node writes it in
//! hex to the field `audit` of `members/<node>`. So it is replicated to the other members, which can then detect a
//! later change of the chain.

use serde_json::Value as Json;

use super::{Audit, AuditContext};
use crate::clock::NodeId;
use crate::engine::Now;
use crate::engine::members::Membership;
use crate::engine::members::member::AUDIT;
use crate::history::audit::SignedHead;
use crate::history::audit::chain::SIGNING_MS;

/// The minimum delay between startup and the first signed head. It avoids an extra write while the node is starting.
const FIRST_MS: u64 = 5_000;
/// Nodes publish their signed heads at different times within a window of `SPREAD_MS * members`. The id of a node
/// determines its time in the window. If 1,000 nodes start together, their signed heads are spread over 50 seconds.
const SPREAD_MS: u64 = 50;
/// The maximum length of the window. It is less than a minute, so a node can still publish a signed head every minute.
const SPREAD_MS_MAX: u64 = 50_000;
/// The retry delay if the write of a signed head is refused. This can happen if the clock has fallen behind.
const AGAIN_MS: u64 = 1_000;

impl Audit {
    /// Schedules the first signed head. It comes at least a minute after the last signed head of the previous process.
    pub(super) fn schedule_first_signed_head(&mut self, cx: &AuditContext<'_>) {
        let own = self.chain.node();
        let last_ms = self.signed_heads.of(&own).map(|signed_head| signed_head.at_ms).max().unwrap_or(0);
        let since_ms = cx.now.wall_ms.saturating_sub(last_ms);
        self.due_ms = cx.now.mono_ms() + SIGNING_MS.saturating_sub(since_ms).max(FIRST_MS);
        self.published = self.published_signed_head_of(&own, cx);
    }

    /// Returns the signed head from a member's document. Returns `None` unless it has that member's valid signature.
    fn published_signed_head_of(&self, node: &NodeId, cx: &AuditContext<'_>) -> Option<SignedHead> {
        let view = cx.documents.view(&format!("{}/{node}", crate::engine::members::member::COLLECTION))?;
        let signed_head =
            view.fields.get(AUDIT).and_then(Json::as_str).and_then(|hex| SignedHead::from_hex(hex).ok())?;
        let check =
            |node: &NodeId, message: &[u8; 32], signature: &[u8; 64]| self.keys.verify(node, message, signature);
        (signed_head.node == *node && signed_head.verify(&check)).then_some(signed_head)
    }

    /// Stores the signed head from a member's document.
    pub(in crate::engine) fn store_signed_head(&mut self, node: &NodeId, cx: &mut AuditContext<'_>) {
        if let Some(signed_head) = self.published_signed_head_of(node, cx) {
            self.signed_heads.make_room(
                node,
                |node| cx.membership.members().get(node).is_some_and(|it| it.left),
                &mut self.rows,
            );
            self.signed_heads.insert(&signed_head, *node == self.chain.node(), &mut self.rows);
            cx.out.commit.request();
        }
    }

    /// Drops the signed heads of other nodes that the cluster has forgotten. Their audits have ended with their hosts.
    pub(in crate::engine) fn drop_forgotten(&mut self, cx: &mut AuditContext<'_>) {
        let own = self.chain.node();
        let members = cx.membership.members();
        self.signed_heads.remove_nodes(|node| *node != own && members.is_forgotten(node), &mut self.rows);
        cx.out.commit.request();
    }

    /// The newest signed head that this node wrote to its member document.
    pub(in crate::engine) fn published(&self) -> Option<&SignedHead> {
        self.published.as_ref()
    }

    /// A signed head is due at most once a minute, and only if a new record needs it.
    pub(in crate::engine) fn is_signed_head_due(&self, membership: &Membership, now: Now) -> bool {
        now.mono_ms() >= self.due_ms.saturating_add(self.spread_ms(membership))
            && membership.cluster().is_some()
            && membership.members().is_present(&self.chain.node())
            && (self.awaits_signed_head.is_some() && self.chain.is_signing_due(u64::MAX)
                || self.unpublished_head.is_some())
    }

    /// Signs the head that is due. Write it to this node's member document, and call [`Audit::on_published`].
    pub(in crate::engine) fn next_signed_head(&mut self, cx: &mut AuditContext<'_>) -> Option<SignedHead> {
        if !self.is_signed_head_due(cx.membership, cx.now) {
            return None;
        }
        self.due_ms = cx.now.mono_ms() + SIGNING_MS - self.spread_ms(cx.membership);
        self.sign_head(cx);
        self.unpublished_head
    }

    /// `signed_head` is `None` if the write was refused.
    pub(in crate::engine) fn on_published(&mut self, signed_head: Option<SignedHead>, now: Now) {
        match signed_head {
            Some(_) => {
                self.published = signed_head;
                self.unpublished_head = None;
            }
            None => self.due_ms = now.mono_ms() + AGAIN_MS,
        }
    }

    /// The extra delay of this node. It keeps nodes that have started together, or have recorded the same event, from
    /// publishing their signed heads together.
    fn spread_ms(&self, membership: &Membership) -> u64 {
        let [high, low, ..] = self.chain.node().0;
        let over_ms = (membership.members().present_len() as u64 * SPREAD_MS).min(SPREAD_MS_MAX);
        (over_ms * u64::from(u16::from_be_bytes([high, low]))) >> 16
    }
}
