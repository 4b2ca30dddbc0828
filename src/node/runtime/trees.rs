//! Limits the memory of *trees*, that is, of JSON that has been parsed into `serde_json::Value`s.
//!
//! A tree of small objects takes 30 times the size of its text, and one of nested objects 130 times. So a limit on
//! bytes does not bound it. Whoever builds a large tree first estimates its size, and reserves that much here.
//!
//! There are two pools. The *bodies* of requests keep their share while they wait for the disk or for other nodes. A
//! *step*, such as the decoding of a document, keeps its share only while its thread works. So a request can take a
//! step while it holds a body, and the two never wait for each other. A tree that exceeds its pool is built alone.

use std::cell::Cell;
use std::marker::PhantomData;
use std::sync::Arc;
use std::time::{Duration, Instant};

use folkmoot_core::crdt::ancestry::strip_ancestry;
use folkmoot_core::document::Document;
use folkmoot_core::document::patch::{LIST_BYTES, OBJECT_BYTES, SLOT_BYTES, STRING_BYTES};
use parking_lot::{Condvar, Mutex};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::replica_lock::block_in_place;

/// No tree is larger than its text by more than this factor, which `{"":{"":{…}}}` reaches.
const GROWTH_MAX: usize = 136;
/// A tree up to this size needs no share, so that small requests never wait for large ones.
const SMALL_TREE_BYTES: usize = 256 << 10;
/// Few searches run at once, so a document up to this size can be filtered without a share.
const UNMEASURED_BYTES_MAX: usize = 16 << 10;
/// Each pool has this part of the memory budget.
const POOL_PART: usize = 8;
const POOL_BYTES_MIN: usize = 16 << 20;
const POOL_BYTES_MAX: usize = 1 << 30;
/// An allocator keeps the memory of a dropped tree for a while, in case another one follows.
const LINGER: Duration = Duration::from_secs(10);

thread_local! {
    static IS_IN_STEP: Cell<bool> = const { Cell::new(false) };
}

/// The approximate memory of the tree of a JSON text. The text need not be valid.
pub fn tree_bytes_of_text(text: &[u8]) -> usize {
    let mut bytes = SLOT_BYTES;
    let mut rest = text;
    while let Some((byte, after)) = rest.split_first() {
        rest = after;
        match byte {
            b'"' => {
                let len = string_len(rest);
                bytes += STRING_BYTES + len;
                rest = rest.get(len + 1..).unwrap_or_default();
            }
            b'{' if !rest.starts_with(b"}") => bytes += OBJECT_BYTES + SLOT_BYTES,
            b'[' if !rest.starts_with(b"]") => bytes += LIST_BYTES + SLOT_BYTES,
            b',' => bytes += SLOT_BYTES,
            _ => {}
        }
    }
    bytes
}

/// The position of the quote that ends a string.
fn string_len(text: &[u8]) -> usize {
    let mut len = 0;
    while len < text.len() && text[len] != b'"' {
        len += if text[len] == b'\\' { 2 } else { 1 };
    }
    len
}

/// The approximate memory of a stored document once a reader has decoded it.
pub(crate) fn tree_bytes_of_document(document: &Document) -> usize {
    let mut bytes = 0;
    for cell in document.live_cells() {
        bytes += SLOT_BYTES + STRING_BYTES + cell.key.len();
        // The elements of a set are in the keys of its cells.
        if matches!(cell.key.last(), Some(b'}' | b']')) {
            bytes += tree_bytes_of_text(cell.key);
        }
        for value in cell.entries().filter_map(|entry| entry.value) {
            bytes += match strip_ancestry(value) {
                [_kind, text @ ..] if matches!(text.first(), Some(b'{' | b'[')) => tree_bytes_of_text(text),
                other => other.len(),
            };
        }
    }
    bytes
}

/// True if a text of this length has a small tree, whatever its shape.
pub fn is_always_small(text_bytes: usize) -> bool {
    text_bytes <= SMALL_TREE_BYTES / GROWTH_MAX
}

/// The memory that all large trees of a node share.
#[derive(Debug)]
pub(crate) struct TreeBudget {
    pub pool_bytes: usize,
    bodies: Arc<Semaphore>,
    usage: Arc<Mutex<Usage>>,
    step_ended: Condvar,
}

#[derive(Debug, Default)]
struct Usage {
    body_bytes: usize,
    step_bytes: usize,
    /// Steps begin in the order of their tickets, so that small ones cannot starve a large one.
    next_ticket: u64,
    due_ticket: u64,
    /// The highest use within [`LINGER`], and when it ended.
    peak: Option<(usize, Instant)>,
}

impl Usage {
    fn recent_bytes(&self) -> usize {
        self.recent_peak().max(self.body_bytes + self.step_bytes)
    }

    fn recent_peak(&self) -> usize {
        self.peak.filter(|(_, at)| at.elapsed() < LINGER).map_or(0, |(bytes, _)| bytes)
    }

    fn before_release(&mut self) {
        let bytes = self.body_bytes + self.step_bytes;
        // An equal load seldom reaches exactly the same peak.
        if bytes >= self.recent_peak() - self.recent_peak() / 8 {
            self.peak = Some((bytes, Instant::now()));
        }
    }
}

impl TreeBudget {
    pub fn new(budget_bytes: usize) -> Self {
        let pool_bytes = (budget_bytes / POOL_PART).clamp(POOL_BYTES_MIN, POOL_BYTES_MAX);
        let bodies = Arc::new(Semaphore::new(pool_bytes));
        Self { pool_bytes, bodies, usage: Arc::default(), step_ended: Condvar::new() }
    }

    /// The memory that trees take now, or that the allocator may still keep for them.
    pub fn recent_bytes(&self) -> usize {
        self.usage.lock().recent_bytes()
    }

    /// Waits until the body of a request has room. Returns `None` for a small one.
    pub async fn reserve_body(&self, bytes: usize) -> Option<BodyShare> {
        if bytes <= SMALL_TREE_BYTES {
            return None;
        }
        let permit = self.bodies.clone().acquire_many_owned(bytes.min(self.pool_bytes) as u32).await.ok()?;
        self.usage.lock().body_bytes += bytes;
        Some(BodyShare { bytes, usage: self.usage.clone(), _permit: permit })
    }

    /// Blocks until a step has room, so never call this under the replica's lock. Returns `None` for a small step, and
    /// within another step, whose share must cover both.
    pub fn reserve_step(&self, bytes: usize) -> Option<StepShare<'_>> {
        if bytes <= SMALL_TREE_BYTES || IS_IN_STEP.get() {
            return None;
        }
        block_in_place(|| {
            let mut usage = self.usage.lock();
            let ticket = usage.next_ticket;
            usage.next_ticket += 1;
            while usage.due_ticket != ticket || usage.step_bytes > 0 && usage.step_bytes + bytes > self.pool_bytes {
                self.step_ended.wait(&mut usage);
            }
            usage.due_ticket += 1;
            usage.step_bytes += bytes;
        });
        // The next step may fit too.
        self.step_ended.notify_all();
        IS_IN_STEP.set(true);
        Some(StepShare { bytes, budget: self, _on_this_thread: PhantomData })
    }

    /// Like [`TreeBudget::reserve_step`], for a step that has this many trees of a document at once.
    pub fn reserve_for(&self, document: &Document, trees: usize) -> Option<StepShare<'_>> {
        if is_always_small(document.live_bytes()) {
            return None;
        }
        self.reserve_step(trees * tree_bytes_of_document(document))
    }

    /// Like [`TreeBudget::reserve_for`], for a step that may read only a little of the document. To measure it would
    /// cost more than such a step, so a large one counts with the worst shape.
    pub fn reserve_at_most(&self, document: &Document) -> Option<StepShare<'_>> {
        let bytes = Some(document.live_bytes()).filter(|bytes| *bytes > UNMEASURED_BYTES_MAX)?;
        self.reserve_step(bytes.saturating_mul(GROWTH_MAX).min(self.pool_bytes))
    }
}

/// The memory for the tree of one request's body. It is free again when this value is dropped.
#[derive(Debug)]
pub struct BodyShare {
    bytes: usize,
    usage: Arc<Mutex<Usage>>,
    _permit: OwnedSemaphorePermit,
}

impl Drop for BodyShare {
    fn drop(&mut self) {
        let mut usage = self.usage.lock();
        usage.before_release();
        usage.body_bytes -= self.bytes;
    }
}

/// The memory for the trees of one step. It is not `Send`, so that no task can keep it across an `await`.
#[derive(Debug)]
pub(crate) struct StepShare<'a> {
    bytes: usize,
    budget: &'a TreeBudget,
    _on_this_thread: PhantomData<*const ()>,
}

impl Drop for StepShare<'_> {
    fn drop(&mut self) {
        IS_IN_STEP.set(false);
        let mut usage = self.budget.usage.lock();
        usage.before_release();
        usage.step_bytes -= self.bytes;
        self.budget.step_ended.notify_all();
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use folkmoot_core::document::patch::tree_bytes;
    use futures::FutureExt;

    use super::*;

    #[test]
    fn a_text_is_charged_as_much_as_its_tree() {
        let nested = format!("{}0{}", r#"{"":"#.repeat(60), "}".repeat(60));
        for text in ["7", r#""{[,""#, r#"[{"t":1,"v":[]},{},[[null]]]"#, &nested] {
            let bytes = tree_bytes_of_text(text.as_bytes());
            assert_eq!(bytes, tree_bytes(&serde_json::from_str(text).unwrap()), "{text}");
            assert!(bytes <= GROWTH_MAX * text.len(), "{text}");
        }
        assert!(tree_bytes_of_text(br#""\"{{\\""#) < OBJECT_BYTES, "an escaped quote ends no string");
        assert!(tree_bytes_of_text(br#""\"#) < OBJECT_BYTES);
    }

    #[tokio::test]
    async fn a_body_that_exceeds_the_pool_is_alone_but_holds_up_no_small_one_and_no_step() {
        let budget = TreeBudget::new(0);
        let huge = budget.reserve_body(2 * POOL_BYTES_MIN).await;
        assert!(budget.reserve_body(SMALL_TREE_BYTES + 1).now_or_never().is_none());
        assert!(budget.reserve_body(SMALL_TREE_BYTES).now_or_never().is_some());
        assert!(budget.reserve_step(POOL_BYTES_MIN).is_some());
        drop(huge);
        assert!(budget.reserve_body(POOL_BYTES_MIN).await.is_some());
    }

    #[test]
    fn large_steps_take_turns_and_may_be_nested() {
        let budget = TreeBudget::new(0);
        let running = AtomicUsize::new(0);
        let step = || {
            let _outer = budget.reserve_step(POOL_BYTES_MIN / 2 + 1);
            drop(budget.reserve_step(POOL_BYTES_MIN));
            assert_eq!(running.fetch_add(1, Ordering::SeqCst), 0);
            std::thread::sleep(Duration::from_millis(2));
            running.fetch_sub(1, Ordering::SeqCst);
        };
        std::thread::scope(|scope| {
            for _ in 0..8 {
                scope.spawn(step);
            }
        });
    }
}
