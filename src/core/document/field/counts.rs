//! Plans increments and assignments of counters.

use super::*;
use crate::crdt::assignment::{Assignment, Share};
use crate::crdt::counter::{self, CountError, Counter, Step};
use crate::document::cell::CellRef;
use crate::document::removed_shares;

impl FieldPlan<'_> {
    pub fn increment(&mut self, seen: &[Seen<'_>], by: i64) -> Result<(), PlanError> {
        let (used, register) = (in_use(seen, self.declared.as_ref()), cell_of(seen, FieldKind::Contested));
        let field = match (self.declared, used) {
            (Some(declared), _) => declared,
            (None, Some(used))
                if !continues_from(FieldKind::PnCounter, used.kind, register) || used.kind.is_counter() =>
            {
                self.field_of(used.kind)
            }
            _ => self.field_of(FieldKind::PnCounter),
        };
        if !field.kind.is_counter() {
            let wanted = if self.declared.is_some() { "a gcounter or a pncounter" } else { "an integer" };
            return Err(self.wrong_edit(field.kind, "incr", wanted));
        }
        if let Some(used) = used.filter(|used| !continues_from(field.kind, used.kind, register)) {
            return Err(self.misfit(field.kind, &reading::read(seen, &used).unwrap_or_default()));
        }
        self.keep_only(seen, field.kind);
        self.count(seen, &field, self.shown_default(is_missing(seen)).and_then(Json::as_i64).unwrap_or(0), by.into())
    }

    /// Assigns a value. See [`assignment`](crate::crdt::assignment).
    pub(super) fn set_count(&mut self, seen: &[Seen<'_>], field: &Field, value: &Json) -> Result<(), PlanError> {
        let wanted = integer_of(value);
        let old = self.shown(seen).filter(|old| field.kind == FieldKind::GCounter && fits(field.kind, old));
        if let Some(by) = old.map(|old| wanted - integer_of(&old)).filter(|by| *by < 0) {
            return Err(PlanError::Count { field: self.path(), cause: CountError::Shrinks(by) });
        }
        let counters = || seen.iter().filter(|it| it.kind.is_counter());
        let shares = || counters().flat_map(|cell| cell.state.live.iter().map(|entry| (cell.kind, entry)));
        let copies: Vec<_> = shares().map(|(kind, entry)| self.planner.copy_of(kind, entry)).collect();
        let assignment = (!copies.is_empty()).then(|| Assignment { value: wanted, seen: copies }.encode()).flatten();
        let stays = |kind: FieldKind| kind == FieldKind::Contested || kind.is_counter() && assignment.is_some();
        self.remove_cells(seen.iter().filter(|cell| !stays(cell.kind)));
        let mut change =
            state_of(seen, FieldKind::Contested, b"").replace(assignment.unwrap_or_else(|| Value::encode_json(value)));
        // These dots are in other cells, so they stay. But no node applies the assignment before them (rule R1).
        change.supersedes.extend(shares().map(|(_, entry)| entry.dot));
        change.supersedes.extend(self.removed_shares().valued().map(|entry| entry.dot));
        self.push_checked(FieldKind::Contested, Some(change))
    }

    fn count(&mut self, seen: &[Seen<'_>], field: &Field, default: i64, by: i128) -> Result<(), PlanError> {
        let (state, sum) = (state_of(seen, field.kind, b""), i128::from(default) + reading::count(seen, field.kind));
        let step = counter_of(field, sum).increment(&state, self.planner.id(), sum - counter::sum(&state.live), by);
        if default != 0 && !matches!(step, Ok(Step::Restart(_))) {
            // No client can write a count to a register. So readers can tell this default from a real value.
            self.continue_from(counter::share(i128::from(default)).encode());
        }
        match step.map_err(|cause| PlanError::Count { field: self.path(), cause })? {
            Step::Share(change) => self.push_share(seen, field.kind, change),
            // Create the counter, even if its value is 0.
            Step::Nothing if state.live.is_empty() => self.renew_share(seen, field.kind),
            Step::Nothing => {}
            Step::Restart(change) => {
                let start = Some(self.empty_share(field.kind));
                self.planner.copy_shares(self.document, seen.iter().map(|cell| cell.key), start, self.out);
                seen.iter().filter(|cell| cell.kind != field.kind).for_each(|cell| self.remove_cell(cell));
                self.push(field.kind, Some(change));
            }
        }
        Ok(())
    }

    /// Writes this replica's share with the same count.
    pub(super) fn renew_share(&mut self, seen: &[Seen<'_>], kind: FieldKind) {
        self.push_share(seen, kind, counter::renew(&state_of(seen, kind, b""), self.planner.id()));
    }

    /// After a removal, the share of this replica starts again at 0. Older copies must then no longer count against it.
    fn push_share(&mut self, seen: &[Seen<'_>], kind: FieldKind, change: Change) {
        let has_own = |state: &State<'_>| state.live.iter().any(|entry| entry.dot.slot() == self.planner.me);
        if !cell_of(seen, kind).is_some_and(has_own) {
            let (key, start) = self.empty_share(kind);
            let register = cell_of(seen, FieldKind::Contested).into_iter().flat_map(|register| &register.live);
            let assigned = register.filter_map(|entry| Assignment::decode(entry.value)).flat_map(|it| it.seen);
            if assigned.chain(removed_shares::read(self.removed_shares().packed)).any(|it| it.has_writer_of(&start)) {
                self.planner.copy_shares(self.document, std::iter::empty(), Some((key, start)), self.out);
            }
        }
        self.push(kind, Some(change));
    }

    fn empty_share(&self, kind: FieldKind) -> (Vec<u8>, Share) {
        let share = Share::new(kind, self.planner.id(), self.planner.versioning.next_seq);
        (removed_shares::cell_key(self.name, self.key), share)
    }

    fn removed_shares(&self) -> CellRef<'_> {
        CellRef { key: &[], packed: self.document.entries_of(&removed_shares::cell_key(self.name, self.key)) }
    }
}

/// A gcounter can continue from a negative number. That is not an overflow, so it does not reset the count.
fn counter_of(field: &Field, sum: i128) -> Counter {
    let is_below = field.kind == FieldKind::GCounter && sum < 0;
    Counter::new(field.kind, if is_below { Overflow::Saturate } else { field.overflow })
}

fn integer_of(value: &Json) -> i128 {
    value.as_number().and_then(serde_json::Number::as_i128).unwrap_or(0)
}
