use folkmoot_core::document::Write;
use folkmoot_core::engine::test_cluster::TestCluster;
use serde_json::json;

use super::breaker::Breaker;
use super::events::append;
use super::scheduler::{CheckClass, CheckResult, RunningChecks};
use super::spec::precedence;
use super::status::ServiceRecord;
use super::watcher::ServiceWatcher;
use super::*;

const WEB: &str = "services/web";

fn spec() -> ServiceSpec {
    ServiceSpec { owner: Some("n0".into()), ..ServiceSpec::new(Check::Http("http://10.0.0.7/health".into())) }
}

/// Applies passes (`+`) and failures (`-`). Returns the state after each: closed (`.`), open (`O`) or half-open (`h`).
fn states(spec: &ServiceSpec, results: &str) -> String {
    let mut breaker = Breaker::default();
    let step = |result| {
        match result {
            '+' => breaker.on_pass(spec),
            '-' => breaker.on_failure(spec, false),
            'r' => breaker.on_failure(spec, true),
            _ => breaker.reset_counts(),
        }
        match breaker.state {
            BreakerState::Closed => '.',
            BreakerState::Open => 'O',
            BreakerState::HalfOpen => 'h',
        }
    };
    results.chars().map(step).collect()
}

#[test]
fn the_breaker_opens_only_after_five_failures_in_a_row() {
    assert_eq!(states(&spec(), "----+----?-----"), "..............O");
}

#[test]
fn the_backoff_doubles_up_to_its_limit() {
    let spec = ServiceSpec { failures: 1, backoff_ms_max: 120_000, ..spec() };
    assert_eq!(states(&spec, "---------------"), "OhOOhOOOOhOOOOh");
}

#[test]
fn only_a_row_of_passes_resets_the_backoff() {
    let spec = ServiceSpec { failures: 2, ..spec() };
    assert_eq!(states(&spec, "---+----++---"), ".Oh..OOh...Oh");
    // Enough passes in a row also end a long backoff.
    assert_eq!(states(&spec, "-------++"), ".OhOOhOO.");
}

#[test]
fn a_failure_during_the_recovery_does_not_end_the_attempt() {
    assert_eq!(states(&spec(), "------rr+"), "....Ohhh.");
}

#[test]
fn after_a_gap_one_pass_closes_the_breaker() {
    assert_eq!(states(&spec(), "-------?+"), "....OhOO.");
}

#[test]
fn a_wrong_definition_is_refused_with_its_cause() {
    let cluster = TestCluster::new(2);
    let error = |spec| plan_definition(cluster.replica(0), &address("web").unwrap(), &spec, cluster.now).unwrap_err();
    for url in ["ftp://a/", "http://", "http://me:secret@a/", "http://a:0/", "http://a b/", "http://a\\@b/"] {
        assert_eq!(error(ServiceSpec::new(Check::Http(url.into()))), ServiceError::Url, "{url}");
    }
    assert!(matches!(error(ServiceSpec::new(Check::Tcp("db".into()))), ServiceError::HostAndPort(_)));
    assert!(matches!(error(ServiceSpec { interval_ms: 0, ..spec() }), ServiceError::Range { got: 0, .. }));
    assert!(matches!(error(ServiceSpec { timeout_ms: Some(30_001), ..spec() }), ServiceError::Range { .. }));
    assert_eq!(error(ServiceSpec { owner: Some("n9".into()), ..spec() }), ServiceError::NoMember("n9".into()));
    let local = ServiceSpec { standbys: Some(vec!["n1".into()]), ..ServiceSpec::new(Check::Tcp("[::1]:80".into())) };
    assert_eq!(error(local), ServiceError::LoopbackStandby("::1".into()));
}

#[test]
fn only_the_owner_checks_a_loopback_target_or_a_command() {
    let may_take_over = |check| precedence(&ServiceSpec { check, ..spec() }, "web", "n1").is_some();
    for url in ["http://localhost:80/", "https://a.LOCALHOST./", "http://127.1.2.3", "http://[::1]:80?a"] {
        assert!(!may_take_over(Check::Http(url.into())), "{url}");
    }
    assert!(!may_take_over(Check::Command("status".into())));
    assert!(may_take_over(Check::Tcp("127.example.com:80".into())));
}

#[test]
fn a_node_without_a_quorum_counts_refusals_but_not_timeouts() {
    let mut cluster = TestCluster::new(3);
    cluster.put(0, WEB, json!({ "health_check": spec() }));
    cluster.run(5_000);
    let health = |cluster: &TestCluster, outcome: CheckOutcome| {
        let replica = cluster.replica(0);
        let now = cluster.now;
        let mut watcher =
            ServiceWatcher::new(ServiceRecord::read(replica, &address("web").unwrap(), now).unwrap(), now);
        watcher.begin_if_due(replica, now);
        let checked = CheckResult { answer: outcome.into(), took_ms: 1, was_recovering: false };
        watcher.on_checked(checked, replica, now).unwrap().0.health
    };
    assert_eq!(health(&cluster, CheckOutcome::TimedOut), Health::Failing);
    cluster.partition(&[0], &[1, 2]);
    cluster.run(3_000);
    assert_eq!(health(&cluster, CheckOutcome::TimedOut), Health::Unconfirmed);
    assert_eq!(health(&cluster, CheckOutcome::Refused), Health::Failing);
}

#[test]
fn a_service_keeps_its_latest_events_in_order_whatever_the_clock_says() {
    let mut cluster = TestCluster::new(1);
    let web = address("web").unwrap();
    cluster.put(0, WEB, json!({ "health_check": spec() }));
    for at_ms in (0..EVENTS_MAX as u64 + 5).rev() {
        let event = ServiceEvent { kind: EventKind::Failing, node: "n0".into(), at_ms, answer: None, backoff_ms: None };
        let edits = append(cluster.replica(0), &web, &[event]);
        cluster.write(0, WEB, Write::Edits(edits));
    }
    let times: Vec<u64> = events(cluster.replica(0), &web).iter().map(|event| event.at_ms).collect();
    assert_eq!(times, (0..EVENTS_MAX as u64).rev().collect::<Vec<_>>());
    assert_eq!(cluster.get(0, WEB)["health_events"].as_object().unwrap().len(), EVENTS_MAX);
}

#[test]
fn the_number_of_services_is_limited() {
    let mut cluster = TestCluster::new(1);
    (0..SERVICES_MAX).for_each(|n| cluster.put(0, &format!("services/{n}"), json!({ "health_check": n })));
    let defined = |name| plan_definition(cluster.replica(0), &address(name).unwrap(), &spec(), cluster.now).map(drop);
    assert_eq!((defined("7"), defined("web")), (Ok(()), Err(ServiceError::TooMany)));

    // A plain write can exceed the limit. This name comes first, but it must not displace another service.
    let before = names(cluster.replica(0));
    cluster.put(0, "services/-", json!({ "health_check": spec() }));
    assert_eq!(names(cluster.replica(0)), before);
}

#[test]
fn slow_checks_leave_places_for_quick_checks() {
    let mut load = RunningChecks::default();
    let mut fill = |is_command, is_slow| {
        let cost = CheckClass { is_command, is_slow };
        let before = load.total();
        while load.allows(cost) {
            load.add(cost);
        }
        load.total() - before
    };
    assert_eq!([fill(true, true), fill(true, false), fill(false, true), fill(false, false)], [12, 4, 163, 21]);
    assert_eq!(load.total(), CHECKS_AT_ONCE_MAX);
}
