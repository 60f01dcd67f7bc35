//! The events that every store can see: stores that go down, replicas that move, and problems.
//!
//! The *observer* records them: the store with the lowest id among those that reach each other. It needs no quorum, and each side of
//! a partition has one.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use pontoon_common::diagnosis::{Problem, ProblemKind, Severity, Verdict, listed, time};
use pontoon_common::{Event, EventKind, now_ms};
use pontoon_gateway::Timeline;
use pontoon_gateway::recent::millis;
use pontoon_node::internal::connected_peers;
use pontoon_proto::v1::HealthRequest;
use pontoon_registry::{GroupRecord, Registry, StoreState};

use super::END_MS;
use crate::AdminService;

const INTERVAL: Duration = Duration::from_millis(500);
/// A store that has just started needs this long to catch up with the registry.
const WARM_UP: Duration = Duration::from_secs(5);
const DIAGNOSIS_INTERVAL: Duration = Duration::from_secs(10);
const MOVES_INTERVAL: Duration = Duration::from_secs(5);
/// More moves in one interval become one event.
const MOVES_LISTED_MAX: usize = 10;
/// The most keyspaces of one problem that get an event of their own.
const KEYSPACES_MAX: usize = 20;
/// A new observer takes over the open problems of this period.
const TAKEN_OVER_MS: u64 = 7 * 86_400_000;

/// Problems as the events that began them, by name, stores and keyspace.
type Problems = BTreeMap<(String, Vec<String>, String), Event>;

fn keyed(event: Event) -> ((String, Vec<String>, String), Event) {
    ((event.problem.clone(), event.stores.clone(), event.keyspace.clone()), event)
}

fn is_observer(admin: &AdminService) -> bool {
    let own = admin.store.node.store().0;
    connected_peers(&admin.store.node).first().is_none_or(|lowest| own < *lowest)
}

fn problems(verdict: &Verdict, registry: &Registry) -> Problems {
    let began = |problem: &Problem| Event {
        problem: problem.name.to_owned(),
        ..Event::new(EventKind::ProblemBegan, &problem.what)
    };
    // A store that is down has its own events.
    let counts =
        |problem: &&Problem| problem.severity != Severity::Note && !ProblemKind::StoreDown.matches(problem);
    let of_cluster =
        verdict.cluster.iter().filter(counts).map(|it| Event { stores: it.stores.clone(), ..began(it) });
    let of_tenants = verdict.tenants.iter().filter(counts).flat_map(|problem| {
        problem.groups.iter().take(KEYSPACES_MAX).map(move |name| Event {
            // The sentence on several keyspaces names other tenants.
            text: if problem.groups.len() == 1 {
                problem.what.clone()
            } else {
                format!("{name} has the problem {}", problem.name)
            },
            keyspace: name.clone(),
            keyspace_id: registry.group_named(name).map_or(0, |group| group.group),
            ..began(problem)
        })
    });
    of_cluster.chain(of_tenants).map(keyed).collect()
}

/// Returns the problems that the timeline has begun, and not ended.
async fn open_problems(admin: &AdminService) -> Problems {
    let (period, mut open) = (now_ms().saturating_sub(TAKEN_OVER_MS)..END_MS, Problems::new());
    for (key, event) in admin.events(period, |event| !event.problem.is_empty()).await.0.into_iter().map(keyed)
    {
        match event.kind {
            EventKind::ProblemBegan => _ = open.entry(key).or_insert(event),
            _ => _ = open.remove(&key),
        }
    }
    open
}

async fn follow_problems(admin: &AdminService, timeline: &Timeline) {
    let mut known: Option<Problems> = None;
    loop {
        tokio::time::sleep(DIAGNOSIS_INTERVAL).await;
        if !is_observer(admin) {
            known = None;
            continue;
        }
        let open = match known.take() {
            Some(open) => open,
            None => open_problems(admin).await,
        };
        let health = admin.collect_health(None, &HealthRequest::default()).await;
        let current = problems(&Verdict::of(&health), &admin.registry());
        let (mut open, ended): (Problems, Problems) =
            open.into_iter().partition(|(key, _)| current.contains_key(key));
        for began in ended.into_values() {
            let (at_ms, kind) = (now_ms(), EventKind::ProblemEnded);
            let text = format!("ended after {}: {}", time(at_ms.saturating_sub(began.at_ms)), began.text);
            timeline.record(Event { at_ms, kind, text, ..began });
        }
        for (key, event) in current {
            open.entry(key).or_insert_with(|| {
                timeline.record(event.clone());
                event
            });
        }
        known = Some(open);
    }
}

async fn follow_stores(admin: &AdminService, timeline: &Timeline) {
    // The members that this store has reached, and since when each is down.
    let mut down_since = BTreeMap::<u64, Option<Instant>>::new();
    loop {
        let (registry, connected) = (admin.registry(), connected_peers(&admin.store.node));
        // The store that has returned may be the next observer, and knows nothing of its own absence.
        let stayed = connected.iter().find(|id| down_since.get(id).is_some_and(Option::is_none));
        let records = stayed.is_none_or(|lowest| admin.store.node.store().0 < *lowest);
        down_since
            .retain(|id, _| registry.stores.get(id).is_some_and(|store| store.state() == StoreState::Member));
        for store in registry.stores.values().filter(|it| it.state() == StoreState::Member) {
            let (name, is_up) = (&store.name, connected.contains(&store.store));
            let event = match (down_since.get(&store.store), is_up) {
                (Some(None), false) => Some(Event::new(
                    EventKind::StoreDown,
                    format!("{name} does not respond to {}", admin.store.header.name),
                )),
                (Some(Some(since)), true) => Some(Event::new(
                    EventKind::StoreUp,
                    format!("{name} responds again after {}", time(millis(since.elapsed()))),
                )),
                (None, true) => None,
                _ => continue,
            };
            down_since.insert(store.store, (!is_up).then(Instant::now));
            if let Some(event) = event.filter(|_| records) {
                timeline.record(Event { stores: vec![name.clone()], ..event });
            }
        }
        tokio::time::sleep(INTERVAL).await;
    }
}

fn moves(before: &Registry, now: &Registry) -> Vec<Event> {
    let name =
        |id: &u64| [now, before].iter().find_map(|it| it.stores.get(id)).map(|store| store.name.clone());
    let voters = |group: &GroupRecord| BTreeSet::from_iter(group.voters().map(|voter| voter.store));
    let changes = now.groups.changes_since(&before.groups).into_iter();
    let events = changes.filter_map(|change| {
        let (group, old, new) = (change.now?, voters(change.before?), voters(change.now?));
        let [left, joined] =
            [&old - &new, &new - &old].map(|stores| Vec::from_iter(stores.iter().filter_map(name)));
        let text = match (left.is_empty(), joined.is_empty()) {
            (true, true) => return None,
            (true, false) => format!("{} got a replica on {}", group.name, listed(&joined)),
            (false, true) => format!("{} gave up its replica on {}", group.name, listed(&left)),
            (false, false) => format!("{} moved from {} to {}", group.name, listed(&left), listed(&joined)),
        };
        let (keyspace, keyspace_id, stores) = (group.name.clone(), group.group, [left, joined].concat());
        Some(Event { keyspace, keyspace_id, stores, ..Event::new(EventKind::Move, text) })
    });
    let events: Vec<_> = events.collect();
    if events.len() <= MOVES_LISTED_MAX {
        return events;
    }
    let stores = Vec::from_iter(BTreeSet::from_iter(events.iter().flat_map(|event| event.stores.clone())));
    let text = format!("replicas of {} groups moved among {}", events.len(), listed(&stores));
    vec![Event { stores, ..Event::new(EventKind::Move, text) }]
}

async fn follow_moves(admin: &AdminService, timeline: &Timeline) {
    // A store that returns first catches up with the moves that it has missed.
    tokio::time::sleep(if admin.store.node.identity().start > 1 { WARM_UP } else { Duration::ZERO }).await;
    let (mut before, mut changes) = (admin.registry(), admin.store.registry.clone());
    loop {
        // A new group ends the interval, so that its first move has a state to compare with.
        let created = changes.wait_for(|now| now.groups.len() > before.groups.len());
        if tokio::time::timeout(MOVES_INTERVAL, created).await.is_ok_and(|waited| waited.is_err()) {
            return;
        }
        let now = admin.registry();
        if is_observer(admin) {
            moves(&before, &now).into_iter().for_each(|event| timeline.record(event));
        }
        before = now;
    }
}

pub(super) async fn run(admin: &AdminService, timeline: &Timeline) {
    tokio::join!(
        follow_problems(admin, timeline),
        follow_stores(admin, timeline),
        follow_moves(admin, timeline)
    );
}
