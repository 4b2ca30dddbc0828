//! Lets the background tasks of the node sleep while they have no work, so that an idle node rarely wakes up. A task
//! waits for a change of the documents or the members, and slow timers fire together.
//! [`waiting`](folkmoot_fleet::upkeep::waiting) does the same for the tasks that clean up replicated data.

use std::time::Duration;

use folkmoot_core::engine::Replica;
use folkmoot_fleet::upkeep::waiting::next_tick;
use tokio::time::{Instant, Interval, MissedTickBehavior};

use super::handle::Runtime;

/// A faster timer runs only while there is work, and keeps its exact interval.
const SHARED_PERIOD_MIN: Duration = Duration::from_millis(500);

impl Runtime {
    /// Waits for the next tick. Returns false once the node stops.
    ///
    /// Slow timers tick at multiples of their period since the start of the node, so they share their wake-ups. After
    /// the first tick, or a late one, the next pause is between a half and one and a half periods.
    pub async fn tick(&self, due: &mut Interval) -> bool {
        // After a freeze, a burst of missed ticks would make a timer that counts them fire at once.
        due.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let runs = self.unless_stopping(due.tick()).await;
        if due.period() >= SHARED_PERIOD_MIN {
            due.reset_at(Instant::from_std(self.started + next_tick(self.started.elapsed(), due.period())));
        }
        runs
    }

    /// Waits for `event`. Returns false once the node stops.
    pub async fn unless_stopping(&self, event: impl Future) -> bool {
        tokio::select! {
            biased;
            () = self.until_stopping() => false,
            _ = event => true,
        }
    }

    /// Call this after a change of a member's document, of a link, of the liveness of a member, or of the voters.
    pub(super) fn on_members_changed(&self) {
        self.members_changed.send_modify(|count| *count += 1);
    }

    /// The number of such changes so far.
    pub fn member_change_count(&self) -> u64 {
        *self.members_changed.borrow()
    }

    /// Waits until `holds` is true. Checks it again only when the members change. Returns false once the node stops.
    pub async fn wait_for_members(&self, holds: impl Fn(&Replica) -> bool) -> bool {
        let mut changes = self.members_changed.subscribe();
        let holds = || holds(&self.replica.read());
        self.unless_stopping(async { while !holds() && changes.changed().await.is_ok() {} }).await
    }

    /// A number that rises with each change of a document, a conflict or the members.
    pub fn activity_count(&self) -> u64 {
        self.ring.newest_position() + self.member_change_count()
    }

    /// Waits until [`Runtime::activity_count`] differs from `activity`, but at most for `max`. Returns false once the
    /// node stops. Pause between two calls: otherwise each write of a busy node wakes the caller.
    pub async fn wait_for_activity(&self, activity: u64, max: Duration) -> bool {
        let mut documents = self.ring.subscribe();
        let mut members = self.members_changed.subscribe();
        let changed = async {
            if self.activity_count() == activity {
                tokio::select! {
                    _ = documents.changed() => {}
                    _ = members.changed() => {}
                    () = tokio::time::sleep(max) => {}
                }
            }
        };
        self.unless_stopping(changed).await
    }
}

#[cfg(test)]
mod tests {
    use folkmoot_fleet::Host;
    use futures::FutureExt;
    use serde_json::{Value as Json, json};

    use super::*;
    use crate::Node;

    #[test]
    fn timers_that_start_at_different_times_tick_together() {
        let next = |now_ms| next_tick(Duration::from_millis(now_ms), Duration::from_secs(2)).as_millis();
        assert_eq!([0, 3, 999, 1_001, 2_000, 2_040].map(next), [2_000, 2_000, 2_000, 4_000, 4_000, 4_000]);
    }

    #[tokio::test]
    async fn a_task_sleeps_until_its_own_documents_change_or_the_node_stops() {
        let node = Node::builder().start().await.unwrap();
        let data = node.data().clone();
        let start = node.data().change_count();
        let put = async |collection: &str| {
            node.collection::<Json>(collection).unwrap().put("a", &json!({})).await.unwrap();
        };

        let mut changed = Box::pin(data.wait_for_change_in(start, "own/"));
        let mut never = Box::pin(data.wait_for_change_in(start, "none/"));
        for _ in 0..2 {
            assert!((&mut changed).now_or_never().is_none());
            put("other").await;
        }
        put("own").await;

        changed.await;
        // The change is older than this call.
        data.wait_for_change_in(start, "own/").await;
        assert!((&mut never).now_or_never().is_none());
        node.shutdown().await.unwrap();
        never.await;
    }
}
