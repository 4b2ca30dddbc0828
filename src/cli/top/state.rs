//! The answers of the node, their age, and the rates that follow from two readings.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use folkmoot_client::{Client, Error};
use folkmoot_contract::{
    AlertList, AlertState, AlertView, CATCHING_UP, Conflict, ConflictFilter, Lag, MemberLag, NO_CLUSTER,
};
use folkmoot_core::conflict::Status;
use futures::future::try_join_all;
use serde::Serialize;

use super::findings::{FleetFinding, findings};

/// The columns of the matrix. A wide terminal has room for about this many.
const WRITERS_MAX: usize = 10;
/// The conflicts that are read for each status. A conflict comes with its values, so the limit is low.
const CONFLICTS_MAX: usize = 20;
/// One sample is one character of a chart. Few terminals are wider.
const SAMPLES_MAX: usize = 300;
/// A rate is the mean over this many readings, as in the dashboard. Heartbeats come every 2 s, so the rate of a single
/// second jumps between 0 and twice the mean.
const RATE_READINGS: usize = 4;
/// The data counts as old after this time without an answer, as in the dashboard.
const FRESH_TIME_MAX: Duration = Duration::from_secs(5);

/// One reading of a node. `--json` prints it.
#[derive(Debug, Clone, Serialize)]
pub struct Snapshot {
    /// The address of the node. With a client string, it changes when a node fails.
    pub api: String,
    /// The most urgent finding comes first.
    pub findings: Vec<FleetFinding>,
    pub lag: Lag,
    pub quorum: bool,
    pub alerts: AlertList,
    /// The conflicts that wait for a decision.
    pub conflicts: Vec<Conflict>,
    /// True if more conflicts wait than the list has.
    pub more_conflicts: bool,
}

impl Snapshot {
    pub async fn read(client: &Client) -> Result<Self, Error> {
        let snapshot = Self::read_once(client).await?;
        // If the client has moved to another node meanwhile, the answers come from two nodes.
        if snapshot.api == client.api() { Ok(snapshot) } else { Self::read_once(client).await }
    }

    async fn read_once(client: &Client) -> Result<Self, Error> {
        // The first request finds a node that answers. The others go together, because the link may be slow.
        let lag: Lag = client.read(&format!("/v1/lag?writers={WRITERS_MAX}")).await?;
        let api = client.api().to_owned();
        // A node without data refuses to list conflicts, and the findings must still say why it is not ready.
        let lacks_data = lag.not_ready.iter().any(|reason| reason == NO_CLUSTER || reason == CATCHING_UP);
        let statuses: &[Status] = if lacks_data { &[] } else { &[Status::Open, Status::Unresolved, Status::NoQuorum] };
        let pages = statuses.iter().copied().map(|status| async move {
            let filter = ConflictFilter { status: Some(status), ..ConflictFilter::default() };
            client.conflicts().list(&filter, CONFLICTS_MAX).await
        });
        let voters = async { client.members().voters().await };
        let (voters, alerts, pages) = tokio::try_join!(voters, client.read("/v1/alerts"), try_join_all(pages))?;
        let more_conflicts = pages.iter().any(|page| page.next.is_some());
        let conflicts = pages.into_iter().flat_map(|page| page.items).collect();
        Ok(Self { api, findings: Vec::new(), lag, quorum: voters.quorum, alerts, conflicts, more_conflicts }
            .evaluated())
    }

    /// Adds the findings.
    pub fn evaluated(self) -> Self {
        Self { findings: findings(&self), ..self }
    }

    pub fn firing(&self) -> impl Iterator<Item = &AlertView> {
        self.alerts.alerts.iter().filter(|alert| alert.state == AlertState::Firing)
    }

    pub fn largest_lag(&self) -> u64 {
        self.lag.members.iter().filter_map(|member| member.missing).max().unwrap_or(0)
    }
}

#[derive(Debug)]
pub struct State {
    pub snapshot: Snapshot,
    read_at: Instant,
    /// The reason why the last reading failed.
    pub failure: Option<String>,
    /// The writes per second of the cluster. The newest sample is last.
    pub rates: VecDeque<u64>,
    /// The largest lag of a member. The newest sample is last.
    pub lags: VecDeque<u64>,
    /// The writes per second of each member, by its id.
    member_rates: BTreeMap<String, u64>,
    /// The readings before the current one, the oldest first.
    earlier: VecDeque<(Instant, Lag)>,
}

impl State {
    pub fn new(snapshot: Snapshot, now: Instant) -> Self {
        let lags = VecDeque::from([snapshot.largest_lag()]);
        let rates = VecDeque::new();
        let member_rates = BTreeMap::new();
        let earlier = VecDeque::new();
        Self { snapshot, read_at: now, failure: None, rates, lags, member_rates, earlier }
    }

    /// After a failure, the state keeps the last answers.
    pub fn update(&mut self, reading: Result<Snapshot, String>, now: Instant) {
        let snapshot = match reading {
            // Two nodes can have very different counts. Their difference is not a rate.
            Ok(snapshot) if snapshot.api != self.snapshot.api => return *self = Self::new(snapshot, now),
            Ok(snapshot) => snapshot,
            Err(cause) => return self.failure = Some(cause),
        };
        if self.earlier.len() == RATE_READINGS {
            self.earlier.pop_front();
        }
        self.earlier.push_back((self.read_at, self.snapshot.lag.clone()));
        let (since, before) = &self.earlier[0];
        let after = &snapshot.lag;
        let seconds = now.duration_since(*since).as_secs_f64().max(0.001);
        // A count can fall, for example after a restore.
        let rate = |before: u64, after: u64| (after.saturating_sub(before) as f64 / seconds).round() as u64;
        let rate_of = |member: &MemberLag| {
            let earlier = before.members.iter().find(|earlier| earlier.node == member.node)?;
            Some((member.node.clone(), rate(earlier.written, member.written)))
        };
        self.member_rates = after.members.iter().filter_map(rate_of).collect();
        push(&mut self.rates, rate(before.writes, after.writes));
        push(&mut self.lags, snapshot.largest_lag());
        self.snapshot = snapshot;
        self.read_at = now;
        self.failure = None;
    }

    /// The age of the data, if it is old.
    pub fn old_for(&self, now: Instant) -> Option<Duration> {
        Some(now.duration_since(self.read_at)).filter(|age| self.failure.is_some() || *age > FRESH_TIME_MAX)
    }

    pub fn rate_of(&self, member: &MemberLag) -> Option<u64> {
        self.member_rates.get(&member.node).copied()
    }
}

fn push(samples: &mut VecDeque<u64>, sample: u64) {
    if samples.len() == SAMPLES_MAX {
        samples.pop_front();
    }
    samples.push_back(sample);
}
