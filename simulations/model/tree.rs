//! "Texts and JSON". A text is a list of letters, and a `json` field is an object. Each part has an id.
//!
//! The content is exact. The order is checked by the strong list specification (Attiya et al., 2016): one order of all
//! elements must explain the list that is shown, and each list that a writer saw or made. A move gives an element
//! a new *place* in that order.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::hash::{DefaultHasher, Hash, Hasher};

use serde_json::{Value as Json, json};

use crate::history::{Fact, What};
use crate::judge::{Outcome, Pattern, Siblings};
use crate::read::{Reader, certain_values};
use crate::resolve::distinct;
use crate::schema::Kind;

type Id = u64;
const ROOT: Id = 0;
/// Each subset of the edits that may be shown is one allowed result. With more such edits, any result is allowed.
const DOUBTFUL_MAX: usize = 6;

#[derive(Clone, Debug, Default)]
pub(crate) struct Edit {
    /// True for a creation and a plain put. They keep the field beside a removal.
    pub names_field: bool,
    /// The edits that its writer showed.
    pub builds_on: Vec<usize>,
    /// The value from before the schema that this edit starts from, and the facts of that value.
    pub converts: Option<(Json, Vec<usize>)>,
    /// The value, if this edit creates the field.
    pub creates: Option<Json>,
    nodes: Vec<Node>,
    removed: Vec<Id>,
    orders: Vec<Vec<Id>>,
    moves: Vec<Move>,
}

#[derive(Clone, Debug)]
struct Move {
    slot: Slot,
    /// The value that was moved.
    node: Id,
    place: Id,
}

/// A value at a key of an object, or at an element of a list.
#[derive(Clone, Debug)]
struct Node {
    id: Id,
    parent: Id,
    slot: Slot,
    /// Where an element was inserted.
    place: Id,
    /// For an object or a list, this is its first content.
    value: Json,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum Slot {
    Key(String),
    Element(Id),
    /// "An element with a name exists once." This is a hash of its list and its name.
    Named(Id),
}

/// The result of some edits.
#[derive(Clone, Debug)]
pub(crate) struct Tree<'a> {
    is_text: bool,
    pub ids: Vec<usize>,
    edits: Vec<&'a Edit>,
    slots: BTreeMap<Id, BTreeMap<&'a Slot, Vec<&'a Node>>>,
}

/// A part of a shown value, with its ids.
#[derive(Debug)]
pub(crate) struct Part {
    id: Id,
    slot: Slot,
    /// Where it was inserted.
    first_place: Id,
    /// Where it stands now. `None` for a key, and if the page allows several places.
    place: Option<Id>,
    /// The places of all its moves.
    moves: Vec<Id>,
    /// All concurrent values in the slot.
    siblings: Vec<Id>,
    children: Vec<Part>,
    /// True if two objects or lists look alike, so that the model cannot know which one is shown.
    pub is_ambiguous: bool,
}

fn edit_of(fact: &Fact) -> Option<&Edit> {
    if let What::Edit(edit) = &fact.what { Some(edit) } else { None }
}

impl<'a> Reader<'a> {
    /// "Removals and deletions": an edit is shown while a creation or a put keeps the value that it has edited.
    pub fn tree(self, live: &[&'a Fact]) -> Vec<Outcome<'a>> {
        let fact = |id: usize| &self.history.facts[id];
        let line = |it: &'a Fact| edit_of(it).into_iter().flat_map(|edit| edit.builds_on.clone()).chain([it.id]);
        let roots = |it| line(it).map(fact).filter(|it| edit_of(it).is_some_and(|edit| edit.builds_on.is_empty()));
        let converts = |it: &Fact| edit_of(it).is_some_and(|edit| edit.converts.is_some());
        let (edits, older): (Vec<&Fact>, Vec<&Fact>) = live.iter().partition(|it| edit_of(it).is_some());
        let naming = edits.iter().filter(|it| edit_of(it).is_some_and(|edit| edit.names_field));
        let kept = Vec::from_iter(naming.flat_map(|it| roots(*it)));
        let keeps_older = !older.is_empty() || kept.iter().any(|it| converts(it));
        let is_kept = |root: &Fact| kept.iter().any(|it| it.id == root.id) || (converts(root) && keeps_older);
        let (certain, mut doubtful): (Vec<&Fact>, Vec<&Fact>) = edits.iter().partition(|it| roots(**it).all(is_kept));
        // A removal fails in part "if a put or another creation keeps the field alive". A later one keeps nothing.
        let follows = |new: &Fact, old: &Fact| new.has_seen(old) && new.id != old.id;
        doubtful.retain(|it| roots(*it).any(|root| is_kept(root) || kept.iter().any(|other| !follows(other, root))));
        let unspecified = Outcome { pattern: Pattern::Unspecified, siblings: Siblings::AtLeast(Vec::new()) };
        // The exception for a node without the schema that changes the older value during the first edits.
        let sources = edits.iter().flat_map(|it| roots(*it)).filter_map(|it| edit_of(it)?.converts.as_ref());
        let sources = BTreeSet::from_iter(sources.map(|(_, facts)| facts));
        let is_only_touched = !older.is_empty() && older.iter().all(|it| it.is_touch());
        if doubtful.len() > DOUBTFUL_MAX || sources.len() > 1 || !sources.is_empty() && is_only_touched {
            return vec![unspecified];
        }
        let mut outcomes = Vec::new();
        for subset in 0..1_usize << doubtful.len() {
            let chosen = doubtful.iter().enumerate().filter(|(n, _)| subset >> n & 1 == 1).map(|(_, it)| it);
            let ids = BTreeSet::from_iter(certain.iter().chain(chosen).flat_map(|it| line(it)));
            if ids.is_empty() {
                outcomes.extend(self.undeclared(&older, false));
                continue;
            }
            let edits = ids.iter().filter_map(|id| edit_of(fact(*id))).collect();
            let tree = Tree::of(self.field.kind == Kind::Text, ids.into_iter().collect(), edits);
            let is_news = older.iter().any(|it| !tree.has_converted(it) && !it.is_touch());
            let siblings = if is_news { certain_values(&self.undeclared(&older, false)) } else { Vec::new() };
            let siblings = if older.is_empty() { tree.conflict() } else { Siblings::AtLeast(siblings) };
            outcomes.push(match tree.is_ambiguous() {
                true => unspecified.clone(),
                false => Outcome { pattern: Pattern::Tree(tree), siblings },
            });
        }
        outcomes
    }
}

impl<'a> Tree<'a> {
    pub fn of(is_text: bool, ids: Vec<usize>, edits: Vec<&'a Edit>) -> Self {
        let mut skipped = BTreeSet::from_iter(edits.iter().flat_map(|edit| edit.removed.iter().copied()));
        let mut slots: BTreeMap<Id, BTreeMap<&Slot, Vec<&Node>>> = BTreeMap::new();
        for node in edits.iter().flat_map(|edit| &edit.nodes).filter(|node| skipped.insert(node.id)) {
            slots.entry(node.parent).or_default().entry(&node.slot).or_default().push(node);
        }
        Self { is_text, ids, edits, slots }
    }

    pub fn has_converted(&self, fact: &Fact) -> bool {
        self.edits.iter().flat_map(|edit| &edit.converts).any(|(_, facts)| facts.contains(&fact.id))
    }

    /// "A field has a conflict only if its merge has lost a change."
    fn conflict(&self) -> Siblings {
        let all = || self.ids.iter().zip(self.edits.iter().copied());
        let pairs = all().flat_map(|a| all().map(move |b| (a, b)));
        let has_seen = |(id, edit): (&usize, &Edit), other: &usize| id == other || edit.builds_on.contains(other);
        // "The next write of the field ends the conflict."
        let open =
            Vec::from_iter(pairs.clone().filter(|(a, b)| !all().any(|it| has_seen(it, a.0) && has_seen(it, b.0))));
        let nodes = BTreeMap::from_iter(self.edits.iter().flat_map(|edit| &edit.nodes).map(|node| (node.id, node)));
        let upwards = |node: &'a Node| std::iter::successors(Some(node), |node| nodes.get(&node.parent).copied());
        let share_slot = |a: &Node, b: &Node| (a.parent, &a.slot) == (b.parent, &b.slot);
        let meet = |a: &'a Edit, b: &'a Edit| {
            let touched = || b.nodes.iter().chain(b.removed.iter().filter_map(|id| nodes.get(id).copied()));
            a.nodes.iter().flat_map(upwards).any(|node| touched().any(|other| share_slot(node, other)))
        };
        let mut concurrent = pairs.clone().filter(|(a, b)| !has_seen(*a, b.0) && !has_seen(*b, a.0));
        if self.is_text || open.is_empty() || !concurrent.any(|(a, b)| meet(a.1, b.1)) {
            return Siblings::Exactly(Vec::new());
        }
        // A loss is certain if a slot that readers see has just two strings, and no writer has seen both.
        let is_alone = |node: &Node| {
            let values = self.slots.get(&node.parent).and_then(|slots| slots.get(&node.slot));
            values.is_some_and(|all| all.len() == 1 && all[0].id == node.id)
        };
        let wrote = |edit: &Edit, node: &Node| edit.nodes.iter().any(|it| it.id == node.id);
        // A value may have lost earlier, against a value that is replaced now. A writer who saw both ended that conflict.
        let may_have_lost = |node: &Node| {
            let rivals = pairs.clone().filter(|(a, b)| wrote(a.1, node) && !has_seen(*a, b.0) && !has_seen(*b, a.0));
            let mut rivals = rivals.filter(|(_, b)| b.1.nodes.iter().any(|it| share_slot(it, node)));
            rivals.any(|(a, b)| all().any(|it| has_seen(it, a.0) && has_seen(it, b.0)))
        };
        let has_loss = self.slots.values().flat_map(BTreeMap::values).any(|values| {
            let [x, y] = values[..] else { return false };
            let is_only_writer = |node: &Node| self.edits.iter().filter(|edit| wrote(edit, node)).count() == 1;
            let is_shown =
                |node: &'a Node| is_alone(node) && nodes.values().filter(|it| share_slot(it, node)).count() == 1;
            x.value.is_string()
                && x.value != y.value
                && is_only_writer(x)
                && is_only_writer(y)
                && !may_have_lost(x)
                && !may_have_lost(y)
                && upwards(x).skip(1).all(is_shown)
                && open.iter().any(|(a, b)| wrote(a.1, x) && wrote(b.1, y))
                && all().filter(|(_, edit)| edit.nodes.iter().any(|it| share_slot(it, x))).count() <= 3
        });
        if has_loss { Siblings::Some } else { Siblings::AtLeast(Vec::new()) }
    }

    /// True if a list has an element twice, or if edits start from different older values.
    fn is_ambiguous(&self) -> bool {
        let has_twins = |slots: &BTreeMap<&Slot, Vec<&Node>>| {
            let elements = slots.iter().filter(|(slot, _)| matches!(slot, Slot::Element(_)));
            let labels =
                Vec::from_iter(elements.flat_map(|(_, nodes)| distinct(nodes.iter().map(|it| label(&it.value)))));
            distinct(&labels).len() < labels.len()
        };
        let converted = self.edits.iter().flat_map(|edit| &edit.converts).map(|(value, _)| value);
        self.slots.values().any(has_twins) || distinct(converted).len() > 1
    }

    /// Finds the ids of a shown value. Returns `None` if the edits cannot give this value.
    pub fn find(&self, shown: &Json) -> Option<Part> {
        if shown.is_string() != self.is_text || shown.is_object() == self.is_text {
            return None;
        }
        let children = self.children(ROOT, &letters(shown))?;
        let is_ambiguous = children.iter().any(|child| child.is_ambiguous);
        let root = Part {
            id: ROOT,
            slot: Slot::Element(ROOT),
            first_place: ROOT,
            place: None,
            moves: Vec::new(),
            siblings: Vec::new(),
            children,
            is_ambiguous,
        };
        let mut orders = Vec::from_iter(self.edits.iter().flat_map(|edit| edit.orders.clone()));
        root.note_orders(&mut orders);
        have_one_order(&orders).then_some(root)
    }

    fn children(&self, parent: Id, shown: &Json) -> Option<Vec<Part>> {
        let none = BTreeMap::new();
        let slots = self.slots.get(&parent).unwrap_or(&none);
        let children: Option<Vec<Part>> = match shown {
            Json::Object(members) => {
                members.iter().map(|(key, value)| self.part(slots.get(&Slot::Key(key.clone()))?, value)).collect()
            }
            Json::Array(items) => items.iter().map(|it| slots.values().find_map(|all| self.part(all, it))).collect(),
            _ => Some(Vec::new()),
        };
        children.filter(|all| all.len() == slots.len() && distinct(all.iter().map(|it| it.id)).len() == all.len())
    }

    fn part(&self, siblings: &[&Node], shown: &Json) -> Option<Part> {
        let is_container = shown.is_object() || shown.is_array();
        let is_alike = |node: &&&Node| match is_container {
            true => (node.value.is_object(), node.value.is_array()) == (shown.is_object(), shown.is_array()),
            false => node.value == *shown,
        };
        let mut found = siblings.iter().filter(is_alike).filter_map(|it| Some((it, self.children(it.id, shown)?)));
        let (node, children) = found.next()?;
        let is_ambiguous = (is_container && found.next().is_some()) || children.iter().any(|child| child.is_ambiguous);
        let moves = self.edits.iter().flat_map(|edit| &edit.moves).filter(|it| it.slot == node.slot);
        let is_left = |it: &&Move| self.edits.iter().all(|edit| !edit.removed.contains(&it.place));
        let place = match Vec::from_iter(moves.clone().filter(is_left))[..] {
            _ if matches!(node.slot, Slot::Key(_)) => None,
            [only] if only.node == node.id && siblings.len() == 1 => Some(only.place),
            _ => moves.clone().next().is_none().then_some(node.place),
        };
        let siblings = siblings.iter().map(|node| node.id).collect();
        let moves = moves.map(|it| it.place).collect();
        Some(Part {
            id: node.id,
            slot: node.slot.clone(),
            first_place: node.place,
            place,
            moves,
            siblings,
            children,
            is_ambiguous,
        })
    }

    fn describe(&self, parent: Id) -> String {
        let node = |node: &&Node| match &node.value {
            Json::Object(_) => format!("{{{}}}", self.describe(node.id)),
            Json::Array(_) => format!("[{}]", self.describe(node.id)),
            value => value.to_string(),
        };
        let slots = self.slots.get(&parent).into_iter().flatten().map(|(slot, nodes)| {
            let values = Vec::from_iter(nodes.iter().map(node)).join(" or ");
            if let Slot::Key(key) = slot { format!("{key}: {values}") } else { values }
        });
        Vec::from_iter(slots).join(", ")
    }
}

impl fmt::Display for Tree<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "<{}> in the order of the writers", self.describe(ROOT))
    }
}

impl Part {
    fn note_orders(&self, orders: &mut Vec<Vec<Id>>) {
        orders.push(self.children.iter().filter_map(|child| child.place).collect());
        self.children.iter().filter(|it| !it.children.is_empty()).for_each(|child| child.note_orders(orders));
    }

    /// The elements that readers do not see, because another one has their name.
    fn note_doubles(&self, doubles: &mut Vec<Id>) {
        doubles.extend(self.siblings.iter().filter(|id| matches!(self.slot, Slot::Named(_)) && **id != self.id));
        self.children.iter().for_each(|child| child.note_doubles(doubles));
    }
}

/// The differences between two values, as an [`Edit`].
pub(crate) struct Comparison<'a> {
    pub edit: &'a mut Edit,
    /// Equal parts get the same id only if they have the same salt.
    pub salt: u64,
    /// The salt of the values that a patch names in an object that is there already. No other write has it.
    pub own_salt: u64,
    /// The element that a JSON Patch moves.
    pub moved: Option<&'a Json>,
}

impl Edit {
    pub fn is_empty(&self) -> bool {
        self.nodes.is_empty() && self.removed.is_empty() && self.moves.is_empty()
    }
}

impl Comparison<'_> {
    /// Notes the changes from `old` to `new`. `named` has the keys that a patch names. Returns `None` if it is not
    /// clear which elements have moved.
    pub fn compare(&mut self, old: Option<(&Part, &Json)>, new: &Json, named: &Json) -> Option<()> {
        let Some((part, old)) = old else { return self.fill(ROOT, &[], &Json::Null, &letters(new), &Json::Null) };
        part.note_orders(&mut self.edit.orders);
        part.note_doubles(&mut self.edit.removed);
        self.fill(ROOT, &part.children, &letters(old), &letters(new), named)
    }

    fn fill(&mut self, parent: Id, parts: &[Part], old: &Json, new: &Json, named: &Json) -> Option<()> {
        let mut kept = Vec::new();
        for (key, value) in new.as_object().into_iter().flatten() {
            let slot = Slot::Key(key.clone());
            let part = parts.iter().find(|part| part.slot == slot);
            kept.extend(part.map(|part| part.id));
            self.put((parent, slot, ROOT), part.zip(old.get(key)), value, &named[key])?;
        }
        let [items, values] = [old, new].map(|list| list.as_array().map_or(&[][..], Vec::as_slice));
        let mut order = Vec::new();
        let mut next = 0;
        for (n, value) in values.iter().enumerate() {
            // "An element without a name that stands where another one was replaces it." Letters do not.
            let is_replaced = |item: &Json| parent != ROOT && label(item) == item && !values.contains(item);
            let at = items.iter().position(|item| label(item) == label(value));
            let at = at.or((label(value) == value && items.get(next).is_some_and(is_replaced)).then_some(next));
            let place = hash((self.salt, parent, value));
            let Some(at) = at else {
                let slot = value.get("name").map_or(Slot::Element(place), |name| Slot::Named(hash((parent, name))));
                order.push(place);
                self.put((parent, slot, place), None, value, &Json::Null)?;
                continue;
            };
            let part = &parts[at];
            if self.moved == Some(value) {
                self.edit.removed.extend(&part.moves);
                self.edit.moves.push(Move { slot: part.slot.clone(), node: part.id, place });
                order.push(place);
            } else if at < std::mem::replace(&mut next, at + 1) {
                return None;
            } else {
                order.extend(part.place);
            }
            kept.push(part.id);
            let slot = (parent, part.slot.clone(), part.first_place);
            self.put(slot, Some((part, &items[at])), value, &named[n.to_string()])?;
        }
        self.edit.orders.extend((order.len() > 1).then_some(order));
        self.edit.removed.extend(parts.iter().filter(|part| !kept.contains(&part.id)).flat_map(|part| &part.siblings));
        Some(())
    }

    fn put(
        &mut self,
        (parent, slot, place): (Id, Slot, Id),
        old: Option<(&Part, &Json)>,
        new: &Json,
        named: &Json,
    ) -> Option<()> {
        match old {
            Some((_, old)) if old == new && !names_a_value(named) => return Some(()),
            Some((part, old)) if (old.is_object() && new.is_object()) || (old.is_array() && new.is_array()) => {
                return self.fill(part.id, &part.children, old, new, named);
            }
            Some((part, _)) => self.edit.removed.extend(&part.siblings),
            None => {}
        }
        let is_named = !named.is_object() && names_a_value(named);
        let salt = if is_named { self.own_salt } else { self.salt };
        let id = hash((salt, parent, &slot, new));
        self.edit.nodes.push(Node { id, parent, slot, place, value: new.clone() });
        self.fill(id, &[], &Json::Null, new, &Json::Null)
    }
}

/// "A patch writes each string, number and boolean that it names." A whole list is only compared.
pub(crate) fn names_a_value(patch: &Json) -> bool {
    patch.as_object().map_or(!patch.is_null() && !patch.is_array(), |members| members.values().any(names_a_value))
}

/// The value that identifies an element of a list.
fn label(value: &Json) -> &Json {
    value.get("name").unwrap_or(value)
}

fn letters(value: &Json) -> Json {
    value.as_str().map_or_else(|| value.clone(), |text| text.chars().map(|letter| json!(letter)).collect())
}

pub(crate) fn hash(value: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

/// True if one order of all elements agrees with each of these lists.
fn have_one_order(lists: &[Vec<Id>]) -> bool {
    let mut pairs = BTreeSet::from_iter(lists.iter().flat_map(|list| list.windows(2)).map(|pair| (pair[0], pair[1])));
    loop {
        let followers = BTreeSet::from_iter(pairs.iter().map(|pair| pair.1));
        let before = pairs.len();
        pairs.retain(|pair| followers.contains(&pair.0));
        if pairs.len() == before {
            return pairs.is_empty();
        }
    }
}
