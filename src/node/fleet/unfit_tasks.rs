//! Explains why no live worker could ever take a task, so that nobody waits for it in vain.

use std::collections::BTreeMap;

use folkmoot_fleet::Host;
use folkmoot_fleet::tasks::fit::Offer;
use folkmoot_fleet::tasks::{Requirements, Task, TaskState};
use folkmoot_fleet::workers::{COLLECTION, Resources, Status, worker_of};

use super::tasks::Tasks;
use super::workers::SCANNED_MAX;
use crate::data::DataNode;

/// Compares tasks with the live workers, for one request. It reads each worker at most once, and only until one fits.
pub(crate) struct FitCheck<'a> {
    offers: Vec<Offer>,
    unread: Box<dyn Iterator<Item = Offer> + 'a>,
    reasons: BTreeMap<Requirements, Option<String>>,
}

impl<'a> FitCheck<'a> {
    pub fn of(node: &'a DataNode) -> Self {
        let workers = std::iter::once(()).flat_map(|()| node.documents(COLLECTION, None)).take(SCANNED_MAX);
        let live = workers.filter(|(id, resolved)| {
            // With a long lease, minutes can pass between two requests of a busy worker.
            let is_busy = || Tasks::of(node).0.with_index(|index| index.held_by().contains_key(id));
            worker_of(id, &resolved.view.fields, true).status != Status::Gone
                && (resolved.is_current("heartbeat") || is_busy())
        });
        let unread = Box::new(live.map(|(id, _)| node.read_replica(|replica| Offer::of(replica, &id))));
        Self { offers: Vec::new(), unread, reasons: BTreeMap::new() }
    }

    /// Fills in [`Task::unfit`].
    pub fn add_to(&mut self, mut task: Task) -> Task {
        if task.state == TaskState::Pending {
            task.unfit = self.reason(&task.requires);
        }
        task
    }

    /// `None` if some live worker could take such a task once it has nothing else to do.
    pub fn reason(&mut self, wanted: &Requirements) -> Option<String> {
        if wanted.is_empty() {
            return None;
        }
        if !self.reasons.contains_key(wanted) {
            let reason = (!self.is_offered(wanted)).then(|| self.explain(wanted));
            self.reasons.insert(wanted.clone(), reason);
        }
        self.reasons[wanted].clone()
    }

    /// Names the first requirement that no worker meets. It says nothing else about the workers, because the reader of
    /// a task may not be allowed to see them.
    fn explain(&mut self, wanted: &Requirements) -> String {
        let Requirements { needs, labels, worker } = wanted;
        let alone = needs.0.iter().map(|(resource, amount)| Resources([(resource.clone(), *amount)].into()));
        let mut alone = alone.map(|needs| Requirements { needs, ..wanted.clone() });
        let needs = alone.find(|it| !self.is_offered(it)).map_or_else(|| needs.clone(), |it| it.needs);
        let labels = Vec::from_iter(labels.0.iter().map(|(label, value)| format!("{label}={value}"))).join(",");
        let needs = Vec::from_iter(needs.0.iter().map(|(resource, amount)| format!("{resource}={amount}"))).join(" ");
        let nobody =
            worker.as_ref().map_or("no live worker has".to_owned(), |name| format!("its worker `{name}` lacks"));
        if let Some(name) = worker
            && !self.is_offered(&Requirements { worker: worker.clone(), ..Requirements::default() })
        {
            format!("its worker `{name}` is not alive")
        } else if labels.is_empty() {
            format!("{nobody} a capacity of {needs}")
        } else if self.is_offered(&Requirements { needs: Resources::default(), ..wanted.clone() }) {
            format!("{nobody} a capacity of {needs} together with the labels {labels}")
        } else {
            format!("{nobody} the labels {labels}")
        }
    }

    fn is_offered(&mut self, wanted: &Requirements) -> bool {
        self.offers.iter().any(|offer| offer.could_take(wanted))
            || self.unread.any(|offer| {
                let fits = offer.could_take(wanted);
                self.offers.push(offer);
                fits
            })
    }
}
