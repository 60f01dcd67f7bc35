//! Problems that come from the outcomes of requests, and other signs of trouble that the stores' own state does not show.

use pontoon_proto::FailureCause;
use pontoon_proto::v1::{FailureCount, KeyspaceTraffic};

use super::*;

/// Returns a cluster in which `failed` of the 100 requests to `shop` on n1 have just failed.
fn failing(cause: FailureCause, failed: u64) -> HealthResponse {
    let mut health = cluster(3);
    health.reports[0].traffic.push(KeyspaceTraffic {
        keyspace: "shop".into(),
        keyspace_id: 7,
        window_ms: 20_000,
        requests: 100,
        failures: vec![FailureCount { cause: cause.name().into(), count: failed, last_ms_ago: 0 }],
        ..KeyspaceTraffic::default()
    });
    health
}

fn severities(health: &HealthResponse) -> Vec<Severity> {
    problems(health).iter().map(|problem| problem.severity).collect()
}

#[test]
fn no_cause_of_failures_leaves_the_cluster_healthy() {
    for cause in FailureCause::ALL {
        let found = problems(&failing(*cause, 92));
        assert!(!is_healthy(&found), "{cause:?}");
        assert!(found[0].what.starts_with("92 % of the requests to the keyspace shop fail"), "{found:#?}");
        assert!(found[0].evidence[0].contains(cause.name()), "{found:#?}");
    }
}

#[test]
fn the_severity_follows_the_cause_and_the_share_of_failures() {
    assert_eq!(severities(&failing(FailureCause::Timeout, 2)), []);
    assert_eq!(severities(&failing(FailureCause::Timeout, 4)), [Severity::Risk]);
    assert_eq!(severities(&failing(FailureCause::Timeout, 90)), [Severity::Down]);
    assert_eq!(severities(&failing(FailureCause::Login, 4)), [Severity::Note]);
    assert_eq!(severities(&failing(FailureCause::Login, 100)), [Severity::Risk]);
    assert_eq!(severities(&failing(FailureCause::RateLimit, 100)), [Severity::Risk]);
}

#[test]
fn an_outage_ends_once_requests_are_served_again() {
    let mut health = failing(FailureCause::NoLeader, 95);
    health.reports[0].traffic[0].failures[0].last_ms_ago = 4000;
    assert_eq!(names(&health), ["requests-fail"]);
    health.reports[0].traffic[0].served_ms_ago = Some(100);
    assert_eq!(problems(&health), []);
}

#[test]
fn failures_that_an_outage_explains_are_not_reported_again() {
    let mut health = failing(FailureCause::Timeout, 100);
    kill(&mut health, &[2, 3]);
    assert_eq!(names(&health), ["no-quorum"]);
}

#[test]
fn a_keyspace_near_its_quota_is_a_risk() {
    let mut health = cluster(3);
    let replica =
        ReplicaHealth { store: 1, size_bytes: 86 << 20, quota_bytes: 100 << 20, ..Default::default() };
    health.unwell.push(GroupHealth { replicas: vec![replica], ..keyspace("shop", 7, Some(1), &[1, 2, 3]) });
    assert_eq!(names(&health), ["keyspace-nearly-full"]);
    assert!(problems(&health)[0].what.contains("86 %"));
}

#[test]
fn a_lost_zone_is_named_before_its_stores() {
    let mut health = cluster(6);
    for (store, zone) in health.stores.iter_mut().zip(["a", "a", "b", "b", "c", "c"]) {
        store.zone = zone.into();
    }
    kill(&mut health, &[5]);
    assert_eq!(names(&health), ["store-down"]);
    kill(&mut health, &[6]);
    assert_eq!(names(&health), ["zone-down", "store-down", "store-down"]);
}
