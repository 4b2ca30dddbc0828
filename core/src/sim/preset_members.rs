//! A cluster whose members know each other from the start, for scenarios that do not test joining.

use serde_json::{Map, json};

use super::oracle::ledger::copies;
use super::world::World;
use crate::document::Address;
use crate::document::plan::Write;
use crate::engine::{Awaited, Input, Loaded, Output, Replica};

impl World {
    /// Lets the first host record all members, and copies its disk to every host. The hosts then start as if they had
    /// run before.
    pub(super) fn preset_members(&mut self) {
        let (loaded, now) = (Loaded::default(), self.now(0));
        let config = self.config(0, &loaded);
        let mut replica = Replica::new(config, self.hosts[0].keys.clone(), loaded, now);
        self.persist(&mut replica);
        for host in 0..self.hosts.len() {
            let fields = [
                ("name", json!(self.hosts[host].name)),
                ("status", json!("joined")),
                ("region", json!(self.network.region(host))),
            ];
            let fields = Map::from_iter(fields.map(|(field, value)| (field.to_owned(), value)));
            let Ok(address) = Address::new("members", &self.hosts[host].node.to_string()) else { continue };
            let (before, from) = (copies(&replica, &[address.as_str().to_owned()]), replica.own_seq());
            let _ = replica.write(&[(address, Write::Put(fields))], Awaited::Here, now);
            let verdict = self.ledger.record(&replica, from, &before, 0);
            self.judge(0, verdict);
            self.persist(&mut replica);
        }
        replica.flush_store(now);
        self.persist(&mut replica);
        let image = self.hosts[0].disk.image().shared();
        for host in &mut self.hosts {
            host.disk.restore(image.clone());
        }
    }

    fn persist(&mut self, replica: &mut Replica) {
        let (now, disk) = (self.now(0), &mut self.hosts[0].disk);
        loop {
            for output in replica.drain() {
                if let Output::Persist { ticket, write } = output {
                    disk.in_flight.insert(ticket, write);
                }
            }
            let Some(ticket) = disk.in_flight.keys().next().copied() else { return };
            disk.finish(ticket);
            replica.handle(Input::Persisted { ticket }, now);
        }
    }
}
