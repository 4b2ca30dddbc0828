//! Connects a request to the locks that it names. [`folkmoot_fleet::locked_writes`] has the rules.
//!
//! A request gets its locks from its header, or in an embedded node from the guards around its caller. Each of its
//! transactions passes the fences, and one confirmation at its end covers them all. A read waits for the writes
//! of the earlier holders.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use folkmoot_contract::base::error::{Error, ErrorKind};
use folkmoot_contract::{LOCK_MARKS_MAX, LockMark, ParseError};
use folkmoot_core::engine::Replica;
use folkmoot_core::engine::paxos::decision::check_lock;
use folkmoot_fleet::Host;
use folkmoot_fleet::leases::Grant;
use folkmoot_fleet::locked_writes::{self, HeldLock};
use folkmoot_handles::backend::lock_marks;

use super::{Durability, WriteError, wait_seq_on_disk};
use crate::data::read::Behind;
use crate::data::requester::Requester;
use crate::data::{DataNode, reserved};

/// A read of an embedding program waits this long for the writes of earlier holders. It has no other node to ask.
const EMBEDDED_READ_WAIT: Duration = Duration::from_secs(10);

/// The locks under which one request writes.
#[derive(Debug)]
pub struct RequestLocks {
    locks: Vec<HeldLock>,
    /// True if the last transaction of the request has made an op.
    has_made_op: AtomicBool,
}

impl RequestLocks {
    /// Reads a list of marks. Returns `None` if it names no lock of this cluster.
    pub fn parse(node: &DataNode, marks: &str) -> Result<Option<Arc<Self>>, ParseError> {
        let marks = node.parse_marks(marks)?;
        let grants = BTreeSet::from_iter(marks.iter().map(|mark| (&mark.name, mark.token)));
        if grants.len() > LOCK_MARKS_MAX {
            return Err(ParseError::new(format!("a write can be under at most {LOCK_MARKS_MAX} locks")));
        }
        let mut locks = Vec::new();
        for (name, token) in grants {
            check_lock(name).map_err(|error| ParseError::new(error.to_string()))?;
            reserved::check_lock(name).map_err(|error| ParseError::new(error.to_string()))?;
            locks.push(HeldLock::new(name, token));
        }
        Ok((!locks.is_empty()).then(|| Arc::new(Self { locks, has_made_op: AtomicBool::new(false) })))
    }

    /// Call this in the step that applies a transaction, before it is planned.
    pub(super) fn check_fences(&self, replica: &Replica) -> Result<(), WriteError> {
        locked_writes::check_fences(replica, &self.locks)
    }

    pub(super) fn on_applied(&self, has_made_op: bool) {
        self.has_made_op.store(has_made_op, Ordering::Relaxed);
    }
}

impl DataNode {
    /// The mark of a grant, if it protects writes.
    pub fn lock_mark(&self, grant: &Grant<Instant>) -> Option<String> {
        self.read_replica(|replica| {
            let cluster = replica.cluster().filter(|_| locked_writes::are_protected(replica))?.to_string();
            let (name, token, confirmed) = (grant.name.clone(), grant.token, grant.confirmed.clone());
            let voters_version = locked_writes::voters_version(replica);
            Some(LockMark { name, token, cluster, confirmed, voters_version }.to_string())
        })
    }

    /// Reads a list of marks, and leaves out those of other clusters.
    pub fn parse_marks(&self, marks: &str) -> Result<Vec<LockMark>, ParseError> {
        let marks = marks.split(',').map(str::trim).filter(|mark| !mark.is_empty());
        let mut marks = marks.map(str::parse).collect::<Result<Vec<LockMark>, _>>()?;
        if let Some(cluster) = self.read_replica(Replica::cluster).map(|cluster| cluster.to_string()) {
            marks.retain(|mark| mark.cluster == cluster);
        }
        Ok(marks)
    }

    /// The first of these marks that names a write which this node lacks.
    pub fn first_unreadable<'m>(&self, marks: &'m [LockMark]) -> Option<&'m LockMark> {
        marks.iter().find(|mark| !locked_writes::may_read(self, &mark.confirmed, mark.voters_version))
    }

    /// Waits up to `wait` until this node has the writes that were acknowledged before these grants.
    pub async fn wait_for_earlier_holders(&self, marks: &[LockMark], wait: Duration) -> Result<(), Behind> {
        if self.first_unreadable(marks).is_none() {
            return Ok(());
        }
        self.inner.wait_until(wait, || self.first_unreadable(marks).is_none()).await;
        let Some(LockMark { name, .. }) = self.first_unreadable(marks) else { return Ok(()) };
        let wait_ms = wait.as_millis();
        let reason = format!("after {wait_ms} ms, this node still lacks writes of earlier holders of the lock {name}");
        Err(Behind { reason, surviving: None })
    }

    /// Call this before a read of an embedding program, with the marks of the guards around it.
    pub(crate) async fn prepare_read(&self, marks: Option<Arc<str>>) -> Result<(), Error> {
        let Some(marks) = marks else { return Ok(()) };
        let marks = self.parse_marks(&marks).map_err(|error| Error::new(ErrorKind::Invalid, error.to_string()))?;
        // Without the box, the future of every read would be as large as this one.
        let waited = Box::pin(self.wait_for_earlier_holders(&marks, EMBEDDED_READ_WAIT)).await;
        self.check_intact()?;
        Ok(waited?)
    }

    /// Waits until the later holders of the request's locks are sure to see its writes, and this node's disk has them.
    /// Call it at the end of a request that has succeeded, also of a repeat.
    pub async fn confirm_writes(&self) -> Result<(), WriteError> {
        let Some(request) = &self.requester.locks else { return Ok(()) };
        let seq = self.read_replica(Replica::own_seq);
        let has_made_op = request.has_made_op.load(Ordering::Relaxed);
        locked_writes::confirm(&self.for_fences(), &request.locks, has_made_op).await?;
        wait_seq_on_disk(self, seq).await
    }

    /// Fails if the request has lost one of its locks, or if this node cannot tell.
    pub(super) async fn admit_under_locks(&self) -> Result<(), WriteError> {
        let Some(request) = &self.requester.locks else { return Ok(()) };
        // Without the box, the future of every write would be as large as that of a decision.
        Box::pin(locked_writes::admit(&self.for_fences(), &request.locks)).await
    }

    /// The handle for one write of an embedding program, if guards protect it. The write must end with
    /// [`DataNode::confirm_writes`] on that handle.
    pub(in crate::data) fn under_locks_of_caller(&self, durability: Durability) -> Result<Option<Self>, WriteError> {
        if self.requester.locks.is_some() || durability == Durability::Quorum {
            return Ok(None);
        }
        let Some(marks) = lock_marks() else { return Ok(None) };
        let locks = RequestLocks::parse(self, &marks).map_err(|it| WriteError::TooLarge { detail: it.to_string() })?;
        Ok(locks.map(|locks| self.with_requester(Requester { locks: Some(locks), ..self.requester.clone() })))
    }

    /// The handle for the records that a workflow keeps beside the request's own writes.
    pub(crate) fn without_locks(&self) -> Cow<'_, Self> {
        match self.requester.locks {
            Some(_) => Cow::Owned(self.with_requester(Requester { locks: None, ..self.requester.clone() })),
            None => Cow::Borrowed(self),
        }
    }

    /// The durability for which a transaction waits by itself. Under a lock, the local disk works side by side with the
    /// voters, and [`DataNode::confirm_writes`] waits for both.
    pub(super) fn awaited_at_once(&self, durability: Durability) -> Durability {
        if durability == Durability::Local && self.requester.locks.is_some() { Durability::Memory } else { durability }
    }

    /// A fence is the node's own write, so neither the request's key nor its locks apply to it.
    fn for_fences(&self) -> Self {
        Self::new(self.inner.clone(), self.state.clone())
    }
}
