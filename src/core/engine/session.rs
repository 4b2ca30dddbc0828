//! A session token is a short description of the writes that a client has made or seen. Any node can wait until it has
//! these writes.
//!
//! For each replica, the token names the highest seq that the session saw. It leaves out what every member has on its
//! disk. A full token keeps the client's own writes before what the client only read, and the newest of each. It
//! remembers that it has dropped something.
//!
//! The text form is the base64url encoding of `kind u8 | (key of the replica, 5 bytes | 2 * seq + own, varint)…`. The
//! kind is 1 if nothing was dropped, 2 if reads were dropped, and 3 if own writes were dropped.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use folkmoot_base::ParseError;

use super::arrivals::Arrivals;
use super::limits::TOKEN_REPLICAS_MAX;
use super::members::MembershipView;
use super::state::State;
use super::{Config, Mutant};
use crate::clock::{Clock, Dot, ReplicaId, ReplicaTable};
use crate::crdt::named::named;
use crate::document::Document;
use crate::document::codec::{Reader, Writer};

/// The writes that a session has made or seen. Every node satisfies an empty token.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SessionToken {
    /// One entry for each replica. Own writes come first. In both groups, the latest addition comes first.
    entries: Vec<Entry>,
    dropped: Option<Dropped>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Entry {
    /// See [`ReplicaId::key`].
    key: u64,
    seq: u64,
    /// True if the session has written at this replica.
    is_own: bool,
}

named! {
    /// What a full session token no longer covers.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
    pub enum Dropped {
        /// The oldest writes that the session has only read.
        Reads = 2 => "reads",
        /// Also the oldest writes of the session itself.
        Writes = 3 => "writes",
    }
}

const COMPLETE: u8 = 1;

impl SessionToken {
    /// The token of a write that the session has made.
    pub fn of_write(replica: &ReplicaId, seq: u64) -> Self {
        Self { entries: vec![Entry { key: replica.key(), seq, is_own: true }], dropped: None }
    }

    /// Adds the token of a later answer.
    pub fn merge(&mut self, later: &Self) {
        self.dropped = self.dropped.max(later.dropped);
        self.add(later.entries.iter().copied());
    }

    /// True if the session has seen nothing yet.
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty() && self.dropped.is_none()
    }

    /// What the text of this token does not cover, because the token was full at some time in the session.
    pub fn dropped(&self) -> Option<Dropped> {
        self.dropped_at(TOKEN_REPLICAS_MAX)
    }

    /// Adds the entries of a document, including tombstones. Skips the entries that `stable` covers.
    pub fn see_document(&mut self, document: &Document, replica_table: &ReplicaTable, stable: &Clock) {
        self.merge(&Self::of_read(&unstable_in(document, stable), replica_table, stable));
    }

    /// The last write of each replica in the token. `None` for a replica that is not in the table.
    pub fn dots(&self, replica_table: &ReplicaTable) -> impl Iterator<Item = Option<Dot>> {
        self.entries.iter().map(|entry| entry.dot(replica_table))
    }

    fn of_read(seen: &Clock, replica_table: &ReplicaTable, stable: &Clock) -> Self {
        let unstable = seen.above(stable);
        let entries = unstable.map(|(slot, seq)| Entry { key: replica_table.id(slot).key(), seq, is_own: false });
        Self { entries: entries.collect(), dropped: None }
    }

    fn add(&mut self, later: impl IntoIterator<Item = Entry>) {
        self.entries.splice(..0, later);
        if self.entries.len() < 2 {
            return;
        }
        let mut highest = BTreeMap::<u64, u64>::new();
        for entry in &self.entries {
            let seq = highest.entry(entry.key).or_default();
            *seq = entry.seq.max(*seq);
        }
        self.entries.sort_by_key(|entry| !entry.is_own);
        self.entries.retain_mut(|entry| highest.remove(&entry.key).map(|seq| entry.seq = seq).is_some());
    }

    fn dropped_at(&self, limit: usize) -> Option<Dropped> {
        self.dropped
            .max(self.entries.get(limit).map(|first| if first.is_own { Dropped::Writes } else { Dropped::Reads }))
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let mut reader = Reader::new(bytes);
        let dropped = match reader.u8().ok()? {
            COMPLETE => None,
            kind => Some(Dropped::ALL.into_iter().find(|dropped| *dropped as u8 == kind)?),
        };
        let mut entries = Vec::new();
        while !reader.is_empty() && entries.len() < TOKEN_REPLICAS_MAX {
            let mut key = [0; 8];
            key[..5].copy_from_slice(reader.raw(5).ok()?);
            let number = reader.varint().ok()?;
            entries.push(Entry { key: u64::from_le_bytes(key), seq: number >> 1, is_own: number & 1 == 1 });
        }
        let mut token = Self { entries: Vec::new(), dropped };
        token.add(entries);
        reader.is_empty().then_some(token)
    }
}

fn unstable_in(document: &Document, stable: &Clock) -> Clock {
    let mut seen = Clock::new();
    let dots = document.cells().flat_map(|cell| cell.entries()).map(|entry| entry.dot);
    dots.filter(|dot| !stable.covers(*dot)).for_each(|dot| seen.raise(dot.slot(), dot.seq()));
    seen
}

impl Entry {
    fn dot(&self, replica_table: &ReplicaTable) -> Option<Dot> {
        replica_table.slot_of_key(self.key).filter(|_| self.seq <= Dot::SEQ_MAX).map(|slot| Dot::new(slot, self.seq))
    }
}

/// Makes and checks session tokens. In its methods, `stable` is a recent result of [`MembershipView::stable`].
#[derive(Clone, Copy, Debug)]
pub struct Sessions<'a> {
    pub(super) membership: MembershipView<'a>,
    pub(super) config: &'a Config,
    pub(super) state: &'a State,
    pub(super) arrivals: &'a Arrivals,
}

impl Sessions<'_> {
    /// The token of a read of one document. It also covers the collection floor, because the reader sees the effect of
    /// removals whose tombstones are gone. An absent member may still lack these removals.
    pub fn token_of(&self, document: Option<&Document>, stable: &Clock) -> SessionToken {
        // A read must not visit all tombstones of a busy set.
        if document.is_some_and(Document::has_removed_pages) {
            return self.token_of_all(stable);
        }
        let mut seen = document.map(|document| unstable_in(document, stable)).unwrap_or_default();
        if !stable.covers_all(self.state.floor()) {
            seen.join(self.state.floor());
        }
        self.token_of_clock(&seen, stable)
    }

    /// The ops that a write to these documents relies on. A write makes no op for a value that is already there, but its
    /// client must find that value on the next node too.
    pub fn relied_on<'a>(&self, names: impl Iterator<Item = &'a str>, stable: &Clock) -> Clock {
        let mut seen = Clock::new();
        for name in names {
            match self.state.document(name) {
                // The edit of one element must not visit a whole large set.
                Some(document) if document.pages().len() > 1 => return self.state.clock().clone(),
                Some(document) => seen.join(&unstable_in(document, stable)),
                None => {}
            }
        }
        if !stable.covers_all(self.state.floor()) {
            seen.join(self.state.floor());
        }
        seen
    }

    /// The token of a client that has seen the ops in `seen`.
    pub fn token_of_clock(&self, seen: &Clock, stable: &Clock) -> SessionToken {
        if seen.above(stable).nth(2 * TOKEN_REPLICAS_MAX).is_none() {
            let mut token = SessionToken::of_read(seen, self.state.replica_table(), stable);
            self.add_latest_expiry(&mut token);
            return token;
        }
        // While a member is away, every start adds an unstable replica. Do not visit those that cannot fit anyway.
        let newest = [self.membership.own.slot]
            .into_iter()
            .chain(self.state.recency().newest_rows())
            .map(|slot| (slot, seen.get(slot)));
        let newest = newest.filter(|(slot, seq)| *seq > stable.get(*slot)).take(TOKEN_REPLICAS_MAX + 1).collect();
        let token = SessionToken::of_read(&newest, self.state.replica_table(), stable);
        SessionToken { dropped: Some(Dropped::Reads), ..token }
    }

    /// The token of a read that depends on all writes at this node.
    pub fn token_of_all(&self, stable: &Clock) -> SessionToken {
        self.token_of_clock(self.state.clock(), stable)
    }

    /// Removes what every member has from a token. Then cuts the token to `Limits::token_replicas`.
    pub fn shorten_token(&self, token: &mut SessionToken, stable: &Clock) {
        let (replica_table, limit) = (self.state.replica_table(), self.config.limits.token_replicas);
        token.entries.retain(|entry| !entry.dot(replica_table).is_some_and(|dot| stable.covers(dot)));
        self.add_latest_expiry(token);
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
        token.entries[own..].sort_by_cached_key(|entry| entry.dot(replica_table).and_then(arrival));
        token.dropped = token.dropped_at(limit);
        token.entries.truncate(limit);
    }

    /// An expired member lacks stable writes too. It must not answer before it has caught up.
    fn add_latest_expiry(&self, token: &mut SessionToken) {
        if let Some((_, dot)) = self.membership.members().latest_expiry() {
            token.add([Entry { key: self.state.replica_table().id(dot.slot()).key(), seq: dot.seq(), is_own: false }]);
        }
    }

    /// The number of replicas in the token of which this node lacks writes.
    pub fn missing_of(&self, token: &SessionToken) -> usize {
        token
            .dots(self.state.replica_table())
            .filter(|dot| !dot.is_some_and(|dot| self.state.clock().covers(dot)))
            .count()
    }

    /// True if this node may answer a client with this token. A token leaves out what every member has. So a node that
    /// returns with an old disk cannot tell by the token that it is behind, and must catch up first.
    pub fn satisfies(&self, token: &SessionToken) -> bool {
        self.membership.has_caught_up() && self.missing_of(token) == 0
    }
}

impl fmt::Display for SessionToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut writer = Writer::new();
        writer.u8(self.dropped().map_or(COMPLETE, |dropped| dropped as u8));
        for entry in self.entries.iter().take(TOKEN_REPLICAS_MAX) {
            writer.raw(&entry.key.to_le_bytes()[..5]);
            writer.varint(entry.seq << 1 | u64::from(entry.is_own));
        }
        f.write_str(&URL_SAFE_NO_PAD.encode(writer.bytes))
    }
}

impl FromStr for SessionToken {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        if text.is_empty() {
            return Ok(Self::default());
        }
        let token = URL_SAFE_NO_PAD.decode(text).ok().and_then(|bytes| Self::decode(&bytes));
        token.ok_or_else(|| {
            let advice = "send the Folkmoot-Clock of an earlier answer unchanged";
            ParseError::new(format!("`{text:.80}` is not a clock token: {advice}"))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::document::Write;
    use crate::engine::Limits;
    use crate::engine::test_cluster::TestCluster;

    const FULL: u64 = TOKEN_REPLICAS_MAX as u64;

    fn add(token: &mut SessionToken, keys: std::ops::Range<u64>, is_own: bool) {
        token.add(keys.rev().map(|key| Entry { key, seq: 1_000_000, is_own }));
    }

    #[test]
    fn a_token_round_trips_as_text_and_stays_under_four_kibibytes() {
        let mut token = SessionToken::default();
        add(&mut token, 0..FULL, false);
        add(&mut token, 5..9, true);
        let text = token.to_string();
        assert!(text.len() < 4096 && token.dropped().is_none(), "{}", text.len());
        assert_eq!(text.parse(), Ok(token));
    }

    #[test]
    fn a_full_token_keeps_the_newest_own_writes_and_says_what_it_dropped() {
        let sent = |token: &SessionToken| {
            let token: SessionToken = token.to_string().parse().unwrap();
            (Vec::from_iter(token.entries.iter().map(|entry| entry.key)), token.dropped())
        };
        let mut token = SessionToken::default();
        add(&mut token, 0..2, true);
        add(&mut token, 0..FULL + 1, false);
        assert_eq!(sent(&token), ([1, 0].into_iter().chain((3..=FULL).rev()).collect(), Some(Dropped::Reads)));
        add(&mut token, 2..FULL + 1, true);
        assert_eq!(sent(&token), ((1..=FULL).rev().collect(), Some(Dropped::Writes)));
    }

    #[test]
    fn a_full_token_keeps_the_reads_that_arrived_last() {
        let mut world = TestCluster::with_limits(4, Limits { token_replicas: 2, ..Limits::default() });
        world.run(5_000);
        for writer in [2, 1, 3] {
            world.set(writer, "notes/1", "n", writer);
            world.run(200);
            let (replica, none) = (world.replica(0), Clock::new());
            let mut token = SessionToken::of_write(&replica.id(), 1);
            token.merge(&replica.sessions().token_of_all(&none));
            replica.sessions().shorten_token(&mut token, &none);
            let keys = Vec::from_iter(token.entries.iter().map(|entry| entry.key));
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
            world.replica(1).sessions().missing_of(&replica.sessions().token_of(None, &replica.membership().stable())),
            1
        );
    }

    #[test]
    fn an_invalid_token_is_refused() {
        for text in ["%%", "AA", "BA", "AQE", "AQEBAQEB", &URL_SAFE_NO_PAD.encode([1; 7 + 6 * TOKEN_REPLICAS_MAX])] {
            assert!(text.parse::<SessionToken>().is_err(), "{text}");
        }
        assert_eq!("".parse(), Ok(SessionToken::default()));
    }
}
