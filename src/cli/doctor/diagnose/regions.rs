//! Checks that the quorum survives the loss of any one region.
//!
//! The cluster spreads three or five votes evenly over the regions of the members that may vote. So the operator can
//! only change which members those are.

use std::collections::BTreeMap;

use folkmoot_contract::MemberView;

use crate::doctor::finding::{Check, DoctorFinding};

/// With fewer regions, one of them always has half of the voters.
const REGIONS_MIN: usize = 3;
/// The cluster has this many voters if enough members may vote, and otherwise three.
const VOTERS_MAX: usize = 5;
/// A majority of [`VOTERS_MAX`] survives the loss of this many.
const VOTERS_PER_REGION_MAX: usize = 2;

/// `voters` has node ids. Skips the check if no member has a region.
pub fn spread(members: &[MemberView], voters: &[String]) -> Option<DoctorFinding> {
    let check = Check("cluster.regions");
    let members = Vec::from_iter(members.iter().filter(|member| member.state != "left" && !member.ephemeral));
    if voters.is_empty() || members.iter().all(|member| member.region.is_empty()) {
        return None;
    }
    let mut counts = BTreeMap::<&str, usize>::new();
    for voter in members.iter().filter(|member| voters.contains(&member.node)) {
        *counts.entry(&voter.region).or_default() += 1;
    }

    let critical = counts.iter().find(|(region, count)| !region.is_empty() && **count * 2 >= voters.len());
    if let Some((region, count)) = critical {
        let risk = format!(
            "the loss of the region {region} would end the quorum, as it has {count} of {} votes",
            voters.len()
        );
        return Some(match improvement(&members, voters) {
            Some(fix) => check.warning(risk, fix),
            None => check.ok(format!("{risk}. To avoid that, a cluster needs running members in three regions")),
        });
    }
    if let Some(voter) = members.iter().find(|member| member.region.is_empty() && voters.contains(&member.node)) {
        return Some(check.unknown(
            format!("the voter {} has no region, so the doctor cannot tell what would fail with it", voter.name),
            "Set region on every member that may vote, and restart these nodes one at a time",
        ));
    }
    Some(check.ok("the quorum survives the loss of any one region"))
}

/// The running members of one region.
#[derive(Default)]
struct Region<'a> {
    /// The number of those that the cluster chooses its voters from.
    eligible: usize,
    /// The others. The last one is the easiest to make eligible.
    spare: Vec<&'a MemberView>,
}

/// The advice that leaves no region with half of the voters. `None` if these members allow no such choice.
fn improvement(members: &[&MemberView], voters: &[String]) -> Option<String> {
    let mut regions = regions_of(members, voters);
    if regions.len() < REGIONS_MIN {
        return None;
    }
    let mut steps = Vec::new();
    while regions.values().filter(|region| region.eligible > 0).count() < REGIONS_MIN {
        steps.push(admit_one(&mut regions)?);
    }

    let eligible: usize = regions.values().map(|region| region.eligible).sum();
    let keeps_three_voters = eligible < VOTERS_MAX && voters.len() <= REGIONS_MIN;
    let safe_votes = |it: &Region<'_>| it.eligible.min(VOTERS_PER_REGION_MAX);
    while !keeps_three_voters && regions.values().map(safe_votes).sum::<usize>() < VOTERS_MAX {
        let Some(step) = admit_one(&mut regions) else {
            let (largest, _) = regions.iter().max_by_key(|(_, region)| region.eligible)?;
            steps.push(format!(
                "Add a member outside {largest}, or set vote = \"off\" on all members in {largest} but one and restart \
                 them one at a time, which leaves three voters"
            ));
            break;
        };
        steps.push(step);
    }
    if steps.is_empty() {
        return Some("Wait, and start any voter that is down. The cluster then moves the votes by itself".to_owned());
    }
    Some(steps.join(". "))
}

fn regions_of<'a>(members: &[&'a MemberView], voters: &[String]) -> BTreeMap<&'a str, Region<'a>> {
    let mut regions = BTreeMap::<&str, Region<'_>>::new();
    for member in members.iter().filter(|member| member.state != "down") {
        if voters.contains(&member.node) || member.may_vote == Some(true) && !member.behind_nat {
            regions.entry(&member.region).or_default().eligible += 1;
        } else if !member.region.is_empty() {
            regions.entry(&member.region).or_default().spare.push(member);
        }
    }
    for region in regions.values_mut() {
        region.spare.sort_by_key(|member| !member.behind_nat);
    }
    regions
}

/// Makes a member eligible in the region that needs it most, and says what the operator must do for that.
fn admit_one(regions: &mut BTreeMap<&str, Region<'_>>) -> Option<String> {
    let open = regions.values_mut().filter(|it| it.eligible < VOTERS_PER_REGION_MAX && !it.spare.is_empty());
    let region = open.min_by_key(|it| (it.eligible, it.spare.iter().all(|member| member.behind_nat)))?;
    region.eligible += 1;
    let MemberView { name, region, may_vote, behind_nat, .. } = region.spare.pop()?;
    let turn_on = format!("Set vote = \"on\" on {name} in {region}, and restart it");
    Some(match (may_vote, behind_nat) {
        (Some(true), _) => format!("Open the port of {name} in {region} to all members, as it is behind NAT"),
        (Some(false), false) => turn_on,
        _ => format!("{turn_on}. Make sure that all members can reach its port"),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::doctor::finding::Level;

    /// Each word is a member. Its first letter is its region, or `_` for none. `*` marks a voter, `-` has voting off,
    /// `n` is behind NAT, `e` is ephemeral, `d` is down, and about `?` the node has not heard.
    fn diagnose(cluster: &str) -> Option<DoctorFinding> {
        let member = |(number, word): (usize, &str)| MemberView {
            node: format!("{word}{number}"),
            name: format!("h{number}"),
            region: word[..1].replace('_', ""),
            state: if word.contains('d') { "down" } else { "alive" }.to_owned(),
            may_vote: (!word.contains('?')).then_some(!word.contains('-')),
            behind_nat: word.contains('n'),
            ephemeral: word.contains('e'),
            ..MemberView::default()
        };
        let members = Vec::from_iter(cluster.split(' ').enumerate().map(member));
        let voters = Vec::from_iter(members.iter().map(|it| it.node.clone()).filter(|node| node.contains('*')));
        spread(&members, &voters)
    }

    #[test]
    fn nothing_is_a_warning_where_nothing_better_is_possible() {
        assert!(diagnose("_* _* _*").is_none());
        for cluster in ["A*", "A* A* A* B-", "A* A* A* B* B*", "A* A* B* Ce-", "A* A* B* Cd", "A* A* B* _-"] {
            diagnose(cluster).unwrap().assert(Level::Ok, &["region A would end", "three regions"]);
        }
        for cluster in ["A* B* C*", "A* A* B* B* C* A A"] {
            diagnose(cluster).unwrap().assert(Level::Ok, &["survives"]);
        }
        diagnose("A* _* _*").unwrap().assert(Level::Unknown, &["h1 has no region"]);
    }

    #[test]
    fn the_advice_names_just_the_members_that_must_change() {
        for (cluster, words, named) in [
            ("A* A* B* C-", "vote = \"on\" on h3 in C", 1),
            ("A* B- C-", "vote = \"on\"", 2),
            ("A* A* B* Cn", "Open the port of h3", 1),
            ("A* A* B* Cn C-", "vote = \"on\" on h4", 1),
            ("A* A* B* C?", "can reach its port", 1),
            ("A* A* A* B* B* C- C-", "vote = \"on\"", 1),
            ("A* A* A* B- B- C-", "vote = \"on\"", 3),
            ("A* A* A* B* C* B-", "vote = \"on\" on h5", 1),
            ("A* A* A* B* C*", "vote = \"off\" on all members in A but one", 0),
            ("A* A* B* C*", "vote = \"off\" on all members in A but one", 0),
            ("A* A* A* B- C-", "vote = \"off\" on all members in A but one", 2),
            ("A* A* B* C", "by itself", 0),
        ] {
            let finding = diagnose(cluster).unwrap();
            finding.assert(Level::Warning, &["region A would end", words]);
            let fix = finding.fix.unwrap();
            assert_eq!(
                (0..9).filter(|number| fix.contains(&format!(" h{number} "))).count(),
                named,
                "{cluster}: {fix}"
            );
        }
    }
}
