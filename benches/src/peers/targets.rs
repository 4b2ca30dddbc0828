//! The performance targets of the design, each with its figure from this run.

use std::time::Duration;

use folkmoot_lab::cluster::directory;

use super::comparisons::{Comparison, LOCKS, WRITES};
use super::report::Report;
use crate::cluster;
use crate::core::CellCosts;
use crate::measurement::Target;
use crate::measurement::Target::{AtLeast, AtMost};
use crate::run::Run;
use crate::targets::{Row, row};
use crate::writes::Protocol;

/// The figures that no comparison measures. A figure is `None` if its part has failed.
#[derive(Debug, Default)]
pub struct Alone {
    cells: Option<CellCosts>,
    field_ns: Option<f64>,
    past_ms: Option<[f64; 2]>,
    visible_ms: Option<f64>,
    wire_bytes: Option<f64>,
    heal_ms: Option<f64>,
}

impl Alone {
    pub async fn measure(&mut self, run: &Run) {
        let size = |full: usize| if run.tiny { 200 } else { full };
        run.say("targets: a node with a million cells…");
        self.cells = run.part("cells", size(1_000_000)).await;
        run.say("targets: a million documents…");
        self.field_ns = run.part("field", size(1_000_000)).await;
        run.say("targets: reads of the past…");
        self.past_ms = run.part("past", size(100_000)).await;
        run.say("targets: 5 nodes…");
        let (samples, documents, cut_s) = if run.tiny { (5, 10, 0) } else { (2_000, 10_000, 20) };
        let start = async { cluster::start(None, 5, directory(Some(run.dir().join("five")))?.0).await };
        let Some(five) = run.keep("5 nodes", start.await) else { return };
        self.visible_ms = run.keep("visibility", cluster::visible(&five, samples).await).map(|[it, _]| it.value);
        let wire = run.keep("bytes sent", cluster::wire_bytes(&five, samples.into()).await);
        self.wire_bytes = wire.flatten().map(|it| it.value);
        run.say(&format!("targets: a partition of {cut_s} s…"));
        let healed = run.keep("the partition", cluster::heal(&five, documents, Duration::from_secs(cut_s)).await);
        self.heal_ms = healed.and_then(|figures| Some(figures.iter().find(|it| it.name.starts_with("heal"))?.value));
        let _ = five.stop().await;
    }
}

pub fn rows(report: &Report, alone: &Alone) -> Vec<Row> {
    let compared = |comparison: &Comparison| report.comparisons.iter().find(|it| it.id == comparison.id);
    let of = |comparison: &Comparison, system| compared(comparison)?.rows.iter().find(|row| row.system == system);
    let one_ms = |comparison: &Comparison, system| of(comparison, system).map(|row| row.one.p50_ms);
    let rate = of(&WRITES, Protocol::Folkmoot).and_then(|row| Some(row.many?.per_s));
    let sync = compared(&WRITES).map_or(Target::None, |it| AtMost(it.sync_ms + 0.1));
    let etcd = one_ms(&LOCKS, Protocol::Etcd).map_or(Target::None, AtMost);
    let idle = report.memory.iter().find(|it| it.system == Protocol::Folkmoot).map(|it| it.idle_bytes as f64 / 1e6);
    let cells = |value: fn(&CellCosts) -> f64| alone.cells.as_ref().map(value);
    let document_kb = cells(|it| it.allocated_bytes / it.documents as f64 / 1e3);
    let thousandth = |value: Option<f64>| value.map(|value| value / 1e3);
    let [past_one, past_all] = [0, 1].map(|index| alone.past_ms.map(|times| times[index]));
    vec![
        row("durable write over HTTP, 1 client", one_ms(&WRITES, Protocol::Folkmoot), "ms", sync)
            .relative_to("one sync + 0.1 ms"),
        row("durable writes over HTTP, 64 clients", rate, "/s", AtLeast(25_000.0)),
        row("write `memory`, one field of 50 k documents", thousandth(cells(|it| it.write_ns)), "µs", AtMost(1.0)),
        row("read one field of 1 M documents, in process", thousandth(alone.field_ns), "µs", AtMost(0.3)),
        row("read a 20-field document as JSON", thousandth(cells(|it| it.read_json_ns)), "µs", AtMost(2.0)),
        row("commit → visible on all of 5 nodes, median", alone.visible_ms, "ms", AtMost(0.5)),
        row("lock acquire, 3 voters", one_ms(&LOCKS, Protocol::Folkmoot), "ms", etcd).relative_to("as etcd"),
        row("heal a 2/3 partition of 5 nodes", thousandth(alone.heal_ms), "s", AtMost(1.0)),
        row("bytes sent cluster-wide per 100-byte write, 5 nodes", alone.wire_bytes, "B", AtMost(600.0)),
        row("restart with 1 M cells", cells(|it| it.restart_sled_s), "s", AtMost(0.5)),
        row("20-field document in memory", document_kb, "KB", AtMost(1.2)),
        row("memory of an idle node", idle, "MB", AtMost(30.0)),
        row("read a document at a past time", past_one, "ms", AtMost(1.0)),
        row("read 100 k documents at a past time", thousandth(past_all), "s", AtMost(1.0)),
    ]
}
