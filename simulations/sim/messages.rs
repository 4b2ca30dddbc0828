//! Senders and receivers of messages. Both move between nodes, and use the same code as a real node.

use std::collections::BTreeMap;

use folkmoot_core::document::{Address, Write};

use folkmoot_fleet::messages::{Delivery, Inbox, MessageError, OutgoingMessage, Position, Priority, plan_send};

use super::driver::Driver;
use super::oracle::ledger::GlobalDot;
use super::oracle::messages::{MessageHistory, Sent, check_priorities};
use super::oracle::wrong;
use super::probe::Probe;
use super::rng::Rng;
use super::workload::{Durability, Transaction};
use super::world::World;

/// A mailbox keeps few messages, so that a short run fills it.
const KEPT_MAX: usize = 12;
/// The last receiver rarely reads, so its mailbox fills up. The others are in the group.
const RECEIVERS: usize = 3;
const GROUP: &str = "builders";
const RECIPIENTS: [&str; 5] = ["r0", "r1", "r2", "group:builders", "all"];

#[derive(Debug, Default)]
pub struct Messages {
    rng: Rng,
    history: MessageHistory,
    /// For each client: its number as a sender, and the first op of its last message.
    senders: BTreeMap<usize, (u64, GlobalDot)>,
    receivers: [Receiver; RECEIVERS],
}

#[derive(Debug, Default)]
struct Receiver {
    position: String,
    /// The op that stored `position` in the cluster.
    stored: Option<GlobalDot>,
}

impl Messages {
    pub fn new(seed: u64) -> Self {
        Self { rng: Rng::of(seed, "messages"), ..Self::default() }
    }

    fn new_message(&mut self, client: usize) -> OutgoingMessage {
        let rng = &mut self.rng;
        let index = self.history.sent.len();
        OutgoingMessage {
            priority: if rng.happens(0.25) { Priority::Urgent } else { Priority::Normal },
            ttl_ms: rng.happens(0.1).then(|| rng.between(300, 1_500)),
            id: rng.happens(0.3).then(|| format!("m{index}")),
            ..OutgoingMessage::new(&format!("s{client}"), RECIPIENTS[rng.index(RECIPIENTS.len())], index.into())
        }
    }

    /// Lets a client take one random action: send a message, repeat one, or receive.
    pub(super) fn act(&mut self, driver: &mut Driver, home: usize, client: usize, durability: Durability) {
        // A member that forked has no single history, so nothing is promised about its writes.
        if driver.world.hosts[home].fork.is_some() {
            return;
        }
        let rng = &mut self.rng;
        match rng.below(100) {
            0..55 => self.send_message(driver, home, client, durability),
            55..62 => self.repeat_message(driver, home, client, durability),

            action => {
                let receiver = if action < 64 { RECEIVERS - 1 } else { rng.index(RECEIVERS - 1) };
                let limit = rng.between(1, 16) as usize;
                self.receive(&mut driver.world, home, receiver, limit);
                if self.rng.happens(0.3) {
                    self.store_acknowledgement(driver, home, client, receiver);
                }
            }
        }
    }

    /// Returns the first op of the transaction, or `None` if nothing was written.
    fn write_mailboxes(
        driver: &mut Driver,
        home: usize,
        client: usize,
        writes: Vec<(Address, Write)>,
        durability: Durability,
    ) -> Option<GlobalDot> {
        let replica = driver.world.hosts[home].replica()?;
        let first = (driver.world.ledger.number(&replica.id()), replica.own_seq() + 1);
        let documents: Vec<String> = writes.iter().map(|(address, _)| address.to_string()).collect();
        let transaction = Transaction { writes, durability, ..Transaction::default() };
        driver.transact(home, client, transaction, &documents).then_some(first)
    }

    /// Returns the id, the document and the first op of the new message.
    fn write_message(
        &mut self,
        driver: &mut Driver,
        home: usize,
        client: usize,
        outgoing: &OutgoingMessage,
        durability: Durability,
    ) -> Option<(String, (String, GlobalDot))> {
        let world = &mut driver.world;
        let replica = world.hosts[home].replica()?;
        let sending = match plan_send(replica, outgoing, KEPT_MAX, world.now(home)) {
            Ok(sending) => sending,
            Err(MessageError::MailboxFull { .. }) => {
                let verdict = self.history.check_refusal(replica, outgoing, KEPT_MAX);
                world.probes.reached(Probe::MessageRefused);
                world.record_verdict(home, verdict);
                return None;
            }
            Err(error) => {
                world.record_verdict(home, wrong("messages", format!("a valid message is refused: {error}")));
                return None;
            }
        };
        world.probes.reached_if(Probe::MessageRepeated, sending.writes.is_empty());
        let document = sending.writes.first()?.0.to_string();
        let dot = Self::write_mailboxes(driver, home, client, sending.writes, durability)?;
        driver.world.probes.reached_if(Probe::MessageDropped, !sending.dropped.is_empty());
        sending.dropped.into_iter().for_each(|id| _ = self.history.dropped.insert(id));
        Some((sending.id, (document, dot)))
    }

    fn send_message(&mut self, driver: &mut Driver, home: usize, client: usize, durability: Durability) {
        let last = self.senders.get(&client).copied();
        let continued = last.filter(|(_, dot)| has_op(&driver.world, home, *dot));
        // The node lacks the client's last message. The client waits, or gives up and counts as a new sender.
        if last.is_some() && continued.is_none() && self.rng.happens(0.7) {
            return;
        }
        let outgoing = self.new_message(client);
        let Some((id, copy)) = self.write_message(driver, home, client, &outgoing, durability) else { return };
        let sender = continued.map_or(self.history.sent.len() as u64, |(sender, _)| sender);
        driver
            .world
            .probes
            .reached_if(Probe::SenderMoved, continued.is_some_and(|(_, (writer, _))| writer != copy.1.0));
        self.senders.insert(client, (sender, copy.1));
        let (at_us, wall_ms) = (driver.world.now_us, driver.world.now(home).wall_ms);
        self.history.sent.push(Sent { outgoing, id, sender, at_us, wall_ms, copies: vec![copy] });
    }

    /// Repeats the last message with a chosen id, as if its answer was lost.
    fn repeat_message(&mut self, driver: &mut Driver, home: usize, client: usize, durability: Durability) {
        let Some(index) = self.history.sent.iter().rposition(|sent| sent.outgoing.id.is_some()) else {
            return;
        };
        let outgoing = self.history.sent[index].outgoing.clone();
        let Some((_, copy)) = self.write_message(driver, home, client, &outgoing, durability) else { return };
        driver.world.probes.reached(Probe::MessageCopied);
        self.history.sent[index].copies.push(copy);
    }

    /// A receiver reads a page, and acknowledges some of it. Returns true if its inbox has more.
    fn receive(&mut self, world: &mut World, home: usize, receiver: usize, limit: usize) -> bool {
        let is_stored_here = self.receivers[receiver].stored.is_some_and(|dot| has_op(world, home, dot));
        let now = world.now(home);
        let inbox = inbox(receiver);
        let Some(replica) = world.hosts[home].replica() else { return false };
        let Self { rng, history, receivers, .. } = self;
        let receiver = &mut receivers[receiver];
        // A receiver that restarts has lost its position, and relies on the stored one.
        let restarts = is_stored_here && rng.happens(0.5);
        world.probes.reached_if(Probe::ReceiverRestarted, restarts);
        let since = if restarts { Ok(Position::default()) } else { receiver.position.parse() };
        let page = match since.and_then(|since| inbox.read(replica, &since, limit, &|_| true, now)) {
            Ok(page) => page,
            Err(error) => {
                world.record_verdict(home, wrong("messages", format!("a valid read is refused: {error}")));
                return false;
            }
        };
        let deliveries: Vec<_> = page.deliveries().collect();
        let handled = if rng.happens(0.7) { deliveries.len() } else { rng.index(deliveries.len() + 1) };
        let node = (replica, world.ledger.number(&replica.id()));
        let mut verdict = check_priorities(deliveries.iter().map(|(delivery, _)| *delivery));
        for (delivery, position) in &deliveries[..handled] {
            verdict =
                verdict.and_then(|()| history.acknowledges(&inbox, delivery, node, world.now_us, &mut world.probes));
            let is_notice = matches!(delivery, Delivery::Dropped(_));
            world.probes.reached(if is_notice { Probe::DropNoticed } else { Probe::MessageReceived });
            *receiver = Receiver { position: position.to_string(), stored: None };
        }
        if !page.more {
            let all = Vec::from_iter(deliveries.iter().map(|(delivery, _)| *delivery));
            verdict = verdict.and_then(|()| history.check_young(&inbox, &all, home, world));
        }
        world.record_verdict(home, verdict);
        page.more || handled < deliveries.len()
    }

    fn store_acknowledgement(&mut self, driver: &mut Driver, home: usize, client: usize, receiver: usize) {
        let (Some(replica), position) = (driver.world.hosts[home].replica(), &self.receivers[receiver].position) else {
            return;
        };
        let planned = position.parse().and_then(|position| inbox(receiver).plan_acknowledgement(replica, &position));
        if let Ok(Some(write)) = planned {
            self.receivers[receiver].stored =
                Self::write_mailboxes(driver, home, client, vec![write], Durability::Local);
        }
    }

    /// Lets each receiver read its whole inbox after the faults are healed. This check finds lost messages.
    pub(super) fn receive_all(&mut self, world: &mut World) {
        let home = world.stayers().into_iter().find(|host| world.hosts[*host].process.is_some());
        let Some(home) = home.filter(|_| !self.history.sent.is_empty()) else { return };
        for receiver in 0..RECEIVERS {
            while world.finding.is_none() && self.receive(world, home, receiver, KEPT_MAX) {}
            let Some(process) = &world.hosts[home].process else { return };
            let verdict = self.history.check_none_lost(&inbox(receiver), &process.shadow);
            world.record_verdict(home, verdict);
        }
    }
}

fn inbox(receiver: usize) -> Inbox {
    let groups = if receiver + 1 < RECEIVERS { vec![GROUP.to_owned()] } else { Vec::new() };
    Inbox { groups, ..Inbox::of(&format!("r{receiver}")) }
}

fn has_op(world: &World, host: usize, dot: GlobalDot) -> bool {
    world.hosts[host].process.as_ref().is_some_and(|process| process.shadow.covers(dot))
}
