//! Asks the running node, and compares the clocks of the members with the clock of this host.

use std::time::Duration;

use folkmoot_client::Client;
use folkmoot_client::view::ClusterView;
use folkmoot_contract::{ClusterKey, MemberView, PeerView, Voters};
use futures::future::join_all;
use jiff::Timestamp;
use tokio::time::{sleep, timeout};

use super::bounded::{Probe, STEP_TIME_MAX, answer, late};

/// The doctor compares the clocks of at most this many members, to keep the load on the node low.
const CLOCKS_MAX: usize = 32;
/// The wait for the measurements of a member that has just started, and the time between two reads.
const HEARTBEAT_WAIT: Duration = Duration::from_secs(4);
const POLL_EVERY: Duration = Duration::from_millis(200);

#[derive(Debug)]
pub struct Live {
    pub view: ClusterView,
    pub peers: Probe<Vec<PeerView>>,
    pub voters: Probe<Voters>,
    /// `None` if the cluster has no key, or if the node did not answer.
    pub key: Option<ClusterKey>,
    /// The reason why the node is not ready, or `None` if it is ready.
    pub not_ready: Probe<Option<String>>,
    /// One item for each other member that is alive.
    pub offsets: Vec<Offset>,
}

/// The reason why there are no answers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Silence {
    NotRunning,
    /// The node wants a token.
    Denied,
    NoAnswer(String),
}

#[derive(Debug)]
pub struct Offset {
    pub member: String,
    /// Positive if the member's clock is ahead of this host's clock. `None` without recent measurements of it.
    pub ahead_ms: Option<i64>,
}

impl Live {
    pub(super) async fn read(client: Option<&Client>) -> Result<Self, Silence> {
        let client = client.ok_or(Silence::NotRunning)?;
        let view = match timeout(STEP_TIME_MAX, client.cluster_view()).await {
            Ok(Ok(view)) => view,
            Ok(Err(error)) if matches!(error.status(), Some(401 | 403)) => return Err(Silence::Denied),
            Ok(Err(error)) => return Err(Silence::NoAnswer(error.to_string())),
            Err(_) => return Err(Silence::NoAnswer(late())),
        };
        let members = client.members();
        let keys = client.keys();
        let others = view.members.iter().filter(|member| !member.is_self && member.state == "alive");
        let offsets = others.enumerate().map(async |(index, member)| {
            let ahead_ms = match index {
                0..CLOCKS_MAX => timeout(HEARTBEAT_WAIT, offset_ms(client, member)).await.ok().flatten(),
                _ => None,
            };
            Offset { member: member.name.clone(), ahead_ms }
        });
        let (peers, voters, key, not_ready, offsets) = tokio::join!(
            answer(members.peers()),
            answer(members.voters()),
            answer(keys.status()),
            answer(not_ready(client)),
            join_all(offsets)
        );
        Ok(Self { view, peers: peers.map(|peers| peers.peers), voters, key: key.ok(), not_ready, offsets })
    }

    /// True if the node has missed a rotation of the cluster key.
    pub fn has_old_key(&self) -> bool {
        self.view.alerts.iter().any(|alert| alert.kind == "key_rotated")
    }
}

async fn not_ready(client: &Client) -> Result<Option<String>, folkmoot_client::Error> {
    match client.get("/readyz").await {
        Err(folkmoot_client::Error::Refused(problem)) if problem.status == 503 => Ok(Some(problem.detail)),
        answer => answer.map(|_| None),
    }
}

/// The measurements of a host have the time of its clock, and an age that depends on no wall clock.
async fn offset_ms(client: &Client, member: &MemberView) -> Option<i64> {
    let heartbeat = async || {
        let worker = client.workers().get(&member.name).await.ok()?.worker;
        let at_ms = i64::try_from(worker.heartbeat_ms.filter(|_| worker.node.as_ref() == Some(&member.node))?).ok()?;
        Some((at_ms, i64::try_from(worker.metrics.get("uptime_s").filter(|it| !it.stale)?.age_ms).ok()?))
    };
    let now_ms = || Timestamp::now().as_millisecond();
    loop {
        let asked_ms = now_ms();
        if let Some((at_ms, age_ms)) = heartbeat().await {
            return Some(least_offset_ms(at_ms.saturating_add(age_ms), asked_ms, now_ms()));
        }
        sleep(POLL_EVERY).await;
    }
}

/// The member's clock showed `heartbeat_ms` between `earliest_ms` and `latest_ms`. Returns the smallest possible
/// offset, so that a slow request does not look like a wrong clock.
fn least_offset_ms(heartbeat_ms: i64, earliest_ms: i64, latest_ms: i64) -> i64 {
    heartbeat_ms.saturating_sub(heartbeat_ms.max(earliest_ms).min(latest_ms))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slow_request_is_no_offset() {
        assert_eq!([900, 1_500, 3_200].map(|heartbeat| least_offset_ms(heartbeat, 1_000, 3_000)), [-100, 0, 200]);
    }
}
