//! Makes and checks [session tokens](folkmoot_base::session). A token names the writes that a client has made or seen,
//! so that any node can wait for them before it answers (read-your-writes). Locks and tasks pass such a token on to
//! their next holder, which is called a *handover*.
//!
//! A token leaves out what every member has, so a node with a new or restored disk cannot tell from it that it is
//! behind. A node therefore catches up after its start before it serves a session. But a node that is cut off must go
//! on serving its own clients. It recognises their tokens by the *issuer's mark*, an entry that names no write. The
//! next node that answers replaces the mark with its own.
//!
//! For the same reason, a cluster that was restored from a backup could not tell that it lacks a session's writes. So a
//! token also has the *cluster's mark*, and another cluster tells the client that writes are [lost](loss).

pub(in crate::engine) mod inquiry;
mod loss;
#[cfg(test)]
mod loss_tests;
pub(in crate::engine) mod warnings;

use std::cmp::Reverse;

use folkmoot_base::session::Entry;
pub use folkmoot_base::session::{Dropped, SessionToken};

use self::inquiry::Inquiries;
use super::arrivals::ArrivalTimes;
use super::gossip::parked::ParkedBatches;
use super::gossip::salvaged::SalvagedBatches;
use super::limits::TOKEN_REPLICAS_MAX;
use super::members::MembershipView;
use super::members::fence::Fences;
use super::paxos::Handover;
use super::schemas::Schemas;
use super::state::State;
use super::{Config, Mutant, Now};
use crate::clock::{Clock, Dot, ReplicaTable};
use crate::document::Document;

/// Beyond this number of replicas, a handover keeps only what the holders have written themselves. The entries then
/// take about 350 bytes.
const HANDOVER_REPLICAS: usize = 32;

/// The key of a mark is that of its issuer with all 40 bits inverted. With the same key, the mark would merge with the
/// writes of the issuer, which the tokens of other nodes name too.
const MARK_MASK: u64 = (1 << 40) - 1;

/// The token of the entries of a document, including tombstones. Skips the entries that `stable` covers.
pub fn token_of_document(document: &Document, replica_table: &ReplicaTable, stable: &Clock) -> SessionToken {
    of_read(&unstable_in(document, stable), replica_table, stable)
}

/// The last write of each replica in the token. `None` for a replica that is not in the table.
pub fn dots(token: &SessionToken, replica_table: &ReplicaTable) -> impl Iterator<Item = Option<Dot>> {
    token.writes().map(|entry| replica_table.dot_of_session_entry(entry))
}

fn of_read(seen: &Clock, replica_table: &ReplicaTable, stable: &Clock) -> SessionToken {
    let unstable = seen.above(stable);
    let entries = unstable.map(|(slot, seq)| Entry { key: replica_table.id(slot).key(), seq, is_own: false });
    SessionToken { entries: entries.collect(), dropped: None }
}

fn unstable_in(document: &Document, stable: &Clock) -> Clock {
    let mut seen = Clock::new();
    let dots = document.cells().flat_map(|cell| cell.entries()).map(|entry| entry.dot);
    dots.filter(|dot| !stable.covers(*dot)).for_each(|dot| seen.raise(dot.slot(), dot.seq()));
    seen
}

/// In a full token, the marks take the place of the oldest reads.
fn insert_marks(token: &mut SessionToken, marks: impl IntoIterator<Item = Entry>) {
    for mark in marks {
        let written = token.entries.partition_point(|entry| entry.is_own);
        token.entries.insert(written, mark);
    }
}

/// A view of the replica that makes and checks session tokens, with which a client reads its own writes on any node. In
/// its methods, `stable` is a recent result of [`MembershipView::stable_clock`]: the ops that every member has on its
/// disk.
#[derive(Clone, Copy, Debug)]
pub struct Sessions<'a> {
    pub(super) membership: MembershipView<'a>,
    pub(super) config: &'a Config,
    pub(super) state: &'a State,
    pub(super) schemas: &'a Schemas,
    pub(super) arrivals: &'a ArrivalTimes,
    pub(super) fences: &'a Fences,
    pub(super) parked: &'a ParkedBatches,
    pub(super) salvaged: &'a SalvagedBatches,
    pub(super) inquiries: &'a Inquiries,
}

impl Sessions<'_> {
    /// The token of a read of one document.
    pub fn token_of(&self, document: Option<&Document>, stable: &Clock) -> SessionToken {
        // A read must not visit all tombstones of a busy set.
        if document.is_some_and(Document::has_tombstone_only_pages) {
            return self.token_of_all(stable);
        }
        let mut seen = document.map(|document| unstable_in(document, stable)).unwrap_or_default();
        self.add_indirect_causes(&mut seen, stable);
        self.token_of_clock(&seen, stable)
    }

    /// The ops that a write to these documents relies on. A write makes no op for a value that is already there, but
    /// its client must find that value on the next node too.
    pub fn write_dependencies<'a>(&self, names: impl Iterator<Item = &'a str>, stable: &Clock) -> Clock {
        let mut seen = Clock::new();
        for name in names {
            match self.state.document(name) {
                // The edit of one element must not visit a whole large set.
                Some(document) if document.pages().len() > 1 => return self.state.clock().clone(),
                Some(document) => seen.join(&unstable_in(document, stable)),
                None => {}
            }
        }
        self.add_indirect_causes(&mut seen, stable);
        seen
    }

    /// Adds the writes whose effects a reader sees although they are not in the document: schemas and policies, and
    /// removals whose tombstones are gone. An absent member may still lack them.
    fn add_indirect_causes(&self, seen: &mut Clock, stable: &Clock) {
        for causes in [self.state.floor(), self.schemas.definition_writes()] {
            if !stable.covers_all(causes) {
                seen.join(causes);
            }
        }
    }

    /// The token of a client that has seen the ops in `seen`.
    pub fn token_of_clock(&self, seen: &Clock, stable: &Clock) -> SessionToken {
        if seen.above(stable).nth(2 * TOKEN_REPLICAS_MAX).is_none() {
            let mut token = of_read(seen, self.state.replica_table(), stable);
            self.add_latest_expiry(&mut token);
            self.add_marks(&mut token);
            return token;
        }
        // While a member is away, every start adds an unstable replica. Do not visit those that cannot fit anyway.
        let newest = [self.membership.own.slot]
            .into_iter()
            .chain(self.state.recency().newest_rows())
            .map(|slot| (slot, seen.get(slot)));
        let newest = newest.filter(|(slot, seq)| *seq > stable.get(*slot)).take(TOKEN_REPLICAS_MAX + 1).collect();
        let mut token = of_read(&newest, self.state.replica_table(), stable);
        self.add_marks(&mut token);
        SessionToken { dropped: Some(Dropped::Reads), ..token }
    }

    /// The token of a read that depends on all writes at this node.
    pub fn token_of_all(&self, stable: &Clock) -> SessionToken {
        self.token_of_clock(self.state.clock(), stable)
    }

    /// Removes what every member has from a token, and the marks of other issuers. Then cuts the token to
    /// `Limits::token_replicas`.
    pub fn shorten_token(&self, token: &mut SessionToken, stable: &Clock) {
        // Some requests skip the wait for their session. The mark must not vouch for the tokens of those.
        let may_mark = self.has_omitted_writes(token);
        let foreign = self.mark_of_other_cluster(token);
        self.remove_covered(token, stable);
        self.add_latest_expiry(token);
        self.cut(token, self.config.limits.token_replicas);
        if may_mark {
            self.add_marks(token);
        } else {
            insert_marks(token, self.cluster_mark());
        }
        // Such a request has not told the client of the loss, so the next one must.
        insert_marks(token, foreign);
    }

    /// Also removes the marks, because they name no write.
    fn remove_covered(&self, token: &mut SessionToken, clock: &Clock) {
        let replica_table = self.state.replica_table();
        let is_covered = |entry: &Entry| replica_table.dot_of_session_entry(entry).is_some_and(|dot| clock.covers(dot));
        token.entries.retain(|entry| entry.seq > 0 && !is_covered(entry));
    }

    fn mark(&self) -> Entry {
        Entry { key: self.membership.own.id.key() ^ MARK_MASK, seq: 0, is_own: false }
    }

    /// It differs from the mark of an issuer in `is_own`.
    fn cluster_mark(&self) -> Option<Entry> {
        let key = u128::from_le_bytes(self.membership.cluster()?.0) as u64 & MARK_MASK;
        Some(Entry { key, seq: 0, is_own: true })
    }

    fn mark_of_other_cluster(&self, token: &SessionToken) -> Option<Entry> {
        let own = self.cluster_mark()?;
        token.entries.iter().copied().find(|entry| entry.seq == 0 && entry.is_own && *entry != own)
    }

    /// True if only another cluster has answered the session, so that no member can have more of it than this node.
    pub fn is_of_other_cluster(&self, token: &SessionToken) -> bool {
        self.mark_of_other_cluster(token).is_some()
            && self.cluster_mark().is_some_and(|it| !token.entries.contains(&it))
    }

    /// Call this only for a token without marks.
    fn add_marks(&self, token: &mut SessionToken) {
        insert_marks(token, self.cluster_mark().into_iter().chain([self.mark()]));
    }

    /// True if the token has the mark of an earlier start of this node, and the disk is at least as new as that start.
    fn has_earlier_mark(&self, token: &SessionToken) -> bool {
        let replica_table = self.state.replica_table();
        let marks = token.entries.iter().filter(|entry| entry.seq == 0);
        let mut issuers = marks.filter_map(|mark| replica_table.slot_of_key(mark.key ^ MARK_MASK));
        issuers
            .any(|slot| replica_table.id(slot).node == self.membership.own.id.node && self.state.clock().get(slot) > 0)
    }

    fn cut(&self, token: &mut SessionToken, limit: usize) {
        let replica_table = self.state.replica_table();
        if token.entries.len() <= limit {
            return;
        }
        if self.config.planted(Mutant::SessionCutByHash) {
            token.entries.sort_by_key(|entry| entry.key);
            return token.entries.truncate(limit);
        }
        // A write that has not arrived counts as the newest. Of writes that arrived together, for example from the
        // disk, those of the replica that became known last count as newer.
        let arrival = |dot: Dot| Some(Reverse((self.arrivals.at_us(dot)?, dot.slot())));
        let own = token.entries.partition_point(|entry| entry.is_own);
        token.entries[own..].sort_by_cached_key(|entry| replica_table.dot_of_session_entry(entry).and_then(arrival));
        token.dropped = token.dropped_at(limit);
        token.entries.truncate(limit);
    }

    /// Adds the write that recorded the latest expiry of a member. An expired member also lacks stable writes, which a
    /// token leaves out. Because it lacks this write too, it does not answer before it has caught up.
    fn add_latest_expiry(&self, token: &mut SessionToken) {
        if let Some((_, dot)) = self.membership.members().latest_expiry() {
            token.add([Entry { key: self.state.replica_table().id(dot.slot()).key(), seq: dot.seq(), is_own: false }]);
        }
    }

    /// The number of replicas in the token of which this node lacks writes.
    pub fn missing_replica_count(&self, token: &SessionToken) -> usize {
        dots(token, self.state.replica_table())
            .filter(|dot| !dot.is_some_and(|dot| self.state.clock().covers(dot)))
            .count()
    }

    /// True if this node may answer a client with this token.
    pub fn satisfies(&self, token: &SessionToken) -> bool {
        self.has_omitted_writes(token)
            && self.missing_replica_count(token) == 0
            && self.mark_of_other_cluster(token).is_none()
    }

    /// True if this node can assume that it has the writes that the token leaves out.
    ///
    /// After a restart, its disk could be a copy from the start that issued the token. So it relies on the mark of that
    /// start only if it has nobody to catch up with.
    fn has_omitted_writes(&self, token: &SessionToken) -> bool {
        self.membership.has_caught_up()
            || token.entries.contains(&self.mark())
            || self.membership.is_without_links() && self.has_earlier_mark(token)
    }

    /// The part of a token that this node has.
    pub fn present_part(&self, token: &SessionToken) -> SessionToken {
        let present = |entry: &Entry| {
            let seq = self.state.clock().get(self.state.replica_table().slot_of_key(entry.key)?).min(entry.seq);
            (seq > 0).then_some(Entry { seq, ..*entry })
        };
        SessionToken { entries: token.entries.iter().filter_map(present).collect(), dropped: token.dropped }
    }

    /// Adds the writes of a holder to those of the `earlier` holders. A holder without a session may have seen all
    /// that this node has. The writes at this node always count, because a holder may have children.
    pub fn hand_over(&self, earlier: &SessionToken, session: Option<&SessionToken>) -> Handover {
        let stable = self.membership.recent_stable_clock();
        let own = self.membership.own;
        // A client can invent entries, so nobody must wait for one that this node cannot confirm.
        let seen = session.map_or_else(|| self.token_of_all(stable), |session| self.present_part(session));
        let mut entries = session.into_iter().flat_map(|session| &session.entries);
        let is_unconfirmed = entries.any(|entry| entry.is_own && entry.seq > 0 && !seen.entries.contains(entry));
        let mut writes = earlier.clone();
        writes.merge(&seen);
        writes.merge(&self.present_part(&SessionToken::of_write(own.id.key(), u64::MAX)));
        self.remove_covered(&mut writes, stable);
        self.add_latest_expiry(&mut writes);
        // The stable clock stops while a member is off. `has_handover` makes up for what is left out here.
        if writes.entries.len() > HANDOVER_REPLICAS {
            self.remove_covered(&mut writes, self.membership.cleanup_clock());
            writes.dropped = writes.dropped.max(Some(Dropped::Reads));
        }
        let written = writes.entries.partition_point(|entry| entry.is_own);
        self.cut(&mut writes, written.max(HANDOVER_REPLICAS).min(self.config.limits.token_replicas));
        let is_incomplete = is_unconfirmed || writes.dropped == Some(Dropped::Writes);
        writes.dropped = writes.dropped.min(Some(Dropped::Reads));
        Handover { writes, is_incomplete, ..Handover::default() }
    }

    /// True if this node has the writes of a handover, including those that the token has left out.
    pub fn has_handover(&self, writes: &SessionToken, now: Now) -> bool {
        let MembershipView { electorate, .. } = self.membership;
        // The only voter is never away, and may have nobody to catch up with.
        let decides_alone =
            electorate.is_local_voter() && electorate.voters.is_some_and(|voters| voters.set.len() == 1);
        let is_current = || writes.dropped.is_none() || self.membership.is_up_to_date(now);
        self.missing_replica_count(writes) == 0 && (decides_alone || self.membership.has_caught_up() && is_current())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::document::Write;
    use crate::engine::Limits;
    use crate::engine::test_cluster::TestCluster;

    #[test]
    fn a_full_token_keeps_the_reads_that_arrived_last() {
        let mut world = TestCluster::with_limits(4, Limits { token_replicas: 2, ..Limits::default() });
        world.run(5_000);
        for writer in [2, 1, 3] {
            world.set(writer, "notes/1", "n", writer);
            world.run(200);
            let replica = world.replica(0);
            let none = Clock::new();
            let mut token = SessionToken::of_write(replica.id().key(), 1);
            token.merge(&replica.sessions().token_of_all(&none));
            replica.sessions().shorten_token(&mut token, &none);
            let keys = Vec::from_iter(token.writes().map(|entry| entry.key));
            assert_eq!(keys, [0, writer].map(|node| world.replica(node).id().key()));
            assert_eq!(token.dropped(), Some(Dropped::Reads));
        }
    }

    #[test]
    fn a_read_covers_a_deletion_whose_tombstones_are_gone() {
        let mut world =
            TestCluster::with_limits(2, Limits { removal_records: 0, collect_ms: 100, ..Limits::default() });
        world.set(0, "notes/1", "n", 1);
        world.run(1_000);
        world.partition(&[0], &[1]);
        world.write(0, "notes/1", Write::Delete);
        world.run(6_000);
        let replica = world.replica(0);
        assert!(replica.state().document("notes/1").is_none());
        assert_eq!(
            world
                .replica(1)
                .sessions()
                .missing_replica_count(&replica.sessions().token_of(None, &replica.membership().stable_clock())),
            1
        );
    }

    #[test]
    fn a_read_covers_the_schema_that_gives_it_its_defaults() {
        let mut world = TestCluster::new(2);
        world.set(0, "users/ann", "name", "Ann");
        world.run(5_000);
        world.partition(&[0], &[1]);
        let schema = json!({ "fields": { "role": { "type": "lww", "default": "guest" } } });
        world.put(0, "schemas/users", json!({ "definition": schema }));
        let replica = world.replica(0);
        let stable = replica.membership().stable_clock();
        let token = replica.sessions().token_of(replica.state().document("users/ann"), &stable);
        assert!(!world.replica(1).sessions().satisfies(&token));
    }

    #[test]
    fn a_handover_stays_short_while_a_member_is_away() {
        let mut world = TestCluster::with_limits(4, Limits { away_ms: 2_000, collect_ms: 100, ..Limits::default() });
        world.run(20_000);
        world.partition(&[0, 1, 2], &[3]);
        let mut writes = SessionToken::default();
        for n in 0..2 * HANDOVER_REPLICAS {
            world.restart(1, None);
            world.set(1, "notes/1", "n", n);
            world.run(2_000);
            writes = world.replica(1).sessions().hand_over(&writes, None).writes;
            assert!(writes.entries.len() <= HANDOVER_REPLICAS, "{writes:?}");
        }
        assert_eq!(writes.dropped(), Some(Dropped::Reads), "a node that was away must catch up first");
    }

    #[test]
    fn a_handover_that_does_not_fit_says_so() {
        let mut world = TestCluster::with_limits(3, Limits { token_replicas: 2, ..Limits::default() });
        world.run(5_000);
        let mut writes = SessionToken::default();
        for node in 0..3 {
            world.set(node, "notes/1", "n", node);
            let handover = world.replica(node).sessions().hand_over(&writes, None);
            assert_eq!(handover.is_incomplete, node == 2);
            writes = handover.writes;
        }
    }
}
