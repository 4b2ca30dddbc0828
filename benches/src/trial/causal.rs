//! Checks causal order while the faults come and go. Three clients work at the same time, and each moves from host to
//! host. [`History`] judges each list that they get.
//!
//! - The *writer* lists the documents at a host, and then writes that host's pair. So chains of causes cross the hosts.
//! - The *observer* only lists.
//! - The *session* sends its token with each request. It lists, and sometimes writes a pair of its own.
//!
//! A node may refuse any of them. Crashes and lost hosts need no exception: a node that has lost a write must lack its
//! effects too, and must refuse a session that has read it.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::time::Duration;

use folkmoot_client::{Answer, Body, Client, RequestOptions};
use folkmoot_contract::{Listing, ProblemKind};
use folkmoot_terminal::exit::Error;
use reqwest::Method;
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

use super::fault::{Fault, Roles, name};
use super::fleet::Fleet;
use super::history::{Anomaly, AnomalyKind, History, List, Numbers};
use super::journal::{Journal, Oracle};

const COLLECTION: &str = "causes";
/// Each write costs every node a sync, so writes are rare: one in each second of the hour. A list costs only one node.
const WRITES_PER_ROUND: u32 = 150;
const WRITE_PAUSE_MIN: Duration = Duration::from_millis(200);
const OBSERVATIONS_PER_WRITE: u32 = 8;
const SESSION_REQUESTS_PER_WRITE: u32 = 2;
/// The session writes after this many lists.
const SESSION_LISTS: usize = 5;
/// A session that has read a write which was then lost with its host is refused for good. So after this many refusals
/// in a row, which take longer than a host is down, a new session begins.
const SESSION_REFUSALS_MAX: usize = 100;
/// A node waits this long for the writes of a session token. The default would keep a session at one host for 2 s.
const WAIT_MS: u64 = 300;
/// A client goes on to the next host after this time.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);

/// The clients visit these groups in turn, so that one special host gets as many requests as dozens of plain ones.
const GROUPS: [&str; 7] = [
    "a voter",
    "a permanent member that does not vote",
    "an ephemeral host",
    "a host behind NAT",
    "the host with the thin link",
    "a host of the smaller side",
    "the host that was down",
];
const CHAINS: &str = "lists with a new write that has a cause from a third host";
const LAGGING: &str = "lists that lack an acknowledged write";
const SESSION_SERVED: &str = "lists of a session";
const SESSION_WRITES: &str = "writes of a session";
const SESSION_REFUSED: &str = "requests of a session that a node refused as `behind`";

/// With `max`, a document keeps its highest number even if its writer has lost an earlier write with its disk.
pub async fn declare(client: &Client) -> Result<(), Error> {
    let schema = json!({ "fields": { "number": { "type": "max" } } });
    client.call::<Value>(Method::PUT, &format!("/v1/schemas/{COLLECTION}"), &schema).await?;
    Ok(())
}

/// What the checker remembers from round to round. Each host is a writer, and the session comes after them.
#[derive(Debug)]
pub struct Causal {
    history: History,
    acknowledged: Numbers,
    /// The last list of each host.
    shown: Vec<Numbers>,
    session: Session,
    /// A wrong document stays wrong in many lists, so the journal gets each anomaly once in a round.
    reported: BTreeSet<(AnomalyKind, usize)>,
    rounds: usize,
}

#[derive(Debug)]
struct Session {
    clock: Option<String>,
    /// All that the session has read or written.
    known: Numbers,
    /// The refusals as `behind` since a node last served the session.
    refusals: usize,
}

impl Session {
    fn new(writers: usize) -> Self {
        Self { clock: None, known: vec![0; writers], refusals: 0 }
    }

    fn on_refused(&mut self) {
        self.refusals += 1;
        if self.refusals == SESSION_REFUSALS_MAX {
            *self = Self::new(self.known.len());
        }
    }
}

impl Causal {
    pub fn new(roles: Roles) -> Self {
        let writers = roles.hosts + 1;
        Self {
            history: History::new((0..roles.hosts).map(name).chain(["session".to_owned()])),
            acknowledged: vec![0; writers],
            shown: vec![vec![0; writers]; roles.hosts],
            session: Session::new(writers),
            reported: BTreeSet::new(),
            rounds: 0,
        }
    }

    fn begin_round(&mut self) {
        self.rounds += 1;
        self.reported.clear();
    }
}

/// The three clients in one round.
pub struct CausalLoad<'a> {
    pub causal: &'a RefCell<Causal>,
    pub fleet: &'a Fleet,
    pub journal: &'a Journal,
    pub fault: &'a Fault,
    /// False for a host that gets no writes now.
    pub may_write: &'a dyn Fn(usize) -> bool,
}

impl CausalLoad<'_> {
    /// Works until `faults` has ended. On a slow machine it then goes on, until it has exercised enough.
    pub async fn run(&self, round_length: Duration, faults: impl Future) {
        self.causal.borrow_mut().begin_round();
        let pause = (round_length / WRITES_PER_ROUND).max(WRITE_PAUSE_MIN);
        let end = async {
            faults.await;
            let rounds = self.causal.borrow().rounds;
            self.journal.settle(Oracle::Causal, async || check_exercised(&self.journal.counts(), rounds)).await;
        };
        tokio::select! {
            () = end => {}
            never = self.writer(pause) => match never {},
            never = self.observer(pause / OBSERVATIONS_PER_WRITE) => match never {},
            never = self.session(pause / SESSION_REQUESTS_PER_WRITE) => match never {},
        }
    }

    async fn writer(&self, pause: Duration) -> Infallible {
        let mut tour = self.tour();
        loop {
            sleep(pause).await;
            let (group, host) = tour.next();
            if (self.may_write)(host)
                && let Ok((shown, clock)) = self.list(host, None).await
                && self.write(host, host, shown, Some(clock)).await.is_ok()
            {
                self.count(&writes_at(group));
            }
        }
    }

    async fn observer(&self, pause: Duration) -> Infallible {
        let mut tour = self.tour();
        loop {
            sleep(pause).await;
            // A refusal shows nothing that could be wrong.
            let _ = self.list(tour.next().1, None).await;
        }
    }

    async fn session(&self, pause: Duration) -> Infallible {
        let mut tour = self.tour();
        let mut lists = 0;
        loop {
            sleep(pause).await;
            let (_, host) = tour.next();
            let served = match lists >= SESSION_LISTS && (self.may_write)(host) {
                true => self.session_write(host).await.map(|()| lists = 0),
                false => self.session_list(host).await.map(|()| lists += 1),
            };
            match served {
                Ok(()) => self.causal.borrow_mut().session.refusals = 0,
                Err(Refusal::Behind) => {
                    self.causal.borrow_mut().session.on_refused();
                    self.count(SESSION_REFUSED);
                }
                Err(Refusal::Other) => {}
            }
        }
    }

    async fn session_list(&self, host: usize) -> Result<(), Refusal> {
        let clock = self.causal.borrow().session.clock.clone();
        let (shown, clock) = self.list(host, clock).await?;
        let anomalies = {
            let Causal { history, session, .. } = &mut *self.causal.borrow_mut();
            let anomalies = history.check_session(self.fleet.roles.hosts, &session.known, &shown);
            session.clock = Some(clock);
            session.known = shown;
            anomalies
        };
        self.report(host, anomalies);
        self.count(SESSION_SERVED);
        Ok(())
    }

    /// The session has read the causes of this write at other hosts. So only its token tells this node about them.
    async fn session_write(&self, host: usize) -> Result<(), Refusal> {
        let writer = self.fleet.roles.hosts;
        let clock = self.causal.borrow().session.clock.clone();
        let causes = self.causal.borrow().session.known.clone();
        let (number, clock) = self.write(host, writer, causes, clock).await?;
        let session = &mut self.causal.borrow_mut().session;
        session.known[writer] = number;
        session.clock = clock;
        self.count(SESSION_WRITES);
        Ok(())
    }

    /// Reads all documents in one page, and checks them. Returns the writes that they show, and the session token.
    async fn list(&self, host: usize, clock: Option<String>) -> Result<(Numbers, String), Refusal> {
        let acknowledged = self.causal.borrow().acknowledged.clone();
        let path = format!("/v1/docs/{COLLECTION}?limit=1000&wait_ms={WAIT_MS}");
        let answer = self.send(host, Method::GET, &path, None, clock).await?;
        let listing: Listing = self.fleet.clients[host].parse(&answer).map_err(|error| self.refusal(host, &error))?;
        let number = |fields: &serde_json::Map<String, Value>| fields.get("number").and_then(Value::as_u64);
        let list = List::from_iter(listing.items.into_iter().filter_map(|it| Some((it.id, number(&it.fields)?))));
        let (shown, anomalies) = self.causal.borrow().history.check(&list);
        self.journal.record(Oracle::Causal, Ok(usize::from(anomalies.is_empty())));
        self.report(host, anomalies);

        let Causal { history, shown: earlier, .. } = &mut *self.causal.borrow_mut();
        let mut news = (0..self.fleet.roles.hosts).filter(|it| *it != host && shown[*it] > earlier[host][*it]);
        if news.any(|writer| history.has_foreign_cause(writer, shown[writer], host)) {
            self.count(CHAINS);
        }
        if shown.iter().zip(&acknowledged).any(|(shown, acknowledged)| shown < acknowledged) {
            self.count(LAGGING);
        }
        earlier[host].clone_from(&shown);
        Ok((shown, listing.clock))
    }

    /// Sends the next batch of `writer` to a host. Returns its number, and the session token.
    async fn write(
        &self,
        host: usize,
        writer: usize,
        causes: Numbers,
        clock: Option<String>,
    ) -> Result<(u64, Option<String>), Refusal> {
        let number = self.causal.borrow_mut().history.begin_write(writer, causes);
        let put = |id| json!({ "op": "put", "collection": COLLECTION, "id": id, "fields": { "number": number } });
        let body = Body::json(json!({ "writes": self.causal.borrow().history.documents(writer).map(put) }));
        let answer = self.send(host, Method::POST, &format!("/v1/batch?wait_ms={WAIT_MS}"), Some(body), clock).await?;
        self.causal.borrow_mut().acknowledged[writer] = number;
        Ok((number, answer.clock))
    }

    async fn send(
        &self,
        host: usize,
        method: Method,
        path: &str,
        body: Option<Body>,
        clock: Option<String>,
    ) -> Result<Answer, Refusal> {
        if !self.fleet.runs(host) {
            return Err(Refusal::Other);
        }
        let options = RequestOptions { clock, ..RequestOptions::default() };
        let answer = timeout(ANSWER_TIMEOUT, self.fleet.clients[host].send(method, path, body, &options)).await;
        answer.map_err(|_| Refusal::Other)?.map_err(|error| self.refusal(host, &error))
    }

    fn refusal(&self, host: usize, error: &folkmoot_client::Error) -> Refusal {
        if !error.is_temporary() {
            self.journal.violation(Oracle::Operation, &format!("{} fails for `{COLLECTION}`: {error}", name(host)));
        }
        if error.kind() == Some(ProblemKind::Behind) { Refusal::Behind } else { Refusal::Other }
    }

    fn report(&self, host: usize, anomalies: Vec<Anomaly>) {
        for Anomaly { kind, writer, text } in anomalies {
            if self.causal.borrow_mut().reported.insert((kind, writer)) {
                self.journal.violation(Oracle::Causal, &format!("{} shows {text}", name(host)));
            }
        }
    }

    fn count(&self, situation: &str) {
        self.journal.count(&event(situation), 1);
    }

    fn tour(&self) -> Tour {
        let roles = self.fleet.roles;
        let Fault { voters, sides, down, .. } = self.fault;
        let hosts = [
            voters.clone(),
            roles.active().filter(|host| !voters.contains(host)).collect(),
            roles.ephemeral().collect(),
            roles.behind_nat().to_vec(),
            vec![roles.thin()],
            sides[0].clone(),
            vec![*down],
        ];
        Tour { groups: GROUPS.into_iter().zip(hosts).filter(|(_, hosts)| !hosts.is_empty()).collect(), turn: 0 }
    }
}

enum Refusal {
    /// The node lacks writes that the session token covers.
    Behind,
    Other,
}

/// Visits each group in turn, and a random host of it.
struct Tour {
    groups: Vec<(&'static str, Vec<usize>)>,
    turn: usize,
}

impl Tour {
    fn next(&mut self) -> (&'static str, usize) {
        self.turn += 1;
        let (group, hosts) = &self.groups[self.turn % self.groups.len()];
        (group, hosts[rand::random_range(0..hosts.len())])
    }
}

/// A checker that has met no lag and no chain of causes proves nothing. So it needs each situation once per round, on
/// average. `counts` has the events of the journal.
fn check_exercised(counts: &BTreeMap<String, usize>, rounds: usize) -> Result<usize, Error> {
    for situation in situations() {
        let count = counts.get(&event(&situation)).copied().unwrap_or(0);
        if count < rounds {
            return Err(Error::Oracle(format!("too little was exercised: {count} {situation} by round {rounds}")));
        }
    }
    Ok(0)
}

fn situations() -> impl Iterator<Item = String> {
    let of_all_hosts = [CHAINS, LAGGING, SESSION_SERVED, SESSION_WRITES, SESSION_REFUSED].map(String::from);
    of_all_hosts.into_iter().chain(GROUPS.map(writes_at))
}

fn writes_at(group: &str) -> String {
    format!("writes at {group}")
}

/// The name of a situation among the events of the page.
fn event(situation: &str) -> String {
    format!("causal order: {situation}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_claim_fails_if_one_situation_was_too_rare() {
        let mut counts = BTreeMap::from_iter(situations().map(|situation| (event(&situation), 3)));
        assert!(check_exercised(&counts, 3).is_ok());
        counts.insert(event(&writes_at("an ephemeral host")), 2);
        let error = check_exercised(&counts, 3).unwrap_err().to_string();
        assert!(error.contains("2 writes at an ephemeral host by round 3"), "{error}");
    }
}
