//! Facts about the host that need no settings.

use serde::Serialize;
use sysinfo::System;

use super::bounded::{Probe, output_of};

/// The answers of the time services have one line.
const ANSWER_BYTES_MAX: u64 = 1 << 10;

#[derive(Debug, Serialize)]
pub struct Host {
    pub system: Option<String>,
    pub kernel: Option<String>,
    pub architecture: &'static str,
    pub cpus: Option<usize>,
    pub load_1m: Option<f64>,
    pub uptime_s: Option<u64>,
    /// True if a time service says that the clock is synchronized.
    pub is_synchronized: Probe<bool>,
}

impl Host {
    pub async fn read() -> Self {
        Self {
            system: System::long_os_version().ok(),
            kernel: System::kernel_version().ok(),
            architecture: std::env::consts::ARCH,
            cpus: std::thread::available_parallelism().ok().map(usize::from),
            load_1m: System::load_average().ok().map(|load| load.one),
            uptime_s: System::uptime().ok(),
            is_synchronized: is_synchronized().await,
        }
    }
}

/// Asks other programs, because the system call `adjtimex` needs unsafe code. `timedatectl` reports the flag of the
/// kernel, so it works with every time service.
async fn is_synchronized() -> Probe<bool> {
    let (systemd, chrony) = tokio::join!(
        output_of("timedatectl", &["show", "--property=NTPSynchronized", "--value"], ANSWER_BYTES_MAX),
        output_of("chronyc", &["-n", "-c", "tracking"], ANSWER_BYTES_MAX),
    );
    let parse = |text: String| parse_answer(&text).ok_or_else(|| format!("unexpected answer `{}`", text.trim()));
    systemd.and_then(parse).or_else(|first| chrony.and_then(parse).map_err(|second| format!("{first}; {second}")))
}

/// `timedatectl` prints one word. The last field of `chronyc` is the leap status.
fn parse_answer(text: &str) -> Option<bool> {
    match text.trim().rsplit(',').next()? {
        "yes" | "Normal" | "Insert second" | "Delete second" => Some(true),
        "no" | "Not synchronised" => Some(false),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_clear_answer_of_a_time_service_counts() {
        let answers =
            ["yes\n", "0A000001,10.0.0.1,3,64.1,Normal\n", "no\n", "0,,0,1.0,Not synchronised\n", "506 Cannot"];
        assert_eq!(answers.map(parse_answer), [Some(true), Some(true), Some(false), Some(false), None]);
    }
}
