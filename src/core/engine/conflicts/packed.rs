//! The form in which the list keeps a conflict. A heal can leave millions of conflicts that nobody will ever ask about,
//! and a [`Conflict`] with its texts takes over a kilobyte. Packed, it takes about 90 bytes beside its values.
//!
//! ```text
//! id u128 | status u8 | severity u8 | length of the place u16 | place | details
//! place    document | 0 | (0 | register   or   1 | position u16)
//! ```
//!
//! These bytes never leave the process, so their layout may change freely.

use std::borrow::Borrow;
use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::sync::Arc;

use folkmoot_base::conflict::{Advised, Overruled};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::conflict::policy::{Escalate, To};
use crate::conflict::{Class, Conflict, Status};
use crate::crdt::{NoBase, Resolver};
use crate::document::Sibling;
use crate::document::codec::{ByteReader, ByteWriter, DecodeError};
use crate::document::rule::Severity;

const ID_BYTES: usize = 16;
const HEADER_BYTES: usize = ID_BYTES + 4;
/// No name of a document has this byte, and it sorts before all others.
const NAME_END: u8 = 0;
const IN_REGISTER: u8 = 0;
const IN_WHOLE_DOCUMENT: u8 = 1;
const OWN_BYTES: &str = "this process has packed the conflict";

/// The id of a conflict as a number, which sorts like its 32 hexadecimal digits.
pub(super) type PackedId = [u8; ID_BYTES];

/// Returns `None` if no conflict can have this id.
pub(super) fn pack_id(id: &str) -> Option<PackedId> {
    let is_well_formed = id.len() == 2 * ID_BYTES && id.bytes().all(|it| matches!(it, b'0'..=b'9' | b'a'..=b'f'));
    u128::from_str_radix(id, 16).ok().filter(|_| is_well_formed).map(u128::to_be_bytes)
}

/// The bytes with which the places of all conflicts in a document begin.
pub(super) fn document_place(document: &str) -> Vec<u8> {
    [document.as_bytes(), &[NAME_END]].concat()
}

/// The place of the conflict in a register. Places sort by document, and then by register.
pub(super) fn register_place(document: &str, register: &str) -> Vec<u8> {
    [document.as_bytes(), &[NAME_END, IN_REGISTER], register.as_bytes()].concat()
}

/// The place of a conflict that concerns a whole document. It sorts after those of the document's registers.
pub(super) fn whole_document_place(document: &str, position: u16) -> Vec<u8> {
    [document.as_bytes(), &[NAME_END, IN_WHOLE_DOCUMENT], &position.to_be_bytes()].concat()
}

/// The document and the register of a place.
pub(super) fn split_place(place: &[u8]) -> (&str, Option<&str>) {
    let text = |bytes| std::str::from_utf8(bytes).expect(OWN_BYTES);
    let (document, rest) = place.split_at(place.iter().position(|byte| *byte == NAME_END).expect(OWN_BYTES));
    (text(document), rest.strip_prefix(&[NAME_END, IN_REGISTER]).map(text))
}

/// A packed conflict. Its copies share the bytes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct PackedConflict(Arc<[u8]>);

impl PackedConflict {
    pub fn id(&self) -> &PackedId {
        self.0.first_chunk().expect(OWN_BYTES)
    }

    pub fn status(&self) -> Status {
        Status::ALL[usize::from(self.0[ID_BYTES])]
    }

    fn severity(&self) -> Severity {
        Severity::ALL[usize::from(self.0[ID_BYTES + 1])]
    }

    pub fn place(&self) -> &[u8] {
        let len = u16::from_le_bytes([self.0[ID_BYTES + 2], self.0[ID_BYTES + 3]]);
        &self.0[HEADER_BYTES..][..usize::from(len)]
    }

    /// True if both come from the same call of [`ConflictPacker::pack`].
    pub fn ptr_eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

/// Defines a wrapper by which a set sorts and finds packed conflicts.
macro_rules! sorted_by {
    ($(#[$about:meta])* $wrapper:ident, $method:ident -> $key:ty) => {
        $(#[$about])*
        #[derive(Debug)]
        pub(super) struct $wrapper(pub PackedConflict);

        impl Borrow<$key> for $wrapper {
            fn borrow(&self) -> &$key {
                self.0.$method()
            }
        }

        impl Ord for $wrapper {
            fn cmp(&self, other: &Self) -> Ordering {
                self.0.$method().cmp(other.0.$method())
            }
        }

        impl PartialOrd for $wrapper {
            fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
                Some(self.cmp(other))
            }
        }

        impl PartialEq for $wrapper {
            fn eq(&self, other: &Self) -> bool {
                self.cmp(other).is_eq()
            }
        }

        impl Eq for $wrapper {}
    };
}

sorted_by!(
    /// A conflict in a set that is sorted by id.
    ConflictById, id -> PackedId
);
sorted_by!(
    /// A conflict in a set that is sorted by document and register.
    ConflictByPlace, place -> [u8]
);

/// A conflict in the list. A few facts about it are cheap to read, and [`ListedConflict::unpack`] gives all of them.
#[derive(Clone, Copy, Debug)]
pub struct ListedConflict<'a> {
    packed: &'a PackedConflict,
    packer: &'a ConflictPacker,
}

impl<'a> ListedConflict<'a> {
    /// See [`Conflict::id`].
    pub fn id(&self) -> String {
        format!("{:032x}", u128::from_be_bytes(*self.packed.id()))
    }

    /// See [`Conflict::status`].
    pub fn status(&self) -> Status {
        self.packed.status()
    }

    /// See [`Conflict::severity`].
    pub fn severity(&self) -> Severity {
        self.packed.severity()
    }

    /// See [`Conflict::document`].
    pub fn document(&self) -> &'a str {
        split_place(self.packed.place()).0
    }

    /// See [`Conflict::field`].
    pub fn field(&self) -> Option<&'a str> {
        split_place(self.packed.place()).1
    }

    /// True if [`Conflict::others`] is not empty.
    pub fn involves_other_documents(&self) -> bool {
        self.details().varint().expect(OWN_BYTES) > 0
    }

    /// The whole conflict. This takes a few microseconds.
    pub fn unpack(&self) -> Conflict {
        self.read().expect(OWN_BYTES)
    }

    fn details(&self) -> ByteReader<'a> {
        ByteReader::new(&self.packed.0[HEADER_BYTES + self.packed.place().len()..])
    }

    fn read(&self) -> Result<Conflict, DecodeError> {
        let r = &mut self.details();
        let (document, field) = split_place(self.packed.place());
        let others = (0..r.varint()?).map(|_| read_text(r.slice()?)).collect::<Result<_, _>>()?;
        let class = Class::ALL[usize::from(r.u8()?)];
        let score = r.varint()? as u32;
        let resolver = read_choice(r, &self.packer.resolvers)?;
        let siblings: Vec<Sibling> = (0..r.varint()?).map(|_| self.read_sibling(r)).collect::<Result<_, _>>()?;
        let value = match r.varint()?.checked_sub(1) {
            Some(shown) => Some(siblings[shown as usize].value.clone()),
            None => r.optional_slice()?.map(read_json).transpose()?,
        };
        let rule = r.optional_slice()?.map(read_text).transpose()?;
        let policy = r.optional_slice()?.map(read_text).transpose()?;
        let cause = r.optional_slice()?.map(read_text).transpose()?;
        let escalate = match read_choice(r, &To::ALL)? {
            Some(to) => Some(Escalate { to, after_ms: r.varint()? }),
            None => None,
        };
        let escalated = read_choice(r, &To::ALL)?;
        let advice = match read_choice(r, &Resolver::ALL)? {
            Some(strategy) => Some(Advised { strategy, confidence: r.varint()? as u32 }),
            None => None,
        };
        let overruled = (0..r.varint()?).map(|_| read_overruled(r)).collect::<Result<_, _>>()?;
        Ok(Conflict {
            id: self.id(),
            document: document.to_owned(),
            others,
            field: field.map(str::to_owned),
            rule,
            class,
            severity: self.severity(),
            status: self.status(),
            score,
            resolver,
            policy,
            escalate,
            escalated,
            value,
            siblings,
            overruled,
            cause,
            advice,
        })
    }

    fn read_sibling(&self, r: &mut ByteReader<'_>) -> Result<Sibling, DecodeError> {
        let (dot, replica) = match r.varint()? {
            0 => (read_text(r.slice()?)?, read_text(r.slice()?)?),
            seq => {
                let replica = &self.packer.replicas[r.varint()? as usize];
                (format!("{replica}:{seq}"), replica.to_string())
            }
        };
        let at = r.varint()?;
        let value = read_json(r.slice()?)?;
        let base = r.optional_slice()?.map(read_json).transpose()?;
        let no_base: Option<NoBase> = r.optional_slice()?.map(read_json).transpose()?;
        let written = r.optional_slice()?.map(read_json).transpose()?;
        Ok(Sibling { value, written, dot, replica, at, base, no_base, author: None })
    }
}

/// Packs conflicts, and keeps the long names that many of them share. Like the replica table, it forgets no replica.
#[derive(Debug, Default)]
pub(super) struct ConflictPacker {
    replicas: Vec<Arc<str>>,
    replica_numbers: BTreeMap<Arc<str>, usize>,
    resolvers: Vec<&'static str>,
}

impl ConflictPacker {
    pub fn listed<'a>(&'a self, packed: &'a PackedConflict) -> ListedConflict<'a> {
        ListedConflict { packed, packer: self }
    }

    /// `position` orders the conflicts of a document that belong to no register.
    pub fn pack(&mut self, conflict: &Conflict, position: u16) -> PackedConflict {
        // A new field of `Conflict` must not go unnoticed here.
        let Conflict {
            id,
            document,
            others,
            field,
            rule,
            class,
            severity,
            status,
            score,
            resolver,
            policy,
            escalate,
            escalated,
            value,
            siblings,
            overruled,
            cause,
            advice,
        } = conflict;
        let place = match field {
            Some(register) => register_place(document, register),
            None => whole_document_place(document, position),
        };
        let w = &mut ByteWriter { bytes: Vec::with_capacity(256) };
        w.raw(&pack_id(id).expect("detection gives each conflict a hash as its id"));
        w.u8(*status as u8);
        w.u8(*severity as u8);
        w.raw(&(place.len() as u16).to_le_bytes());
        w.raw(&place);
        w.varint(others.len() as u64);
        others.iter().for_each(|other| w.slice(other.as_bytes()));
        w.u8(*class as u8);
        w.varint(u64::from(*score));
        self.resolvers.extend(resolver.filter(|name| !self.resolvers.contains(name)));
        write_choice(w, *resolver, &self.resolvers);
        w.varint(siblings.len() as u64);
        siblings.iter().for_each(|sibling| self.write_sibling(w, sibling));
        let shown = siblings.iter().position(|sibling| Some(&sibling.value) == value.as_ref());
        w.varint(shown.map_or(0, |shown| shown as u64 + 1));
        if shown.is_none() {
            write_optional_json(w, value.as_ref());
        }
        for text in [rule, policy, cause] {
            w.optional_slice(text.as_deref().map(str::as_bytes));
        }
        write_choice(w, escalate.map(|escalate| escalate.to), &To::ALL);
        escalate.iter().for_each(|escalate| w.varint(escalate.after_ms));
        write_choice(w, *escalated, &To::ALL);
        write_choice(w, advice.map(|advice| advice.strategy), &Resolver::ALL);
        advice.iter().for_each(|advice| w.varint(u64::from(advice.confidence)));
        w.varint(overruled.len() as u64);
        overruled.iter().for_each(|change| write_overruled(w, change));
        PackedConflict(w.bytes.as_slice().into())
    }

    fn write_sibling(&mut self, w: &mut ByteWriter, sibling: &Sibling) {
        let Sibling { value, written, dot, replica, at, base, no_base, author: _ } = sibling;
        // The statements of knowledge have siblings whose dots are other texts.
        let digits = dot.strip_prefix(replica.as_str()).and_then(|rest| rest.strip_prefix(':'));
        let seq = digits.filter(|digits| !digits.starts_with(['0', '+'])).and_then(|digits| digits.parse().ok());
        w.varint(seq.unwrap_or(0));
        match seq {
            Some(_) => w.varint(self.number_of(replica) as u64),
            None => [dot, replica].iter().for_each(|text| w.slice(text.as_bytes())),
        }
        w.varint(*at);
        w.slice(&to_json(value));
        write_optional_json(w, base.as_ref());
        write_optional_json(w, no_base.as_ref());
        write_optional_json(w, written.as_ref());
    }

    fn number_of(&mut self, replica: &str) -> usize {
        if let Some(number) = self.replica_numbers.get(replica) {
            return *number;
        }
        let replica = Arc::<str>::from(replica);
        self.replica_numbers.insert(replica.clone(), self.replicas.len());
        self.replicas.push(replica);
        self.replicas.len() - 1
    }
}

fn write_overruled(w: &mut ByteWriter, change: &Overruled) {
    let Overruled { path, kept, lost, dots, why } = change;
    w.slice(path.as_bytes());
    write_optional_json(w, kept.as_ref());
    write_optional_json(w, lost.as_ref());
    w.slice(&to_json(dots));
    w.slice(why.as_bytes());
}

fn read_overruled(r: &mut ByteReader<'_>) -> Result<Overruled, DecodeError> {
    let path = read_text(r.slice()?)?;
    let kept = r.optional_slice()?.map(read_json).transpose()?;
    let lost = r.optional_slice()?.map(read_json).transpose()?;
    let dots = read_json(r.slice()?)?;
    let why = read_text(r.slice()?)?;
    Ok(Overruled { path, kept, lost, dots, why })
}

/// Writes the position of `choice` in `all`, plus one. `None` is written as 0.
fn write_choice<T: PartialEq>(w: &mut ByteWriter, choice: Option<T>, all: &[T]) {
    let position = all.iter().position(|it| Some(it) == choice.as_ref());
    w.varint(position.map_or(0, |position| position as u64 + 1));
}

fn read_choice<T: Copy>(r: &mut ByteReader<'_>, all: &[T]) -> Result<Option<T>, DecodeError> {
    Ok(r.varint()?.checked_sub(1).map(|position| all[position as usize]))
}

fn to_json(value: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(value).expect("all keys are texts")
}

fn write_optional_json(w: &mut ByteWriter, value: Option<&impl Serialize>) {
    w.optional_slice(value.map(to_json).as_deref());
}

/// A custom resolver can return a value that is too deep for the parser. The conflict then shows `null`.
fn read_json<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, DecodeError> {
    let parsed = serde_json::from_slice(bytes).or_else(|_| serde_json::from_slice(b"null"));
    parsed.map_err(|error| DecodeError::Serde(error.to_string()))
}

fn read_text(bytes: &[u8]) -> Result<String, DecodeError> {
    String::from_utf8(bytes.to_vec()).map_err(|_| DecodeError::Utf8)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value as Json, json};

    use super::*;

    fn sibling(value: Json, replica: &str, seq: u64) -> Sibling {
        let dot = format!("{replica}:{seq}");
        Sibling {
            value,
            dot,
            replica: replica.to_owned(),
            at: 1_800_000_000_000,
            base: None,
            no_base: None,
            written: None,
            author: None,
        }
    }

    fn settled() -> Conflict {
        let siblings = vec![sibling(json!(1), &"a".repeat(85), 150_000), sibling(json!(2), &"b".repeat(85), 150_000)];
        Conflict {
            score: 14,
            resolver: Some("last_writer"),
            value: Some(json!(1)),
            siblings,
            ..Conflict::past(&"0f".repeat(16), "devices/12345", "state")
        }
    }

    #[test]
    fn every_part_of_a_conflict_is_unpacked_as_it_was() {
        let odd_dots = ["r:0", "r:07", "r:+7", "r:", "knowledge/1"];
        let mut siblings = Vec::from_iter(odd_dots.map(|dot| Sibling { dot: dot.into(), ..sibling(json!(0), "r", 1) }));
        siblings.push(Sibling { base: Some(Json::Null), ..sibling(json!({ "a": [20.0, u64::MAX, "\0"] }), "s", 9) });
        siblings.push(Sibling { no_base: Some(NoBase::Ambiguous), ..sibling(json!(0.1 + 0.2), "r", u64::MAX) });
        siblings.push(Sibling { written: Some(json!({ "a": 1 })), ..sibling(json!({ "a": 1, "b": 2 }), "r", 3) });
        let dots = vec!["r:1".to_owned()];
        let full = Conflict {
            others: vec!["vms/2".into(), "vms/3".into()],
            field: None,
            rule: Some("one_host".into()),
            class: Class::Deletion,
            severity: Severity::Critical,
            status: Status::Unresolved,
            score: u32::MAX,
            resolver: Some("json"),
            policy: Some("p@1/r".into()),
            escalate: Some(Escalate { to: To::Fallback, after_ms: 5_000 }),
            escalated: Some(To::Notify),
            value: Some(Json::Null),
            siblings,
            overruled: vec![Overruled { path: "a".into(), kept: Some(Json::Null), lost: None, dots, why: "w".into() }],
            cause: Some(String::new()),
            advice: Some(Advised { strategy: Resolver::Max, confidence: 999 }),
            ..settled()
        };
        let bare = Conflict::new("f".repeat(32), "ü/ö", Class::ConcurrentUpdate);
        let conflicts = [settled(), full, bare, Conflict { field: Some("map.\0".into()), ..settled() }];
        let mut packer = ConflictPacker::default();
        let packed = conflicts.each_ref().map(|conflict| packer.pack(conflict, 300));
        assert_eq!(packed.map(|packed| packer.listed(&packed).unpack()), conflicts);
    }

    #[test]
    fn a_settled_conflict_packs_into_a_hundred_bytes() {
        assert!(ConflictPacker::default().pack(&settled(), 0).0.len() <= 100);
    }

    #[test]
    fn only_the_exact_text_of_an_id_finds_a_conflict() {
        assert_eq!(pack_id(&"0f".repeat(16)), Some([0x0f; 16]));
        for other in ["0F".repeat(16), "0f".repeat(15), format!("+{}", "f".repeat(31))] {
            assert_eq!(pack_id(&other), None);
        }
    }
}
