//! Deletes removal records once the members have them.

use crate::clock::Clock;
use crate::engine::Mutant;
use crate::engine::context::Context;

/// The floor travels as a difference from the clock. So it also rises without removal records, once it lacks this many
/// replicas. Their rows take about 50 KB on a new link.
const FLOOR_LAG_REPLICAS: usize = 1_024;

/// Drops the removal records that the clean-up clock covers. If there are too many, the collection floor rises
/// without waiting for any member. Rule R3 makes both safe: a member below the floor compares its whole state.
pub(in crate::engine) fn collect(durable: &Clock, cx: &mut Context<'_>) {
    let overview = cx.membership.overview();
    let (records, state) = (cx.state.counts().removal_records, &mut *cx.state);
    if cx.config.planted(Mutant::EndedReplicaForgotten) {
        let stable = &overview.stable;
        let ended = stable.iter().find(|(slot, _)| *slot != cx.own.slot && state.is_superseded(*slot, stable));
        ended.into_iter().for_each(|(slot, _)| state.clock.set(slot, 0));
    }
    let lacked = || overview.cleanup.differences(&state.floor).filter(|(_, _, floor)| *floor == 0);
    if records == 0 && lacked().nth(FLOOR_LAG_REPLICAS).is_none() {
        return;
    }
    if cx.config.planted(Mutant::PrunedTooEarly) {
        let kept = state.floor.clone();
        state.raise_floor(durable);
        state.floor = kept;
        return;
    }
    let forced = records > cx.config.limits.removal_records;
    let floor = if forced { durable } else { &overview.cleanup };
    if !state.floor.covers_all(floor) {
        cx.out.tally.floors_raised += 1;
        cx.out.tally.floors_forced += u64::from(forced);
        state.raise_floor(floor);
        cx.out.commit.touch();
    }
}
