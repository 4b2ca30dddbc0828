//! "What a write names": turns a write into facts, and ends the facts that it replaces or removes.

use serde_json::Value as Json;

use crate::history::{Fact, History, Origin, Shape, Version, WRITES_MAX, What, Writes};
use crate::judge::{Document, Outcome, Pattern};
use crate::nested::{PathWrite, differences, merge_patch_writes, named_path, value_at};
use crate::read::{Reader, fits, has_become_set, is_missing};
use crate::resolve::compare;
use crate::schema::{Field, Kind, Schema};
use crate::tree::{Comparison, Edit, Tree, hash, names_a_value};
use crate::write::{Fields, PatchStep, Verb, Write, merged, spliced};

/// Why a write is not in the history.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rejection {
    /// The node must refuse it.
    Refused,
    /// The manual does not say what it does, or the history is full. Do not send it.
    Unspecified,
}

use Rejection::{Refused, Unspecified};

type Done = Result<(), Rejection>;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Naming<'a> {
    /// A plain put, or a write that creates the document.
    Put,
    /// An operation with a whole value.
    Whole,
    /// A patch with a whole value. It writes a nested object leaf by leaf.
    Leaves,
    /// Only what differs from the shown value.
    Differences,
    /// Like `Differences`, but it writes a new nested object leaf by leaf, and sets no counter.
    Update,
    /// A merge patch of a `json` field.
    Keys(&'a Json),
    /// A splice, or a step of a JSON Patch inside a `json` field. `named` has its value below its path.
    Part { named: &'a Json, moved: Option<&'a Json> },
}

impl Naming<'_> {
    fn names_only_differences(self) -> bool {
        matches!(self, Self::Differences | Self::Update)
    }
}

impl History {
    /// Adds a write, and returns its number. Its node has this schema, and shows this document.
    pub fn record(
        &mut self,
        schema: &Schema,
        origin: Origin,
        shown: Option<&Document>,
        write: &Write,
    ) -> Result<usize, Rejection> {
        let number = self.next();
        require(number < WRITES_MAX, Unspecified)?;
        self.origins.push(origin);
        let seen = origin.seen.with(number);
        let exists = shown.is_some();
        let contested = shown.iter().flat_map(|shown| shown.siblings.keys()).map(|(field, _)| field.clone()).collect();
        let shown = shown.map(|shown| shown.fields.clone()).unwrap_or_default();
        let creations = if exists { self.creations(seen) } else { Writes::default().with(number) };
        let done =
            Writer { history: self, schema, number, origin, seen, exists, creations, shown, contested }.write(write);
        done.map(|()| number).inspect_err(|_| self.truncate(number))
    }
}

fn require(condition: bool, otherwise: Rejection) -> Done {
    if condition { Ok(()) } else { Err(otherwise) }
}

struct Writer<'a> {
    history: &'a mut History,
    schema: &'a Schema,
    number: usize,
    origin: Origin,
    /// Includes this write.
    seen: Writes,
    /// True if the document existed before this write.
    exists: bool,
    creations: Writes,
    shown: Fields,
    /// The fields that have siblings.
    contested: Vec<String>,
}

impl<'a> Writer<'a> {
    fn write(&mut self, write: &Write) -> Done {
        if !self.exists {
            require(matches!(write, Write::Put(_) | Write::Import(_) | Write::Operations(_)), Refused)?;
            // A document that an operation such as `incr` creates keeps the increments that survived its deletion.
            let keeps_increments = matches!(write, Write::Operations(_));
            self.end(|fact| !(keeps_increments && fact.counts_anywhere()));
            self.state("", None, What::Document);
            for field in &self.schema.0 {
                self.read_again(field, None);
            }
        }
        match write {
            Write::Put(fields) => self.put(fields, Naming::Put),
            Write::ConditionalPut(fields) => self.put(fields, Naming::Differences),
            Write::Update(fields) => self.put(fields, Naming::Update),
            // An import may write values that a client cannot.
            Write::Import(fields) if self.exists => self.put(fields, Naming::Differences).or(Err(Unspecified)),
            Write::Import(fields) => self.put(fields, Naming::Put).or(Err(Unspecified)),
            Write::MergePatch(patch) => patch.iter().try_for_each(|(name, patch)| self.merge(self.field(name)?, patch)),
            Write::JsonPatch(steps) => steps.iter().try_for_each(|step| self.patch(step)),
            Write::Operations(all) => {
                all.iter().try_for_each(|it| self.operate(self.field(it.field)?, it.key, &it.verb))
            }
            Write::Delete => {
                self.end(|_| true);
                self.state("", None, What::Removal);
                Ok(())
            }
        }
    }

    fn put(&mut self, fields: &Fields, naming: Naming<'_>) -> Done {
        fields.keys().try_for_each(|name| self.field(name).map(drop))?;
        if naming == Naming::Put {
            self.end(|fact| matches!(fact.what, What::Document));
            self.state("", None, What::Document);
        }
        for field in &self.schema.0 {
            let new = fields.iter().find(|(name, _)| field.is_named(name)).map(|(_, value)| value);
            if naming == Naming::Put || new != self.shown(field, None) {
                self.end_lost_edits(field);
            }
            match new {
                Some(value) => self.assign(field, None, value, naming)?,
                // A field that the node does not show is no difference.
                None if naming.names_only_differences() && self.shown(field, None).is_none() => {}
                None if self.exists => self.unset(field)?,
                None => {}
            }
        }
        Ok(())
    }

    fn merge(&mut self, field: &Field, patch: &Json) -> Done {
        // The manual does not say whether a patch that removes only missing keys is a write of the field.
        let only_removes = patch.is_object() && !has_leaf(patch);
        let reader = self.reader(field);
        let shown = self.shown(field, None);
        let has_lost_edits = reader.all().any(|fact| fact.is_live(self.seen) && fact.is_lost(self.creations));
        require(!(has_lost_edits && only_removes && shown == Some(&merged(shown, patch))), Unspecified)?;
        self.end_lost_edits(field);
        match patch {
            Json::Null => self.operate(field, None, &Verb::Unset),
            Json::Object(keys) if self.shows_map(field) => {
                keys.iter().try_for_each(|(key, patch)| self.merge_key(field, key, patch))
            }
            // The manual does not say whether an empty patch of an object has a path.
            Json::Object(keys) if keys.is_empty() && self.shown(field, None).is_some_and(Json::is_object) => {
                Err(Unspecified)
            }
            Json::Object(_) if field.kind == Kind::Json => {
                self.edit_tree(field, &merged(self.shown(field, None), patch), Naming::Keys(patch))
            }
            _ => self.patch_value(field, None, Some(merged(self.shown(field, None), patch))),
        }
    }

    fn merge_key(&mut self, field: &Field, key: &str, patch: &Json) -> Done {
        let shown = self.shown(field, Some(key)).cloned();
        match (&shown, patch) {
            (_, Json::Null) => self.patch_value(field, Some(key), None),
            (Some(Json::Object(old)), Json::Object(patch)) if field.inner == Kind::Undeclared => {
                let writes = merge_patch_writes(&[], old, patch);
                // The manual does not say whether a patch that names nothing in a key is an edit of the map.
                let is_settled = self.is_only(field, Shape::Map) && self.is_named(field, Kind::Map);
                require(is_settled || !writes.is_empty(), Unspecified)?;
                self.begin_edit(field, Shape::Map);
                writes.iter().for_each(|write| self.write_path(field, key, write));
                Ok(())
            }
            _ => self.patch_value(field, Some(key), Some(merged(shown.as_ref(), patch))),
        }
    }

    fn patch(&mut self, step: &PatchStep) -> Done {
        let mut names = step.path().split('/').skip(1);
        let name = names.next().ok_or(Unspecified)?;
        let key = names.next();
        let field = self.field(name)?;
        self.end_lost_edits(field);
        let old = self.shown(field, None).cloned();
        let mut root = Json::from_iter(old.clone().map(|value| (name, value)));
        if let PatchStep::Move { from, to } = step {
            let value = root.pointer(from).ok_or(Refused)?.clone();
            let [source, target] = [from, to].map(|path| path.rsplit_once('/').unwrap_or_default().0);
            if field.kind == Kind::Json && source == target && root.pointer(source).is_some_and(Json::is_array) {
                step.apply(&mut root).ok_or(Refused)?;
                return self.edit_tree(field, &root[name], Naming::Part { named: &Json::Null, moved: Some(&value) });
            }
            self.patch(&PatchStep::Remove(from.clone()))?;
            return self.patch(&PatchStep::Add(to.clone(), value));
        }
        step.apply(&mut root).ok_or(Refused)?;
        match (key, field.kind, step) {
            (Some(key), ..) if self.shows_map(field) => {
                let path = named_path(self.shown(field, Some(key)).filter(|_| field.inner == Kind::Undeclared), names);
                if path.is_empty() {
                    return self.patch_value(field, Some(key), root[name].get(key).cloned());
                }
                let value = value_at(&root[name][key], &path).cloned();
                self.begin_edit(field, Shape::Map);
                self.write_path(field, key, &PathWrite { path, value });
                self.shown.insert(field.name.to_owned(), root[name].clone());
                Ok(())
            }
            (Some(_), Kind::Json, _) => {
                let value = if let PatchStep::Add(_, it) | PatchStep::Replace(_, it) = step { it } else { &Json::Null };
                let path = step.path().rsplit('/').take(step.path().matches('/').count());
                let named = path.fold(value.clone(), |inner, name| Json::from_iter([(name, inner)]));
                self.edit_tree(field, &root[name], Naming::Part { named: &named[name], moved: None })
            }
            (Some(_), Kind::Orset | Kind::Gset, PatchStep::Add(_, element)) => {
                self.operate(field, None, &Verb::Add(element.clone()))
            }
            (Some(at), Kind::Orset | Kind::Gset, PatchStep::Remove(_)) => {
                require(field.kind == Kind::Orset || !self.is_missing(field), Unspecified)?;
                let element = old.as_ref().and_then(|old| old.pointer(&format!("/{at}"))).ok_or(Refused)?;
                // An array from before the schema can have the element twice. The page does not say if both go.
                require(!items(root.get(name)).contains(element), Unspecified)?;
                self.operate(field, None, &Verb::Remove(element.clone()))
            }
            (Some(_), Kind::Orset | Kind::Gset | Kind::Mv, _) => Err(Unspecified),
            _ => self.patch_value(field, None, root.get(name).cloned()),
        }
    }

    /// A patch gives a field or a key a new value, or removes it.
    fn patch_value(&mut self, field: &Field, key: Option<&str>, value: Option<Json>) -> Done {
        self.change(field, key, &value.map_or(Verb::Unset, Verb::Set), Naming::Leaves)
    }

    fn operate(&mut self, field: &Field, key: Option<&str>, verb: &Verb) -> Done {
        self.change(field, key, verb, Naming::Whole)
    }

    fn change(&mut self, field: &Field, key: Option<&str>, verb: &Verb, naming: Naming<'_>) -> Done {
        self.end_lost_edits(field);
        let kind = kind_at(field, key);
        let shown = self.shown(field, key).cloned();
        let takes = |kinds: &[Kind], is_right: fn(&Json) -> bool| {
            require((kind == Kind::Undeclared || kinds.contains(&kind)) && shown.as_ref().is_none_or(is_right), Refused)
        };
        if key.is_some() {
            let is_map = matches!(field.kind, Kind::Map | Kind::Undeclared);
            require(is_map && self.shown(field, None).is_none_or(Json::is_object), Refused)?;
        }
        match (verb, key) {
            (Verb::Set(value), None) => self.assign(field, None, value, naming)?,
            (Verb::Set(value), Some(_)) => {
                self.begin_edit(field, Shape::Map);
                self.assign(field, key, value, naming)?;
            }
            (Verb::Unset, None) => self.unset(field)?,
            (Verb::Unset, Some(key)) if shown.is_some() => self.unset_key(field, key),
            // The manual does not say whether the removal of nothing creates the field, or ends its conflict.
            (Verb::Unset, Some(_)) => require(self.is_only(field, Shape::Map), Unspecified)?,
            (Verb::Incr(by), _) => {
                takes(&[Kind::Pncounter, Kind::Gcounter], Json::is_i64)?;
                require(kind != Kind::Gcounter || *by >= 0, Refused)?;
                let is_other = |fact: &Fact| is_at(fact, field, key) && fact.shape(key.is_some()) != Shape::Counter;
                // The exception for an older value: the first edit of a declared counter may name the whole value.
                let is_declared = key.is_none() && kind != Kind::Undeclared;
                require(!is_declared || !self.reader(field).live().into_iter().any(is_other), Unspecified)?;
                self.begin_edit(field, if key.is_some() { Shape::Map } else { Shape::Counter });
                self.end(is_other);
                self.state(field.name, key, What::Increment(*by));
            }
            (Verb::Add(element), None) => {
                takes(&[Kind::Orset, Kind::Gset], Json::is_array)?;
                self.edit_set(field, element, true);
            }
            (Verb::Remove(element), None) => {
                takes(&[Kind::Orset, Kind::Gset], Json::is_array)?;
                let is_there = items(shown.as_ref()).contains(element);
                require(is_there || (kind == Kind::Orset && self.is_only(field, Shape::Set)), Unspecified)?;
                require(kind != Kind::Gset, Refused)?;
                if is_there {
                    self.edit_set(field, element, false);
                }
            }
            (Verb::Splice { at, delete, insert }, None) if kind == Kind::Text => {
                let text = shown.as_ref().map_or(Some(""), Json::as_str).ok_or(Refused)?;
                let text = spliced(text, *at, *delete, insert).ok_or(Refused)?;
                self.edit_tree(field, &text, Naming::Part { named: &Json::Null, moved: None })?;
            }
            (Verb::Splice { .. }, None) if kind == Kind::Undeclared && shown.is_none() => return Err(Unspecified),
            _ => return Err(Refused),
        }
        // The next operation of this write starts from the result.
        if !matches!(field.kind, Kind::Text | Kind::Json) || *verb == Verb::Unset {
            self.read_again(field, key);
        }
        Ok(())
    }

    /// Notes what the node shows now. The other keys stay as they are, because the page may allow them several values.
    fn read_again(&mut self, field: &Field, key: Option<&str>) {
        let value = self.reader(field).field().first().and_then(Outcome::example);
        let value = value.or_else(|| field.default.clone());
        if let Some(key) = key
            && let Some(value) = &value
            && let Some(Json::Object(keys)) = self.shown.get_mut(field.name)
        {
            keys.remove(key);
            keys.extend(value.get(key).map(|new| (key.to_owned(), new.clone())));
            return;
        }
        self.shown.remove(field.name);
        self.shown.extend(value.map(|value| (field.name.to_owned(), value)));
    }

    /// Writes the whole value of a field or a key.
    fn assign(&mut self, field: &Field, key: Option<&str>, value: &Json, naming: Naming<'_>) -> Done {
        let kind = kind_at(field, key);
        let shown = self.shown(field, key).cloned();
        let is_shown = shown.as_ref() == Some(value);
        if naming.names_only_differences() && is_shown {
            return Ok(());
        }
        if naming == Naming::Update && self.is_counter(field, key) {
            // The manual does not say whether a value of another type sets an undeclared counter, or removes it.
            return Err(if kind == Kind::Undeclared && !value.is_i64() { Unspecified } else { Refused });
        }
        if let Some(key) = key.filter(|_| kind == Kind::Undeclared)
            && let Some(writes) = nested_writes(shown.as_ref(), value, naming)
        {
            writes.iter().for_each(|write| self.write_path(field, key, write));
            return Ok(());
        }
        // "A document that was read can always be written back", but the manual does not say how a misfit then merges.
        require(kind.accepts(value), if is_shown { Unspecified } else { Refused })?;
        // "A default is no limit."
        let is_default = field.default.is_some() && self.is_missing(field);
        let limit = shown.as_ref().filter(|shown| kind.accepts(shown) && !is_default);
        let loses = |order| limit.is_some_and(|limit| compare(value, limit) == order);
        let is_less = loses(std::cmp::Ordering::Less);
        let is_more = loses(std::cmp::Ordering::Greater);
        match kind {
            Kind::Text | Kind::Json => return self.edit_tree(field, value, naming),
            Kind::Map | Kind::Undeclared if key.is_none() && value.is_object() => {
                return self.assign_map(field, value, naming);
            }
            Kind::Fww if limit.is_some() && !is_shown => return Err(Refused),
            Kind::Gcounter if is_less => return Err(Refused),
            Kind::Gset if items(limit).iter().any(|it| !items(Some(value)).contains(it)) => return Err(Refused),
            Kind::Max | Kind::Min if if kind == Kind::Max { is_less } else { is_more } => {
                if let (Naming::Put, Some(limit)) = (naming, limit) {
                    self.put_beside(field, key, value, limit);
                } else if key.is_some() {
                    self.state(field.name, None, What::Touch(Shape::Map));
                }
            }
            Kind::Orset | Kind::Gset
                if naming.names_only_differences() && shown.as_ref().is_some_and(Json::is_array) =>
            {
                let old = items(shown.as_ref());
                let new = items(Some(value));
                // The manual does not say whether another order of the same elements is a difference.
                require(old.len() != new.len() || new.iter().any(|it| !old.contains(it)), Unspecified)?;
                old.iter().filter(|it| !new.contains(it)).for_each(|it| self.edit_set(field, it, false));
                new.iter().filter(|it| !old.contains(it)).for_each(|it| self.edit_set(field, it, true));
            }
            // A whole array ends the set, "unless that was a plain put of the shown array".
            Kind::Undeclared if naming == Naming::Put && is_shown && key.is_none() && self.shows_set(field) => {
                self.end(|fact| field.is_named(fact.field));
                self.state(field.name, None, What::Container(Kind::Orset));
                items(Some(value)).iter().for_each(|it| self.state(field.name, None, What::Element(it.clone())));
            }
            _ => self.write_value(field, key, value),
        }
        Ok(())
    }

    /// Names or removes one place in the nested object of a key.
    fn write_path(&mut self, field: &Field, key: &str, write: &PathWrite) {
        let is_replaced = |fact: &Fact| match &fact.what {
            What::Nested(older) => older.is_replaced_at(&write.path),
            // The reader leaves out the replaced parts of a whole object.
            What::Value(version) if version.value.is_object() => write.path.is_empty(),
            _ => true,
        };
        self.end(|fact| is_at(fact, field, Some(key)) && is_replaced(fact));
        write.split().into_iter().for_each(|part| self.state(field.name, Some(key), What::Nested(part)));
    }

    /// "A plain put stores its own value beside the better one", unless that is older than the schema.
    fn put_beside(&mut self, field: &Field, key: Option<&str>, value: &Json, best: &Json) {
        let kind = kind_at(field, key);
        let is_best = |fact: &Fact| {
            fact.key.as_deref() == key && fact.version().is_some_and(|it| it.kind == kind && it.value == *best)
        };
        if !self.reader(field).live().into_iter().any(is_best) {
            return self.write_value(field, key, best);
        }
        self.end(|fact| is_at(fact, field, key) && !is_best(fact));
        let knows_default = field.default.is_some();
        let version = Version { value: value.clone(), parents: Vec::new(), first_base: None, kind, knows_default };
        self.state(field.name, key, What::Value(version));
    }

    fn write_value(&mut self, field: &Field, key: Option<&str>, value: &Json) {
        let kind = kind_at(field, key);
        let in_key = key.is_some();
        let live = Vec::from_iter(self.reader(field).live().into_iter().filter(|fact| is_at(fact, field, key)));
        let versions = live.iter().filter(|fact| fact.key.is_some() == in_key && fact.value().is_some());
        let parents = Vec::from_iter(versions.map(|fact| fact.id));
        let first_base = self.shown(field, key).filter(|_| self.exists && parents.is_empty()).cloned();
        // The earliest value of `fww` keeps its time. An assignment leaves the increments for a concurrent winner.
        let earliest = live.iter().rfind(|fact| kind == Kind::Fww && fits(kind, fact, in_key)).map(|fact| fact.id);
        let is_assignment =
            value.is_i64() && (kind != Kind::Undeclared || self.shown(field, key).is_some_and(Json::is_i64));
        let stays = |fact: &Fact| {
            let is_increment = fact.is_increment() && fact.key.is_some() == in_key;
            Some(fact.id) == earliest || (is_increment && is_assignment)
        };
        self.end(|fact| is_at(fact, field, key) && !stays(fact));
        let knows_default = field.default.is_some();
        let version = Version { value: value.clone(), parents, first_base, kind, knows_default };
        self.state(field.name, key, What::Value(version));
        if !in_key && matches!(kind, Kind::Undeclared | Kind::Orset | Kind::Gset) {
            items(Some(value)).iter().for_each(|it| self.state(field.name, None, What::Element(it.clone())));
        }
    }

    fn assign_map(&mut self, field: &Field, value: &Json, naming: Naming<'_>) -> Done {
        if !self.shows_map(field) {
            self.end(|fact| field.is_named(fact.field));
            self.shown.remove(field.name);
        }
        if naming.names_only_differences() && self.shows_map(field) {
            self.begin_edit(field, Shape::Map);
        } else {
            self.end(|fact| field.is_named(fact.field) && fact.key.as_ref().and_then(|key| value.get(key)).is_none());
            self.state(field.name, None, What::Container(Kind::Map));
        }
        let old = self.shown(field, None).and_then(Json::as_object).cloned().unwrap_or_default();
        old.keys().filter(|key| value.get(key).is_none()).for_each(|key| self.unset_key(field, key));
        value.as_object().into_iter().flatten().try_for_each(|(key, it)| self.assign(field, Some(key), it, naming))
    }

    fn edit_set(&mut self, field: &Field, element: &Json, adds: bool) {
        self.begin_edit(field, Shape::Set);
        let is_about = |fact: &Fact| matches!(&fact.what, What::Element(old) | What::Without(old) if old == element);
        self.end(|fact| field.is_named(fact.field) && is_about(fact));
        self.state(field.name, None, What::Touch(Shape::Set));
        if adds {
            self.state(field.name, None, What::Element(element.clone()));
        } else if items(field.default.as_ref()).contains(element) || self.is_in_plain_array(field, element) {
            self.state(field.name, None, What::Without(element.clone()));
        }
    }

    fn edit_tree(&mut self, field: &Field, new: &Json, naming: Naming<'_>) -> Done {
        let is_text = field.kind == Kind::Text;
        let is_tree = |value: &&Json| if is_text { value.is_string() } else { value.is_object() };
        require(is_tree(&new), Unspecified)?;
        let reader = self.reader(field);
        let old = self.shown(field, None).filter(is_tree);
        let outcomes = reader.field();
        let mut found = outcomes.iter().filter_map(|outcome| match &outcome.pattern {
            Pattern::Tree(tree) => Some((tree, tree.find(old?)?)),
            _ => None,
        });
        let mut edit = Edit::default();
        let older = Vec::from_iter(reader.live().into_iter().filter(|fact| fact.shape(false) != Shape::Tree));
        let part = if let Some((tree, part)) = found.next() {
            // The model must know which edits the node shows.
            require(!part.is_ambiguous && found.all(|(other, _)| other.ids == tree.ids), Unspecified)?;
            require(older.iter().all(|fact| tree.has_converted(fact)), Unspecified)?;
            edit.builds_on.clone_from(&tree.ids);
            Some(part)
        } else if let Some(old) = old {
            // A default or an older value has the same ids on all nodes, so it counts once.
            Comparison { edit: &mut edit, salt: 0, own_salt: 0, moved: None }
                .compare(None, old, &Json::Null)
                .ok_or(Unspecified)?;
            edit.converts = (!older.is_empty()).then(|| (old.clone(), older.iter().map(|fact| fact.id).collect()));
            Some(Tree::of(is_text, Vec::new(), vec![&edit]).find(old).ok_or(Unspecified)?)
        } else {
            None
        };
        edit.names_field = naming == Naming::Put || (edit.builds_on.is_empty() && edit.converts.is_none());
        let named = if let Naming::Keys(named) | Naming::Part { named, .. } = naming { named } else { &Json::Null };
        let is_written = names_a_value(named) || self.contested.iter().any(|it| it == field.name);
        if old == Some(new) && !is_written && !edit.names_field && edit.converts.is_none() {
            return Ok(());
        }
        edit.creates = old.is_none().then(|| new.clone());
        let is_repeated = |fact: &Fact| matches!(&fact.what, What::Edit(it) if it.creates.as_ref() == Some(new));
        // The manual's exception: a field that is created again with its first value counts as the same creation.
        // That value can be older than the schema.
        let first = Vec::from_iter(reader.all().filter(|fact| fact.shape(false) != Shape::Tree && !fact.is_removal()));
        let is_first = || reader.undeclared(&first, false).iter().any(|it| it.example().as_ref() == Some(new));
        require(edit.creates.is_none() || !reader.all().any(is_repeated) && !is_first(), Unspecified)?;
        let is_overruled = |fact: &&Fact| fact.shape(false) == Shape::Tree && !edit.builds_on.contains(&fact.id);
        let overruled = Vec::from_iter(reader.live().into_iter().filter(is_overruled).map(|fact| fact.id));
        // "Two equal whole values, written over the same state, count once."
        let own_salt = hash(self.history.facts.len());
        let (salt, moved) = match naming {
            Naming::Part { moved, .. } => (own_salt, moved),
            _ => (hash((old, Vec::from_iter(reader.all().map(|fact| fact.id)))), None),
        };
        Comparison { edit: &mut edit, salt, own_salt, moved }
            .compare(part.as_ref().zip(old), new, named)
            .ok_or(Unspecified)?;
        self.end(|fact| overruled.contains(&fact.id) || edit.names_field && field.is_named(fact.field));
        self.state(field.name, None, What::Edit(edit));
        self.shown.insert(field.name.to_owned(), new.clone());
        Ok(())
    }

    fn unset(&mut self, field: &Field) -> Done {
        let only_grows = field.kind == Kind::Gset && !self.is_missing(field);
        require(!only_grows || items(self.shown(field, None)).is_empty(), Refused)?;
        self.end(|fact| field.is_named(fact.field));
        self.state(field.name, None, What::Removal);
        Ok(())
    }

    fn unset_key(&mut self, field: &Field, key: &str) {
        self.begin_edit(field, Shape::Map);
        self.end(|fact| is_at(fact, field, Some(key)));
        self.state(field.name, None, What::Touch(Shape::Map));
    }

    /// An edit starts a missing field. It ends a conflict with values of other types, and names a map or a set that
    /// no other write names.
    fn begin_edit(&mut self, field: &Field, shape: Shape) {
        if self.is_missing(field) {
            self.end(|fact| field.is_named(fact.field));
            self.state(field.name, None, What::Start { shape, from_default: field.default.is_some() });
        }
        self.end(|fact| field.is_named(fact.field) && fact.shape(false) != shape);
        let container = match shape {
            Shape::Map => Kind::Map,
            Shape::Set if field.kind == Kind::Gset => Kind::Gset,
            Shape::Set => Kind::Orset,
            _ => return,
        };
        if !self.is_named(field, container) {
            self.state(field.name, None, What::Container(container));
        }
    }

    /// "The next write of a field discards its overruled edits."
    fn end_lost_edits(&mut self, field: &Field) {
        let creations = self.creations;
        self.end(|fact| field.is_named(fact.field) && fact.is_lost(creations));
    }

    fn field(&self, name: &str) -> Result<&'a Field, Rejection> {
        self.schema.field(name).ok_or(Unspecified)
    }

    fn reader<'b>(&'b self, field: &'b Field) -> Reader<'b> {
        Reader { history: self.history, field, seen: self.seen }
    }

    fn shown(&self, field: &Field, key: Option<&str>) -> Option<&Json> {
        self.shown.get(field.name).and_then(|value| key.map_or(Some(value), |key| value.get(key)))
    }

    fn shows_map(&self, field: &Field) -> bool {
        matches!(field.kind, Kind::Map | Kind::Undeclared) && self.shown(field, None).is_some_and(Json::is_object)
    }

    /// True if the node shows an undeclared field as a set.
    fn shows_set(&self, field: &Field) -> bool {
        self.shown(field, None).is_some_and(Json::is_array) && has_become_set(&self.reader(field).live())
    }

    /// True if the field or key is declared as a counter, or shows the count of its increments.
    fn is_counter(&self, field: &Field, key: Option<&str>) -> bool {
        let counts = |fact: &Fact| fact.is_increment() && fact.key.as_deref() == key;
        match kind_at(field, key) {
            Kind::Pncounter | Kind::Gcounter => true,
            Kind::Undeclared if self.shown(field, key).is_some_and(Json::is_i64) => {
                self.reader(field).live().into_iter().any(counts)
            }
            _ => false,
        }
    }

    /// True if a write that is left has named the field as a map or a set of this type.
    fn is_named(&self, field: &Field, container: Kind) -> bool {
        self.reader(field).live().iter().any(|fact| match &fact.what {
            What::Container(kind) => *kind == container,
            What::Value(version) => version.kind == container,
            _ => false,
        })
    }

    /// True if the set has taken the element over from an array that was not written as a set.
    fn is_in_plain_array(&self, field: &Field, element: &Json) -> bool {
        let mut versions = self.reader(field).live().into_iter().filter_map(Fact::version);
        versions.any(|version| version.kind == Kind::Undeclared && items(Some(&version.value)).contains(element))
    }

    /// True if the node shows nothing, or the default in place of nothing.
    fn is_missing(&self, field: &Field) -> bool {
        let is_started = |fact: &&Fact| fact.write == self.number && fact.is_live(self.seen);
        self.shown(field, None) == field.default.as_ref()
            && !self.reader(field).all().any(|fact| is_started(&fact))
            && self.reader(field).field().iter().any(is_missing)
    }

    /// True if the field has a value, and no sibling of another shape.
    fn is_only(&self, field: &Field, shape: Shape) -> bool {
        !self.is_missing(field) && self.reader(field).live().iter().all(|fact| fact.shape(false) == shape)
    }

    fn state(&mut self, field: &'static str, key: Option<&str>, what: What) {
        let id = self.history.facts.len();
        let write = self.number;
        let origin = self.origin;
        let key = key.map(str::to_owned);
        let ended_by = Writes::default();
        let creations = self.creations;
        self.history.facts.push(Fact { id, write, origin, field, key, what, ended_by, creations });
    }

    /// "A removal takes away only what its node had seen."
    fn end(&mut self, is_meant: impl Fn(&Fact) -> bool) {
        for fact in self.history.facts.iter_mut().filter(|fact| fact.is_live(self.seen) && is_meant(fact)) {
            fact.ended_by = fact.ended_by.with(self.number);
        }
    }
}

/// The paths that a write of a key names in its nested object. `None` if it writes the key whole.
fn nested_writes(shown: Option<&Json>, value: &Json, naming: Naming<'_>) -> Option<Vec<PathWrite>> {
    let new = value.as_object()?;
    match (shown.and_then(Json::as_object), naming) {
        (Some(old), Naming::Differences | Naming::Update) => Some(differences(&[], old, new)),
        (_, Naming::Leaves | Naming::Update) => Some(vec![PathWrite { path: Vec::new(), value: Some(value.clone()) }]),
        _ => None,
    }
}

/// True if a merge patch has a value that is neither an object nor `null`.
fn has_leaf(patch: &Json) -> bool {
    patch.as_object().map_or(!patch.is_null(), |members| members.values().any(has_leaf))
}

fn kind_at(field: &Field, key: Option<&str>) -> Kind {
    if key.is_some() { field.inner } else { field.kind }
}

fn is_at(fact: &Fact, field: &Field, key: Option<&str>) -> bool {
    field.is_named(fact.field) && key.is_none_or(|key| fact.key.as_deref() == Some(key))
}

fn items(value: Option<&Json>) -> &[Json] {
    value.and_then(Json::as_array).map_or(&[], Vec::as_slice)
}
