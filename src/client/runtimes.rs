//! Lets one client serve several tokio runtimes, as a `static` client does in `#[tokio::test]`s.
//!
//! A task stands still while nobody drives its runtime, and ends with it. So nothing that the callers share may depend
//! on the runtime of one of them. Each runtime has its own connections, and the tasks of sessions have their own thread.

use std::future::pending;
use std::io;
use std::sync::Mutex;

use tokio::runtime::{Builder, Handle, Id};
use tokio::sync::oneshot;

use super::retry::locked;

/// The runtime of all sessions of this process, once there is a session.
static BACKGROUND: Mutex<Option<Handle>> = Mutex::new(None);

/// Runs a task of a session. If the system refuses a thread, this logs the cause and drops the task.
pub(super) fn spawn_in_background(task: impl Future<Output = ()> + Send + 'static) {
    match background() {
        Ok(runtime) => drop(runtime.spawn(task)),
        Err(error) => tracing::error!(%error, "cannot start the thread that sends the writes of Folkmoot's client"),
    }
}

fn background() -> io::Result<Handle> {
    let mut background = locked(&BACKGROUND);
    if let Some(handle) = &*background {
        return Ok(handle.clone());
    }
    // The thread starts first, because tokio panics if an async caller drops a runtime that it could not hand over.
    let (sender, handed_over) = std::sync::mpsc::sync_channel::<tokio::runtime::Runtime>(1);
    let serve = move || handed_over.recv().map(|runtime| runtime.block_on(pending::<()>()));
    std::thread::Builder::new().name("folkmoot-client".to_owned()).spawn(serve)?;
    let runtime = Builder::new_current_thread().enable_all().build()?;
    let handle = runtime.handle().clone();
    let _ = sender.send(runtime);
    Ok(background.insert(handle).clone())
}

/// One value for each runtime that still exists.
#[derive(Debug)]
pub(super) struct PerRuntime<T>(Vec<Entry<T>>);

#[derive(Debug)]
struct Entry<T> {
    runtime: Id,
    /// A task of the runtime has the receiver, so this closes when the runtime ends.
    life: oneshot::Sender<()>,
    value: T,
}

impl<T: Clone> PerRuntime<T> {
    pub(super) const fn new() -> Self {
        Self(Vec::new())
    }

    /// The value of the current runtime.
    pub(super) fn get_or_try_insert<E>(&mut self, make: impl FnOnce() -> Result<T, E>) -> Result<T, E> {
        let runtime = Handle::current();
        self.0.retain(|entry| !entry.life.is_closed());
        if let Some(entry) = self.0.iter().find(|entry| entry.runtime == runtime.id()) {
            return Ok(entry.value.clone());
        }
        let value = make()?;
        let (life, receiver) = oneshot::channel();
        runtime.spawn(receiver);
        self.0.push(Entry { runtime: runtime.id(), life, value: value.clone() });
        Ok(value)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_runtime_keeps_its_value_until_it_ends() {
        let mut values = PerRuntime::new();
        let [first, second] = [(); 2].map(|()| Builder::new_current_thread().build().unwrap());
        let mut value_in = |runtime: &tokio::runtime::Runtime, new: u8| {
            runtime.block_on(async { values.get_or_try_insert(|| Ok::<_, ()>(new)).unwrap() })
        };
        assert_eq!([value_in(&first, 1), value_in(&second, 2), value_in(&first, 3)], [1, 2, 1]);
        drop(first);
        assert_eq!(value_in(&second, 4), 2);
        assert_eq!(values.0.len(), 1);
    }
}
