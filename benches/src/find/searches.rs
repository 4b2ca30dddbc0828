//! Runs the same queries through the library and in SQLite, and compares their results.

use std::time::{Duration, Instant};

use folkmoot_contract::Durability;
use folkmoot_core::document::Edit;
use folkmoot_lab::documents::address;
use folkmoot_node::data::find::{Paging, Query};
use folkmoot_node::{DocumentWrite, Missing, Node, Shown};
use serde_json::Value as Json;

use super::Measured;
use super::data::{COLLECTION, HOSTS, INDEXED, set_indexes};
use super::sqlite::Sqlite;
use crate::measurement::{Measurement, Target};

/// Queries with an index are fast, so each round has this many.
const FAST_PER_ROUND: u64 = 40;

/// Makes a query and its SQL from the number of a host.
type Case = fn(u64) -> (Query, String);

const OF_HOST: Case = |host| {
    let filter = format!("host == 'host-{host}' && power_state == 'running' && memory_mb > 1024");
    let sql = format!("SELECT * FROM machines WHERE {} ORDER BY id;", filter.replace("&&", "AND"));
    (Query::filter(filter), sql)
};
const RANGE: Case = |n| {
    let filter = format!("memory_mb > {}", 32_768 + 16 * n);
    let sql = format!("SELECT * FROM machines WHERE {filter} ORDER BY id LIMIT 100;");
    (Query::filter(filter).limit(100), sql)
};
const LARGEST: Case = |_| {
    let sql = "SELECT * FROM machines ORDER BY memory_mb DESC, id LIMIT 10;";
    (Query::default().sort("-memory_mb").limit(10), sql.to_owned())
};
const COUNT: Case = |_| {
    let sql = "SELECT host, count(*) FROM machines GROUP BY host ORDER BY count(*) DESC, host;";
    (Query { count_by: Some("host".to_owned()), ..Query::default() }, sql.to_owned())
};
const INTERPRETED: Case = |_| {
    let sql = "SELECT * FROM machines WHERE memory_mb / cpus == 65536 ORDER BY id;";
    (Query::filter("memory_mb / cpus == 65536"), sql.to_owned())
};
const SORTED: Case =
    |_| (Query::default().sort("-memory_mb"), "SELECT * FROM machines ORDER BY memory_mb DESC, id;".to_owned());

pub async fn measure(
    node: &Node,
    sqlite: &mut Option<Sqlite>,
    documents: u64,
    rounds: u64,
) -> Measured<Vec<Measurement>> {
    let mut figures = Vec::new();
    for (name, case, samples, target) in [
        ("no index: running machines of one host", OF_HOST, rounds, Target::AtMost(1_500.0)),
        ("no index: the 10 largest", LARGEST, rounds, Target::AtMost(1_500.0)),
        ("no index: count by host", COUNT, rounds, Target::AtMost(1_500.0)),
        ("no index: a filter with arithmetic", INTERPRETED, rounds, Target::AtMost(1_500.0)),
        (&*format!("no index: all {documents} sorted, all pages"), SORTED, 1, Target::None),
    ] {
        figures.extend(compare(node, sqlite, name, case, samples, target).await?);
    }
    let scan = async { rows(node, &OF_HOST(0).0).await.map(drop) };
    figures.push(Measurement::once("slowest write during a scan", slowest_write_ms(node, scan).await?, "ms"));
    let start = Instant::now();
    let slowest_ms = slowest_write_ms(node, set_indexes(node, &INDEXED)).await?;
    figures.push(Measurement::times("build two indexes", &[start.elapsed()]));
    if let Some(sqlite) = sqlite {
        let start = Instant::now();
        sqlite.ask("CREATE INDEX a ON machines(host); CREATE INDEX b ON machines(memory_mb);").await?;
        figures.push(Measurement::times("  SQLite", &[start.elapsed()]));
    }
    figures.push(Measurement::once("slowest write during the build", slowest_ms, "ms"));
    for (name, case, samples) in [
        ("index: running machines of one host", OF_HOST, rounds * FAST_PER_ROUND),
        ("index: the first 100 of a wide range", RANGE, rounds * FAST_PER_ROUND),
        ("index: the 10 largest", LARGEST, rounds * FAST_PER_ROUND),
        ("index: count by host", COUNT, rounds),
    ] {
        figures.extend(compare(node, sqlite, name, case, samples, Target::AtMost(5.0)).await?);
    }
    Ok(figures)
}

/// The node and SQLite take turns. Fails if their results differ.
async fn compare(
    node: &Node,
    sqlite: &mut Option<Sqlite>,
    name: &str,
    case: Case,
    samples: u64,
    target: Target,
) -> Measured<Vec<Measurement>> {
    let (mut ours, mut theirs) = (Vec::new(), Vec::new());
    for sample in 0..samples {
        let ((query, sql), start) = (case(sample * 37 % HOSTS), Instant::now());
        let found = rows(node, &query).await?;
        ours.push(start.elapsed());
        let Some(sqlite) = sqlite else { continue };
        let start = Instant::now();
        let expected = sqlite.ask(&sql).await?;
        theirs.push(start.elapsed());
        if found != expected {
            return Err(
                format!("the node and SQLite give different results for `{sql}`: please report this bug").into()
            );
        }
    }
    let theirs = (!theirs.is_empty()).then(|| Measurement::times("  SQLite", &theirs));
    Ok([Measurement::times(name, &ours).with_target(target)].into_iter().chain(theirs).collect())
}

/// All results of a query, formatted like the rows of SQLite.
async fn rows(node: &Node, query: &Query) -> Measured<Vec<String>> {
    let text = |value: &Json| value.as_str().map_or_else(|| value.to_string(), str::to_owned);
    let row = |(id, shown): &(String, Shown)| {
        let field = |name| shown.view.fields.get(name).map(text).unwrap_or_default();
        format!("{id}|{}", ["host", "memory_mb", "power_state", "cpus"].map(field).join("|"))
    };
    let (mut rows, mut after) = (Vec::new(), None);
    loop {
        let found = node.find(COLLECTION, query, Paging { after, ..Paging::default() }).await?;
        rows.extend(found.groups.iter().flatten().map(|group| format!("{}|{}", text(&group.value), group.count)));
        rows.extend(found.items.iter().map(row));
        after = found.next;
        if after.is_none() || query.limit.is_some() {
            return Ok(rows);
        }
    }
}

/// Writes to another collection every millisecond while `work` runs.
async fn slowest_write_ms(node: &Node, work: impl Future<Output = Measured<()>>) -> Measured<f64> {
    let (mut work, mut slowest) = (std::pin::pin!(work), Duration::ZERO);
    while tokio::time::timeout(Duration::from_millis(1), &mut work).await.ok().transpose()?.is_none() {
        let write = DocumentWrite::edit(address("beats/1"), vec![Edit::Incr { field: "n".to_owned(), by: 1 }]);
        let start = Instant::now();
        node.write(vec![DocumentWrite { missing: Missing::Create, ..write }], Durability::Memory).await?;
        slowest = slowest.max(start.elapsed());
    }
    Ok(slowest.as_secs_f64() * 1e3)
}
