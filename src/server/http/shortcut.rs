//! Runs one kind of request on the [front](super::front), as long as these requests are fast.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

pub(crate) struct Shortcut {
    slow: Duration,
    part: u32,
    /// Until this time, the workers take the requests. The front holds this lock while it runs a request.
    open_from: Mutex<Instant>,
}

impl Shortcut {
    /// A request is slow if it occupies the front for at least `slow`. Slow requests get at most `1 / part` of the
    /// front's time.
    pub fn new(slow: Duration, part: u32) -> Self {
        Self { slow, part, open_from: Mutex::new(Instant::now()) }
    }

    /// Polls a request on the front. Returns `None` if a worker must continue it.
    pub fn poll<F: Future>(&self, request: Pin<&mut F>, cx: &mut Context<'_>) -> Poll<Option<F::Output>> {
        let start = Instant::now();
        let Some(mut from) = self.open_from.try_lock().filter(|from| **from <= start) else {
            return Poll::Ready(None);
        };
        let (polled, took) = (request.poll(cx), start.elapsed());
        if took >= self.slow {
            *from = start + self.part * took;
        }
        polled.map(Some)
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
    fn the_workers_take_requests_while_one_blocks() {
        let shortcut = Shortcut::new(Duration::from_secs(60), 1);
        assert!(runs_on_the_front(&shortcut, || assert!(!runs_on_the_front(&shortcut, || ()))));
    }
}
