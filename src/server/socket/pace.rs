//! Limits the rate at which all subscriptions together get large initial states. Without this limit, one client that
//! reads fast takes every processor, and the changes for other clients wait.

use std::time::Duration;

use folkmoot_contract::SubscriptionEvent;
use parking_lot::Mutex;
use tokio::time::Instant;

/// The first events of a state have no rate limit, so a small subscription never waits for a large one.
const FREE_EVENTS: u64 = 1_000;
/// An event takes about 30 µs. So large states get an eighth of each processor.
const EVENTS_PER_S_PER_PROCESSOR: u32 = 4_000;
/// A subscription sends this many events in a row, which takes about 1 ms.
const TURN_EVENTS: u32 = 32;
/// A timer can fire late. The next turn comes earlier by up to this time.
const LATE_MAX: Duration = Duration::from_millis(2);

/// The turns of all subscriptions of a node.
#[derive(Debug)]
pub(super) struct Pace {
    between_turns: Duration,
    last_turn: Mutex<Instant>,
}

/// Counts the events of a subscription's current state. `None` while the subscription sends changes.
pub(super) struct StateEvents(Option<u64>);

impl Pace {
    pub fn new(processors: usize) -> Self {
        let between_turns = Duration::from_secs(TURN_EVENTS.into()) / EVENTS_PER_S_PER_PROCESSOR / processors as u32;
        Self { between_turns, last_turn: Mutex::new(Instant::now()) }
    }

    /// Waits until the subscription may build its next event. Subscriptions get their turns in the order of arrival.
    pub async fn wait(&self, sent: &StateEvents) {
        if sent.0.is_some_and(|sent| sent >= FREE_EVENTS && sent.is_multiple_of(TURN_EVENTS.into())) {
            tokio::time::sleep_until(self.next_turn()).await;
        }
    }

    fn next_turn(&self) -> Instant {
        let mut last = self.last_turn.lock();
        *last = (*last + self.between_turns).max(Instant::now() - LATE_MAX);
        *last
    }
}

impl StateEvents {
    pub fn new(begins_with_state: bool) -> Self {
        Self(begins_with_state.then_some(0))
    }

    /// True if the next event comes without a change.
    pub fn has_more(&self) -> bool {
        self.0.is_some()
    }

    pub fn count(&mut self, event: &SubscriptionEvent) {
        self.0 = match event {
            SubscriptionEvent::Gap { .. } => Some(0),
            SubscriptionEvent::Synced { .. } => None,
            _ => self.0.map(|sent| sent + 1),
        };
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    async fn send(pace: &Pace, mut sent: StateEvents, events: u64) {
        let event = SubscriptionEvent::Alerts { alerts: Vec::new(), position: String::new() };
        for _ in 0..events {
            pace.wait(&sent).await;
            sent.count(&event);
        }
    }

    #[tokio::test]
    async fn large_states_share_one_rate_and_other_events_do_not_wait() {
        let pace = Pace::new(1);
        let start = Instant::now();
        let large = || send(&pace, StateEvents::new(true), FREE_EVENTS + 500);
        let others = async {
            assert!(send(&pace, StateEvents::new(true), FREE_EVENTS).now_or_never().is_some());
            let mut synced = StateEvents::new(true);
            synced.count(&SubscriptionEvent::synced(String::new()));
            assert!(send(&pace, synced, 10 * FREE_EVENTS).now_or_never().is_some());
        };
        tokio::join!(large(), large(), others);
        assert!(start.elapsed() >= Duration::from_millis(220), "1,000 events at 4,000 per second");
    }
}
