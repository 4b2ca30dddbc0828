//! A write with a receipt counts once, and any other write at most once. The memory for repeats does not grow.

use folkmoot_core::engine::Replica;
use folkmoot_fleet::repeats::{COLLECTION, ClientId};

use super::durability::DiskEpoch;
use super::ledger::GlobalDot;
use super::state::Shadow;
use super::{Verdict, wrong};

/// The numbered writes of all clients, in the order in which they began. Each adds 1 to the same counter.
#[derive(Debug, Default)]
pub struct RepeatHistory(Vec<Increment>);

#[derive(Debug, Default)]
struct Increment {
    /// Each time that a node applied the write: the id of the client, and the last op. A crash may lose a copy.
    copies: Vec<(ClientId, GlobalDot)>,
    /// The disk that the receipt promises.
    receipt: Option<DiskEpoch>,
}

impl RepeatHistory {
    /// Returns the number of a new write.
    pub fn begin(&mut self) -> usize {
        self.0.push(Increment::default());
        self.0.len() - 1
    }

    pub fn applied(&mut self, write: usize, client: ClientId, dot: GlobalDot, shadow: &Shadow) -> Verdict {
        let mut known = self.0[write..].iter().flat_map(|it| &it.copies);
        if known.any(|(id, dot)| *id == client && shadow.covers(*dot)) {
            return wrong("repeats", format!("a node applies write {write}, but has it or a later one of its client"));
        }
        self.0[write].copies.push((client, dot));
        Ok(())
    }

    pub fn confirmed(&mut self, write: usize, dot: GlobalDot, disk: DiskEpoch) -> Verdict {
        self.0[write].receipt = Some(disk);
        if self.0[write].copies.iter().any(|(_, copy)| *copy == dot) {
            return Ok(());
        }
        wrong("repeats", format!("the receipt of write {write} does not name its last op"))
    }

    /// Checks a node after all nodes agree. `counter` is the value that it shows. A receipt holds while its disk is
    /// `in_use`.
    pub fn check_counts(&self, counter: u64, in_use: &[DiskEpoch], shadow: &Shadow) -> Verdict {
        let mut sum = 0;
        for (write, Increment { copies, receipt }) in self.0.iter().enumerate() {
            let has_receipt = receipt.is_some_and(|disk| in_use.contains(&disk));
            let times = copies.iter().filter(|(_, dot)| shadow.covers(*dot)).count() as u64;
            if times > 1 || times < u64::from(has_receipt) {
                return wrong("repeats", format!("write {write} counts {times} times (receipt: {has_receipt})"));
            }
            sum += times;
        }
        if counter == sum { Ok(()) } else { wrong("repeats", format!("{sum} increments add up to {counter}")) }
    }
}

/// Checks a node that has just accepted a new client. Hidden documents count too, if they have values.
pub fn check_memory(replica: &Replica, clients_max: usize) -> Verdict {
    let documents = replica.state().collection(COLLECTION);
    let cells: usize = documents.map(|(_, it)| it.cells().filter(|cell| cell.live_entries().count() > 0).count()).sum();
    // Each record and the horizon have one field, and the cell of the document itself.
    if cells <= 2 * (clients_max + 1) {
        return Ok(());
    }
    wrong("repeats", format!("the records of at most {clients_max} clients have {cells} cells"))
}
