//! No message is lost, none is shown again to a receiver that acknowledged it, and the messages of one sender and
//! priority keep their order. Only a shared mailbox drops a message, and a sender and the receiver both learn of it.
//!
//! These promises have exceptions:
//!
//! - A message is lost if all disks that had it are lost. [`durability`](super::durability) checks that no other one is
//!   lost.
//! - After its time to live, a message may be missing or late. A wrong clock can end that time early.
//! - A message that was sent at two nodes with one id has no place in the order. A node that lacks one of the copies
//!   may show the other copy again.

use std::collections::{BTreeMap, BTreeSet};

use folkmoot_core::engine::Replica;
use folkmoot_fleet::messages::{Delivery, Inbox, OutgoingMessage, Priority, Recipient, TTL_MS_DEFAULT};

use super::ledger::GlobalDot;
use super::state::Shadow;
use super::{Verdict, wrong};
use crate::exemption::Exemption;
use crate::probe::Probes;
use crate::world::World;

const ORACLE: &str = "messages";

/// A message as its sender knows it. Its body is its index in [`MessageHistory::sent`].
#[derive(Debug)]
pub struct Sent {
    pub outgoing: OutgoingMessage,
    pub id: String,
    /// Messages have the same sender if each was sent at a node that had the previous one.
    pub sender: u64,
    pub at_us: u64,
    /// The wall clock of the node that wrote the first copy.
    pub wall_ms: u64,
    /// The document and the first op of each copy.
    pub copies: Vec<(String, GlobalDot)>,
}

#[derive(Debug, Default)]
pub struct MessageHistory {
    pub sent: Vec<Sent>,
    /// The ids that a sender got in the list of dropped messages.
    pub dropped: BTreeSet<String>,
    receivers: BTreeMap<String, Receiver>,
}

#[derive(Debug, Default)]
struct Receiver {
    acknowledged: BTreeSet<usize>,
    /// The last message of each sender and priority.
    last: BTreeMap<(u64, Priority), usize>,
    /// The time of the last notice about each mailbox and priority.
    notices_us: BTreeMap<(Recipient, Priority), u64>,
}

impl Sent {
    fn ttl_us(&self) -> u64 {
        self.outgoing.ttl_ms.unwrap_or(TTL_MS_DEFAULT) * 1_000
    }

    /// The simulated clocks are wrong by hours at most, so the default time to live of a week never ends.
    fn may_expire(&self) -> bool {
        self.outgoing.ttl_ms.is_some()
    }

    /// Nodes count in whole milliseconds.
    fn has_expired(&self, world: &World) -> bool {
        world.now_us + 1_000 >= self.at_us + self.ttl_us()
    }

    /// True if the wall clock of some host says that the message has expired, or may have said so before it was set.
    fn looks_expired(&self, world: &World) -> bool {
        let is_over_at = |host| world.now(host).wall_ms + 1 >= self.wall_ms + self.ttl_us() / 1_000;
        self.may_expire() && (world.plan.scenario.sets_a_clock() || (0..world.hosts.len()).any(is_over_at))
    }

    fn is_for(&self, inbox: &Inbox) -> bool {
        match &self.outgoing.to {
            Recipient::One(name) => *name == inbox.name,
            Recipient::Group(group) => inbox.groups.contains(group),
            Recipient::All => true,
        }
    }
}

impl MessageHistory {
    /// Checks a delivery that a receiver got from `replica` and acknowledges. `number` is the ledger's number of
    /// `replica`.
    pub fn acknowledges(
        &mut self,
        inbox: &Inbox,
        delivery: &Delivery,
        (replica, number): (&Replica, u32),
        now_us: u64,
        probes: &mut Probes,
    ) -> Verdict {
        let name = &inbox.name;
        let receiver = self.receivers.entry(inbox.name.clone()).or_default();
        let message = match delivery {
            Delivery::Message(message) => message,
            Delivery::Dropped(dropped) if matches!(dropped.to, Recipient::One(_)) => {
                return wrong(ORACLE, format!("the mailbox of {name} has dropped an unread message"));
            }
            Delivery::Dropped(dropped) => {
                receiver.notices_us.insert((dropped.to.clone(), dropped.priority), now_us);
                let is_cause = |sent: &Sent| {
                    (&sent.outgoing.to, sent.outgoing.priority) == (&dropped.to, dropped.priority)
                        && self.dropped.contains(&sent.id)
                };
                if !self.sent.iter().any(is_cause) {
                    return wrong(ORACLE, format!("{name} is told of a drop in {}, but no sender was", dropped.to));
                }
                return Ok(());
            }
        };
        let index = message.outgoing.body.as_u64().map_or(usize::MAX, |index| index as usize);
        let Some(sent) = self.sent.get(index).filter(|sent| sent.outgoing == message.outgoing && sent.is_for(inbox))
        else {
            return wrong(ORACLE, format!("{name} gets a message that nobody sent to it: {message:?}"));
        };
        let has_all_copies = sent.copies.iter().all(|(document, _)| replica.state().is_visible(document));
        if !receiver.acknowledged.insert(index) && !probes.exempt_if(Exemption::MessageCopied, !has_all_copies) {
            return wrong(ORACLE, format!("{name} gets the message {index} again, although it acknowledged it"));
        }
        let [(_, (writer, _))] = sent.copies[..] else { return Ok(()) };
        // The node that wrote a message knows its age. It may underestimate it by a quarter.
        if writer == number && now_us - sent.at_us > 2 * sent.ttl_us() {
            return wrong(ORACLE, format!("{name} gets the message {index} long after its time to live"));
        }
        let last = receiver.last.entry((sent.sender, sent.outgoing.priority)).or_default();
        if *last > index && !probes.exempt_if(Exemption::LateMessage, sent.may_expire()) {
            return wrong(ORACLE, format!("{name} gets the message {index} after {last}, which its sender sent later"));
        }
        *last = index.max(*last);
        Ok(())
    }

    /// Checks that only the mailbox of one receiver refuses a message, and only while it has `kept_max` others.
    pub fn check_refusal(&self, replica: &Replica, refused: &OutgoingMessage, kept_max: usize) -> Verdict {
        let lane = (&refused.to, refused.priority);
        let others = self.sent.iter().filter(|sent| (&sent.outgoing.to, sent.outgoing.priority) == lane);
        let kept = others.flat_map(|sent| &sent.copies).filter(|(name, _)| replica.state().is_visible(name)).count();
        if kept < kept_max || !matches!(refused.to, Recipient::One(_)) {
            return wrong(ORACLE, format!("the mailbox {} refuses a message while it has {kept}", refused.to));
        }
        Ok(())
    }

    /// Checks that no message has expired early. `page` is all that the receiver can read at `host`.
    pub(crate) fn check_young(&self, inbox: &Inbox, page: &[&Delivery], host: usize, world: &mut World) -> Verdict {
        let acknowledged = self.receivers.get(&inbox.name).map(|receiver| &receiver.acknowledged);
        for (index, sent) in self.sent.iter().enumerate().filter(|(_, sent)| sent.may_expire() && sent.is_for(inbox)) {
            let ([(_, dot)], Some(process)) = (&sent.copies[..], &world.hosts[host].process) else { continue };
            let is_due = process.shadow.covers(*dot) && !sent.has_expired(world) && !self.dropped.contains(&sent.id);
            let has_got = acknowledged.is_some_and(|all| all.contains(&index))
                || page.iter().any(|it| matches!(it, Delivery::Message(message) if message.id == sent.id));
            let looks_expired = sent.looks_expired(world);
            if is_due && !has_got && !world.probes.exempt_if(Exemption::ExpiredMessage, looks_expired) {
                return wrong(ORACLE, format!("{} misses the message {index} within its time to live", inbox.name));
            }
        }
        Ok(())
    }

    /// Checks a receiver that has read its whole inbox at the node of `shadow`. [`Self::check_young`] covers the
    /// messages that may expire.
    pub fn check_none_lost(&self, inbox: &Inbox, shadow: &Shadow) -> Verdict {
        let none = Receiver::default();
        let receiver = self.receivers.get(&inbox.name).unwrap_or(&none);
        for (index, sent) in self.sent.iter().enumerate() {
            let is_due = sent.is_for(inbox) && sent.copies.iter().any(|(_, dot)| shadow.covers(*dot));
            let notice_us = receiver.notices_us.get(&(sent.outgoing.to.clone(), sent.outgoing.priority));
            let both_know = self.dropped.contains(&sent.id) && notice_us.is_some_and(|at_us| *at_us >= sent.at_us);
            let is_missing = is_due && !receiver.acknowledged.contains(&index) && !both_know;
            if is_missing && !sent.may_expire() {
                return wrong(ORACLE, format!("{} never gets the message {index}, and is not told why", inbox.name));
            }
        }
        Ok(())
    }
}

/// Checks that a page has the higher priorities first.
pub fn check_priorities<'a>(page: impl Iterator<Item = &'a Delivery>) -> Verdict {
    let priority = |delivery: &Delivery| match delivery {
        Delivery::Message(message) => message.outgoing.priority,
        Delivery::Dropped(dropped) => dropped.priority,
    };
    if page.map(priority).is_sorted_by(|a, b| a >= b) {
        return Ok(());
    }
    wrong(ORACLE, "a page has a message before one of a higher priority")
}
