//! "Texts and JSON". A text is a list of letters, and a `json` field is an object. Each part has an id.
//!
//! The content is exact. The order is checked by the strong list specification (Attiya et al., 2016): one order of all
//! elements must explain the list that is shown, and each list that a writer saw or made.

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
}

/// A value at a key of an object, or at an element of a list.
#[derive(Clone, Debug)]
struct Node {
    id: Id,
    parent: Id,
    slot: Slot,
    /// For an object or a list, this is its first content.
    value: Json,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum Slot {
    Key(String),
    Element(Id),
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
        // "A removal can fail in part, if a put or another creation keeps the field." A later creation keeps nothing.
        let follows = |new: &Fact, old: &Fact| new.has_seen(old) && new.id != old.id;
        doubtful.retain(|it| roots(*it).any(|root| is_kept(root) || kept.iter().any(|other| !follows(other, root))));
        let unspecified = Outcome { pattern: Pattern::Unspecified, siblings: Siblings::AtLeast(Vec::new()) };
        // The exception for a node without the schema that changes the older value during the first edits.
        let sources = edits.iter().flat_map(|it| roots(*it)).filter_map(|it| edit_of(it)?.converts.as_ref());
        let sources = BTreeSet::from_iter(sources.map(|(_, facts)| facts));
        let is_only_touched = !older.is_empty() && older.iter().all(|it| matches!(it.what, What::Touch(_)));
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
            let is_news = older.iter().any(|it| !tree.has_converted(it) && !matches!(it.what, What::Touch(_)));
            let siblings = if is_news { certain_values(&self.undeclared(&older, false)) } else { Vec::new() };
            outcomes.push(match tree.is_ambiguous() {
                true => unspecified.clone(),
                false => Outcome { pattern: Pattern::Tree(tree), siblings: Siblings::AtLeast(siblings) },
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
        let root = Part { id: ROOT, slot: Slot::Element(ROOT), siblings: Vec::new(), children, is_ambiguous };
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
        let siblings = siblings.iter().map(|node| node.id).collect();
        Some(Part { id: node.id, slot: node.slot.clone(), siblings, children, is_ambiguous })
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
        let element = |part: &Part| if let Slot::Element(id) = part.slot { Some(id) } else { None };
        orders.push(self.children.iter().filter_map(element).collect());
        self.children.iter().filter(|it| !it.children.is_empty()).for_each(|child| child.note_orders(orders));
    }
}

/// The differences between two values, as an [`Edit`].
pub(crate) struct Comparison<'a> {
    pub edit: &'a mut Edit,
    /// Equal parts get the same id only if they have the same salt.
    pub salt: u64,
    /// True if a changed element stays the same element, as in the `replace` of a JSON Patch.
    pub in_place: bool,
}

impl Edit {
    pub fn is_empty(&self) -> bool {
        self.nodes.is_empty() && self.removed.is_empty()
    }
}

impl Comparison<'_> {
    /// Notes the changes from `old` to `new`. Returns `None` if elements have changed places.
    pub fn compare(&mut self, old: Option<(&Part, &Json)>, new: &Json) -> Option<()> {
        let Some((part, old)) = old else { return self.fill(ROOT, &[], &Json::Null, &letters(new)) };
        part.note_orders(&mut self.edit.orders);
        self.fill(ROOT, &part.children, &letters(old), &letters(new))
    }

    fn fill(&mut self, parent: Id, parts: &[Part], old: &Json, new: &Json) -> Option<()> {
        let mut kept = Vec::new();
        for (key, value) in new.as_object().into_iter().flatten() {
            let slot = Slot::Key(key.clone());
            let part = parts.iter().find(|part| part.slot == slot);
            kept.extend(part.map(|part| part.id));
            self.put(parent, slot, part.zip(old.get(key)), value)?;
        }
        let (items, mut order, mut last) = (old.as_array().map_or(&[][..], Vec::as_slice), Vec::new(), None);
        for (n, value) in new.as_array().into_iter().flatten().enumerate() {
            let at = items.iter().position(|item| label(item) == label(value));
            let at = at.or((self.in_place && n < items.len()).then_some(n));
            if at.is_some() && at <= std::mem::replace(&mut last, at) {
                return None;
            }
            let slot = at.map_or_else(|| Slot::Element(hash((self.salt, parent, value))), |at| parts[at].slot.clone());
            kept.extend(at.map(|at| parts[at].id));
            order.extend(if let Slot::Element(id) = slot { Some(id) } else { None });
            self.put(parent, slot, at.map(|at| (&parts[at], &items[at])), value)?;
        }
        self.edit.orders.extend((order.len() > 1).then_some(order));
        self.edit.removed.extend(parts.iter().filter(|part| !kept.contains(&part.id)).flat_map(|part| &part.siblings));
        Some(())
    }

    fn put(&mut self, parent: Id, slot: Slot, old: Option<(&Part, &Json)>, new: &Json) -> Option<()> {
        match old {
            Some((_, old)) if old == new => return Some(()),
            Some((part, old)) if (old.is_object() && new.is_object()) || (old.is_array() && new.is_array()) => {
                return self.fill(part.id, &part.children, old, new);
            }
            Some((part, _)) => self.edit.removed.extend(&part.siblings),
            None => {}
        }
        let id = hash((self.salt, parent, &slot, new));
        self.edit.nodes.push(Node { id, parent, slot, value: new.clone() });
        self.fill(id, &[], &Json::Null, new)
    }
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
        let (followers, before) = (BTreeSet::from_iter(pairs.iter().map(|pair| pair.1)), pairs.len());
        pairs.retain(|pair| followers.contains(&pair.0));
        if pairs.len() == before {
            return pairs.is_empty();
        }
    }
}
