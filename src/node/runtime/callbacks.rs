//! Runs the functions that an embedding program has given to the node, such as its custom resolvers.
//!
//! The node may hold the replica's lock meanwhile. A panic would then break the node, and a call of the node would wait
//! for that lock for ever. So both end only the one call of the function.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::Arc;

use folkmoot_core::conflict::{Case, CustomResolverFn, CustomResolvers};
use folkmoot_fleet::alerts::Condition;
use parking_lot::Mutex;

use super::supervisor::panic_message;

/// The message of a panic can quote a whole value, and becomes part of a conflict and of an alert.
const MESSAGE_CHARS_MAX: usize = 200;

thread_local! {
    static STATE: Cell<ThreadState> = const { Cell::new(ThreadState::InNode) };
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum ThreadState {
    InNode,
    InCallback,
    /// The callback has called a node. It fails even if it catches the unwinding.
    Reentered,
}

/// Runs a function that must not call a node. The error completes a sentence such as "the resolver …".
pub(crate) fn run_isolated<T>(callback: impl FnOnce() -> T) -> Result<T, String> {
    let before = STATE.replace(ThreadState::InCallback);
    let outcome = run_catching(callback);
    match STATE.replace(before) {
        ThreadState::Reentered => Err("called the node, which would deadlock".to_owned()),
        _ => outcome,
    }
}

/// Runs a function that may call the node, because the caller does not hold the replica's lock.
pub(crate) fn run_catching<T>(callback: impl FnOnce() -> T) -> Result<T, String> {
    catch_unwind(AssertUnwindSafe(callback))
        .map_err(|panic| format!("panicked ({:.MESSAGE_CHARS_MAX$})", panic_message(&*panic)))
}

/// Unwinds to [`run_isolated`] if this thread is inside it. Call this before you take the replica's lock, or a lock
/// whose holder may wait for that one. An error would not do, because many calls of a node cannot return one.
pub(crate) fn refuse_reentry() {
    // To unwind from a destructor that runs during a panic would end the process.
    if STATE.get() != ThreadState::InNode && !std::thread::panicking() {
        STATE.set(ThreadState::Reentered);
        resume_unwind(Box::new("a callback has called the node"));
    }
}

/// The first fault of each custom resolver, by its name. A fault is a bug of the program, so it stays until a restart.
#[derive(Clone, Debug, Default)]
pub(crate) struct ResolverFaults(Arc<Mutex<BTreeMap<String, String>>>);

impl ResolverFaults {
    /// Returns the same resolvers, which now fail with an error if they panic or call a node.
    pub fn contain(&self, resolvers: &CustomResolvers) -> CustomResolvers {
        let mut contained = CustomResolvers::default();
        for (name, resolver) in resolvers.iter() {
            contained.register(name, self.contain_one(name.to_owned(), resolver.clone()));
        }
        contained
    }

    /// The conditions of the alert `resolver_failed`.
    pub fn alert_conditions(&self) -> Vec<Condition> {
        let condition = |(name, text): (&String, &String)| Condition {
            subject: name.clone(),
            ..Condition::new("resolver_failed", text)
        };
        self.0.lock().iter().map(condition).collect()
    }

    fn contain_one(&self, name: String, resolver: CustomResolverFn) -> CustomResolverFn {
        let faults = self.clone();
        Arc::new(move |case: &Case<'_>| {
            run_isolated(|| resolver(case)).unwrap_or_else(|fault| {
                let cause = format!("the resolver `{name}` {fault}");
                let describe = || format!("{cause}, first for `{}` of {}", case.field, case.document);
                faults.0.lock().entry(name.clone()).or_insert_with(describe);
                Err(cause)
            })
        })
    }
}
