//! Counts the instructions of each operation at two sizes of the data, and fails if one grows faster than [`TABLE`]
//! allows. The test compares two counts of the same run, so it needs no baseline.

use std::fs;
use std::hint::black_box;

use folkmoot_core::document::{Address, Edit, Write};
use serde_json::json;

use self::Growth::{Constant as C, Linear as L};
use crate::counts::{counted, instructions, run_under_callgrind};
use crate::fixture::{Node, address};

const SMALL: usize = 500;
const FACTOR: usize = 8;
/// How often a small operation is repeated.
const REPEATS: usize = 20;

/// The columns of the table, in the order in which [`run`] counts them.
const OPERATIONS: [&str; 8] = ["heal", "write", "remote apply", "read", "conflict", "resolve", "delete", "start"];

/// The small operations go to the one large document, or to one of the many. A read returns a whole document.
#[rustfmt::skip]
const TABLE: [(Size, [Growth; OPERATIONS.len()]); 7] = [
    (Size::Documents,            [L, C, C, C, C, C, C, L]),
    (Size::ConflictingDocuments, [L, C, C, C, C, C, C, L]),
    (Size::DeletedDocuments,     [L, C, C, C, C, C, C, L]),
    (Size::Keys,                 [L, C, C, L, C, C, C, L]),
    (Size::ConflictingKeys,      [L, C, C, L, C, C, C, L]),
    (Size::Elements,             [L, C, C, L, C, C, C, L]),
    (Size::RemovedElements,      [L, C, C, C, C, C, C, L]),
];

/// What there is much of.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Size {
    Documents,
    ConflictingDocuments,
    /// Their tombstones stay, because a member is away.
    DeletedDocuments,
    /// The keys of one map.
    Keys,
    ConflictingKeys,
    /// The elements of one set.
    Elements,
    RemovedElements,
}

#[derive(Clone, Copy, Debug)]
enum Growth {
    Constant,
    Linear,
}

impl Growth {
    /// The factor by which the work may grow. Both leave room for the depth of a search tree.
    fn ratio_max(self) -> f64 {
        match self {
            Self::Constant => 1.5,
            Self::Linear => 1.25 * FACTOR as f64,
        }
    }
}

impl Size {
    /// Writes the item `n`, which is a document, a key or an element.
    fn write(self, n: usize, value: &str) -> (Address, Write) {
        let (address, edit) = match self {
            Self::Documents | Self::ConflictingDocuments | Self::DeletedDocuments => {
                (address(n), Edit::set("state", value))
            }
            Self::Keys | Self::ConflictingKeys => (address(0), Edit::set_key("seen_by", item(n), value)),
            Self::Elements | Self::RemovedElements => (address(0), Edit::add("labels", item(n))),
        };
        (address, Write::Upsert(vec![edit]))
    }

    /// Writes the item `n` in a way that can conflict. Elements cannot, so a field beside their set does.
    fn write_register(self, n: usize, value: &str) -> (Address, Write) {
        match self {
            Self::Elements | Self::RemovedElements => (address(0), Write::Edits(vec![Edit::set(item(n), value)])),
            _ => self.write(n, value),
        }
    }

    fn delete(self, n: usize) -> (Address, Write) {
        match self {
            Self::Documents | Self::ConflictingDocuments | Self::DeletedDocuments => (address(n), Write::Delete),
            Self::Keys | Self::ConflictingKeys => (address(0), Write::Edits(vec![Edit::unset_key("seen_by", item(n))])),
            Self::Elements | Self::RemovedElements => (address(0), Write::Edits(vec![Edit::remove("labels", item(n))])),
        }
    }
}

fn item(n: usize) -> String {
    format!("device-{n:06}")
}

#[test]
#[ignore = "needs valgrind"]
fn no_operation_grows_faster_than_the_table_allows() {
    let profiles = run_under_callgrind("growth::operations_under_callgrind");
    let counts = profiles.iter().map(|path| instructions(&fs::read_to_string(path).unwrap()));
    // Callgrind also writes some empty profiles, which belong to no call.
    let counts = Vec::from_iter(counts.filter(|count| *count > 0));
    assert_eq!(counts.len(), TABLE.len() * 2 * OPERATIONS.len());
    let mut failures = Vec::new();
    for ((size, allowed), counts) in TABLE.iter().zip(counts.chunks(2 * OPERATIONS.len())) {
        let (small, large) = counts.split_at(OPERATIONS.len());
        for (column, operation) in OPERATIONS.iter().enumerate() {
            let ratio = large[column] as f64 / small[column] as f64;
            let line =
                format!("{size:?}, {operation}: {} and {} instructions ({ratio:.1})", small[column], large[column]);
            println!("{line}");
            failures.extend((ratio > allowed[column].ratio_max()).then_some(line));
        }
    }
    assert!(failures.is_empty(), "at {FACTOR} times the size, these grow too fast:\n{}", failures.join("\n"));
}

#[test]
#[ignore = "the first test runs this one under callgrind"]
fn operations_under_callgrind() {
    for (size, _) in TABLE {
        run(size, SMALL);
        run(size, FACTOR * SMALL);
    }
}

/// Counts each of the [`OPERATIONS`] once.
fn run(size: Size, len: usize) {
    let [mut here, mut there] = partitioned(size, len);
    counted(&mut || {
        here.connect(&mut there);
        here.settle(&mut there);
    });
    let has_conflicts = matches!(size, Size::ConflictingDocuments | Size::ConflictingKeys);
    let conflicts = |node: &Node| node.replica.conflicts().iter_after(None).count();
    assert_eq!(conflicts(&there), if has_conflicts { len } else { 0 }, "{size:?}");

    // The flush of the heal must not fall into a small operation. Neither must the allocator's sorting of the memory
    // that the flush frees, so some other writes come first.
    here.flush();
    there.flush();
    let items = || (0..REPEATS).map(|n| n * (len / REPEATS));
    items().for_each(|n| here.write(&size.write(n + 1, "written")));
    here.settle(&mut there);
    counted(&mut || items().for_each(|n| here.write(&size.write(n, "written"))));
    here.tick();
    let mut messages = here.take_sent();
    counted(&mut || there.receive(std::mem::take(&mut messages)));
    counted(&mut || _ = black_box(there.replica.view(address(0).as_str()).unwrap()));

    let before = conflicts(&there);
    items().for_each(|n| here.write(&size.write_register(n, "here")));
    items().for_each(|n| there.write(&size.write_register(n, "there")));
    here.tick();
    let mut messages = here.take_sent();
    counted(&mut || there.receive(std::mem::take(&mut messages)));
    assert_eq!(conflicts(&there), before + REPEATS, "{size:?}");
    counted(&mut || items().for_each(|n| there.write(&size.write_register(n, "resolved"))));
    assert_eq!(conflicts(&there), before, "{size:?}");
    counted(&mut || items().for_each(|n| there.write(&size.delete(n))));

    let rows = there.flush();
    let mut started = None;
    counted(&mut || started = Some(Node::start(2, &rows)));
    assert_eq!(started.map(|node| conflicts(&node)), Some(conflicts(&there)), "{size:?}");
}

/// Two nodes of a cluster whose third member is away. They have written `len` items since they lost their link.
fn partitioned(size: Size, len: usize) -> [Node; 2] {
    let [mut here, mut there, mut away] = [1, 2, 3].map(Node::member);
    here.write(&(address(0), Write::Upsert(vec![Edit::set("site", json!("north"))])));
    for other in [&mut away, &mut there] {
        here.connect(other);
        here.settle(other);
        here.disconnect(other);
    }
    for n in 0..len {
        here.write(&size.write(n, "here"));
        match size {
            Size::ConflictingDocuments | Size::ConflictingKeys => there.write(&size.write(n, "there")),
            Size::DeletedDocuments | Size::RemovedElements => here.write(&size.delete(n)),
            Size::Documents | Size::Keys | Size::Elements => {}
        }
    }
    [here, there]
}
