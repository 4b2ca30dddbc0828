//! Checks the clocks. Where concurrent writes cannot merge, the latest one wins. So a wrong clock picks wrong winners.

use folkmoot_terminal::output::many;

use crate::doctor::finding::{Check, DoctorFinding};
use crate::doctor::gather::{Offset, Probe};

pub fn synchronized(is_synchronized: &Probe<bool>) -> DoctorFinding {
    let check = Check("clock.sync");
    match is_synchronized {
        Ok(true) => check.ok("the clock is synchronized"),
        Ok(false) => check.warning(
            "the clock is not synchronized",
            "Install chrony, or run `timedatectl set-ntp true`. Check that the host reaches its time servers",
        ),
        Err(error) => check.unknown(
            format!("cannot ask a time service ({error})"),
            "Check that a time service such as chrony runs. In a container, check its host",
        ),
    }
}

pub fn skew(offsets: &[Offset], skew_ms_max: u64) -> Vec<DoctorFinding> {
    let check = Check("clock.skew");
    let mut findings = Vec::new();
    let mut good = Vec::new();
    let mut silent = Vec::new();
    for Offset { member, ahead_ms } in offsets {
        let fix = format!("Check the time service on {member} and on this host");
        match *ahead_ms {
            None => silent.push(member.as_str()),
            Some(ms) if ms.unsigned_abs() <= skew_ms_max => good.push(ms.unsigned_abs()),
            Some(ms @ 0..) => findings.push(check.warning(format!("the clock of {member} is {ms} ms ahead"), fix)),
            Some(ms) => findings.push(check.warning(
                format!("the clock of {member} is {} ms behind, or its writes arrive that late", ms.unsigned_abs()),
                fix,
            )),
        }
    }
    if let Some(most) = good.iter().max() {
        let members = many(good.len() as u64, "other member");
        findings.push(check.ok(format!("compared with {members}: the largest difference is about {most} ms")));
    }
    if !silent.is_empty() {
        findings.push(check.unknown(
            format!("no new host report was read from {}", silent.join(", ")),
            "Run `date` on these hosts to compare the clocks. The doctor needs host_report = \"on\" on them",
        ));
    }
    findings
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::doctor::finding::Level;

    #[test]
    fn a_clock_that_cannot_be_checked_is_not_ok() {
        synchronized(&Ok(true)).assert(Level::Ok, &[]);
        synchronized(&Ok(false)).assert(Level::Warning, &["chrony"]);
        synchronized(&Err("no bus".to_owned())).assert(Level::Unknown, &["no bus"]);
    }

    #[test]
    fn a_skew_is_found_in_both_directions() {
        let offsets = [("a", Some(501)), ("b", Some(-501)), ("c", Some(-500)), ("d", None)];
        let findings = skew(&offsets.map(|(name, ahead_ms)| Offset { member: name.to_owned(), ahead_ms }), 500);
        findings[0].assert(Level::Warning, &["a is 501 ms ahead"]);
        findings[1].assert(Level::Warning, &["b is 501 ms behind"]);
        findings[2].assert(Level::Ok, &["1 other member:", "500 ms"]);
        findings[3].assert(Level::Unknown, &["from d", "host_report"]);
        assert!(findings.len() == 4 && skew(&[], 500).is_empty());
    }
}
