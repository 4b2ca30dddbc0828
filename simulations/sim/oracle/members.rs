//! On a healthy network, each node knows which members run and which are off, also without a link to them.

use std::collections::BTreeSet;

use folkmoot_core::clock::NodeId;
use folkmoot_core::engine::{Liveness, Replica};

use super::{Verdict, wrong};

pub fn check<'a>(observers: impl Iterator<Item = &'a Replica>, running: &BTreeSet<NodeId>) -> Verdict {
    for replica in observers {
        for member in replica.members().present() {
            let is_off = !running.contains(&member);
            let liveness = replica.membership().liveness(&member);
            let is_listed = replica.membership().unreachable().contains(&member);
            if is_listed != is_off || (liveness == Liveness::Down) != is_off {
                let name = &replica.config().name;
                let truth = if is_off { "is off" } else { "runs" };
                let text = format!("{member:?} {truth}, but for {name} it is {liveness:?} (unreachable: {is_listed})");
                return wrong("members", text);
            }
        }
    }
    Ok(())
}
