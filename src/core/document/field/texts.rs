//! Plans edits of `text` and `json` fields.

use super::*;
use crate::crdt::collaborative::{CellChange, Cells};
use crate::document::anchors::{self, ANCHORS, TIES};

impl FieldPlan<'_> {
    /// Applies several edits of a text together.
    pub fn edit_text(&mut self, seen: &[Seen<'_>], steps: &[TextEdit<'_>]) -> Result<(), PlanError> {
        let kind = self.kind(seen).unwrap_or(FieldKind::Text);
        if kind != FieldKind::Text {
            return Err(self.wrong_edit(kind, "splice", "a text"));
        }
        let used = in_use(seen, self.declared.as_ref()).filter(|used| used.kind != kind);
        let older = used.and_then(|used| reading::read(seen, &used)).filter(|older| !fits(kind, older));
        if let (Some(older), Some(TextEdit::Splice { .. })) = (older, steps.first()) {
            return Err(self.misfit(kind, &older));
        }
        self.collaborate(seen, kind, NewValue::Text(steps), false)
    }

    /// Plans an edit. With `is_put`, it writes the whole value, so that it survives a concurrent removal.
    pub(super) fn collaborate(
        &mut self,
        seen: &[Seen<'_>],
        kind: FieldKind,
        new_value: NewValue<'_>,
        is_put: bool,
    ) -> Result<(), PlanError> {
        let cells = collaborative_cells(seen, kind);
        let older = cells.is_empty().then(|| self.shown(seen)).flatten().filter(|older| fits(kind, older));
        let start = older.as_ref().or(self.shown_default(is_missing(seen)));
        let cells = Cells { start: start.cloned(), is_rewritten: is_put, ..cells };
        let mut changes = self.planner.drafts.edit(&self.path(), &cells, self.planner.id(), new_value)?;
        let others = || seen.iter().filter(|cell| cell.kind != kind);
        let is_contained = older.is_some() || others().any(|cell| !cell.hidden.is_empty());
        let keeps_older = is_contained && !is_put;
        let removes_older = !keeps_older && others().next().is_some();
        if changes.is_empty() && !removes_older {
            return Ok(());
        }
        if removes_older {
            self.remove_cells(others());
        }
        let mut ids = anchors::known(seen, kind);
        ids.extend(older.as_ref().and_then(|_| anchors::of_older_value(seen, kind)));
        let writes_anchor = is_put || ids.is_empty() || removes_older;
        self.tie(seen, kind, ids, writes_anchor, &mut changes);
        for cell in seen.iter().filter(|cell| cell.kind == kind && !cell.hidden.is_empty()) {
            match changes.iter_mut().find(|(sub, _)| *sub == cell.sub) {
                Some((_, change)) => change.supersedes.extend(cell.hidden.iter().map(|entry| entry.dot)),
                None => {
                    let supersedes = cell.hidden.iter().map(|entry| entry.dot).collect();
                    self.push_at(cell.key.to_vec(), Some(Change { value: None, supersedes }));
                }
            }
        }
        for (sub, change) in changes {
            self.check_change(&change)?;
            self.push_at(CellKey { field: self.name, tag: kind.tag(), sub }.encode(), Some(change));
        }
        Ok(())
    }

    /// Adds an anchor or a tie with these ids to `changes`. Removes the ties of writers that have no entry left.
    fn tie(
        &self,
        seen: &[Seen<'_>],
        kind: FieldKind,
        mut ids: BTreeSet<u64>,
        writes_anchor: bool,
        changes: &mut Vec<CellChange>,
    ) {
        let (me, cells) = (self.planner.id(), collaborative_cells(seen, kind));
        let is_replaced = |entry: &Live<'_>| changes.iter().any(|(_, change)| change.supersedes.contains(&entry.dot));
        let left = || cells.snapshots.live.iter().chain(&cells.changes.live).filter(|entry| !is_replaced(entry));
        let (anchors, ties) = (state_of(seen, kind, ANCHORS), state_of(seen, kind, TIES));
        let is_over = |tie: &&Live<'_>| tie.replica == me || left().all(|entry| entry.replica != tie.replica);
        let mut supersedes: Vec<_> = ties.live.iter().filter(is_over).map(|tie| tie.dot).collect();
        if writes_anchor {
            if ids.is_empty() {
                ids.insert(self.planner.versioning.new_id(me, self.name.as_bytes()) & !1);
            }
            changes.push((ANCHORS, anchors.replace(anchors::encode(&ids))));
            changes.extend((!supersedes.is_empty()).then_some((TIES, Change { value: None, supersedes })));
            return;
        }
        // The anchors are in other cells, so they stay. But no node applies the edit before them (rule R1).
        let older = seen.iter().filter(|cell| cell.kind != kind).flat_map(|it| it.state.live.iter().chain(&it.hidden));
        supersedes.extend(anchors.live.iter().chain(older.take(1)).map(|entry| entry.dot).chain(ties.records));
        changes.push((TIES, Change { value: Some(anchors::encode(&ids)), supersedes }));
    }
}
