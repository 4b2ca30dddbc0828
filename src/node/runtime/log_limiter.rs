//! A rate limit for log lines of one kind. For example, one rule of a schema can cause thousands of warnings about
//! conflicts, which would bury all other lines.

use std::time::Duration;

const LINES_PER_MINUTE: u64 = 100;

/// A rate limiter for one kind of log line. It counts the lines of the current minute, and allows `LINES_PER_MINUTE`.
#[derive(Debug, Default)]
pub(crate) struct LogRateLimiter {
    minute: u64,
    lines: u64,
}

impl LogRateLimiter {
    /// True if one more line may be logged. For the first line too many, it logs `notice` instead.
    pub fn try_acquire(&mut self, uptime: Duration, notice: &str) -> bool {
        let minute = uptime.as_secs() / 60;
        *self = Self { minute, lines: if self.minute == minute { self.lines + 1 } else { 1 } };
        if self.lines == LINES_PER_MINUTE + 1 {
            tracing::warn!("{notice}");
        }
        self.lines <= LINES_PER_MINUTE
    }
}
