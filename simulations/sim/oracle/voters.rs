//! In a calm cluster, the most suitable members vote.

use super::{Verdict, wrong};

/// A running member, as the scenario describes it.
#[derive(Debug)]
pub struct Member<'a> {
    /// Its name.
    pub name: &'a str,
    /// Empty if the scenario has no regions.
    pub region: &'a str,
    /// True if it can only dial out.
    pub is_behind_nat: bool,
    /// True if it has `vote = off`.
    pub abstains: bool,
    /// True if it is a voter.
    pub votes: bool,
}

/// `folkmoot chaos` uses this check, too.
pub fn check(members: &[Member<'_>]) -> Verdict {
    let suitable = || members.iter().filter(|member| !member.is_behind_nat && !member.abstains);
    let voters = || members.iter().filter(|member| member.votes);
    let in_region = |of: &Member<'_>| voters().filter(|voter| voter.region == of.region).count();
    // With fewer, unsuitable members have to vote.
    if suitable().count() < 3 {
        return Ok(());
    }
    if let Some(voter) = voters().find(|voter| voter.is_behind_nat || voter.abstains) {
        return wrong("voters", format!("an unsuitable member votes: {voter:?}"));
    }
    for voter in voters() {
        if let Some(other) = suitable().find(|other| !other.votes && in_region(other) + 1 < in_region(voter)) {
            return wrong(
                "voters",
                format!("{} votes, but the region of {} needs a voter more", voter.name, other.name),
            );
        }
    }
    if voters().count() < 3 { wrong("voters", "fewer than three running members vote") } else { Ok(()) }
}
