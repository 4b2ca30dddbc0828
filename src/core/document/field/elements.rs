//! Plans writes of whole sets and of single elements.

use super::*;

impl FieldPlan<'_> {
    pub fn add(&mut self, document: &Document, value: &Json) -> Result<(), PlanError> {
        let live = kinds_of(document, self.name);
        let (kind, cell_key) = self.element(document, &live, value, "add")?;
        if let Some(default) = self.shown_default(live.is_empty()).filter(|default| default.get(0).is_some()) {
            self.continue_from(Value::encode_json(default));
        }
        let state = self.state_at(document, &cell_key);
        let change = if kind == FieldKind::GSet { set::ensure(&state) } else { Some(set::add(&state)) };
        self.mark(document, kind);
        self.push_at(cell_key, change);
        Ok(())
    }

    pub fn remove(&mut self, document: &Document, value: &Json) -> Result<(), PlanError> {
        let live = kinds_of(document, self.name);
        let (kind, cell_key) = self.element(document, &live, value, "remove")?;
        if kind == FieldKind::GSet {
            return Err(PlanError::GrowOnly { field: self.path() });
        }
        let state = self.state_at(document, &cell_key);
        let has_value = |default: &&Json| default.as_array().is_some_and(|items| items.contains(value));
        if let Some(default) = self.shown_default(live.is_empty()).filter(has_value).map(Value::encode_json) {
            self.mark(document, kind);
            self.push_at(cell_key, Some(set::remove_from(&state, std::iter::once(&default[..]))));
            self.continue_from(default);
            return Ok(());
        }
        let register = self.register(document, &live);
        let lists = register.as_ref().and_then(reading::lists).unwrap_or_default();
        let listed: Vec<_> = lists.iter().filter(|(_, items)| items.contains(value)).map(|(list, _)| list).collect();
        let grown_key =
            CellKey { field: self.name, tag: FieldKind::GSet.tag(), sub: &Value::encode_json(value) }.encode();
        let grown =
            if live.contains(&FieldKind::GSet) { self.state_at(document, &grown_key) } else { State::default() };
        let is_listed = listed.iter().any(|list| !set::is_hidden(&state, list));
        if is_listed || set::has(&state) || !grown.live.is_empty() {
            self.mark(document, kind);
            self.push_at(grown_key, set::remove(&grown));
            let change = match listed.is_empty() {
                true => set::remove(&state),
                false => Some(set::remove_from(&state, listed.iter().map(|list| list.value))),
            };
            self.push_at(cell_key, change);
        }
        Ok(())
    }

    pub(super) fn set_elements(&mut self, seen: &[Seen<'_>], field: &Field, value: &Json) -> Result<(), PlanError> {
        let wanted = encoded(value);
        for element in &wanted {
            self.check_len("an element", element.len(), SUB_BYTES_MAX)?;
        }
        self.push(field.kind, set::ensure(&state_of(seen, field.kind, b"")));
        let of_kind = || seen.iter().filter(|cell| cell.kind == field.kind && !cell.sub.is_empty());
        for cell in of_kind().filter(|cell| !cell.state.live.is_empty() && !wanted.contains(cell.sub)) {
            if field.kind == FieldKind::GSet {
                return Err(PlanError::GrowOnly { field: self.path() });
            }
            self.push_at(cell.key.to_vec(), set::remove(&cell.state));
        }
        let present: Vec<_> = of_kind().collect();
        for element in wanted {
            // Cells are sorted by key, so the cells of one kind are sorted by element.
            let found = present.binary_search_by(|cell| cell.sub.cmp(&element));
            let change = match found {
                Ok(at) => set::ensure(&present[at].state),
                Err(_) => Some(set::add(&State::default())),
            };
            let cell_key = CellKey { field: self.name, tag: field.kind.tag(), sub: &element }.encode();
            self.push_at(cell_key, change);
        }
        Ok(())
    }

    /// Prepares an edit of one element. Returns the type of the set and the cell key of the element. Such an edit turns
    /// an undeclared list or gset into an orset.
    fn element(
        &mut self,
        document: &Document,
        live: &[FieldKind],
        value: &Json,
        edit: &'static str,
    ) -> Result<(FieldKind, Vec<u8>), PlanError> {
        let mut kind = self.kind_for(document, live, FieldKind::OrSet);
        let register = self.register(document, live);
        if self.declared.is_none() && continues_from(FieldKind::OrSet, kind, register.as_ref()) {
            kind = FieldKind::OrSet;
        }
        if !kind.is_set() {
            return Err(self.wrong_edit(kind, edit, "a gset or an orset"));
        }
        self.check_depth(value)?;
        let sub = Value::encode_json(value);
        self.check_len("an element", sub.len(), SUB_BYTES_MAX)?;
        self.remove_other_kinds(document, live, kind, register.as_ref());
        Ok((kind, CellKey { field: self.name, tag: kind.tag(), sub: &sub }.encode()))
    }

    /// The field's contested cell. Checks `live` first, because a search for a missing cell reads a whole page.
    fn register<'d>(&self, document: &'d Document, live: &[FieldKind]) -> Option<State<'d>> {
        let find = || contested_cell(document, self.name, None, self.planner.replica_table);
        live.contains(&FieldKind::Contested).then(find).flatten()
    }
}

/// The encoded elements of a list.
pub(super) fn encoded(list: &Json) -> BTreeSet<Vec<u8>> {
    list.as_array().into_iter().flatten().map(Value::encode_json).collect()
}
