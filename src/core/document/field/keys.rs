//! Plans writes to a map. A write sets the whole map or a single key.

use super::*;

impl FieldPlan<'_> {
    pub(super) fn set_keys(
        &mut self,
        seen: &[Seen<'_>],
        field: &Field,
        value: &Json,
        intent: Intent,
    ) -> Result<(), PlanError> {
        self.push(field.kind, set::ensure(&state_of(seen, field.kind, b"")));
        let mut present = reading::keys(seen);
        for (key, value) in value.as_object().into_iter().flatten() {
            let seen = present.remove(key.as_str()).unwrap_or_default();
            let mut plan = self.at_key(field, key)?;
            // A map can have many keys, so only the differences are written, even for an explicit edit.
            let intent = if intent == Intent::Edit { Intent::Make } else { intent };
            let used = in_use(&seen, plan.declared.as_ref()).map(|used| field.with_kind(used.kind));
            let unchanged = used.and_then(|used| reading::read(&seen, &used)).as_ref() == Some(value);
            if !(unchanged && intent.only_differences()) {
                plan.set(&seen, value, intent)?;
            }
        }
        for (key, seen) in present {
            self.at_key(field, key)?.unset(&seen, intent)?;
        }
        Ok(())
    }

    /// Plans an edit of one key of a map. `plan` gets a [`FieldPlan`] for the key, and the cells of the key.
    pub fn edit_key(
        &mut self,
        document: &Document,
        key: &str,
        edit: &'static str,
        plan: impl FnOnce(&mut FieldPlan<'_>, &[Seen<'_>]) -> Result<(), PlanError>,
    ) -> Result<(), PlanError> {
        let map = self.map(document, edit)?;
        let seen = self.key_cells(document, key);
        plan(&mut self.at_key(&map, key)?, &seen)
    }

    /// The plan of one key of this map.
    fn at_key<'k>(&'k mut self, map: &Field, key: &'k str) -> Result<FieldPlan<'k>, PlanError> {
        self.check_len("a map's key", 1 + key.len(), SUB_BYTES_MAX)?;
        let (declared, map) = (map.of_key(), Some(*map));
        Ok(FieldPlan { name: self.name, key: Some(key), declared, map, planner: self.planner, out: self.out })
    }

    fn map(&mut self, document: &Document, edit: &'static str) -> Result<Field, PlanError> {
        let live = kinds_of(document, self.name);
        let kind = self.kind_for(document, &live, FieldKind::Map);
        if kind != FieldKind::Map {
            return Err(self.wrong_edit(kind, edit, "a map"));
        }
        self.remove_other_kinds(document, &live, kind, None);
        self.mark(document, kind);
        Ok(self.declared.unwrap_or_else(|| Field::of(kind)))
    }

    /// Returns all cells of one map key, whatever their kind.
    fn key_cells<'d>(&self, document: &'d Document, key: &str) -> Vec<Seen<'d>> {
        let kinds = FieldKind::DECLARABLE.into_iter().filter(|kind| kind.fits_map());
        let found = kinds.filter_map(|kind| {
            let (_, seen) = reading::see(document.cell(&key_cell(self.name, kind, key))?, self.planner.replica_table)?;
            Some(Seen { kind, sub: &[], ..seen })
        });
        found.collect()
    }
}
