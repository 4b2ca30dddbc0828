//! The tables and plots of the page.

use folkmoot_terminal::exit::Error;
use serde::Serialize;

use super::rounds::{Compared, Memory, RoundSizes, SystemMedians};
use crate::page::Page;
use crate::plot::{Bar, Bars, short};

const CAVEATS: [&str; 3] = [
    "**etcd gets its requests through gRPC,** on one connection, as from its usual clients. Only the comparison of \
     watches uses its JSON gateway, which puts etcd at a disadvantage there.",
    "**The rates are those of short bursts.** A system can postpone work, such as a flush or a compaction, until the \
     turn of another system. Folkmoot does so: it flushes its log to the store later. `folkmoot-bench sustained` \
     compares sustained rates.",
    "**A p99 is rough.** With one client, it can depend on a few requests of a turn.",
];

#[derive(Debug, Default, Serialize)]
pub struct PeersReport {
    pub sizes: RoundSizes,
    /// The name and the version of each installed system.
    pub systems: Vec<String>,
    /// The reason for each system that is missing.
    pub left_out: Vec<String>,
    pub comparisons: Vec<Compared>,
    pub memory: Vec<Memory>,
}

impl PeersReport {
    pub fn write(&self, page: &mut Page) -> Result<(), Error> {
        let RoundSizes { rounds, turn_ms, keys, .. } = self.sizes;
        page.paragraph(&format!(
            "The systems are {}. They make different promises, so read the promise next to each figure.",
            self.systems.join(", ")
        ));
        page.paragraph(&format!(
            "All nodes and the client share the cores and one disk, and talk over loopback. The same client code sends \
             all requests to the leader or to the first node. Each client waits for its answer before it sends again. \
             The systems take turns of {turn_ms} ms on {keys} random keys. Each time and each rate of a comparison is \
             the median of {rounds} rounds. Folkmoot gets JSON over HTTP. Redis and the key-value store of NATS \
             JetStream get their own protocols."
        ));
        page.list(&CAVEATS.map(String::from));
        page.list(&self.left_out);
        for compared in self.comparisons.iter().filter(|compared| !compared.rows.is_empty()) {
            comparison(page, compared)?;
        }
        if !self.memory.is_empty() {
            self.write_memory(page)?;
        }
        Ok(())
    }

    fn write_memory(&self, page: &mut Page) -> Result<(), Error> {
        page.heading("Memory of one node");
        page.paragraph(
            "The figure is the resident memory of the process, measured once. It includes the program, and files that \
             the process has mapped. Each key was written once, with a value of 100 bytes. The last column was \
             measured a few seconds after these writes, so it includes memory that a system has not yet returned. \
             Folkmoot and Redis keep all values in memory. etcd and NATS keep an index in memory, and read the values \
             from files.",
        );
        let filled = format!("{} keys", short(self.sizes.memory_keys as f64));
        let mb = |bytes: u64| bytes as f64 / 1e6;
        let cell = |bytes: Option<u64>| bytes.map(|bytes| format!("{} MB", short(mb(bytes)))).unwrap_or_default();
        let row = |it: &Memory| {
            vec![
                it.name.to_owned(),
                cell(Some(it.idle_bytes)),
                cell(Some(it.idle_allocated_bytes)),
                cell(it.filled_bytes),
            ]
        };
        let head = ["system", "idle", "idle, without files", &filled];
        page.table(&head, &self.memory.iter().map(row).collect::<Vec<_>>());
        let bar = |it: &Memory, state: &str, bytes: u64| Bar {
            name: format!("{}, {state}", it.name),
            value: mb(bytes),
            group: it.system as usize,
        };
        let mut bars: Vec<Bar> = self.memory.iter().map(|it| bar(it, "idle", it.idle_bytes)).collect();
        bars.extend(self.memory.iter().filter_map(|it| Some(bar(it, &filled, it.filled_bytes?))));
        page.bars("memory", &Bars { title: "Memory of one node (less is better)", unit: "MB", bars })
    }
}

fn comparison(page: &mut Page, Compared { comparison, id, sync_ms, rows }: &Compared) -> Result<(), Error> {
    page.heading(comparison.title);
    page.paragraph(&format!("{} A sync of the disk took {} ms.", comparison.about, short(*sync_ms)));
    let many = comparison.clients.map(|clients| format!("{clients} clients"));
    let head = [Some("system"), Some("1 client: median (p99)"), many.as_deref(), Some("promise")];
    let cells = |row: &SystemMedians| -> Vec<String> {
        let one = format!("{} ({}) ms", short(row.one.p50_ms), short(row.one.p99_ms));
        let many = row.many.map(|many| format!("{} /s", short(many.per_s)));
        [Some(row.label.to_owned()), Some(one), many, Some(row.promise.to_owned())].into_iter().flatten().collect()
    };
    page.table(&head.into_iter().flatten().collect::<Vec<_>>(), &rows.iter().map(cells).collect::<Vec<_>>());
    let bars = |value: fn(&SystemMedians) -> Option<f64>| -> Vec<Bar> {
        let bar = |row: &SystemMedians| {
            Some(Bar { name: row.label.to_owned(), value: value(row)?, group: row.system as usize })
        };
        rows.iter().filter_map(bar).collect()
    };
    let title = format!("{}: median time (less is better)", comparison.title);
    page.bars(&format!("{id}-time"), &Bars { title: &title, unit: "ms", bars: bars(|row| Some(row.one.p50_ms)) })?;
    let Some(many) = many else { return Ok(()) };
    let title = format!("{}: rate with {many} (more is better)", comparison.title);
    page.bars(&format!("{id}-rate"), &Bars { title: &title, unit: "/s", bars: bars(|row| Some(row.many?.per_s)) })
}
