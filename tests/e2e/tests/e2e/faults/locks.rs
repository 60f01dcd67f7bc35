//! Leases and locks while stores are killed, stopped and partitioned, checked against what their holders can observe.
//!
//! All clients run in this process, so they share one clock. The guarantees are:
//! - A lease lives for at least its TTL after the last acknowledged keep-alive was *sent*.
//! - It expires within its TTL plus two election timeouts after the last response. A fault or a new leader restarts that period.
//! - A client that was granted a lock is its only holder until it releases the lock, or until its lease may have expired.
//! - In the history, that client headed the wait queue at some revision up to the one in the response. Its writes that are
//!   guarded by its lock key commit only while it heads the queue.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use pontoon_harness::{ALLOWED, Cluster, KEEP_HISTORY, PATIENCE, Remote, arm};
use pontoon_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use pontoon_proto::etcdserverpb::kv_client::KvClient;
use pontoon_proto::etcdserverpb::lease_client::LeaseClient;
use pontoon_proto::etcdserverpb::request_op::Request as Op;
use pontoon_proto::etcdserverpb::watch_client::WatchClient;
use pontoon_proto::etcdserverpb::watch_request::RequestUnion;
use pontoon_proto::etcdserverpb::{
    Compare, LeaseGrantRequest, LeaseKeepAliveRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
    WatchCreateRequest, WatchRequest,
};
use pontoon_proto::mvccpb::event::EventType;
use pontoon_proto::v3lockpb::lock_client::LockClient;
use pontoon_proto::v3lockpb::{LockRequest, UnlockRequest};
use tonic::Status;
use tonic::transport::Channel;

const TTL: Duration = Duration::from_secs(3);
const ELECTION_TIMEOUT: Duration = Duration::from_secs(1);
/// The margin for a loaded machine. It covers elections that need a second attempt, and calls that fail before one succeeds.
const SLACK: Duration = Duration::from_secs(10);
const FAULTS: usize = 6;
const LOCKS: usize = 2;

/// An event on a lock's wait queue, or on a key that lock holders write.
#[derive(Clone, Debug)]
struct Event {
    key: String,
    value: String,
    revision: i64,
    create_revision: i64,
    deleted: bool,
}

/// A period during which a client was granted a lock.
#[derive(Clone, Debug)]
struct Held {
    lock: String,
    /// The client's key in the wait queue.
    key: String,
    /// The revision in the lock response.
    revision: i64,
    /// The time of the lock response.
    from: Instant,
    /// The time when the client began to release the lock, or could no longer rely on its lease.
    until: Instant,
}

/// A lease that the test has stopped renewing, so that it must expire.
struct Abandoned {
    key: String,
    /// The time just before the last acknowledged renewal was sent.
    sent: Instant,
    /// The time of the response to the last acknowledged renewal.
    answered: Instant,
    /// The time just before the last read that still found the lease's key.
    alive: Instant,
    is_gone: bool,
}

#[derive(Default)]
struct Seen {
    violations: Vec<String>,
    held: Vec<Held>,
    abandoned: Vec<Abandoned>,
    renewals: usize,
    /// The start and end of each fault, and of each change of the leader.
    faults: Vec<(Instant, Instant)>,
}

struct World {
    stores: Vec<Remote>,
    over: AtomicBool,
    seen: Mutex<Seen>,
}

impl World {
    fn channel(&self, store: usize) -> Channel {
        self.stores[store % self.stores.len()].lazy_channel(|endpoint| {
            endpoint.connect_timeout(Duration::from_secs(1)).timeout(Duration::from_secs(2))
        })
    }

    fn seen(&self) -> std::sync::MutexGuard<'_, Seen> {
        self.seen.lock().expect("no panic")
    }

    fn goes_on(&self) -> bool {
        !self.over.load(Ordering::Relaxed)
    }

    fn violation(&self, what: String) {
        self.seen().violations.push(what);
    }
}

async fn grant(world: &World, store: usize, id: i64) -> Result<(), Status> {
    let ttl = i64::try_from(TTL.as_secs()).expect("small");
    let granted = LeaseClient::new(world.channel(store)).lease_grant(LeaseGrantRequest { ttl, id }).await?;
    assert_eq!(granted.into_inner().ttl, ttl);
    Ok(())
}

/// Renews a lease. Returns the remaining TTL, or 0 if the lease does not exist.
async fn renew(world: &World, store: usize, id: i64) -> Result<i64, Status> {
    let once = tokio_stream::iter([LeaseKeepAliveRequest { id }]);
    let answers = LeaseClient::new(world.channel(store)).lease_keep_alive(once).await?;
    let answer = answers.into_inner().message().await?;
    world.seen().renewals += 1;
    answer.map(|answer| answer.ttl).ok_or_else(|| Status::unavailable("the stream ended"))
}

/// Holds leases, and renews them in time whenever the stores are available.
async fn keep_alive(world: Arc<World>, number: i64) {
    let mut store = usize::try_from(number).expect("small");
    for round in 0.. {
        let id = 1_000_000 * (number + 1) + round;
        let mut sent = Instant::now();
        if grant(&world, store, id).await.is_err() {
            store += 1;
        } else {
            loop {
                if !world.goes_on() {
                    return;
                }
                tokio::time::sleep(TTL / 8).await;
                let now = Instant::now();
                match renew(&world, store, id).await {
                    Ok(0) => {
                        let age = sent.elapsed();
                        if age < TTL {
                            world.violation(format!("lease {id} was gone {age:?} after a renewal was sent"));
                        }
                        break;
                    }
                    Ok(_) => sent = now,
                    Err(_) => store += 1,
                }
            }
        }
        if !world.goes_on() {
            return;
        }
    }
}

/// Grants leases with a key, renews them once, and abandons them.
async fn abandon(world: Arc<World>) {
    for round in 0..i64::MAX {
        if !world.goes_on() {
            return;
        }
        let (id, store) = (900_000_000 + round, usize::try_from(round).expect("small"));
        let key = format!("left/{id}");
        let made = async {
            grant(&world, store, id).await?;
            let put = PutRequest { key: key.clone().into(), lease: id, ..PutRequest::default() };
            KvClient::new(world.channel(store)).put(put).await?;
            let sent = Instant::now();
            match renew(&world, store + 1, id).await? {
                0 => Err(Status::not_found("it is over")),
                _ => Ok(sent),
            }
        };
        let made: Result<Instant, Status> = made.await;
        if let Ok(sent) = made {
            let answered = Instant::now();
            world.seen().abandoned.push(Abandoned { key, sent, answered, alive: answered, is_gone: false });
        }
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
}

/// Polls the keys of the abandoned leases until all are deleted and no more are added.
async fn look(world: Arc<World>) {
    let mut last_running = Instant::now();
    // The highest term so far, and a time before any later term was reported.
    let (mut term, mut term_seen) = (0, Instant::now());
    for store in 0.. {
        let waiting = world.seen().abandoned.iter().filter(|a| !a.is_gone).count();
        if world.goes_on() {
            last_running = Instant::now();
        } else if waiting == 0 {
            return;
        }
        assert!(last_running.elapsed() < PATIENCE, "{waiting} leases never end");
        // Count the abandoned leases before the read, so that each one counted existed when the read began.
        let (listed, sent) = (world.seen().abandoned.len(), Instant::now());
        let all = RangeRequest { key: "left/".into(), range_end: "left0".into(), ..RangeRequest::default() };
        if let Ok(found) = KvClient::new(world.channel(store)).range(all).await {
            let (found, now) = (found.into_inner(), Instant::now());
            let mut seen = world.seen();
            // A loaded machine causes elections of its own, and each new leader restarts all leases.
            let reported = found.header.expect("a header").raft_term;
            if reported > term {
                seen.faults.push((term_seen, now));
            }
            (term, term_seen) = (term.max(reported), sent);
            let mut early = Vec::new();
            for lease in seen.abandoned[..listed].iter_mut().filter(|lease| !lease.is_gone) {
                lease.is_gone = !found.kvs.iter().any(|kv| kv.key == lease.key.as_bytes());
                if !lease.is_gone {
                    lease.alive = sent;
                } else if now < lease.sent + TTL {
                    early.push(format!("{} was gone {:?} after a renewal", lease.key, now - lease.sent));
                }
            }
            seen.violations.extend(early);
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

/// Repeatedly acquires a lock, writes under it, and releases it.
async fn compete(world: Arc<World>, number: i64) {
    let mut store = usize::try_from(number).expect("small");
    for round in 0..i64::MAX {
        if !world.goes_on() {
            return;
        }
        let id = 1_000_000_000 * (number + 1) + round;
        let lock = format!("lock{}", (number + round).unsigned_abs() as usize % LOCKS);
        if hold(&world, store, &lock, id).await.is_err() {
            // Fail over to the next store. If this client's key is still in the lock's wait queue, later
            // waiters block until its lease expires.
            store += 1;
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }
}

async fn hold(world: &World, store: usize, lock: &str, id: i64) -> Result<(), Status> {
    let channel = world.channel(store);
    grant(world, store, id).await?;
    let request = LockRequest { name: lock.to_owned().into(), lease: id };
    let mut locks = LockClient::new(channel.clone());
    let mut asked = std::pin::pin!(locks.lock(request));
    // Keep the lease alive while waiting for the lock.
    let mut sent;
    let answer = loop {
        sent = Instant::now();
        if renew(world, store, id).await? == 0 {
            return Err(Status::not_found("it is over"));
        }
        if let Ok(answer) = tokio::time::timeout(TTL / 4, asked.as_mut()).await {
            break answer?.into_inner();
        }
    };
    let from = Instant::now();
    let key = String::from_utf8(answer.key.to_vec()).expect("made of ASCII");
    let revision = answer.header.expect("a header").revision;
    let mut held = Held { lock: lock.to_owned(), key: key.clone(), revision, from, until: sent + TTL };
    let done = async {
        for _ in 0..3 {
            let written = write_under(&channel, lock, &key).await?;
            if !written && sent.elapsed() < TTL {
                world.violation(format!("{key} lost its lock {:?} after a renewal was sent", sent.elapsed()));
            }
            if !written {
                break;
            }
            tokio::time::sleep(Duration::from_millis(30)).await;
        }
        held.until = held.until.min(Instant::now());
        locks_unlock(&channel, &key).await
    };
    let done = done.await;
    world.seen().held.push(held);
    done
}

async fn locks_unlock(channel: &Channel, key: &str) -> Result<(), Status> {
    LockClient::new(channel.clone()).unlock(UnlockRequest { key: key.to_owned().into() }).await.map(drop)
}

/// Writes the holder's name, on condition that its lock key still exists.
async fn write_under(channel: &Channel, lock: &str, key: &str) -> Result<bool, Status> {
    let put = PutRequest {
        key: format!("under/{lock}").into(),
        value: key.to_owned().into(),
        ..PutRequest::default()
    };
    let txn = TxnRequest {
        compare: vec![Compare {
            result: CompareResult::Greater.into(),
            target: CompareTarget::Create.into(),
            key: key.to_owned().into(),
            target_union: Some(TargetUnion::CreateRevision(0)),
            ..Compare::default()
        }],
        success: vec![RequestOp { request: Some(Op::RequestPut(put)) }],
        failure: Vec::new(),
    };
    Ok(KvClient::new(channel.clone()).txn(txn).await?.into_inner().succeeded)
}

/// Injects faults one at a time, each on one store.
async fn torment(cluster: &mut Cluster, world: &World, replicas: &[usize]) {
    for n in 0..FAULTS {
        tokio::time::sleep(Duration::from_millis(1200)).await;
        // Every second fault targets the leader, where it has the most effect.
        let leader = cluster.leader(replicas).await;
        let follower =
            replicas.iter().copied().filter(|i| *i != leader).nth(n / 2 % 2).expect("three replicas");
        let store = if n % 2 == 0 { leader } else { follower };
        let began = Instant::now();
        match n % 3 {
            0 => {
                cluster.kill(store);
                tokio::time::sleep(Duration::from_millis(700)).await;
                cluster.restart(store);
            }
            1 => {
                cluster.signal(store, "STOP");
                tokio::time::sleep(Duration::from_millis(1800)).await;
                cluster.signal(store, "CONT");
            }
            // Partition the store from its peers but not from its clients. A deposed leader does not notice that immediately.
            _ => {
                arm(cluster, store, "stop-raft-rpc");
                tokio::time::sleep(Duration::from_millis(2500)).await;
                arm(cluster, store, "clear");
            }
        }
        world.seen().faults.push((began, Instant::now()));
    }
}

/// Returns all events, in order.
async fn history(cluster: &Cluster) -> Vec<Event> {
    cluster.put(0, "zz/end", "").await;
    let end = cluster.range(0, "zz/end", false).await.kvs[0].mod_revision;
    let create = WatchCreateRequest {
        key: vec![0].into(),
        range_end: vec![0].into(),
        start_revision: 1,
        ..WatchCreateRequest::default()
    };
    let create = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let mut client = WatchClient::new(cluster.tenant(0).channel().await);
    let requests = tokio_stream::StreamExt::chain(tokio_stream::iter([create]), tokio_stream::pending());
    let mut answers = client.watch(requests).await.expect("a watch").into_inner();
    let mut events = Vec::new();
    loop {
        let answer = answers.message().await.expect("no error").expect("no end");
        for event in answer.events {
            let deleted = event.r#type == i32::from(EventType::Delete);
            let kv = event.kv.expect("a key");
            if kv.mod_revision >= end {
                return events;
            }
            events.push(Event {
                key: String::from_utf8_lossy(&kv.key).into_owned(),
                value: String::from_utf8_lossy(&kv.value).into_owned(),
                revision: kv.mod_revision,
                create_revision: kv.create_revision,
                deleted,
            });
        }
    }
}

/// Returns each change of the head of a lock's wait queue, with its revision.
fn holders(history: &[Event], lock: &str) -> Vec<(i64, Option<String>)> {
    let prefix = format!("{lock}/");
    let mut line: BTreeMap<i64, String> = BTreeMap::new();
    let mut firsts: Vec<(i64, Option<String>)> = Vec::new();
    for event in history.iter().filter(|event| event.key.starts_with(&prefix)) {
        if event.deleted {
            line.retain(|_, key| *key != event.key);
        } else {
            line.insert(event.create_revision, event.key.clone());
        }
        let first = line.values().next().cloned();
        match firsts.last_mut() {
            // If one revision has several events, only the queue's state after the last one counts.
            Some((revision, last)) if *revision == event.revision => *last = first,
            _ => firsts.push((event.revision, first)),
        }
    }
    firsts
}

/// Returns the violations of mutual exclusion in a history.
fn held_twice(history: &[Event], held: &[Held]) -> Vec<String> {
    let mut violations = Vec::new();
    for one in held {
        let was_first = holders(history, &one.lock)
            .iter()
            .any(|(revision, first)| *revision <= one.revision && first.as_ref() == Some(&one.key));
        if !was_first {
            violations.push(format!("{one:?} never stood first"));
        }
        for other in held.iter().filter(|other| other.lock == one.lock && other.key > one.key) {
            if one.from < other.until && other.from < one.until {
                violations.push(format!("{one:?} and {other:?} at the same time"));
            }
        }
    }
    for event in history {
        let Some(lock) = event.key.strip_prefix("under/") else { continue };
        let firsts = holders(history, lock);
        let now = firsts.iter().rev().find(|(revision, _)| *revision <= event.revision);
        if now.and_then(|(_, first)| first.as_ref()) != Some(&event.value) {
            violations.push(format!("{event:?} while {now:?} was first"));
        }
    }
    violations
}

/// Returns the latest time by which a lease whose last renewal was acknowledged at `answered` must expire. A
/// fault before that time restarts the expiry period from the fault's end.
fn due(answered: Instant, faults: &[(Instant, Instant)]) -> Instant {
    let allowed = TTL + 2 * ELECTION_TIMEOUT + SLACK;
    let mut due = answered + allowed;
    for (began, ended) in faults.iter().filter(|(_, ended)| *ended > answered) {
        if *began <= due {
            due = due.max(*ended + allowed);
        }
    }
    due
}

#[tokio::test(flavor = "multi_thread")]
async fn lease_and_lock_guarantees_hold_under_kills_stops_and_partitions() {
    let mut cluster = Cluster::start_with_forwarding(&[ALLOWED, &[KEEP_HISTORY]].concat());
    let replicas = cluster.replicas().await;
    let stores = (0..cluster.stores.len()).map(|i| cluster.tenant(i)).collect();
    let world = Arc::new(World { stores, over: AtomicBool::new(false), seen: Mutex::default() });
    let mut clients: Vec<_> = (0..4).map(|n| tokio::spawn(keep_alive(Arc::clone(&world), n))).collect();
    clients.extend((0..6).map(|n| tokio::spawn(compete(Arc::clone(&world), n))));
    clients.push(tokio::spawn(abandon(Arc::clone(&world))));
    clients.push(tokio::spawn(look(Arc::clone(&world))));

    torment(&mut cluster, &world, &replicas).await;
    // With all stores up again, clients acquire locks again. On a slow machine, continue until the run has done enough work
    // to be meaningful.
    let before = world.seen().held.len();
    let is_enough = |seen: &Seen| {
        seen.held.len() > (before + 5).max(20) && seen.abandoned.len() > 5 && seen.renewals > 50
    };
    let start = Instant::now();
    while !is_enough(&world.seen()) {
        assert!(start.elapsed() < PATIENCE, "nobody gets a lock any more");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    world.over.store(true, Ordering::Relaxed);
    for client in clients {
        client.await.expect("no panic");
    }

    let history = history(&cluster).await;
    let mut seen = std::mem::take(&mut *world.seen());
    seen.faults.sort();
    let mut violations = seen.violations;
    violations.extend(held_twice(&history, &seen.held));
    for lease in &seen.abandoned {
        let due = due(lease.answered, &seen.faults);
        if lease.alive > due {
            violations.push(format!("{} still existed {:?} after it was due", lease.key, lease.alive - due));
        }
    }
    assert!(violations.is_empty(), "{}", violations.join("\n"));

    cluster.equal_hashes().await;
}

#[test]
fn a_lock_that_is_held_twice_is_found() {
    let event = |revision, key: &str, value: &str, create_revision, deleted| Event {
        key: key.into(),
        value: value.into(),
        revision,
        create_revision,
        deleted,
    };
    let start = Instant::now();
    let at = |seconds| start + Duration::from_secs(seconds);
    let held = |key: &str, revision, from, until| Held {
        lock: "l".into(),
        key: key.into(),
        revision,
        from: at(from),
        until: at(until),
    };
    let mut history = vec![
        event(2, "l/a", "", 2, false),
        event(3, "l/b", "", 3, false),
        event(4, "under/l", "l/a", 4, false),
        event(5, "l/a", "", 0, true),
        event(6, "under/l", "l/b", 4, false),
    ];
    let well = [held("l/a", 3, 1, 3), held("l/b", 5, 3, 4)];
    assert_eq!(held_twice(&history, &well), Vec::<String>::new());
    // Check that three violations are detected: a lock granted before its client headed the wait queue, two
    // overlapping grants, and a write while another client headed the queue.
    assert_eq!(held_twice(&history, &[held("l/b", 4, 3, 4)]).len(), 1);
    assert_eq!(held_twice(&history, &[held("l/a", 3, 1, 3), held("l/b", 5, 2, 4)]).len(), 1);
    history.push(event(7, "under/l", "l/a", 4, false));
    assert_eq!(held_twice(&history, &well).len(), 1);
    // After a fault, a lease has one full expiry period from the fault's end. Faults before its last renewal or
    // after its deadline do not count.
    let allowed = TTL + 2 * ELECTION_TIMEOUT + SLACK;
    assert_eq!(due(at(0), &[]), at(0) + allowed);
    assert_eq!(due(at(10), &[(at(2), at(4)), (at(11), at(13)), (at(500), at(501))]), at(13) + allowed);
}
