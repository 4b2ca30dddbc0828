//! The voters take a task back in one step, and a node writes the entry of the lost attempt in another. These tests
//! disturb the two steps at each millisecond. The report of a partition depends on that entry.

use std::time::Duration;

use folkmoot_fleet::Host;
use folkmoot_fleet::handover::release_and_dismiss;
use folkmoot_fleet::host::either;
use folkmoot_fleet::tasks::{COLLECTION, Outcome, Tasks};

use super::flows::SimHost;
use super::queue_speed_tests::Site;
use super::tasks::task_with_id;

const NODES: usize = 3;
const ROUND_TRIP_MS: u64 = 10;
const LEASE: Duration = Duration::from_secs(600);

/// Runs `disturb` at each node, with a task whose worker has just lost its lease, and with a time that grows from task
/// to task. Then each node must show these outcomes, each with its flag `lease_lost`.
fn check<F>(disturb: fn(SimHost, String, Duration) -> F, expected: &[(Outcome, bool)])
where
    F: Future<Output = ()> + Send + 'static,
{
    let delays_ms = 0..4 * ROUND_TRIP_MS;
    let mut site = Site::new(NODES, ROUND_TRIP_MS, 1);
    site.push(delays_ms.clone().count());
    site.pass_ms(2_000);
    for delay_ms in delays_ms {
        let id = format!("job-{delay_ms}");
        site.simulation.driver.world.begin_flow(0, None, |host| claim_and_lose(host, id.clone()));
        site.pass_ms(10 * ROUND_TRIP_MS);
        for node in 0..NODES {
            let disturb = |host| disturb(host, id.clone(), Duration::from_millis(delay_ms));
            site.simulation.driver.world.begin_flow(node, None, disturb);
        }
        site.pass_ms(3_000);
        for node in 0..NODES {
            let attempts = task_with_id(&site.simulation.driver.world, node, &id).unwrap().attempts;
            let shown = Vec::from_iter(attempts.iter().map(|attempt| (attempt.outcome, attempt.lease_lost)));
            assert_eq!(shown, expected, "at node {node}, with a delay of {delay_ms} ms: {attempts:#?}");
        }
    }
}

async fn claim_and_lose(host: SimHost, id: String) {
    let claim = Tasks::on(host.clone()).claim(&id, "first", LEASE).await.unwrap();
    release_and_dismiss(&host, &format!("{COLLECTION}/{id}"), claim.grant.token).await.unwrap();
}

/// Leaves the same behind as a voter that crashes after this time.
async fn take_back_and_stop(host: SimHost, id: &str, after: Duration) {
    _ = either(Tasks::on(host.clone()).take_back(id), host.sleep(after)).await;
}

async fn claim_when_free(host: SimHost, id: &str) {
    while Tasks::on(host.clone()).decided(id).unwrap().state.is_held() {
        host.sleep(Duration::from_millis(1)).await;
    }
    while Tasks::on(host.clone()).claim(id, "second", LEASE).await.is_err() {
        host.sleep(Duration::from_millis(1)).await;
    }
}

#[test]
#[ignore = "slow"]
fn a_lost_lease_is_recorded_although_the_voter_stops_after_its_decision() {
    let disturb = |host: SimHost, id: String, delay| async move {
        if host.index() == 1 {
            take_back_and_stop(host, &id, delay).await;
        }
    };
    check(disturb, &[(Outcome::Lost, true)]);
}

#[test]
#[ignore = "slow"]
fn the_next_claim_records_the_lost_lease_if_the_voter_has_stopped() {
    let disturb = |host: SimHost, id: String, delay| async move {
        match host.index() {
            1 => take_back_and_stop(host, &id, delay).await,
            2 => claim_when_free(host, &id).await,
            _ => {}
        }
    };
    check(disturb, &[(Outcome::Lost, true), (Outcome::Running, false)]);
}

#[test]
#[ignore = "slow"]
fn a_voter_that_is_overtaken_by_a_rival_and_a_claim_does_not_blame_the_next_attempt() {
    let disturb = |host: SimHost, id: String, delay| async move {
        match host.index() {
            1 => _ = Tasks::on(host).take_back(&id).await,
            2 => {
                host.sleep(delay).await;
                _ = Tasks::on(host.clone()).take_back(&id).await;
                claim_when_free(host, &id).await;
            }
            _ => {}
        }
    };
    check(disturb, &[(Outcome::Lost, true), (Outcome::Running, false)]);
}
