//! Runs one kind of request on the [front](super::front), as long as these requests are fast.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// A busy host takes the processor from the front for some milliseconds, and a fast request then looks slow. So fast
/// requests save up to this much time for a slow one.
const SAVED_MAX: Duration = Duration::from_millis(10);

pub(crate) struct Shortcut {
    slow: Duration,
    part: u32,
    /// The front holds this lock while it runs a request.
    state: Mutex<State>,
}

struct State {
    /// Until this time, the workers take the requests.
    open_from: Instant,
    saved: Duration,
}

impl Shortcut {
    /// Requests are slow if they occupy the front for `slow` on average. Slow requests get at most `1 / part` of the
    /// front's time.
    pub fn new(slow: Duration, part: u32) -> Self {
        Self { slow, part, state: Mutex::new(State { open_from: Instant::now(), saved: Duration::ZERO }) }
    }

    /// Polls a request on the front. Returns `None` if a worker must continue it.
    pub fn poll<F: Future>(&self, request: Pin<&mut F>, cx: &mut Context<'_>) -> Poll<Option<F::Output>> {
        let start = Instant::now();
        let Some(mut state) = self.state.try_lock().filter(|state| state.open_from <= start) else {
            return Poll::Ready(None);
        };
        let polled = request.poll(cx);
        let took = start.elapsed();
        state.note(start, took, self.slow, self.part);
        polled.map(Some)
    }
}

impl State {
    fn note(&mut self, start: Instant, took: Duration, slow: Duration, part: u32) {
        self.saved = (self.saved + slow).saturating_sub(took).min(SAVED_MAX);
        if self.saved.is_zero() {
            self.open_from = start + part * took;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::task::Waker;

    use super::*;

    fn runs_on_the_front(shortcut: &Shortcut, request: impl FnOnce()) -> bool {
        shortcut.poll(pin!(async { request() }), &mut Context::from_waker(Waker::noop())) == Poll::Ready(Some(()))
    }

    #[test]
    fn only_a_slow_request_sends_the_next_one_to_the_workers() {
        let work = || std::thread::sleep(Duration::from_millis(1));
        for (slow, stays_open) in [(Duration::from_secs(60), true), (Duration::from_millis(1), false)] {
            let shortcut = Shortcut::new(slow, 60_000);
            assert!(runs_on_the_front(&shortcut, work));
            assert_eq!(runs_on_the_front(&shortcut, || ()), stays_open);
        }
    }

    #[test]
    fn fast_requests_save_time_for_a_slow_one_but_only_up_to_a_limit() {
        let start = Instant::now();
        let mut state = State { open_from: start, saved: Duration::ZERO };
        let mut stays_open = |took_us: u64| {
            state.note(start, Duration::from_micros(took_us), Duration::from_micros(100), 20);
            std::mem::replace(&mut state.open_from, start) == start
        };
        assert!((0..100).all(|_| stays_open(10)));
        assert!(stays_open(5_000));
        assert!(!stays_open(5_000));
        assert!((0..10_000).all(|_| stays_open(10)));
        assert!(!stays_open(2 * SAVED_MAX.as_micros() as u64));
    }

    #[test]
    fn the_workers_take_requests_while_one_blocks() {
        let shortcut = Shortcut::new(Duration::from_secs(60), 1);
        assert!(runs_on_the_front(&shortcut, || assert!(!runs_on_the_front(&shortcut, || ()))));
    }
}
