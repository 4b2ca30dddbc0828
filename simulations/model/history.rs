//! The facts that writes have stated. No fact is ever forgotten.

use serde_json::Value as Json;

use crate::nested::PathWrite;
use crate::schema::{Field, Kind};
use crate::tree::Edit;

/// The number of writes that one history can hold.
pub const WRITES_MAX: usize = 128;

/// A set of writes. The number of a write is its place in the history.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Writes(u128);

/// Where and when a write was made.
#[derive(Clone, Copy, Debug)]
pub struct Origin {
    pub node: usize,
    /// Changes when the node restarts.
    pub run: u32,
    /// Concurrent writes must have different times.
    pub time: u64,
    pub seen: Writes,
}

/// All writes of one document.
#[derive(Clone, Debug, Default)]
pub struct History {
    pub(crate) origins: Vec<Origin>,
    pub(crate) facts: Vec<Fact>,
}

#[derive(Clone, Debug)]
pub(crate) struct Fact {
    /// The place of the fact in the history.
    pub id: usize,
    pub write: usize,
    pub origin: Origin,
    /// Empty for the document itself.
    pub field: &'static str,
    pub key: Option<String>,
    pub what: What,
    /// The writes that replaced or removed the fact.
    pub ended_by: Writes,
    /// The writes that created the document which the fact is about.
    pub creations: Writes,
}

#[derive(Clone, Debug)]
pub(crate) enum What {
    /// The document exists.
    Document,
    /// A whole value. An integer is also an assignment. An array comes with its elements, in case it becomes a set.
    Value(Version),
    Increment(i64),
    Element(Json),
    /// An element of the default or of a plain array was removed.
    Without(Json),
    /// A map or a set of this type was named, so it exists even if it is empty. Its content is in facts of its own.
    Container(Kind),
    /// A leaf or an object inside a key was named or removed.
    Nested(PathWrite),
    /// The first edit of a missing field.
    Start {
        shape: Shape,
        from_default: bool,
    },
    /// A set was edited, or a key of a map was removed.
    Touch(Shape),
    Edit(Edit),
    /// The field or the document was removed. This is never a live fact.
    Removal,
}

#[derive(Clone, Debug)]
pub(crate) struct Version {
    pub value: Json,
    /// The values that this one overwrote.
    pub parents: Vec<usize>,
    /// Without parents: the default that it overwrote, or the map from before the schema.
    pub first_base: Option<Json>,
    /// The type that its writer knew.
    pub kind: Kind,
    pub knows_default: bool,
}

/// Facts of one shape can combine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Shape {
    Plain,
    Counter,
    Set,
    Map,
    Tree,
}

impl Writes {
    pub fn with(self, write: usize) -> Self {
        Self(self.0 | 1 << write)
    }

    pub fn union(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }

    pub fn contains(self, write: usize) -> bool {
        self.0 >> write & 1 == 1
    }
}

impl History {
    /// The number of the next write.
    pub fn next(&self) -> usize {
        self.origins.len()
    }

    /// True if the set has every write that one of its writes had seen. The model judges only such sets.
    pub fn is_closed(&self, writes: Writes) -> bool {
        let is_covered = |(n, origin): (usize, &Origin)| !writes.contains(n) || writes.union(origin.seen) == writes;
        self.origins.iter().enumerate().all(is_covered)
    }

    /// Takes back this write and all later ones.
    pub fn truncate(&mut self, write: usize) {
        self.origins.truncate(write);
        self.facts.retain(|fact| fact.write < write);
        let kept = (0..write).fold(Writes::default(), Writes::with);
        self.facts.iter_mut().for_each(|fact| fact.ended_by.0 &= kept.0);
    }

    /// True if a node cannot make this write without storing something.
    pub fn must_store(&self, write: usize) -> bool {
        let counts = |fact: &&Fact| match &fact.what {
            What::Document | What::Value(_) | What::Increment(_) | What::Element(_) => true,
            What::Container(_) | What::Nested(_) => true,
            What::Edit(edit) => fact.write == write && !edit.is_empty(),
            _ => false,
        };
        let is_changed = |fact: &Fact| match fact.write == write {
            true => !fact.ended_by.contains(write),
            false => fact.ended_by.contains(write),
        };
        self.facts.iter().filter(counts).any(is_changed)
    }

    pub(crate) fn exists(&self, seen: Writes) -> bool {
        self.facts.iter().any(|fact| matches!(fact.what, What::Document) && fact.is_live(seen))
    }

    /// The creations that no deletion has ended, or that a put has brought back.
    pub(crate) fn creations(&self, seen: Writes) -> Writes {
        let live = self.facts.iter().filter(|fact| matches!(fact.what, What::Document) && fact.is_live(seen));
        live.fold(Writes::default(), |all, fact| all.union(fact.creations))
    }

    /// All facts of these writes that concern the field, also those that have ended.
    pub(crate) fn of<'a>(&'a self, field: &'a Field, seen: Writes) -> impl Iterator<Item = &'a Fact> + Clone {
        let concerns = |fact: &Fact| field.is_named(fact.field) || (fact.field.is_empty() && fact.is_removal());
        self.facts.iter().filter(move |fact| seen.contains(fact.write) && concerns(fact))
    }
}

impl Fact {
    pub fn is_live(&self, seen: Writes) -> bool {
        seen.contains(self.write) && self.ended_by.0 & seen.0 == 0 && !self.is_removal()
    }

    /// "An edit belongs to the document that its node showed." True if none of these creations made that document.
    pub fn is_lost(&self, creations: Writes) -> bool {
        self.creations.0 & creations.0 == 0 && !self.counts_anywhere()
    }

    /// An increment "belongs to the name of the document".
    pub fn counts_anywhere(&self) -> bool {
        matches!(self.what, What::Increment(_) | What::Start { shape: Shape::Counter, .. })
    }

    /// "An edit remembers at most four creations of its document."
    pub fn may_be_lost(&self, creations: Writes) -> bool {
        !self.is_lost(creations) && !self.counts_anywhere() && (self.creations.0 & !creations.0).count_ones() >= 4
    }

    pub fn is_increment(&self) -> bool {
        matches!(self.what, What::Increment(_))
    }

    /// True for an edit that leaves no value of its own in the field.
    pub fn is_touch(&self) -> bool {
        matches!(self.what, What::Touch(_) | What::Nested(PathWrite { value: None, .. }))
    }

    pub fn is_removal(&self) -> bool {
        matches!(self.what, What::Removal)
    }

    pub fn has_seen(&self, other: &Fact) -> bool {
        self.origin.seen.contains(other.write) || (self.write == other.write && other.id <= self.id)
    }

    pub fn is_concurrent(&self, other: &Fact) -> bool {
        !self.has_seen(other) && !other.has_seen(self)
    }

    /// Later facts have a higher rank.
    pub fn rank(&self) -> (u64, usize) {
        (self.origin.time, self.id)
    }

    pub fn version(&self) -> Option<&Version> {
        if let What::Value(version) = &self.what { Some(version) } else { None }
    }

    pub fn value(&self) -> Option<&Json> {
        self.version().map(|version| &version.value)
    }

    pub fn path_write(&self) -> Option<&PathWrite> {
        if let What::Nested(write) = &self.what { Some(write) } else { None }
    }

    /// The shape of the fact as a part of its field, or as a part of its key.
    pub fn shape(&self, in_key: bool) -> Shape {
        match &self.what {
            _ if self.key.is_some() && !in_key => Shape::Map,
            What::Value(version) if version.value.is_i64() => Shape::Counter,
            What::Value(version) if version.value.is_array() => Shape::Set,
            What::Increment(_) => Shape::Counter,
            What::Container(Kind::Map) => Shape::Map,
            What::Container(_) | What::Element(_) | What::Without(_) => Shape::Set,
            What::Start { shape, .. } | What::Touch(shape) => *shape,
            What::Edit(_) => Shape::Tree,
            What::Document | What::Value(_) | What::Nested(_) | What::Removal => Shape::Plain,
        }
    }
}
