//! Measures a lease at its holder. The holder uses its own clock. It starts the timer before it sends its request. It
//! stops using the lock before the lease ends. A node that wants the lock waits longer than the lease, see
//! `Holding::takeover_wait_us` in the core.

use std::ops::Add;
use std::time::Duration;

use serde::{Deserialize, Serialize};

/// The holder renews after a third of the lease.
const RENEW_AT: u32 = 3;
/// The holder stops using the lock when a fifth of the lease is left, because stopping takes time.
const STOP_BEFORE: u32 = 5;
/// The delay before a failed renewal is retried.
const AGAIN: Duration = Duration::from_millis(200);

/// The next thing that a holder must do.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Duty {
    /// It is too early to renew.
    Nothing,
    /// It is time to extend the lease.
    Renew,
    /// Stop using the lock: the lease ends soon, or has ended.
    Stop,
}

/// `T` is the time of a monotonic clock.
#[derive(Clone, Copy, Debug)]
pub struct Lease<T> {
    length: Duration,
    renew_at: T,
    stop_at: T,
    ends_at: T,
}

impl<T: Copy + Ord + Add<Duration, Output = T>> Lease<T> {
    /// Starts a lease. `asked` is the time just before the request was sent.
    pub fn begun(asked: T, length: Duration) -> Self {
        let stop_at = asked + (length - length / STOP_BEFORE);
        Self { length, renew_at: asked + length / RENEW_AT, stop_at, ends_at: asked + length }
    }

    /// Restarts the lease after a renewal.
    pub fn renewed(&mut self, asked: T) {
        *self = Self::begun(asked, self.length);
    }

    /// Notes a failed renewal, and schedules the next attempt.
    pub fn not_renewed(&mut self, now: T) {
        self.renew_at = now + AGAIN;
    }

    /// The time of the next attempt to renew.
    pub fn renew_at(&self) -> T {
        self.renew_at
    }

    /// When the holder must stop its work, unless a renewal succeeds.
    pub fn stop_at(&self) -> T {
        self.stop_at
    }

    /// From this time on, another node may take the lock.
    pub fn ends_at(&self) -> T {
        self.ends_at
    }

    /// The time when the holder must next renew or stop.
    pub fn due(&self) -> T {
        self.renew_at.min(self.stop_at)
    }

    /// What the holder must do now.
    pub fn duty(&self, now: T) -> Duty {
        match now {
            now if now >= self.stop_at => Duty::Stop,
            now if now >= self.renew_at => Duty::Renew,
            _ => Duty::Nothing,
        }
    }
}

/// The state of a lease as this node knows it, without asking the voters.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum LeaseState {
    /// The lease still runs.
    Held,
    /// The lease ran out. Somebody else may take the lock.
    Expired,
    /// This node cannot know: it restarted, is behind, or reaches no quorum. Only voters know the leases of locks.
    Unknown,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    #[test]
    fn a_holder_renews_early_and_stops_in_time_if_the_renewal_fails() {
        let mut lease = Lease::begun(ms(100), ms(900));
        assert_eq!((lease.due(), lease.duty(ms(399)), lease.duty(ms(400))), (ms(400), Duty::Nothing, Duty::Renew));
        lease.renewed(ms(400));
        assert_eq!(
            (lease.duty(ms(699)), lease.duty(ms(700)), lease.stop_at()),
            (Duty::Nothing, Duty::Renew, ms(1_120))
        );
        lease.not_renewed(ms(1_000));
        assert_eq!((lease.due(), lease.duty(ms(1_119))), (ms(1_120), Duty::Nothing), "there is no time to ask again");
        assert_eq!((lease.duty(ms(1_120)), lease.duty(ms(9_999))), (Duty::Stop, Duty::Stop));
    }
}
