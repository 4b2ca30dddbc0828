//! In a calm cluster, the most suitable members vote. A voter that stops hands its vote only to a member that is fit
//! for it, and the voters do not shrink by that.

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

/// A change of voters that removes a voter because it stops in good order.
#[derive(Debug)]
pub struct Handover {
    /// The name of the voter that stops.
    pub from: String,
    /// The members that get a vote.
    pub to: Vec<Successor>,
}

/// A member that gets a vote in a [`Handover`].
#[derive(Debug)]
pub struct Successor {
    /// Its name.
    pub name: String,
    /// True if it is ephemeral, or has `vote = off`.
    pub abstains: bool,
    /// True if it has not caught up since its start.
    pub is_behind: bool,
    /// True if it began to stop no later than the voter.
    pub was_stopping: bool,
}

/// Checks a handover when it begins.
pub fn check_handover(Handover { from, to }: &Handover) -> Verdict {
    if to.is_empty() {
        return wrong("voters", format!("the voters shrink, because {from} stops without a successor"));
    }
    to.iter().try_for_each(|successor| {
        let flaw = match successor {
            Successor { abstains: true, .. } => "must not vote",
            Successor { is_behind: true, .. } => "has not caught up",
            Successor { was_stopping: true, .. } => "is stopping too",
            _ => return Ok(()),
        };
        wrong("voters", format!("the vote of {from} goes to {}, which {flaw}", successor.name))
    })
}
