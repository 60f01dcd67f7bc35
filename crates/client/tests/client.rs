//! Tests of the client against fake stores, with real gRPC over loopback and no replication.
//!
//! Time is simulated, so durations and timeouts do not depend on the machine's speed.

mod fake;

use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use fake::{Cluster, NO_LEADER, Proxy};
use pontoon_client::proto::etcdserverpb::{RangeRequest, RequestOp, TxnRequest, request_op};
use pontoon_client::{CallError, Client, Config, Keyspace, Outcome};
use pontoon_reconnect::BackoffLimits;
use tokio::time::{Instant, sleep};
use tonic::Code;

fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

/// Returns a configuration without shuffling, so that tests know which remote is tried next.
fn config(cluster: &Cluster) -> Config {
    let mut config = Config::new(cluster.remotes());
    config.shuffle = false;
    config.leader_check_interval = ms(30);
    config
}

fn leader_only(cluster: &Cluster) -> Config {
    let mut config = config(cluster);
    config.leader_only = true;
    config
}

/// Polls until the session's status satisfies `wanted`.
async fn until(keyspace: &Keyspace, wanted: impl Fn(&pontoon_client::SessionStatus) -> bool) {
    let start = Instant::now();
    while !wanted(&keyspace.session()) {
        assert!(start.elapsed() < ms(60_000), "{:?}", keyspace.session());
        sleep(ms(1)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn calls_reach_the_keyspace_they_name() {
    let cluster = Cluster::start(1);
    let client = Client::new(config(&cluster)).unwrap();
    let tenant = client.keyspace("tenant-a").unwrap();
    assert_eq!(tenant.get("k").await.unwrap(), None);
    assert_eq!(tenant.put("k", "v").await.unwrap().header.unwrap().revision, 1);
    assert_eq!(tenant.get("k").await.unwrap().unwrap().value, "v");
    tenant.put("l", "w").await.unwrap();
    let range = RangeRequest { key: "a".into(), range_end: "z".into(), ..RangeRequest::default() };
    assert_eq!(tenant.range(range.clone()).await.unwrap().count, 2);
    assert!(tenant.delete("k").await.unwrap());
    assert!(!tenant.delete("k").await.unwrap());
    assert!(
        cluster.shared.keyspaces.lock().unwrap().drain(..).all(|name| name.as_deref() == Some("tenant-a"))
    );

    // A read-only transaction carries no idempotency key.
    let read = RequestOp { request: Some(request_op::Request::RequestRange(range)) };
    let txn = TxnRequest { success: vec![read], ..TxnRequest::default() };
    assert!(!client.default_keyspace().txn(txn).await.unwrap().succeeded);
    assert_eq!(cluster.shared.keyspaces.lock().unwrap().drain(..).collect::<Vec<_>>(), [None]);

    // A rejected call is not retried.
    let error = tenant.get("").await.unwrap_err();
    assert_eq!((error.outcome(), error.status().unwrap().code()), (Outcome::Refused, Code::InvalidArgument));
    assert_eq!(cluster.shared.keyspaces.lock().unwrap().len(), 1);
    assert!(client.keyspace("Tenant").is_err());
}

#[tokio::test(start_paused = true)]
async fn admin_calls() {
    let cluster = Cluster::start(1);
    let admin = Client::new(config(&cluster)).unwrap().admin();
    assert_eq!(admin.identity().await.unwrap().name, "store-0");
    assert_eq!(admin.create_keyspace("fresh", 3).await.unwrap().unwrap().id, 7);
    let error = admin.create_keyspace("taken", 3).await.unwrap_err();
    assert_eq!(error.status().unwrap().code(), Code::AlreadyExists);
    let error = admin.memory().await.unwrap_err();
    assert_eq!(error.outcome(), Outcome::Refused);
}

#[tokio::test(start_paused = true)]
async fn all_attempts_have_one_id_by_which_a_failure_is_found_in_logs() {
    let cluster = Cluster::start(1);
    let keyspace = Client::new(config(&cluster)).unwrap().default_keyspace();
    cluster.shared.lose_answers.store(2, SeqCst);
    keyspace.put("k", "v").await.unwrap();
    let ids: Vec<_> = cluster.shared.traces.lock().unwrap().drain(..).collect();
    assert_eq!(ids.len(), 3);
    assert!(ids[0].len() == 55 && ids.iter().all(|id| *id == ids[0]), "{ids:?}");
    cluster.shared.hang.store(true, SeqCst);
    let error = keyspace.with_timeout(ms(200)).put("k", "w").await.unwrap_err();
    let id = error.request_id().expect("it was sent");
    assert!(error.to_string().contains(id) && cluster.shared.traces.lock().unwrap()[0].contains(id));
    assert!(!ids[0].contains(id), "another call");
}

#[tokio::test(start_paused = true)]
async fn a_session_has_as_many_connections_as_asked_for() {
    let cluster = Cluster::start(1);
    let mut config = config(&cluster);
    config.channels_per_store = 4;
    let client = Client::new(config).unwrap();
    let keyspaces: Vec<_> = (0..10).map(|n| client.keyspace(&format!("t{n}")).unwrap()).collect();
    for keyspace in &keyspaces {
        keyspace.put("k", "v").await.unwrap();
    }
    assert_eq!(cluster.accepted(), [4], "keyspaces share one session");
}

#[tokio::test(start_paused = true)]
async fn the_leader_is_found_without_waiting_and_hints_are_followed() {
    let cluster = Cluster::start(3);
    cluster.shared.strict.store(true, SeqCst);
    cluster.lead(2);
    let client = Client::new(leader_only(&cluster)).unwrap();
    let keyspace = client.default_keyspace();
    keyspace.put("k", "1").await.unwrap();
    assert_eq!(
        (keyspace.session().stats.attempts, keyspace.session().stats.backoff_ms),
        (3, 0),
        "no wait was made"
    );
    assert_eq!(cluster.accepted(), [1, 1, 2], "one check per store, and two channels to the suitable one");

    // The client now knows every store's member id, so it follows the leader hint: store 1 is tried before
    // store 0.
    cluster.lead(1);
    keyspace.put("k", "2").await.unwrap();
    until(&keyspace, |session| session.remote.as_deref() == Some(&cluster.remotes()[1])).await;
    assert_eq!(cluster.accepted(), [1, 3, 2]);
    assert_eq!(
        (keyspace.session().stats.attempts, keyspace.session().stats.backoff_ms),
        (4, 0),
        "no wait was made"
    );
    // Two leader-only handles of one keyspace share a session; another keyspace has its own.
    client.default_keyspace().put("k", "3").await.unwrap();
    assert_eq!(cluster.accepted(), [1, 3, 2]);
    client.keyspace("other").unwrap().put("k", "4").await.unwrap();
    assert!(cluster.accepted().iter().sum::<usize>() > 6);
}

/// After a working session, the client tries each store once without back-off. The brief period without a
/// leader during an election must not use up those attempts.
#[tokio::test(start_paused = true)]
async fn an_election_is_waited_for_without_back_off() {
    let cluster = Cluster::start(3);
    cluster.shared.strict.store(true, SeqCst);
    let keyspace = Client::new(leader_only(&cluster)).unwrap().default_keyspace();
    keyspace.put("k", "1").await.unwrap();
    let before = keyspace.session().stats.attempts;
    cluster.lead(NO_LEADER);
    until(&keyspace, |session| session.remote.is_none()).await;
    sleep(ms(150)).await;
    cluster.lead(2);
    until(&keyspace, |session| session.remote.as_deref() == Some(&cluster.remotes()[2])).await;
    let stats = keyspace.session().stats;
    assert_eq!(stats.backoff_ms, 0, "no wait was made");
    assert!(stats.attempts - before <= 4, "{} attempts", stats.attempts - before);
}

/// The client finds each new leader before the next change. Set `PONTOON_LEADER_MOVES_S=60` for a long run.
#[tokio::test(start_paused = true)]
async fn leadership_that_moves_every_300_ms() {
    let seconds = std::env::var("PONTOON_LEADER_MOVES_S").ok().map_or(4, |s| s.parse().unwrap());
    let cluster = Cluster::start(3);
    cluster.shared.strict.store(true, SeqCst);
    let keyspace = Client::new(leader_only(&cluster)).unwrap().default_keyspace();
    keyspace.put("k", "first").await.unwrap();

    // A concurrent writer, which each leader change should delay only briefly.
    let writer = tokio::spawn({
        let keyspace = keyspace.clone();
        async move {
            let (mut writes, mut slowest) = (0u64, Duration::ZERO);
            let end = Instant::now() + Duration::from_secs(seconds);
            while Instant::now() < end {
                let start = Instant::now();
                keyspace.put("k", "v").await.unwrap();
                (writes, slowest) = (writes + 1, slowest.max(start.elapsed()));
                sleep(ms(2)).await;
            }
            (writes, slowest)
        }
    });
    let (mut gaps, remotes) = (Vec::new(), cluster.remotes());
    for step in 0..seconds * 1000 / 300 {
        let next = usize::try_from(1 + step * 7 % 5).unwrap() % 3;
        if next == cluster.shared.leader.load(SeqCst) {
            continue;
        }
        let start = Instant::now();
        cluster.lead(next);
        until(&keyspace, |session| session.remote.as_deref() == Some(&remotes[next])).await;
        gaps.push(start.elapsed());
        sleep(ms(300).saturating_sub(start.elapsed())).await;
    }
    let (writes, slowest) = writer.await.unwrap();
    gaps.sort_unstable();
    let (median, most) = (gaps[gaps.len() / 2], gaps[gaps.len() - 1]);
    eprintln!(
        "{} moves: without the right leader for {median:?} (median), {most:?} (most); {writes} writes, slowest {slowest:?}",
        gaps.len()
    );
    assert!(gaps.len() as u64 >= seconds && writes > 0 && most < ms(300));
    assert_eq!(keyspace.session().stats.backoff_ms, 0, "healthy stores cost no back-off");
}

/// With all remotes down for a minute of paused time, the number of attempts must match the back-off schedule.
#[tokio::test(start_paused = true)]
async fn all_remotes_down_for_a_minute() {
    // `connect` fails synchronously, so the paused clock does not skip ahead.
    let ports: Vec<_> = (0..3).map(|_| fake::reserve_port()).collect();
    let remotes = ports.iter().map(|port| port.local_addr().unwrap().to_string());
    let keyspace = Client::new(Config::new(remotes)).unwrap().default_keyspace().with_timeout(ms(60_000));
    let error = keyspace.put("k", "v").await.unwrap_err();
    assert!(matches!(error, CallError::NotConnected { remotes: 3, .. }), "{error:?}");
    assert!(error.is_retriable());
    let (made, allowed) =
        (keyspace.session().stats.attempts, BackoffLimits::default().attempts_within(60_000, 3));
    eprintln!("three remotes down for 60 s: {made} attempts, {allowed} allowed");
    assert!(made <= allowed && made >= allowed - 1, "{made} of {allowed}");
}

#[tokio::test(start_paused = true)]
async fn without_a_leader_the_back_off_limits_attempts() {
    let cluster = Cluster::start(3);
    cluster.lead(NO_LEADER);
    let keyspace = Client::new(leader_only(&cluster)).unwrap().default_keyspace().with_timeout(ms(2500));
    let error = keyspace.put("k", "v").await.unwrap_err();
    assert_eq!(error.outcome(), Outcome::NotExecuted);
    assert!(error.to_string().contains("is not the leader"), "{error}");
    let (made, allowed) = (cluster.accepted().iter().sum::<usize>() as u64, 3 + 1);
    assert_eq!(BackoffLimits::default().attempts_within(2500, 3), allowed);
    assert_eq!(made, allowed, "three free tries, and one after a second");
}

/// If stores accept connections but reject every call with "not leader", the client must eventually back off.
#[tokio::test(start_paused = true)]
async fn unsuitable_stores_cause_no_reconnect_storm() {
    let cluster = Cluster::start(2);
    cluster.lead(NO_LEADER);
    cluster.shared.strict.store(true, SeqCst);
    let mut config = config(&cluster);
    config.channels_per_store = 1;
    let keyspace = Client::new(config).unwrap().default_keyspace().with_timeout(ms(1500));
    let error = keyspace.put("k", "v").await.unwrap_err();
    assert!(matches!(error, CallError::NotExecuted { .. }), "{error:?}");
    let made = cluster.accepted().iter().sum::<usize>();
    assert!((2..=4).contains(&made), "{made} connections in 1.5 s");
}

#[tokio::test(start_paused = true)]
async fn a_store_that_dies() {
    let cluster = Cluster::start(2);
    let client = Client::new(config(&cluster)).unwrap();
    let keyspace = client.default_keyspace();
    keyspace.put("k", "v").await.unwrap();
    cluster.shared.hang.store(true, SeqCst);
    let read = tokio::spawn({
        let keyspace = keyspace.clone();
        async move { keyspace.get("k").await }
    });
    let write = tokio::spawn({
        let keyspace = keyspace.clone();
        async move { keyspace.put("k", "w").await }
    });
    while cluster.shared.keyspaces.lock().unwrap().len() < 3 {
        sleep(ms(1)).await;
    }
    cluster.shared.hang.store(false, SeqCst);
    cluster.stores[0].kill();
    // Both calls fail over. The write keeps its idempotency key, so its outcome on the dead store does not matter.
    assert!(["v", "w"].contains(&str::from_utf8(&read.await.unwrap().unwrap().unwrap().value).unwrap()));
    write.await.unwrap().unwrap();
    assert_eq!(cluster.shared.keys.lock().unwrap()[&b"k"[..]].value, "w");
    assert_eq!(keyspace.session().remote.as_deref(), Some(&*cluster.remotes()[1]));
    // With no store left, the write is never sent, so its outcome is "not executed".
    cluster.stores[1].kill();
    until(&keyspace, |session| session.remote.is_none()).await;
    let error = keyspace.clone().with_timeout(ms(100)).put("k", "x").await.unwrap_err();
    assert_eq!(error.outcome(), Outcome::NotExecuted);
}

#[tokio::test(start_paused = true)]
async fn a_store_that_is_cut_off_is_found_by_probes() {
    let cluster = Cluster::start(2);
    let proxy = Proxy::start(cluster.stores[0].address).await;
    let mut config = config(&cluster);
    config.remotes[0] = proxy.address.to_string();
    config.probe_interval = ms(1000);
    let keyspace = Client::new(config).unwrap().default_keyspace();
    keyspace.put("k", "v").await.unwrap();
    proxy.freeze();
    let start = Instant::now();
    // The frozen proxy keeps the connections open and accepts data, so only a keep-alive probe's timeout
    // detects the failure. The read then fails over to another store.
    assert_eq!(keyspace.get("k").await.unwrap().unwrap().value, "v");
    assert!((ms(1900)..ms(2200)).contains(&start.elapsed()), "two probe intervals: {:?}", start.elapsed());
    let error = keyspace.session().last_error.unwrap();
    assert!(error.contains("no response to a probe within 10"), "{error}");
}

/// Keep-alive probes keep an idle session open. Each of the session's connections must respond to them.
#[tokio::test(start_paused = true)]
async fn an_idle_session_stays() {
    let cluster = Cluster::start(1);
    let mut config = config(&cluster);
    config.probe_interval = ms(1000);
    let keyspace = Client::new(config).unwrap().default_keyspace();
    keyspace.put("k", "v").await.unwrap();
    sleep(ms(3300)).await;
    assert_eq!(keyspace.session().stats.attempts, 1);
    assert!(keyspace.session().stats.since_connect_ms.unwrap() >= 3300);
    assert_eq!(cluster.accepted(), [2]);
}

#[tokio::test(start_paused = true)]
async fn a_store_that_accepts_and_never_answers_is_left() {
    let cluster = Cluster::start(1);
    let mute = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut config = config(&cluster);
    config.remotes.insert(0, mute.local_addr().unwrap().to_string());
    let start = Instant::now();
    let keyspace = Client::new(config).unwrap().default_keyspace().with_timeout(ms(60_000));
    keyspace.put("k", "v").await.unwrap();
    assert!(start.elapsed() >= ms(900), "the first attempt gets a second: {:?}", start.elapsed());
    assert_eq!(keyspace.session().remote.as_deref(), Some(&*cluster.remotes()[0]));
}

#[tokio::test(start_paused = true)]
async fn writes_of_unknown_outcome_are_retried_with_their_idempotency_key() {
    let cluster = Cluster::start(1);
    let keyspace = Client::new(config(&cluster)).unwrap().default_keyspace();
    cluster.shared.lose_answers.store(3, SeqCst);
    keyspace.put("k", "v").await.unwrap();
    assert_eq!(cluster.shared.writes.load(SeqCst), 1, "applied once");
    assert_eq!(cluster.shared.entry_ids.lock().unwrap().values().max(), Some(&4), "sent four times");
    assert_eq!(cluster.shared.keys.lock().unwrap()[&b"k"[..]].version, 1);
    // Each write has its own idempotency key.
    keyspace.put("k", "w").await.unwrap();
    assert_eq!(cluster.shared.entry_ids.lock().unwrap().len(), 2);
}

#[tokio::test(start_paused = true)]
async fn without_idempotency_keys_an_unknown_outcome_ends_a_write() {
    for nameless in [true, false] {
        let cluster = Cluster::start(1);
        cluster.shared.nameless.store(nameless, SeqCst);
        let mut config = config(&cluster);
        config.retry_unknown_writes = nameless;
        let keyspace = Client::new(config).unwrap().default_keyspace();
        keyspace.put("k", "v").await.unwrap();
        cluster.shared.lose_answers.store(1, SeqCst);
        let error = keyspace.put("k", "v").await.unwrap_err();
        assert_eq!(error.outcome(), Outcome::Unknown);
        assert_eq!(cluster.shared.writes.load(SeqCst), 2);
    }
}

#[tokio::test(start_paused = true)]
async fn an_expired_idempotency_key() {
    let cluster = Cluster::start(1);
    let keyspace = Client::new(config(&cluster)).unwrap().default_keyspace();
    keyspace.put("k", "1").await.unwrap();
    // After many writes by other clients, the idempotency key is rejected as expired. The client retries with
    // a new one.
    cluster.shared.writes.store(50, SeqCst);
    cluster.shared.floor.store(40, SeqCst);
    keyspace.put("k", "2").await.unwrap();
    assert_eq!(cluster.shared.writes.load(SeqCst), 51);
    // The client must not switch to a new idempotency key if an earlier attempt may have been executed.
    cluster.shared.lose_answers.store(1, SeqCst);
    let shared = std::sync::Arc::clone(&cluster.shared);
    let others = tokio::spawn(async move {
        while shared.writes.load(SeqCst) < 52 {
            sleep(ms(1)).await;
        }
        shared.floor.store(1000, SeqCst);
    });
    let error = keyspace.put("k", "3").await.unwrap_err();
    others.await.unwrap();
    assert_eq!(error.outcome(), Outcome::Unknown, "{error:?}");
    assert_eq!(cluster.shared.writes.load(SeqCst), 52);
}

#[tokio::test(start_paused = true)]
async fn deadlines_and_cancellation() {
    let cluster = Cluster::start(1);
    let keyspace = Client::new(config(&cluster)).unwrap().default_keyspace();
    keyspace.put("k", "v").await.unwrap();
    let attempts = keyspace.session().stats.attempts;
    cluster.shared.hang.store(true, SeqCst);
    let start = Instant::now();
    let error = keyspace.clone().with_timeout(ms(200)).put("k", "w").await.unwrap_err();
    assert_eq!(error.outcome(), Outcome::Unknown);
    assert!(start.elapsed() >= ms(190), "{:?}", start.elapsed());
    // Cancelling many calls does not affect later ones, which use the same two connections.
    for _ in 0..200 {
        assert!(tokio::time::timeout(ms(1), keyspace.get("k")).await.is_err());
    }
    cluster.shared.hang.store(false, SeqCst);
    assert_eq!(keyspace.get("k").await.unwrap().unwrap().value, "v");
    assert_eq!(keyspace.session().stats.attempts, attempts);
}
