//! The rules of the switch between the hosts: it drops a frame, or delivers it at a certain time.
//!
//! This module applies all network effects: delay, jitter, rate limits, loss, cuts, duplication and reordering. So a
//! cut also drops the frames in flight, and every change takes effect at once. In the kernel, these effects would need
//! two separate mechanisms, and many kernels cannot delay packets. For a given seed, each pair of hosts has the same
//! delay as in the simulator.
//!
//! Nothing here reads a clock or a device. The module `wire` does.

use std::collections::BTreeMap;
use std::sync::Arc;

use folkmoot_sim::network::SimulatedNetwork;
use folkmoot_sim::rng::Rng;
use folkmoot_sim::scenario::Network as Settings;
use serde::Serialize;

/// The maximum number of bytes in flight from one host to another. It is enough for 50 MB/s with a delay of 80 ms. Like
/// a network card, the switch drops any further frames, so the sender slows down.
const LANE_BYTES_MAX: usize = 4 << 20;
/// The maximum time that a frame waits for a rate-limited link. Like a router with a full queue, the switch drops a
/// frame that would wait longer.
const TURN_US_MAX: u64 = 500_000;
/// The range of the extra delay for a reordered or duplicated frame, in µs. The simulator uses the same range.
const LATE_US: (u64, u64) = (100, 40_000);
/// The size of an Ethernet header: destination, source and type. Shorter frames are dropped.
const HEADER_BYTES: usize = 14;

/// Counts the frames between hosts.
#[derive(Debug, Default, Clone, PartialEq, Eq, Serialize)]
pub struct Statistics {
    pub passed: u64,
    /// The frames that a cut or a NAT dropped, including frames that were already in flight.
    pub cut: u64,
    pub lost: u64,
    /// The frames that were dropped because too many bytes were in flight.
    pub overflowed: u64,
    pub doubled: u64,
    pub overtaken: u64,
}

#[derive(Debug)]
struct Frame {
    from: usize,
    to: usize,
    bytes: Arc<[u8]>,
}

/// The direction from one port to another.
#[derive(Debug, Default)]
struct Lane {
    /// The time when the last frame is due. The next frame is never due earlier.
    last_us: u64,
    /// The time at which a rate-limited link finishes sending the earlier frames.
    busy_until_us: u64,
    bytes: usize,
}

#[derive(Debug)]
pub struct Switch {
    hosts: usize,
    /// The network settings and the current faults: cuts, packet loss and the delay factor.
    pub network: SimulatedNetwork,
    rng: Rng,
    lanes: BTreeMap<(usize, usize), Lane>,
    /// The frames in flight, sorted by due time and then by arrival.
    waiting: BTreeMap<(u64, u64), Frame>,
    number: u64,
    pub statistics: Statistics,
}

impl Switch {
    /// The hosts use the ports `0..hosts`. Clients use port `hosts`, which has no faults.
    pub fn new(settings: Settings, seed: u64, hosts: usize) -> Self {
        Self {
            hosts,
            network: SimulatedNetwork::new(settings, seed),
            rng: Rng::of(seed, "switch"),
            lanes: BTreeMap::new(),
            waiting: BTreeMap::new(),
            number: 0,
            statistics: Statistics::default(),
        }
    }

    /// The MAC address for the device of a port. It contains the port, so the switch needs no address table.
    pub fn address_of(port: usize) -> [u8; 6] {
        let [high, low] = (port as u16).to_be_bytes();
        // 0x02 marks a locally administered address. The next two bytes are `fm` in ASCII.
        [0x02, 0x66, 0x6d, 0x00, high, low]
    }

    /// Takes a frame that the host at `from` sent.
    pub fn handle_frame(&mut self, from: usize, frame: &[u8], now_us: u64) {
        if frame.len() < HEADER_BYTES {
            return;
        }
        let bytes: Arc<[u8]> = frame.into();
        // Hosts need broadcasts to look up addresses (ARP).
        let is_broadcast = frame[0] & 1 == 1;
        for to in (0..=self.hosts).filter(|to| *to != from) {
            if is_broadcast || frame[..6] == Self::address_of(to) {
                self.send(from, to, &bytes, now_us);
            }
        }
    }

    fn send(&mut self, from: usize, to: usize, bytes: &Arc<[u8]>, now_us: u64) {
        if from == self.hosts || to == self.hosts {
            return self.queue(from, to, bytes, now_us);
        }
        let SimulatedNetwork { settings, faults, .. } = &self.network;
        if faults.is_cut(from, to) || self.network.is_behind_nat(to) && opens_connection(bytes) {
            self.statistics.cut += 1;
            return;
        }
        if self.rng.happens(settings.loss.max(faults.loss)) {
            self.statistics.lost += 1;
            return;
        }
        let lane = self.lanes.entry((from, to)).or_default();
        let turn_us = lane.busy_until_us.max(now_us);
        if lane.bytes + bytes.len() > LANE_BYTES_MAX || turn_us - now_us > TURN_US_MAX {
            self.statistics.overflowed += 1;
            return;
        }
        // 1 kB/s is 1 byte per millisecond.
        lane.busy_until_us = turn_us + (bytes.len() as u64 * 1_000).checked_div(settings.kilobytes_per_s).unwrap_or(0);
        let jitter_us = self.rng.below((settings.jitter_ms * 1_000.0) as u64 + 1);
        let due_us = (lane.busy_until_us + self.network.delay_us(from, to) + jitter_us).max(lane.last_us);
        let late_us = due_us + self.rng.between(LATE_US.0, LATE_US.1);
        let overtaken = self.rng.happens(settings.reorder);
        let doubled = !overtaken && self.rng.happens(settings.duplicate);
        self.statistics.overtaken += u64::from(overtaken);
        self.statistics.doubled += u64::from(doubled);
        if !overtaken {
            lane.last_us = due_us;
            self.queue(from, to, bytes, due_us);
        }
        if overtaken || doubled {
            self.queue(from, to, bytes, late_us);
        }
    }

    fn queue(&mut self, from: usize, to: usize, bytes: &Arc<[u8]>, due_us: u64) {
        self.lanes.entry((from, to)).or_default().bytes += bytes.len();
        self.number += 1;
        self.waiting.insert((due_us, self.number), Frame { from, to, bytes: bytes.clone() });
    }

    pub fn next_due_us(&self) -> Option<u64> {
        self.waiting.first_key_value().map(|((due_us, _), _)| *due_us)
    }

    /// The next frame that is due, and the port it goes to.
    pub fn take_due(&mut self, now_us: u64) -> Option<(usize, Arc<[u8]>)> {
        while self.next_due_us()? <= now_us {
            let (_, Frame { from, to, bytes }) = self.waiting.pop_first()?;
            if let Some(lane) = self.lanes.get_mut(&(from, to)) {
                lane.bytes -= bytes.len();
            }
            // A cut also drops the frames that are on their way.
            if self.network.faults.is_cut(from, to) {
                self.statistics.cut += 1;
                continue;
            }
            if from != self.hosts && to != self.hosts {
                self.statistics.passed += 1;
            }
            return Some((to, bytes));
        }
        None
    }
}

/// True for the first frame of a TCP connection over IPv4. It has the flag SYN, but not ACK.
pub(super) fn opens_connection(frame: &[u8]) -> bool {
    const TCP: u8 = 6;
    const SYN: u8 = 0x02;
    const ACK: u8 = 0x10;
    let Some(([.., 0x08, 0x00], packet)) = frame.split_first_chunk::<HEADER_BYTES>() else { return false };
    let flags = packet.first().and_then(|first| packet.get(usize::from(first & 0x0f) * 4 + 13));
    packet.get(9) == Some(&TCP) && flags.is_some_and(|flags| flags & (SYN | ACK) == SYN)
}

#[cfg(test)]
mod tests {
    use super::*;

    const OUTSIDE: usize = 3;

    fn settings(delay_ms: f64) -> Settings {
        Settings { delay_ms: [delay_ms, delay_ms], jitter_ms: 0.0, ..Settings::default() }
    }

    fn switch(settings: Settings) -> Switch {
        Switch::new(settings, 1, OUTSIDE)
    }

    fn frame(to: [u8; 6], number: u32) -> Vec<u8> {
        let mut frame = to.to_vec();
        frame.extend([0; 8]);
        frame.extend(number.to_be_bytes());
        frame
    }

    fn number(frame: &[u8]) -> u32 {
        u32::from_be_bytes(frame[HEADER_BYTES..HEADER_BYTES + 4].try_into().unwrap())
    }

    /// Sends all frames at `at_us`. Each frame is given as `(from, to, number)`.
    fn send(switch: &mut Switch, at_us: u64, frames: &[(usize, usize, u32)]) {
        for (from, to, number) in frames {
            switch.handle_frame(*from, &frame(Switch::address_of(*to), *number), at_us);
        }
    }

    /// Takes all frames that are due by `until_us`. Returns `(time, port, number)` for each frame.
    fn drain(switch: &mut Switch, until_us: u64) -> Vec<(u64, usize, u32)> {
        let mut out = Vec::new();
        while let Some(due_us) = switch.next_due_us().filter(|due_us| *due_us <= until_us) {
            out.extend(switch.take_due(due_us).map(|(to, bytes)| (due_us, to, number(&bytes))));
        }
        out
    }

    #[test]
    fn a_frame_comes_after_the_delay_of_its_pair_and_no_earlier() {
        let mut switch = switch(settings(20.0));
        send(&mut switch, 1_000, &[(0, 1, 7)]);
        assert_eq!(switch.take_due(20_999), None);
        assert_eq!(switch.take_due(21_000).map(|(to, bytes)| (to, number(&bytes))), Some((1, 7)));
        assert_eq!(switch.take_due(u64::MAX), None);
    }

    #[test]
    fn the_delay_is_the_one_that_the_simulator_draws() {
        let wide = Settings { delay_ms: [1.0, 80.0], jitter_ms: 0.0, ..Settings::default() };
        let mut switch = switch(wide.clone());
        send(&mut switch, 0, &[(0, 1, 1), (0, 2, 2)]);
        let simulated = SimulatedNetwork::new(wide, 1);
        let mut due = [1, 2].map(|to| (simulated.delay_us(0, to), to, to as u32));
        due.sort_unstable();
        assert_eq!(drain(&mut switch, u64::MAX), due);
    }

    #[test]
    fn regions_give_each_pair_its_delay() {
        let regions = vec!["east".to_owned(), "west".to_owned()];
        let region_delay_ms = vec![vec![1.0, 60.0], vec![90.0, 1.0]];
        let mut switch = switch(Settings { regions, region_delay_ms, ..settings(5.0) });
        send(&mut switch, 0, &[(0, 1, 1), (1, 0, 2), (0, 2, 3)]);
        assert_eq!(drain(&mut switch, u64::MAX), [(1_000, 2, 3), (60_000, 1, 1), (90_000, 0, 2)]);
    }

    #[test]
    fn jitter_keeps_the_order_and_reordering_changes_it() {
        let sent = |settings: Settings| {
            let mut switch = switch(settings);
            (0..200).for_each(|n| send(&mut switch, u64::from(n) * 10, &[(0, 1, n)]));
            drain(&mut switch, u64::MAX).into_iter().map(|(_, _, n)| n).collect::<Vec<_>>()
        };
        let in_order: Vec<u32> = (0..200).collect();
        assert_eq!(sent(Settings { jitter_ms: 30.0, ..settings(5.0) }), in_order);
        let mut overtaken = sent(Settings { reorder: 0.2, ..settings(5.0) });
        assert_ne!(overtaken, in_order);
        overtaken.sort_unstable();
        assert_eq!(overtaken, in_order, "reordering loses no frames");
    }

    #[test]
    fn a_cut_is_one_way_and_drops_frames_in_flight() {
        let mut switch = switch(settings(20.0));
        send(&mut switch, 0, &[(0, 1, 1)]);
        switch.network.faults.cut(0, 1);
        send(&mut switch, 0, &[(0, 1, 2), (1, 0, 3), (0, 2, 4)]);
        assert_eq!(drain(&mut switch, 30_000), [(20_000, 0, 3), (20_000, 2, 4)]);
        switch.network.faults.heal(0, 1);
        send(&mut switch, 30_000, &[(0, 1, 5)]);
        assert_eq!(drain(&mut switch, u64::MAX), [(50_000, 1, 5)]);
        assert_eq!((switch.statistics.cut, switch.statistics.passed), (2, 3));
    }

    #[test]
    fn packet_loss_does_not_affect_clients() {
        let mut switch = switch(settings(20.0));
        switch.network.faults.loss = 1.0;
        send(&mut switch, 0, &[(OUTSIDE, 1, 1), (1, OUTSIDE, 2), (1, 2, 3)]);
        assert_eq!(drain(&mut switch, u64::MAX), [(0, 1, 1), (0, OUTSIDE, 2)]);
        assert_eq!(switch.statistics, Statistics { lost: 1, ..Statistics::default() });
    }

    #[test]
    fn a_broadcast_reaches_all_other_ports_and_invalid_frames_are_dropped() {
        let mut switch = switch(settings(0.0));
        switch.handle_frame(1, &frame([0xff; 6], 1), 0);
        assert_eq!(drain(&mut switch, 0), [(0, 0, 1), (0, 2, 1), (0, OUTSIDE, 1)]);
        switch.handle_frame(1, &frame([0x02, 0, 0, 0, 0, 2], 2), 0);
        send(&mut switch, 0, &[(1, OUTSIDE + 1, 3)]);
        // This frame is too short.
        switch.handle_frame(1, &[0xff; HEADER_BYTES - 1], 0);
        assert_eq!(drain(&mut switch, u64::MAX), []);
    }

    #[test]
    fn a_full_lane_drops_frames_without_affecting_other_lanes() {
        let mut switch = switch(settings(20.0));
        let mut large = frame(Switch::address_of(1), 1);
        large.resize(LANE_BYTES_MAX / 4, 0);
        (0..5).for_each(|_| switch.handle_frame(0, &large, 0));
        send(&mut switch, 0, &[(0, 2, 2)]);
        assert_eq!(drain(&mut switch, u64::MAX).len(), 5);
        assert_eq!(switch.statistics.overflowed, 1);
        switch.handle_frame(0, &large, 0);
        assert_eq!(drain(&mut switch, u64::MAX).len(), 1, "there is room again");
    }

    #[test]
    fn a_rate_limit_spreads_frames_out_and_a_slow_link_multiplies_the_delay() {
        let mut switch = switch(Settings { kilobytes_per_s: 100, ..settings(1.0) });
        let mut of_1000 = frame(Switch::address_of(1), 1);
        of_1000.resize(1_000, 0);
        (0..100).for_each(|_| switch.handle_frame(0, &of_1000, 0));
        let out: Vec<u64> = drain(&mut switch, u64::MAX).into_iter().map(|(at_us, _, _)| at_us).collect();
        assert_eq!(out[..3], [11_000, 21_000, 31_000]);
        assert_eq!((out.len() as u64, switch.statistics.overflowed), (TURN_US_MAX / 10_000 + 1, 49));
        switch.network.faults.factor = 10.0;
        switch.handle_frame(0, &of_1000, 10_000_000);
        assert_eq!(drain(&mut switch, u64::MAX), [(10_020_000, 1, 1)]);
    }

    #[test]
    fn a_doubled_frame_comes_twice() {
        let mut switch = switch(Settings { duplicate: 1.0, ..settings(1.0) });
        send(&mut switch, 0, &[(0, 1, 9)]);
        let out: Vec<_> = drain(&mut switch, u64::MAX).into_iter().map(|(_, to, n)| (to, n)).collect();
        assert_eq!(out, [(1, 9), (1, 9)]);
    }
}
