//! The send window of a link. It limits the bulk data in flight, so that control messages such as heartbeats do not
//! wait in long queues in the network.
//!
//! TCP fills every buffer on its way: in the kernel, in routers and in relays. A socket option shortens only the first.
//! So the writer sends *probes* between its data, the other end echoes them, and the window follows their delay. The
//! rule is that of FAST TCP (Wei et al., 2006): `window = rate × target delay + one piece`. The added piece makes links
//! share a bottleneck evenly.
//!
//! Nothing here reads a clock. All times are in µs since the Unix epoch.

use std::collections::VecDeque;

/// A small piece of data. With its headers, it is one packet.
const PIECE_BYTES_MIN: usize = 1 << 10;
const PIECE_BYTES_MAX: usize = 64 << 10;
/// The window of a new or quiet link. It takes 250 ms at 128 kbit/s. Twice as much would make a heartbeat overdue.
const FIRST_BYTES: usize = 4 << 10;
/// Enough for 1 Gbit/s with a round trip of 130 ms.
const BYTES_MAX: usize = 16 << 20;
/// The target delay is 1.5 times that of the empty link, plus this time. It is short, because a decision of the voters
/// needs two round trips.
const QUEUE_US: u64 = 20_000;
/// A busy host delays single echoes. Only a delay that lasts this long is a queue.
const LATE_US: u64 = 100_000;
/// A window that was not needed for this long is halved, because the link may have changed (RFC 2861).
const QUIET_US: u64 = 1_000_000;
/// A longer delay may come from a new route or from other programs, and a smaller window would then starve the link. So
/// at each multiple of this time, a busy link drains and measures its base round trip again, as in BBR. All links do so
/// together, so that none mistakes the queue of another link for its own base delay.
const MEASURE_US: u64 = 10_000_000;
/// Timers are not more exact than this.
const TIMER_US: u64 = 1_000;

/// The delay-based send window of one link. It limits the bytes of bulk data in flight, and adapts that limit to the
/// round-trip time of probes.
#[derive(Debug)]
pub(super) struct SendWindow {
    bytes: f64,
    in_flight: usize,
    /// The part of `in_flight` that was sent after the last probe.
    unprobed: usize,
    /// The probes that wait for their echo.
    probes: VecDeque<Probe>,
    /// The round trip of the empty link.
    base_us: Option<u64>,
    echoed_us: u64,
    /// The last time at which half of the window was in use.
    needed_us: u64,
    /// While all echoes are late: the time of the first one, and the bytes that they have confirmed.
    late: Option<(u64, usize)>,
    /// The time of the next measurement of `base_us`, and the number of probes that it has sent.
    measurement: Option<(u64, u8)>,
    /// The time until which the pieces sent so far are paced. Pieces are spread out, because those that are written at
    /// the same time are encrypted as one, and their echoes come late.
    paced_us: u64,
}

#[derive(Debug)]
struct Probe {
    sent_us: u64,
    /// The data since the previous probe.
    bytes: usize,
}

/// The send window's answer to a link's writer that has data waiting: send some bytes, send a probe to measure the
/// round trip, or wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SendAction {
    /// Send up to this many bytes, and call [`SendWindow::on_sent`].
    Send(usize),
    /// Send a probe without data, and ask again.
    Probe,
    /// Ask again at this time, or after an echo.
    Pause { until_us: u64 },
    /// Ask again after an echo. The peer has been silent since this time.
    Full { since_us: u64 },
}

impl SendWindow {
    pub fn new() -> Self {
        Self {
            bytes: FIRST_BYTES as f64,
            in_flight: 0,
            unprobed: 0,
            probes: VecDeque::new(),
            base_us: None,
            echoed_us: 0,
            needed_us: 0,
            late: None,
            measurement: None,
            paced_us: 0,
        }
    }

    pub fn awaits_echo(&self) -> bool {
        !self.probes.is_empty()
    }

    /// Call this only while data waits.
    pub fn next_action(&mut self, now_us: u64) -> SendAction {
        if now_us > self.needed_us + QUIET_US && self.in_flight <= self.unprobed {
            let decayed = self.bytes as usize >> ((now_us - self.needed_us) / QUIET_US).min(24);
            self.bytes = self.bytes.min(decayed.max(FIRST_BYTES) as f64);
            self.needed_us = now_us;
            self.in_flight = 0;
            self.unprobed = 0;
            self.late = None;
            self.measurement = None;
        }
        let full = self.probes.front().map(|oldest| SendAction::Full { since_us: oldest.sent_us.max(self.echoed_us) });
        if let Some((_, probes)) = self.measurement.as_mut().filter(|(at_us, _)| now_us >= *at_us) {
            if let Some(full) = full {
                return full;
            }
            // The first probe may still meet the data of other links. So there are two.
            *probes += 1;
            self.needed_us = now_us;
            match *probes {
                1 => self.base_us = None,
                2 => return self.probe(now_us),
                _ => self.measurement = None,
            }
        }
        let room = (self.bytes as usize).saturating_sub(self.in_flight);
        let piece = self.piece_bytes();
        match full {
            None if self.base_us.is_none() => self.probe(now_us),
            Some(full) if room < piece => full,
            _ if self.paced_us > now_us + TIMER_US => SendAction::Pause { until_us: self.paced_us - TIMER_US },
            _ if room < 2 * piece => SendAction::Send(room.max(piece)),
            _ => SendAction::Send(piece),
        }
    }

    /// Returns true if a probe must follow this data.
    pub fn on_sent(&mut self, bytes: usize, now_us: u64) -> bool {
        self.in_flight += bytes;
        self.unprobed += bytes;
        self.paced_us = self.paced_us.max(now_us) + self.base_us.unwrap_or(0) * bytes as u64 / self.bytes as u64;
        if self.in_flight >= self.bytes as usize / 2 {
            self.needed_us = now_us;
        }
        let is_due = self.unprobed >= self.piece_bytes();
        if is_due {
            self.probe(now_us);
        }
        is_due
    }

    /// Ignores an echo without a probe.
    pub fn on_echo(&mut self, now_us: u64) {
        let Some(Probe { sent_us, bytes }) = self.probes.pop_front() else { return };
        self.in_flight -= bytes;
        let delay_us = now_us.saturating_sub(sent_us).max(1);
        let base_us = *self.base_us.insert(self.base_us.unwrap_or(u64::MAX).min(delay_us));
        let passed_us = now_us.saturating_sub(std::mem::replace(&mut self.echoed_us, now_us));
        if delay_us > base_us + QUEUE_US / 2 {
            self.measurement.get_or_insert((now_us.next_multiple_of(MEASURE_US), 0));
        }
        let target_us = base_us + base_us / 2 + QUEUE_US;
        let gain = target_us as f64 / delay_us as f64 + PIECE_BYTES_MIN as f64 / self.bytes - 1.0;
        let change = bytes as f64 * gain.clamp(-0.5, 1.0);
        if gain < 0.0 {
            let (since_us, late_bytes) = self.late.get_or_insert((sent_us + target_us, 0));
            *late_bytes += bytes;
            let has_lasted = now_us >= *since_us + LATE_US && *late_bytes > self.bytes as usize;
            if has_lasted || delay_us > target_us + 5 * LATE_US {
                self.bytes += change;
            }
        } else {
            self.late = None;
            // A traffic shaper lets a short burst pass at full speed. So growth also takes time.
            if self.needed_us >= sent_us {
                self.bytes += change.min(self.bytes * passed_us as f64 / QUEUE_US as f64);
            }
        }
        self.bytes = self.bytes.clamp(PIECE_BYTES_MIN as f64, BYTES_MAX as f64);
    }

    fn probe(&mut self, now_us: u64) -> SendAction {
        self.probes.push_back(Probe { sent_us: now_us, bytes: std::mem::take(&mut self.unprobed) });
        SendAction::Probe
    }

    fn piece_bytes(&self) -> usize {
        let piece = (self.bytes as usize / 8).clamp(PIECE_BYTES_MIN, PIECE_BYTES_MAX);
        // With a single piece in flight, the link would be idle for each round trip.
        if self.base_us > Some(QUEUE_US / 2) { piece.min(self.bytes as usize / 2) } else { piece }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND_US: u64 = 1_000_000;

    /// Links that always have data share one bottleneck for a minute. One link starts every 3 s. For the last 30 s,
    /// returns each link's share of the bottleneck, and the average time in its queue.
    fn share(links: usize, bytes_per_s: u64, round_trip_us: impl Fn(u64) -> u64) -> (Vec<f64>, u64) {
        let mut links: Vec<_> = (0..links).map(|_| (SendWindow::new(), VecDeque::new(), 0)).collect();
        let mut free_us = 0u64;
        let mut queued_us = 0;
        for now_us in (0..60 * SECOND_US).step_by(1_000) {
            let counts = u64::from(now_us >= 30 * SECOND_US);
            queued_us += counts * free_us.saturating_sub(now_us);
            for (window, echoes, sent) in links.iter_mut().take(1 + (now_us / 3 / SECOND_US) as usize) {
                while echoes.pop_front_if(|at_us| *at_us <= now_us).is_some() {
                    window.on_echo(now_us);
                }
                loop {
                    let (bytes, has_probe) = match window.next_action(now_us) {
                        SendAction::Send(bytes) => (bytes as u64, window.on_sent(bytes, now_us)),
                        SendAction::Probe => (0, true),
                        SendAction::Pause { .. } | SendAction::Full { .. } => break,
                    };
                    free_us = free_us.max(now_us) + bytes * SECOND_US / bytes_per_s;
                    echoes.extend(has_probe.then(|| free_us + round_trip_us(now_us)));
                    *sent += counts * bytes;
                }
            }
        }
        (links.iter().map(|(.., sent)| *sent as f64 / (30 * bytes_per_s) as f64).collect(), queued_us / 30_000)
    }

    #[test]
    fn links_fill_their_bottleneck_and_keep_its_queue_short() {
        for bytes_per_s in [16_000, 125_000, 1_250_000, 12_500_000] {
            for (links, round_trip_us) in [1, 3].into_iter().flat_map(|n| [1, 30, 100, 600].map(|ms| (n, ms * 1_000))) {
                let (shares, queued_us) = share(links, bytes_per_s, |_| round_trip_us);
                let pieces_us = (links * PIECE_BYTES_MIN) as u64 * SECOND_US / bytes_per_s;
                let case = format!("{bytes_per_s} B/s, {round_trip_us} µs: {shares:.2?}, {queued_us} µs in the queue");
                assert!(shares.iter().sum::<f64>() > 0.8, "{case}");
                assert!(queued_us < round_trip_us + 50_000 + pieces_us, "{case}");
            }
        }
    }

    #[test]
    fn a_delay_from_elsewhere_does_not_starve_a_link() {
        let (shares, _) = share(1, 1_250_000, |now_us| if now_us < 10 * SECOND_US { 2_000 } else { 200_000 });
        assert!(shares[0] > 0.8, "{shares:?}");
    }

    #[test]
    fn a_host_that_often_stands_still_keeps_a_fast_link() {
        let (shares, _) = share(1, 125_000_000, |now_us| 1_000 + 50_000u64.saturating_sub(now_us % 100_000));
        assert!(shares[0] > 0.4, "{shares:?}");
    }
}
