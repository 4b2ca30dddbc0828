//! Finds the ops that make up a document at some time, without a visit to its other versions.
//!
//! An op *lives* from its stamp until the stamp of the first op that replaces it. The version at a time is the join of
//! the ops that live then. Each segment has its own index, which knows only the replacements within that segment. So a
//! read takes the ops that live in each segment, and asks all segments whether they replace these.

use std::ops::Range;
use std::sync::Arc;

use super::cache::PartIndex;
use super::files::Result;
use super::merge::{encoded_ops, slots_of, sort_and_dedup};
use super::segment::{PastOp, Segment, SegmentKind};
use super::view::ArchiveView;
use crate::clock::{Clock, Dot, HybridTime, ReplicaTable, Slot};
use crate::document::codec::ByteReader;

/// The index of fewer ops is built for each read.
const KEPT_OPS_MIN: usize = 32;

/// The ops of one document in the segments of a read.
pub(super) struct DocumentOps<'a> {
    parts: Vec<Arc<Lifetimes>>,
    live: &'a Clock,
    /// Ops that this clock covers are taken only from bases.
    base: &'a Clock,
}

impl<'a> DocumentOps<'a> {
    pub fn new(view: &'a ArchiveView, segments: &[Arc<Segment>], name: &str, base: &'a Clock) -> Result<Self> {
        let parts = segments.iter().map(|segment| view.index(segment, name)).collect::<Result<_>>()?;
        Ok(Self { parts, live: &view.live.clock, base })
    }

    /// The ops that all versions from `from` to `until` need, sorted by cell and dot. It can include others.
    pub fn between(&self, from: HybridTime, until: HybridTime) -> Result<Vec<PastOp<'_>>> {
        let mut ops = Vec::new();
        for part in &self.parts {
            // An op outside the live clock replaces nothing, so it makes the lifetimes of its segment too short. The
            // stamps do not say which ops of a base a read includes.
            let is_whole = part.is_base || !part.last_dots.iter().all(|dot| self.live.covers(*dot));
            let positions = if is_whole { Vec::from_iter(0..part.ops.len()) } else { part.living(from, until) };
            for position in positions {
                let op = part.decode(&part.ops[position])?;
                if self.is_taken(part, op.entry.dot) && (op.entry.at > from || !self.is_replaced(&op, from)) {
                    ops.push(op);
                }
            }
        }
        sort_and_dedup(&mut ops);
        Ok(ops)
    }

    /// True if one replica has written all ops.
    pub fn has_one_writer(&self) -> bool {
        let mut writers = self.parts.iter().flat_map(|part| &part.last_dots).map(|dot| dot.slot());
        let first = writers.next();
        writers.all(|other| Some(other) == first)
    }

    fn is_taken(&self, part: &Lifetimes, dot: Dot) -> bool {
        part.is_base || !self.base.covers(dot)
    }

    fn is_replaced(&self, op: &PastOp<'_>, by: HybridTime) -> bool {
        self.parts.iter().any(|part| {
            let mut successors = part.successors(op.entry.dot, op.key);
            successors.any(|next| next.at <= by && self.live.covers(next.dot) && self.is_taken(part, next.dot))
        })
    }
}

/// The ops of one document in one segment, indexed by the times at which they live.
pub(super) struct Lifetimes {
    encoded: Vec<u8>,
    slots: Vec<Slot>,
    is_base: bool,
    /// In the order of their stamps.
    ops: Vec<OpHandle>,
    /// Each dot that an op names, with the position of that op. Sorted.
    replaced: Vec<(Dot, usize)>,
    /// A segment tree: the leaf `ops.len() + n` has the end of the life of op n, and the node n has the later end of
    /// the nodes 2 n and 2 n + 1.
    ends: Vec<HybridTime>,
    /// The last op of each writer.
    last_dots: Vec<Dot>,
}

struct OpHandle {
    at: HybridTime,
    dot: Dot,
    /// Its place in `encoded`.
    offset: usize,
}

impl PartIndex for Lifetimes {
    /// A part is a document.
    fn build(segment: &Arc<Segment>, name: &str, table: &ReplicaTable) -> Result<Self> {
        let encoded = encoded_ops(segment, name)?;
        let slots = slots_of(segment, table);
        let mut decoded = Vec::new();
        let mut reader = ByteReader::new(&encoded);
        while !reader.is_empty() {
            let offset = encoded.len() - reader.rest().len();
            let PastOp { entry, supersedes, .. } = PastOp::read(&mut reader, &slots)?;
            decoded.push((OpHandle { at: entry.at, dot: entry.dot, offset }, supersedes));
        }
        decoded.sort_by_key(|(op, _)| op.at);
        let mut ops = Vec::with_capacity(decoded.len());
        let mut replaced = Vec::with_capacity(decoded.len());
        for (op, supersedes) in decoded {
            replaced.extend(supersedes.iter().map(|dot| (*dot, ops.len())));
            ops.push(op);
        }
        replaced.sort_unstable();
        let mut last_dots = Vec::from_iter(ops.iter().map(|op| op.dot));
        last_dots.sort_unstable_by(|a, b| b.cmp(a));
        last_dots.dedup_by_key(|dot| dot.slot());
        last_dots.shrink_to_fit();
        let is_base = segment.summary.kind == SegmentKind::Base;
        let index = Self { encoded, slots, is_base, ops, replaced, ends: Vec::new(), last_dots };
        Ok(Self { ends: index.tree_of_ends(), ..index })
    }

    fn bytes(&self) -> usize {
        self.encoded.len() + size_of_val(&self.ops[..]) + size_of_val(&self.replaced[..]) + size_of_val(&self.ends[..])
    }

    fn is_worth_keeping(&self) -> bool {
        self.ops.len() >= KEPT_OPS_MIN
    }
}

impl Lifetimes {
    /// The stamps up to `until`, the newest first.
    pub fn stamps_back_from(&self, until: HybridTime) -> impl Iterator<Item = HybridTime> {
        self.ops[..self.count_until(until)].chunk_by(|a, b| a.at == b.at).rev().map(|ops| ops[0].at)
    }

    /// The ops with this stamp.
    pub fn ops_at(&self, at: HybridTime) -> Result<Vec<PastOp<'_>>> {
        let later = &self.ops[self.ops.partition_point(|op| op.at < at)..];
        later.iter().take_while(|op| op.at == at).map(|op| self.decode(op)).collect()
    }

    /// The positions of the ops that live at `from`, and of the later ones up to `until`.
    fn living(&self, from: HybridTime, until: HybridTime) -> Vec<usize> {
        let earlier = self.count_until(from);
        let mut positions = Vec::new();
        let mut nodes = nodes_above(self.ops.len()..self.ops.len() + earlier);
        while let Some(node) = nodes.pop() {
            // The greatest stamp also stands for a life without an end.
            if self.ends[node] <= from && self.ends[node] != HybridTime::MAX {
                continue;
            }
            match node.checked_sub(self.ops.len()) {
                Some(position) => positions.push(position),
                None => nodes.extend([2 * node + 1, 2 * node]),
            }
        }
        positions.extend(earlier..self.count_until(until));
        positions
    }

    fn tree_of_ends(&self) -> Vec<HybridTime> {
        let end = |op: &OpHandle| self.successors(op.dot, self.key(op)).next().map_or(HybridTime::MAX, |next| next.at);
        let mut ends = vec![HybridTime(0); self.ops.len()];
        ends.extend(self.ops.iter().map(end));
        for node in (1..self.ops.len()).rev() {
            ends[node] = ends[2 * node].max(ends[2 * node + 1]);
        }
        ends
    }

    /// The ops that replace an entry of the cell `key`, the oldest first. To name a dot of another cell replaces
    /// nothing.
    fn successors(&self, dot: Dot, key: &[u8]) -> impl Iterator<Item = &OpHandle> {
        let first = self.replaced.partition_point(|(other, _)| *other < dot);
        let naming = self.replaced[first..].iter().take_while(move |(other, _)| *other == dot);
        naming.map(|(_, position)| &self.ops[*position]).filter(move |op| self.key(op) == key)
    }

    fn count_until(&self, at: HybridTime) -> usize {
        self.ops.partition_point(|op| op.at <= at)
    }

    fn key(&self, op: &OpHandle) -> &[u8] {
        ByteReader::new(&self.encoded[op.offset..]).slice().unwrap_or_default()
    }

    fn decode(&self, op: &OpHandle) -> Result<PastOp<'_>> {
        Ok(PastOp::read(&mut ByteReader::new(&self.encoded[op.offset..]), &self.slots)?)
    }
}

/// The fewest nodes of a segment tree that have exactly these leaves below them.
fn nodes_above(mut level: Range<usize>) -> Vec<usize> {
    let mut nodes = Vec::new();
    while !level.is_empty() {
        if level.start % 2 == 1 {
            nodes.push(level.start);
        }
        if level.end % 2 == 1 {
            nodes.push(level.end - 1);
        }
        level = level.start.div_ceil(2)..level.end / 2;
    }
    nodes
}
