//! The writers that wait until their ops are durable. A commit wakes only the writers whose ops it contains. Waking all
//! would be wasteful: under load, half of them already wait for the next commit, and each wake-up polls a whole
//! connection.

use parking_lot::Mutex;
use tokio::sync::oneshot;

#[derive(Debug, Default)]
pub(crate) struct WaitingWriters(Mutex<Vec<(u64, oneshot::Sender<()>)>>);

impl WaitingWriters {
    /// The receiver completes when [`WaitingWriters::wake`] covers `seq`.
    pub fn add(&self, seq: u64) -> oneshot::Receiver<()> {
        let (sender, receiver) = oneshot::channel();
        self.0.lock().push((seq, sender));
        receiver
    }

    pub fn wake(&self, up_to: u64) {
        self.0.lock().retain(|(seq, _)| *seq > up_to);
    }
}
