//! Compares a standby's copies with the primary's catalogue, and publishes the readiness and the lag of each keyspace.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use pontoon_kv::internal::Ownership;
use pontoon_measure::works::Work;
use pontoon_platform::time::Instant;
use pontoon_proto::v1::PromotionCheck;
use pontoon_registry::{ClusterVersion, Operators, Registry};

use super::claim::Claim;
use super::state::{ARRIVAL_TIMEOUT, Cluster, Followed, Primary};
use crate::format::catalogue::SavedGroup;
use crate::format::fence::{Conditions, REJECTS_CONDITIONS};
use crate::format::history;
use crate::loader::definition::difference;
use crate::now_ms;

pub(super) const UNREAD: &str = "the primary's backup has not been read yet";
const MOVED: &str = "a move to another cluster has fenced it; finish or cancel the move, and delete a moved keyspace at the primary";
const INCOMING: &str =
    "the primary has not uploaded it yet; finish or cancel a restore, import or move into it there";
const MOVING_IN: &str = "a move into the primary had not finished; if the move's source no longer serves it, promote it by name with --force";
const UNFENCED_LOG: &str = "it is a log, which the primary cannot fence below the cluster version 0.5; finalize the primary's upgrade, or \
                            promote the keyspaces by name, stop the log's writers, and promote the rest with --force";
/// The interval at which a definition is applied again while it differs.
const REDEFINE_INTERVAL: Duration = Duration::from_secs(10);

fn age_ms(at_ms: u64) -> u64 {
    now_ms().saturating_sub(at_ms)
}

fn elapsed_ms(since: Instant) -> u64 {
    u64::try_from(since.elapsed().as_millis()).unwrap_or(u64::MAX)
}

/// Compares a copy's definition in the registry with the primary's. One that differs is applied again.
fn compare(registry: &Arc<Registry>, group: &SavedGroup, followed: &mut Followed) {
    let is_compared = followed.difference.is_none() && followed.compared.ptr_eq(&Arc::downgrade(registry));
    if is_compared || followed.is_busy || followed.defined.as_ref() != Some(group) {
        return;
    }
    followed.compared = Arc::downgrade(registry);
    let found = match registry.group_named(&group.name) {
        Some(record) => {
            let (mut original, copy) =
                (group.definition(), SavedGroup::of_record(registry, record).definition());
            // A cluster with an admin closes new keyspaces, and only its own operators open them.
            original.closed |= copy.closed;
            difference(&original, &copy)
        }
        None => Some("its copy was deleted".to_owned()),
    };
    let before = followed.difference.take().map(|(_, at)| at).filter(|at| at.elapsed() < REDEFINE_INTERVAL);
    if let Some(why) = found {
        followed.defined.take_if(|_| before.is_none());
        followed.difference = Some((why, before.unwrap_or_else(Instant::now)));
    }
}

/// Returns the failure that keeps a keyspace from following the primary.
fn failure(followed: &Followed) -> Option<&str> {
    let has_gap = || {
        followed.pending.iter().any(|pending| pending.found.elapsed() > ARRIVAL_TIMEOUT)
            && followed.next_pieces().is_empty()
    };
    let known = followed.trouble.as_ref().or(followed.difference.as_ref()).map(|(why, _)| why.as_str());
    known.or_else(|| has_gap().then_some("the backup has a gap; waiting for the primary's next full copy"))
}

/// Returns the reason why no keyspace is ready for a planned promotion, if there is one.
fn cluster_obstacle(registry: &Registry, primary: &Primary) -> Option<String> {
    let operators = primary.catalogue.as_ref().and_then(|(_, catalogue, _)| catalogue.operators.as_ref());
    if let Some(history) = &primary.successor {
        Some(format!(
            "the history {history} has replaced the followed one, because the primary was restored; bootstrap this standby \
             again with --standby-history {history}"
        ))
    } else if let Some(why) = &primary.operators_trouble {
        Some(format!("the operators cannot be copied: {why}"))
    } else if operators.is_some_and(Operators::ask_for_login) && !registry.operators.ask_for_login() {
        Some("the primary has an admin, and this cluster has none; run `pontoon operator add NAME --role admin`".to_owned())
    } else {
        None
    }
}

/// Checks the copies, and publishes the result, the lag and the progress. `polled` is the time of the last successful read of the
/// bucket. Returns the error that it has published: `failed`, or that of a keyspace.
pub(super) fn publish(
    cluster: &Cluster<'_>,
    primary: &mut Primary,
    claim: &Claim<'_>,
    work: &Work,
    polled: Instant,
    failed: Option<String>,
) -> Option<String> {
    let registry = cluster.registry();
    let mut failures: BTreeMap<_, _> =
        cluster_obstacle(&registry, primary).map(|why| (String::new(), why)).into_iter().collect();
    let rejects_conditions = claim.conditions == Some(Conditions::Rejected);
    if rejects_conditions {
        failures.entry(String::new()).or_insert_with(|| REJECTS_CONDITIONS.to_owned());
    }
    primary.checks += 1;
    let mut check = PromotionCheck {
        number: primary.checks,
        unfenced: claim.unfenced(primary).unwrap_or_default().to_owned(),
        unlifted: claim.unlifted(primary).unwrap_or_default().to_owned(),
        rejects_conditions,
        other_owner: claim.has_other_owner(),
        ignores_conditions: claim.conditions == Some(Conditions::Ignored),
        successor: primary.successor.clone().unwrap_or_default(),
        behind_ms: primary.found_until_ms.map(|at_ms| age_ms(at_ms).max(elapsed_ms(polled))),
        ..PromotionCheck::default()
    };
    // An unknown lag is reported as the age of the last sign of the primary, or else as that of its history.
    let history_age_ms =
        history::began_ms(&cluster.standby.history).map_or_else(|| elapsed_ms(polled), age_ms);
    let mut worst_ms = history_age_ms;
    if let Some((at_ms, catalogue, extras)) = &primary.catalogue {
        worst_ms = check.behind_ms.unwrap_or_else(|| age_ms(*at_ms).max(elapsed_ms(polled)));
        let promoted = claim.record().groups;
        for group in
            catalogue.groups.iter().filter(|it| promoted.get(&it.name).is_some_and(|id| *id != it.id))
        {
            let why = "the primary has a new keyspace with the name of a promoted one, which this standby cannot follow";
            failures.insert(group.name.clone(), why.to_owned());
        }
        if let Err(lacking) = cluster.node.require(&registry, ClusterVersion::V0_5) {
            for log in catalogue.groups.iter().filter(|group| group.is_log) {
                let why = format!("it is a log, and this standby could not keep its indexes: {lacking}");
                check.losses.insert(log.name.clone(), why.clone());
                check.not_ready.insert(log.name.clone(), why);
            }
        } else if !extras.fences_logs {
            let logs = catalogue.groups.iter().filter(|group| group.is_log);
            check.not_ready.extend(logs.map(|log| (log.name.clone(), UNFENCED_LOG.to_owned())));
        }
    } else {
        check.not_ready.insert(String::new(), UNREAD.to_owned());
        check.loading.extend(failed.is_none().then(String::new));
    }
    let extras =
        primary.catalogue.as_ref().map(|(.., extras)| (extras.restored.clone(), extras.fences_incoming));
    let (restored, fences_incoming) = extras.unwrap_or_default();
    let (common_ms, last_initial_id, mut loaded, mut total) = (worst_ms, primary.last_initial_id, 0, 0);
    primary.each_live(&registry, |group, followed| {
        compare(&registry, group, followed);
        let at = followed.applied.map(|(piece, _)| piece.at);
        (loaded, total) = (loaded + u64::from(at.is_some()), total + 1);
        let lag_ms = match at {
            Some(_) => followed.pending.iter().map(|pending| age_ms(pending.piece.at_ms)).max().unwrap_or(0),
            // The primary is still restoring it, so it has taken no writes.
            None if followed.has_nothing() && restored.contains(&group.id) => 0,
            None if group.id > last_initial_id => common_ms + elapsed_ms(followed.known_since),
            None => {
                check.unloaded.push(group.name.clone());
                worst_ms = worst_ms.max(history_age_ms);
                0
            }
        };
        if lag_ms > common_ms {
            check.lagging_ms.insert(group.name.clone(), lag_ms);
            worst_ms = worst_ms.max(lag_ms);
        }
        let is_moving_in = followed.ownership().is_some_and(Ownership::is_incoming);
        if is_moving_in || (fences_incoming && followed.has_nothing() && restored.contains(&group.id)) {
            check.incoming.push(group.name.clone());
        }
        match followed.loss() {
            _ if is_moving_in => _ = check.losses.insert(group.name.clone(), MOVING_IN.to_owned()),
            _ if followed.has_moved() => {}
            Some(why) => _ = check.losses.insert(group.name.clone(), why),
            None => check.loading.extend(followed.has_backlog().then(|| group.name.clone())),
        }
        if let Some(why) = failure(followed) {
            failures.insert(group.name.clone(), why.to_owned());
        } else if is_moving_in {
            check.not_ready.insert(group.name.clone(), MOVING_IN.to_owned());
        } else if followed.has_moved() {
            check.not_ready.insert(group.name.clone(), MOVED.to_owned());
        } else if followed.has_nothing() && restored.contains(&group.id) {
            check.not_ready.insert(group.name.clone(), INCOMING.to_owned());
        } else if at.is_none() || followed.defined.as_ref() != Some(group) {
            check
                .not_ready
                .insert(group.name.clone(), "its data or its definition is not loaded yet".to_owned());
        }
    });
    let describe = |(name, why): (&String, &String)| {
        if name.is_empty() { why.clone() } else { format!("keyspace {name}: {why}") }
    };
    let trouble = failed.clone().or_else(|| failures.first_key_value().map(describe));
    check.not_ready.extend(failures);
    primary.incoming.clone_from(&check.incoming);
    primary.not_ready = Some(check.not_ready.clone());
    check.not_ready.extend(failed.map(|why| (String::new(), why)));
    work.details(check);
    work.at(loaded, total, "keyspaces");
    work.behind(Duration::from_millis(worst_ms));
    work.trouble(trouble.as_deref().unwrap_or_default());
    trouble
}
