//! Plans writes to a map. A write sets the whole map or a single key.

use super::*;

impl FieldPlan<'_> {
    pub(super) fn set_keys(
        &mut self,
        seen: &[Seen<'_>],
        field: &Field,
        value: &Json,
        intent: Intent<'_>,
    ) -> Result<(), PlanError> {
        self.remove_cells(seen.iter().filter(|cell| cell.kind != field.kind));
        let marker = state_of(seen, field.kind, b"");
        self.push(field.kind, if intent.names_all() { Some(set::add(&marker)) } else { set::ensure(&marker) });
        let mut present = reading::keys(seen);
        // If readers see a sibling of the map, the writer has not seen its counts, and cannot mean to assign them.
        if !present.is_empty() && self.kind(seen) != Some(FieldKind::Map) {
            self.remove_cells(present.values().flatten().filter(|cell| cell.kind.is_counter()));
            present.values_mut().for_each(|cells| cells.retain(|cell| !cell.kind.is_counter()));
        }
        for (key, value) in value.as_object().into_iter().flatten() {
            let seen = present.remove(key.as_str()).unwrap_or_default();
            match intent {
                Intent::Revise(revised) if !seen.is_empty() && !revised.writes_key(key, value) => {}
                Intent::Revise(_) => self.at_key(field, key)?.set(&seen, value, Intent::Set)?,
                intent => self.at_key(field, key)?.set(&seen, value, intent)?,
            }
        }
        self.remove_cells(present.values().flatten());
        Ok(())
    }

    /// Plans an edit of one key of a map. `plan` gets a [`FieldPlan`] for the key, and the cells of the key.
    pub fn edit_key(
        &mut self,
        key: &str,
        edit: &'static str,
        plan: impl FnOnce(&mut FieldPlan<'_>, &[Seen<'_>]) -> Result<(), PlanError>,
    ) -> Result<(), PlanError> {
        let map = self.map(edit)?;
        let seen = reading::key_cells(self.document, self.name, key, self.planner.replica_table);
        plan(&mut self.at_key(&map, key)?, &seen)
    }

    /// The removal of a missing key writes nothing. A marker would keep the map beside a concurrent removal.
    pub fn unset_key(&mut self, key: &str) -> Result<(), PlanError> {
        if kinds_of(self.document, self.name).is_empty() {
            return Ok(());
        }
        let (before, mut is_there) = (self.out.len(), false);
        self.edit_key(key, "unset key", |key, seen| {
            is_there = !seen.is_empty();
            key.unset(seen)
        })?;
        if !is_there {
            self.out.truncate(before);
        }
        Ok(())
    }

    /// The plan of one key of this map.
    fn at_key<'k>(&'k mut self, map: &Field, key: &'k str) -> Result<FieldPlan<'k>, PlanError> {
        self.check_len("a map's key", 1 + key.len(), SUB_BYTES_MAX)?;
        let Self { name, document, occasion, planner, .. } = *self;
        let (key, declared, map) = (Some(key), map.of_key(), Some(*map));
        Ok(FieldPlan { name, key, declared, map, document, occasion, planner, out: self.out })
    }

    fn map(&mut self, edit: &'static str) -> Result<Field, PlanError> {
        let live = kinds_of(self.document, self.name);
        let kind = self.kind_for(&live, FieldKind::Map);
        if kind != FieldKind::Map {
            return Err(self.wrong_edit(kind, edit, "a map"));
        }
        self.remove_other_kinds(&live, kind, None);
        self.mark(kind);
        Ok(self.declared.unwrap_or_else(|| Field::of(kind)))
    }
}
