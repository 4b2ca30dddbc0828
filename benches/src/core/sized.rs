//! Runs the benchmark cases of the core with a state of any size.

use std::path::Path;

use folkmoot_lab::processes::allocated_bytes;
use folkmoot_node::store::StoreKind;
use folkmoot_terminal::output::Output;
use serde::{Deserialize, Serialize};

use super::documents::{FIELDS, read_field, read_json, write_to};
use super::meter::Meter;
use super::{disk, fixture, meeting};

/// The costs of a node whose documents have 20 fields.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct CellCosts {
    pub cells: usize,
    pub documents: usize,
    /// The memory that the process gains while it builds the state.
    pub allocated_bytes: f64,
    /// The size of the state, as the node reports it.
    pub reported_bytes: f64,
    pub read_field_ns: f64,
    pub read_json_ns: f64,
    pub write_ns: f64,
    pub restart_sled_s: f64,
    pub restart_redb_s: f64,
    /// The number of cells that differ in the catch-up.
    pub differ: usize,
    pub catch_up_ms: f64,
    pub catch_up_bytes: f64,
}

/// A smaller state only checks that the code works, so it gets fewer samples.
const SIZE_MIN: usize = 10_000;
const DIFFER_MAX: usize = 1_000;

/// Call this in a new process, because it measures how much the process grows.
pub async fn cell_costs(cells: usize, dir: &Path, output: Output) -> Result<CellCosts, Box<dyn std::error::Error>> {
    let (mut meter, documents) = (Meter::new(cells < SIZE_MIN, output), cells.div_ceil(FIELDS));
    let allocated = || allocated_bytes(std::process::id()).ok_or("cannot read the memory of this process");
    let before = allocated()?;
    let state = fixture::state(documents, FIELDS);
    let (allocated_bytes, reported_bytes) = (allocated()?.saturating_sub(before) as f64, state.bytes() as f64);
    let replica = fixture::replica(1, state);
    read_field(&mut meter, &replica, documents);
    read_json(&mut meter, &replica, documents);
    write_to(&mut meter, replica, documents);
    let [read_field_ns, read_json_ns, write_ns] = [0, 1, 2].map(|case| meter.figures[case].value);
    let differ = DIFFER_MAX.min(cells.div_ceil(10));
    let (catch_up_ms, catch_up_bytes, _) = meeting::heal(documents * FIELDS, differ);
    Ok(CellCosts {
        cells,
        documents,
        allocated_bytes,
        reported_bytes,
        read_field_ns,
        read_json_ns,
        write_ns,
        restart_sled_s: restart_s(dir, StoreKind::Sled, documents).await?,
        restart_redb_s: restart_s(dir, StoreKind::Redb, documents).await?,
        differ,
        catch_up_ms,
        catch_up_bytes,
    })
}

async fn restart_s(parent: &Path, kind: StoreKind, documents: usize) -> Result<f64, Box<dyn std::error::Error>> {
    let dir = tempfile::tempdir_in(parent)?;
    disk::fill(dir.path(), kind, documents, false)?;
    disk::restart(dir.path(), kind, documents).await
}

/// Each of the documents has one field.
pub fn field_read_ns(documents: usize, output: Output) -> f64 {
    let mut meter = Meter::new(documents < SIZE_MIN, output);
    read_field(&mut meter, &fixture::replica(1, fixture::state(documents, 1)), documents);
    meter.figures[0].value
}
