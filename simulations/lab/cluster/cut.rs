//! `folkmoot cluster cut`: turns groups of names into a fault, and says exactly what was cut.

use std::collections::BTreeSet;

use folkmoot_terminal::exit::Error;

use super::request::Reply;
use super::settings::unknown_node;
use crate::driver::{Driver, Fault};

pub(super) async fn begin(driver: &Driver, typed: &[String], one_way: bool) -> Result<Reply, Error> {
    // The user may have named a stranger, and must then learn why the cluster does not know it.
    driver.check_no_strangers().await?;
    let names = driver.names();
    let groups = groups(&names, typed)?;
    driver.apply(&Fault::Cut(directions(&groups, one_way)?)).await?;

    let links = driver.links();
    let mentioned: BTreeSet<usize> = groups.iter().flatten().copied().collect();
    let mut reply = Reply { groups: vec![Vec::new(); groups.len()], ..Reply::default() };
    for (member, name) in driver.names().into_iter().enumerate() {
        let stand_in = links.stand_in(member, &mentioned);
        match groups.iter().position(|group| group.contains(&stand_in)) {
            Some(side) => reply.groups[side].push(name),
            None => reply.bridges.push(name),
        }
    }
    let sides = Vec::from_iter(reply.groups.iter().map(|side| side.join(",")));
    reply.message = match one_way {
        true => format!("cut the messages from {}", sides.join(" to ")),
        false => format!("cut {}", sides.join(" from ")),
    };
    if !reply.bridges.is_empty() {
        reply.message += &format!("; writes can still pass through {}", reply.bridges.join(","));
    }
    Ok(reply)
}

pub(super) async fn undo(driver: &Driver, typed: &[String], one_way: bool) -> Result<Reply, Error> {
    let names = driver.names();
    let pairs = directions(&groups(&names, typed)?, one_way)?;
    let links = driver.links();
    if !links.can_mend(&pairs) {
        let cause = match pairs.iter().find(|(from, to)| !links.is_cut(*from, *to)) {
            Some((from, to)) => format!("{} is not cut from {}", names[*from], names[*to]),
            None => String::from("no cut has these groups"),
        };
        let advice = "give the groups of an earlier cut, or end all faults with `folkmoot cluster heal`";
        return Err(Error::Failed(format!("{cause}: {advice}")));
    }
    driver.apply(&Fault::Mend(pairs)).await?;
    Ok(String::from("ended this cut").into())
}

/// The indexes of the members with this name, at least one. A guest can have the name of a member that has stopped.
pub(super) fn members_named(names: &[String], name: &str) -> Result<Vec<usize>, Error> {
    let members = Vec::from_iter((0..names.len()).filter(|member| names[*member] == name));
    if members.is_empty() { Err(unknown_node(names, name)) } else { Ok(members) }
}

/// A single group gets all other members as the second.
fn groups(names: &[String], typed: &[String]) -> Result<Vec<Vec<usize>>, Error> {
    let mut groups = typed.iter().map(|text| group(names, text)).collect::<Result<Vec<_>, Error>>()?;
    let mut named = BTreeSet::new();
    if let Some(twice) = groups.iter().flatten().find(|node| !named.insert(**node)) {
        return Err(Error::Usage(format!("{} is named twice: put each node into one group", names[*twice])));
    }
    if groups.len() == 1 {
        let others = Vec::from_iter((0..names.len()).filter(|node| !named.contains(node)));
        if others.is_empty() {
            let advice = "name fewer nodes, or put a space between the groups";
            return Err(Error::Usage(format!("this group has all nodes, so there is nothing to cut: {advice}")));
        }
        groups.push(others);
    }
    Ok(groups)
}

fn group(names: &[String], text: &str) -> Result<Vec<usize>, Error> {
    // The name of a guest can have a comma.
    if let Ok(members) = members_named(names, text) {
        return Ok(members);
    }
    let members = text.split(',').map(|name| members_named(names, name)).collect::<Result<Vec<_>, Error>>()?;
    Ok(members.concat())
}

fn directions(groups: &[Vec<usize>], one_way: bool) -> Result<Vec<(usize, usize)>, Error> {
    match (groups, one_way) {
        ([from, to], true) => Ok(Fault::directions(from, to)),
        (_, true) => Err(Error::Usage(String::from("--one-way takes two groups: the senders and the receivers"))),
        (_, false) => Ok(Fault::directions_between(groups)),
    }
}
