//! Says what is wrong with the fleet, and what to do. The overview of the dashboard has the same findings.

use folkmoot_client::view::state_word;
use folkmoot_contract::{AlertSeverity, AlertView, MemberLag};
use folkmoot_terminal::output::many;
use serde::Serialize;

use super::state::Snapshot;

/// A finding names this many members, and counts the others.
const NAMES_MAX: usize = 3;

#[derive(Debug, Clone, Serialize)]
pub struct FleetFinding {
    pub tone: Tone,
    pub title: String,
    pub advice: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Tone {
    Bad,
    Warn,
    Good,
    /// Needs no attention.
    Muted,
}

/// The state of a member in one word, and its tone.
pub fn state_of(member: &MemberLag) -> (&str, Tone) {
    match member.state.as_str() {
        "alive" if member.behind => ("behind", Tone::Warn),
        "alive" => ("alive", Tone::Good),
        "unlinked" => ("unlinked", Tone::Muted),
        away => (state_word(away), Tone::Bad),
    }
}

pub fn tone_of(alert: &AlertView) -> Tone {
    match alert.severity {
        AlertSeverity::Critical => Tone::Bad,
        AlertSeverity::Warning => Tone::Warn,
        AlertSeverity::Info => Tone::Muted,
    }
}

/// The most urgent finding comes first. There is always at least one.
pub fn findings(snapshot: &Snapshot) -> Vec<FleetFinding> {
    let members = &snapshot.lag.members;
    let mut found = Vec::new();
    let mut add =
        |tone, title: String, advice: &str| found.push(FleetFinding { tone, title, advice: advice.to_owned() });
    if let Some(reason) = snapshot.lag.not_ready.first() {
        let advice = format!("Cause: {reason}. For details, run `folkmoot status` on its host.");
        add(Tone::Bad, "This node is not ready".to_owned(), &advice);
    }
    if let Some(subject) = subject(members, Tone::Bad) {
        let advice = "A host is down, or the network is cut. Both sides can still write, so their data can differ. \
                      Run `folkmoot doctor` on each unreachable host.";
        add(Tone::Bad, format!("{subject} unreachable"), advice);
    }
    if !snapshot.quorum && !members.is_empty() {
        let advice = "It refuses locks, VM starts and claims, except those of offline tasks. \
                      `folkmoot members ls --voters` lists the voters.";
        add(Tone::Bad, "This node cannot reach a majority of the voters".to_owned(), advice);
    }
    if let Some(subject) = subject(members, Tone::Warn) {
        let advice = "Reads there show older data. If the lag does not fall, check the disk and network of that host.";
        add(Tone::Warn, format!("{subject} behind"), advice);
    }
    if let count @ 1.. = snapshot.conflicts.len() {
        let more = if snapshot.more_conflicts { "Over " } else { "" };
        let verb = if count == 1 { "waits" } else { "wait" };
        let title = format!("{more}{} {verb} for a decision", many(count as u64, "conflict"));
        add(Tone::Warn, title, "`folkmoot conflicts show ID` compares the values.");
    }
    let tones: Vec<Tone> = snapshot.firing().map(tone_of).filter(|tone| *tone != Tone::Muted).collect();
    if let Some(tone) = tones.iter().min() {
        let title = format!("This node has {}", many(tones.len() as u64, "alert"));
        add(*tone, title, "`folkmoot alerts` says what to do.");
    }
    if found.is_empty() {
        found.push(whole(members));
    }
    found.sort_by_key(|finding| finding.tone);
    found
}

fn whole(members: &[MemberLag]) -> FleetFinding {
    let reached = members.iter().filter(|member| member.state == "alive").count();
    let title = if reached == members.len() { "The fleet is whole" } else { "All peers of this node are connected" };
    let advice = format!("This node reaches {reached} of {}.", many(members.len() as u64, "member"));
    FleetFinding { tone: Tone::Good, title: title.to_owned(), advice }
}

/// The start of a sentence about the members with this tone, as in `ash and oak are`.
fn subject(members: &[MemberLag], tone: Tone) -> Option<String> {
    let with_tone = members.iter().filter(|member| state_of(member).1 == tone);
    let mut names: Vec<&str> = with_tone.map(|member| member.name.as_str()).collect();
    names.sort_unstable();
    Some(match names.split_last()? {
        (only, []) => format!("{only} is"),
        (last, others) if names.len() <= NAMES_MAX => format!("{} and {last} are", others.join(", ")),
        _ => format!("{} and {} more are", names[..NAMES_MAX].join(", "), names.len() - NAMES_MAX),
    })
}
