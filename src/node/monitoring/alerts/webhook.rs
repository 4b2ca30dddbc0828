//! Posts a notification to the webhook when an alert fires, and when it is resolved.
//!
//! The node sends one notification at a time, so they arrive in order. The queue is only in memory.
//! The outbox remembers which firing alerts it has queued. So a webhook that was down, or is new, still gets them.

use std::collections::{HashMap, HashSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use folkmoot_contract::{AlertNotification, AlertSeverity, AlertState, WebhookStatus};
use folkmoot_fleet::alerts::{Alert, Condition};
use parking_lot::Mutex;
use reqwest::header::AUTHORIZATION;
use reqwest::{Client, redirect};
use tokio::sync::Notify;
use tokio::time::Instant;

use super::settings::Webhook;
use crate::monitoring::Monitor;
use crate::runtime::retry::{Backoff, Blame, CONNECT_TIMEOUT, Failure, REQUEST_TIMEOUT};
use crate::runtime::trust::with_system_cas;

/// A notification has about 1 KB. If the queue is full, a notification is dropped.
const QUEUE_MAX: usize = 256;
/// A notification outlasts an outage of the webhook that is at most this long.
const OUTAGE_MAX: Duration = Duration::from_secs(24 * 3_600);
/// A notification that may itself be the cause of the failure holds up the later ones for this long.
const DOUBT_MAX: Duration = Duration::from_secs(240);

/// The bounded queue of notifications that wait for delivery to the webhook.
#[derive(Debug, Default)]
pub(super) struct WebhookQueue {
    queue: Mutex<WebhookQueueState>,
    filled: Notify,
    /// Ends the pause that a former webhook has caused.
    replaced: Notify,
}

#[derive(Debug, Default)]
struct WebhookQueueState {
    webhook: Option<Webhook>,
    waiting: VecDeque<AlertNotification>,
    /// The id of the notification that is on its way.
    sending: Option<String>,
    /// The last notification of each firing alert, by the alert's kind and subject.
    queued: HashMap<(String, String), LastNotification>,
    status: WebhookStatus,
}

#[derive(Debug)]
struct LastNotification {
    id: String,
    severity: AlertSeverity,
}

impl WebhookQueue {
    /// A new webhook gets the waiting notifications and the firing alerts. So a reload can correct a wrong URL.
    /// The same holds for a webhook that has failed, because somebody may have repaired it.
    pub fn configure(&self, new: Option<Webhook>) {
        let WebhookQueueState { webhook, waiting, sending, queued, status } = &mut *self.queue.lock();
        let receiver = |webhook: &Webhook| (webhook.url.clone(), webhook.authorization.clone());
        let is_replaced = webhook.as_ref().map(receiver) != new.as_ref().map(receiver);
        if is_replaced {
            self.replaced.notify_waiters();
        }
        let has_failed = status.last_error.take_if(|_| is_replaced || sending.is_none()).is_some();
        if is_replaced || has_failed {
            let waits = |id: &String| sending.as_ref() == Some(id) || waiting.iter().any(|other| other.id == *id);
            queued.retain(|_, queued| waits(&queued.id));
        }
        *webhook = new;
    }

    /// True if this alert fires, and the webhook still needs a notification with its current severity.
    pub fn needs_notification(&self, alert: &Alert) -> bool {
        let queue = self.queue.lock();
        let key = (alert.condition.kind.clone(), alert.condition.subject.clone());
        let is_new = queue.queued.get(&key).is_none_or(|queued| queued.severity < alert.severity);
        alert.state == AlertState::Firing && is_new && queue.wants(alert.severity)
    }

    pub fn push(&self, notification: AlertNotification) {
        let mut queue = self.queue.lock();
        let AlertNotification { id, alert, .. } = &notification;
        let key = (alert.kind.clone(), alert.subject.clone());
        // A reload may have lowered the severity of a firing alert. The webhook must still get `resolved`.
        if queue.queued.remove(&key).is_none() && !queue.wants(alert.severity) {
            return;
        }
        if alert.state == AlertState::Firing {
            queue.queued.insert(key, LastNotification { id: id.clone(), severity: alert.severity });
        }
        self.enqueue(&mut queue, notification);
    }

    /// Queues a notification that is never repeated, and that no `resolved` follows.
    pub fn push_event(&self, notification: AlertNotification) {
        let mut queue = self.queue.lock();
        if queue.wants(notification.alert.severity) {
            self.enqueue(&mut queue, notification);
        }
    }

    fn enqueue(&self, queue: &mut WebhookQueueState, notification: AlertNotification) {
        queue.waiting.push_back(notification);
        if queue.waiting.len() > QUEUE_MAX {
            queue.drop_one();
        }
        self.filled.notify_one();
    }

    /// `None` if the node has no webhook.
    pub fn status(&self) -> Option<WebhookStatus> {
        let queue = self.queue.lock();
        let waiting = queue.waiting.len() as u64 + u64::from(queue.sending.is_some());
        queue.webhook.is_some().then(|| WebhookStatus { waiting, ..queue.status.clone() })
    }

    /// The condition of the alert for a webhook whose last attempt has failed.
    pub fn alert_condition(&self) -> Option<Condition> {
        let cause = self.status()?.last_error?;
        Some(Condition::new("webhook_failed", format!("this node cannot send its alerts: {cause}")))
    }

    async fn next(&self) -> AlertNotification {
        loop {
            if let Some(notification) = self.take() {
                return notification;
            }
            self.filled.notified().await;
        }
    }

    fn take(&self) -> Option<AlertNotification> {
        let mut queue = self.queue.lock();
        let next = queue.waiting.pop_front();
        queue.sending = next.as_ref().map(|next| next.id.clone());
        next
    }

    /// After a temporary failure, the next evaluation queues the alert again if it still fires.
    fn give_up(&self, id: &str, is_temporary: bool) {
        let mut queue = self.queue.lock();
        queue.status.failed += 1;
        queue.queued.retain(|_, queued| !is_temporary || queued.id != id);
    }

    async fn deliver(&self, notification: &AlertNotification) {
        let kind = &notification.alert.kind;
        let mut backoff = Backoff::default();
        let started = Instant::now();
        for attempt in 1_u32.. {
            let replaced = self.replaced.notified();
            let Some(webhook) = self.queue.lock().webhook.clone() else { return };
            let failure = post(webhook, notification).await.err();
            self.queue.lock().status.last_error = failure.as_ref().map(|failure| failure.cause.clone());
            let Some(failure) = failure else {
                self.queue.lock().status.delivered += 1;
                return;
            };
            let cause = failure.cause.as_str();
            let is_temporary = failure.blame == Blame::Service;
            if is_temporary {
                if attempt == 1 {
                    tracing::warn!(cause, "the webhook did not get the alert {kind}; this node tries again");
                }
                // The pause also comes before the next notification, if this one has run out of time.
                let _ = tokio::time::timeout(backoff.next_pause(failure.retry_after), replaced).await;
            }
            let time_max = if failure.may_be_about_request() { DOUBT_MAX } else { OUTAGE_MAX };
            if !is_temporary || started.elapsed() > time_max {
                tracing::error!(
                    cause,
                    attempt,
                    "the webhook did not get the alert {kind}; this notification has failed"
                );
                return self.give_up(&notification.id, is_temporary);
            }
        }
    }
}

impl WebhookQueueState {
    fn wants(&self, severity: AlertSeverity) -> bool {
        self.webhook.as_ref().is_some_and(|webhook| severity >= webhook.severity)
    }

    /// Drops the oldest outdated notification, so that a flapping alert cannot push out other alerts. A notification is
    /// outdated if the queue has a later one for the same alert. If none is outdated, drops the oldest `firing`.
    /// The next evaluation queues that one again if its alert still fires. A lost `resolved` is never repeated.
    fn drop_one(&mut self) {
        let mut later = HashSet::new();
        let alerts = self.waiting.iter().map(|notification| &notification.alert).enumerate().rev();
        let outdated = alerts.filter(|&(_, alert)| !later.insert((&alert.kind, &alert.subject)));
        let firing = || self.waiting.iter().position(|notification| notification.alert.state == AlertState::Firing);
        let index = outdated.map(|(index, _)| index).min().or_else(firing).unwrap_or(0);
        let Some(dropped) = self.waiting.remove(index) else { return };
        self.queued.retain(|_, queued| queued.id != dropped.id);
        self.status.dropped += 1;
    }
}

/// Sends notifications until the node stops.
pub(crate) async fn deliver_notifications(monitor: Arc<Monitor>) {
    let outbox = &monitor.alerting.webhook_queue;
    let send_all = async {
        loop {
            outbox.deliver(&outbox.next().await).await;
        }
    };
    tokio::select! {
        () = send_all => {}
        () = monitor.node.stopping() => {}
    }
}

async fn post(webhook: Webhook, notification: &AlertNotification) -> Result<(), Failure> {
    let has_tls = webhook.url.scheme() == "https";
    // Reading the CAs blocks. Notifications are rare, so the node keeps no client and no connection between them.
    let client = tokio::task::spawn_blocking(move || new_client(has_tls)).await;
    let client = client.map_err(|error| Failure::of_service(error.to_string()))??;
    let mut request = client.post(webhook.url).json(notification);
    if let Some(value) = webhook.authorization {
        request = request.header(AUTHORIZATION, value);
    }
    let response = request.send().await?;
    if response.status().is_success() {
        return Ok(());
    }
    Err(Failure::of_response(&response, format!("the webhook answered {}", response.status())))
}

/// The client follows no redirect. A redirect could send the notification to another host, or turn it into a `GET`.
fn new_client(has_tls: bool) -> reqwest::Result<Client> {
    // This fails if the program has already chosen a provider.
    let _ = rustls::crypto::ring::default_provider().install_default();
    let builder = Client::builder().timeout(REQUEST_TIMEOUT).redirect(redirect::Policy::none());
    let builder = builder.connect_timeout(CONNECT_TIMEOUT).user_agent("folkmoot-alerts");
    // Only a client with TLS reads the CAs of the system. A host may have none.
    if has_tls { with_system_cas(builder) } else { builder.tls_certs_only([]).build() }
}

#[cfg(test)]
mod tests {
    use folkmoot_contract::AlertView;
    use folkmoot_core::engine::Now;
    use folkmoot_fleet::alerts::{Condition, Evaluator};

    use super::*;
    use crate::AlertSettings;

    #[test]
    fn the_queue_drops_its_oldest_notification_and_skips_low_severities() {
        let outbox = WebhookQueue::default();
        outbox.configure("webhook = 'http://127.0.0.1:1/'".parse::<AlertSettings>().unwrap().webhook);
        for n in 0..QUEUE_MAX + 2 {
            outbox.push(AlertNotification { id: n.to_string(), ..AlertNotification::default() });
        }
        let alert = AlertView { kind: "mended".into(), severity: AlertSeverity::Info, ..AlertView::default() };
        outbox.push(AlertNotification { alert, ..AlertNotification::default() });
        let status = outbox.status().unwrap();
        assert_eq!((status.waiting, status.dropped), (QUEUE_MAX as u64, 2));
        assert_eq!(outbox.take().unwrap().id, "2");
    }

    #[test]
    fn a_full_queue_does_not_lose_a_firing_alert() {
        let fired = Evaluator::default().evaluate(vec![Condition::new("fenced", "")], Now { wall_ms: 0, mono_us: 0 });
        for (subjects, first, is_queued_again) in [(1, "fenced", false), (QUEUE_MAX, "lag", true)] {
            let outbox = WebhookQueue::default();
            outbox.configure("webhook = 'http://127.0.0.1:1/'".parse::<AlertSettings>().unwrap().webhook);
            let others = (0..QUEUE_MAX).map(|n| ("lag", (n % subjects).to_string()));
            for (id, (kind, subject)) in [("fenced", String::new())].into_iter().chain(others).enumerate() {
                let alert = AlertView { kind: kind.into(), subject, ..AlertView::default() };
                outbox.push(AlertNotification { id: id.to_string(), alert, ..AlertNotification::default() });
            }
            assert_eq!(outbox.take().unwrap().alert.kind, first);
            assert_eq!(outbox.needs_notification(&fired[0]), is_queued_again);
        }
    }

    #[test]
    fn a_full_queue_drops_a_resolved_notification_last() {
        for (others, first) in [(AlertState::Firing, "0"), (AlertState::Resolved, "1")] {
            let outbox = WebhookQueue::default();
            outbox.configure("webhook = 'http://127.0.0.1:1/'".parse::<AlertSettings>().unwrap().webhook);
            for n in 0..=QUEUE_MAX {
                let state = if n == 0 { AlertState::Resolved } else { others };
                let alert = AlertView { subject: n.to_string(), state, ..AlertView::default() };
                outbox.push(AlertNotification { id: n.to_string(), alert, ..AlertNotification::default() });
            }
            assert_eq!(outbox.status().unwrap().dropped, 1);
            assert_eq!(outbox.take().unwrap().id, first);
        }
    }

    #[test]
    fn a_firing_alert_is_sent_again_only_after_a_temporary_failure() {
        let outbox = WebhookQueue::default();
        outbox.configure("webhook = 'http://127.0.0.1:1/'".parse::<AlertSettings>().unwrap().webhook);
        let fired = Evaluator::default().evaluate(vec![Condition::new("fenced", "")], Now { wall_ms: 0, mono_us: 0 });
        let alert = AlertView { kind: "fenced".into(), ..AlertView::default() };
        outbox.push(AlertNotification { id: "2".into(), alert, ..AlertNotification::default() });
        for (id, is_temporary, is_sent_again) in [("1", true, false), ("2", false, false), ("2", true, true)] {
            outbox.give_up(id, is_temporary);
            assert_eq!(outbox.needs_notification(&fired[0]), is_sent_again, "{id}, {is_temporary}");
        }
    }
}
