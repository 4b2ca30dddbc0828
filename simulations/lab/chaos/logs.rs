//! Reads what the nodes have logged for the lab. Unlike an answer, a log has each short lease, and outlives its node.

use std::fs;

use folkmoot_contract::Time;
use folkmoot_core::clock::HybridTime;
use folkmoot_fleet::leases::LeaseLogRecord;
use folkmoot_sim::leases::Leases;

use crate::driver::Driver;

/// The target of the line that a node logs when a request begins to wait.
const WAITS: &str = "folkmoot::waits";

/// The flag that makes a node log these lines.
pub fn flag() -> String {
    format!("--log=info,{}=debug,{WAITS}=debug", LeaseLogRecord::LOG_TARGET)
}

pub fn read(driver: &Driver, node: usize) -> String {
    let plan = driver.plan();
    fs::read_to_string(plan.dir.join(format!("{}.log", plan.names[node]))).unwrap_or_default()
}

pub fn count_waits(driver: &Driver, node: usize) -> usize {
    read(driver, node).matches(WAITS).count()
}

/// The leases so far. `began` is the start of the run.
pub fn leases(driver: &Driver, began: Time) -> Leases {
    let mut all = Vec::new();
    let mut leases = Leases::default();
    let target = format!(" DEBUG {}: ", LeaseLogRecord::LOG_TARGET);
    for node in 0..driver.plan().names.len() {
        all.extend(read(driver, node).lines().filter_map(|line| {
            let (time, news) = line.split_once(&target)?;
            let time = time.parse::<Time>().ok()?;
            let news = serde_json::from_str::<LeaseLogRecord>(news).ok()?;
            Some((time, node, news))
        }));
    }
    let of_guests = driver.guest_work().leases.into_iter();
    all.extend(of_guests.map(|(at_ms, host, news)| (Time(HybridTime::from_ms(at_ms)), host, news)));
    all.sort_by_key(|(time, ..)| time.0);
    for (time, node, news) in all {
        leases.note(time.0.ms().saturating_sub(began.0.ms()) * 1_000, node, news);
    }
    leases
}
