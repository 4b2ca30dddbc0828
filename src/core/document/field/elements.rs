//! Plans writes of whole sets and of single elements.

use super::*;

/// A list that a set continues from: the mark that hides its elements, and its encoded elements.
type List = (set::ListId, BTreeSet<Vec<u8>>);

impl FieldPlan<'_> {
    pub fn add(&mut self, value: &Json, intent: Intent<'_>) -> Result<(), PlanError> {
        let live = kinds_of(self.document, self.name);
        let (kind, element) = self.element(&live, value, "add")?;
        self.start_from_default(live.is_empty());
        self.mark(kind);
        let cell_key = self.element_key(kind, &element);
        let state = self.state_at(&cell_key);
        let is_needless = intent == Intent::Update && set::has(&state);
        self.push_at(cell_key, (!is_needless).then(|| set::add(&state)));
        Ok(())
    }

    pub fn remove(&mut self, value: &Json) -> Result<(), PlanError> {
        let live = kinds_of(self.document, self.name);
        let (kind, element) = self.element(&live, value, "remove")?;
        if kind == FieldKind::GSet {
            return Err(PlanError::GrowOnly { field: self.path() });
        }
        let register = self.register(&live);
        let is_added = |kind: &FieldKind| kind.is_set() && set::has(&self.state_at(&self.element_key(*kind, &element)));
        let is_listed = || {
            let lists = register.iter().flat_map(reading::lists).map(|(_, items)| items);
            let default = self.shown_default(live.is_empty()).and_then(Json::as_array);
            lists.chain(default.cloned()).any(|items| items.contains(value))
        };
        if !live.iter().any(is_added) && !is_listed() {
            return Ok(());
        }
        let (before, lists) = (self.out.len(), self.lists(register.as_ref()));
        self.drop_element(kind, &element, &lists, live.contains(&FieldKind::GSet), false);
        if self.out.len() > before {
            self.start_from_default(live.is_empty());
            self.mark(kind);
        }
        Ok(())
    }

    /// Writes the whole set. If the write names only some elements, the set still continues from its older values.
    pub(super) fn set_elements(
        &mut self,
        seen: &[Seen<'_>],
        kind: FieldKind,
        value: &Json,
        intent: Intent<'_>,
    ) -> Result<(), PlanError> {
        let wanted = encoded(value);
        wanted.iter().try_for_each(|element| self.check_len("an element", element.len(), SUB_BYTES_MAX))?;
        let mut shown = self.shown(seen).as_ref().map(encoded).unwrap_or_default();
        if kind == FieldKind::GSet && !shown.is_subset(&wanted) {
            return Err(PlanError::GrowOnly { field: self.path() });
        }
        let register = cell_of(seen, FieldKind::Contested);
        let is_in_use =
            in_use(seen, self.declared.as_ref()).is_none_or(|used| continues_from(kind, used.kind, register));
        let continues = !intent.names_all() && is_in_use;
        let mut named = BTreeSet::new();
        if continues {
            self.keep_only(seen, kind);
            shown.extend(self.shown_default(is_missing(seen)).map(encoded).unwrap_or_default());
            self.start_from_default(is_missing(seen));
            self.mark(kind);
            if let Intent::Revise(revised) = intent {
                named.extend(revised.named_elements().map(Value::encode_json));
            }
        } else {
            self.remove_cells(seen.iter().filter(|cell| cell.kind != kind));
            self.push(kind, Some(set::add(&state_of(seen, kind, b""))));
        }
        let lists = self.lists(register.filter(|_| continues));
        let has_other_kind = continues && seen.iter().any(|cell| cell.kind.is_set() && cell.kind != kind);
        let stored = seen.iter().filter(|cell| cell.kind == kind || has_other_kind && cell.kind.is_set());
        let listed = lists.iter().flat_map(|(_, elements)| elements).map(Vec::as_slice);
        let old: BTreeSet<&[u8]> = stored.map(|cell| cell.sub).chain(listed).collect();
        let goes = |element: &&[u8]| !wanted.contains(*element) && (!continues || shown.contains(*element));
        for element in old.into_iter().filter(|element| !element.is_empty()).filter(goes) {
            self.drop_element(kind, element, &lists, has_other_kind, !continues);
        }
        for element in wanted.iter().filter(|it| !continues || !shown.contains(*it) || named.contains(*it)) {
            let cell_key = self.element_key(kind, element);
            let change = set::add(&self.state_at(&cell_key));
            self.push_at(cell_key, Some(change));
        }
        Ok(())
    }

    /// Removes an element from the cells of the set, and hides it in the lists that have it. With `rewrites`, it
    /// is hidden again, so that it stays hidden after a concurrent removal of the set.
    fn drop_element(&mut self, kind: FieldKind, element: &[u8], lists: &[List], has_other_kind: bool, rewrites: bool) {
        if has_other_kind {
            let other = if kind == FieldKind::GSet { FieldKind::OrSet } else { FieldKind::GSet };
            let cell_key = self.element_key(other, element);
            let state = self.state_at(&cell_key);
            self.push_at(cell_key, set::has(&state).then(|| state.remove()).flatten());
        }
        let cell_key = self.element_key(kind, element);
        let lists: Vec<_> = lists.iter().filter(|(_, elements)| elements.contains(element)).map(|it| it.0).collect();
        // A longer element has no cell.
        if element.len() <= SUB_BYTES_MAX {
            let state = self.state_at(&cell_key);
            let change = if rewrites && !lists.is_empty() {
                Some(set::hide(&state, &lists))
            } else {
                set::remove(&state, &lists)
            };
            self.push_at(cell_key, change);
        }
    }

    /// The lists in the register, and the default. Another node may be storing the default right now.
    fn lists(&self, register: Option<&State<'_>>) -> Vec<List> {
        let default = self.planner.schema.default_of(self.name).map(|list| (Value::encode_json(list), encoded(list)));
        let mut lists = Vec::new();
        for (entry, items) in register.map(reading::lists).unwrap_or_default() {
            let is_provisional =
                entry.dot.slot() == self.planner.me && entry.dot.seq() >= self.planner.versioning.next_seq;
            let id = if is_provisional { set::ListId::of_value(entry.value) } else { set::ListId::of_entry(&entry) };
            if default.as_ref().is_none_or(|(default, _)| default != entry.value) {
                lists.push((id, items.iter().map(Value::encode_json).collect()));
            }
        }
        lists.extend(default.map(|(default, elements)| (set::ListId::of_value(&default), elements)));
        lists
    }

    fn start_from_default(&mut self, is_missing: bool) {
        if let Some(default) = self.shown_default(is_missing).filter(|default| default.get(0).is_some()) {
            self.continue_from(Value::encode_json(default));
        }
    }

    /// Prepares an edit of one element. Returns the type of the set and the encoded element. Such an edit turns an
    /// undeclared list or gset into an orset.
    fn element(
        &mut self,
        live: &[FieldKind],
        value: &Json,
        edit: &'static str,
    ) -> Result<(FieldKind, Vec<u8>), PlanError> {
        let mut kind = self.kind_for(live, FieldKind::OrSet);
        let register = self.register(live);
        if self.declared.is_none() && continues_from(FieldKind::OrSet, kind, register.as_ref()) {
            kind = FieldKind::OrSet;
        }
        if !kind.is_set() {
            return Err(self.wrong_edit(kind, edit, "a gset or an orset"));
        }
        self.check_depth(value)?;
        let element = Value::encode_json(value);
        self.check_len("an element", element.len(), SUB_BYTES_MAX)?;
        self.remove_other_kinds(live, kind, register.as_ref());
        Ok((kind, element))
    }

    fn element_key(&self, kind: FieldKind, element: &[u8]) -> Vec<u8> {
        CellKey { field: self.name, tag: kind.tag(), sub: element }.encode()
    }
}

impl<'p> FieldPlan<'p> {
    /// The field's contested cell. Checks `live` first, because a search for a missing cell reads a whole page.
    fn register(&self, live: &[FieldKind]) -> Option<State<'p>> {
        let find = || contested_cell(self.document, self.name, None, self.planner.replica_table);
        live.contains(&FieldKind::Contested).then(find).flatten()
    }
}

/// The encoded elements of a list.
fn encoded(list: &Json) -> BTreeSet<Vec<u8>> {
    list.as_array().into_iter().flatten().map(Value::encode_json).collect()
}
