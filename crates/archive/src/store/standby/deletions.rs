//! Deletes, undeletes and purges a standby's copies as the primary does with its keyspaces.
//!
//! Only a keyspace with a name takes pieces. So the copy of a deleted keyspace gets its last writes first, and is deleted then.

use std::cell::RefCell;
use std::collections::{HashMap, HashSet};

use pontoon_cluster::change_registry;
use pontoon_kv::internal::Ownership;
use pontoon_proto::v1::DeleteKeyspaceRequest;
use pontoon_registry::meta_command::{Change, RetireGroup, UndeleteGroup};
use pontoon_registry::{DEFAULT_GROUP, GroupRecord, Registry, RestoreCommand, Retirement, Standby};

use super::state::{ARRIVAL_TIMEOUT, Cluster, Primary, is_followed};
use crate::format::catalogue::{DeletedGroup, SavedGroup};
use crate::now_ms;
use crate::session::Retry;

/// A store of the primary may acknowledge a write this long after a deletion, until it learns of that.
const LATE_WRITE_MS: u64 = 1000;
/// The grace period of a copy that is deleted in order to be undeleted under another name.
const RENAME_GRACE_MS: u64 = 3_600_000;

/// A change of one of this cluster's keyspaces.
enum Action {
    Retire(Retirement),
    Undelete(String),
    Purge,
}

/// The copies that are not promoted, by source. A live one is preferred to a deleted one.
fn copies<'a>(registry: &'a Registry, standby: &Standby) -> HashMap<u64, &'a GroupRecord> {
    let mut copies = HashMap::new();
    for record in registry
        .groups
        .values()
        .filter(|it| it.id() != DEFAULT_GROUP && !standby.promoted.contains_key(&it.name))
    {
        if let Some(source) =
            registry.restore_source(record.group).filter(|it| it & RestoreCommand::STANDBY_SOURCE != 0)
            && (record.retired.is_none() || !copies.contains_key(&source))
        {
            copies.insert(source, record);
        }
    }
    copies
}

/// Whether the copy of a deleted keyspace has all that it will get. `is_in_the_way` says that another keyspace needs its name.
fn is_drained(
    primary: &Primary,
    standby: &Standby,
    deleted: &DeletedGroup,
    copy: &SavedGroup,
    is_in_the_way: bool,
) -> bool {
    let Some(followed) = primary.groups.get(&copy.id).filter(|followed| !followed.is_busy) else {
        return false;
    };
    let has_waited = |ms: u64| ms > deleted.retirement.at_ms.saturating_add(LATE_WRITE_MS);
    let is_forced = standby.request_for_all().is_some_and(|request| request.force);
    let is_urgent = is_forced
        || (is_in_the_way && has_waited(now_ms().saturating_sub(ARRIVAL_TIMEOUT.as_millis() as u64)));
    // The primary sends no heartbeats after it has confirmed the fence of all keyspaces.
    let is_fenced = standby
        .request_for_all()
        .zip(primary.heartbeat)
        .is_some_and(|(request, it)| it.fence >= request.fence);
    let has_all = primary.found_until_ms.is_some_and(has_waited)
        || (is_fenced && has_waited(now_ms().saturating_sub(LATE_WRITE_MS)));
    match followed.trouble {
        Some(_) => is_urgent || is_fenced,
        None => (is_urgent || has_all) && followed.is_located && !followed.has_work(copy),
    }
}

/// Compares the copies with the catalogue. Updates [`Primary::draining`] and [`Primary::blocked`], and returns the changes that
/// are due.
fn plan<'a>(
    cluster: &Cluster<'_>,
    registry: &'a Registry,
    primary: &mut Primary,
) -> Vec<(&'a GroupRecord, Action)> {
    let (Some(standby), Some((_, catalogue, extras))) = (registry.standby(), &primary.catalogue) else {
        return Vec::new();
    };
    let (mut copies, mut actions, mut draining, mut blocked) =
        (copies(registry, standby), Vec::new(), Vec::new(), Vec::new());
    let is_held = |name: &str| {
        registry
            .group_named(name)
            .is_some_and(|it| it.id() != DEFAULT_GROUP && registry.is_standby_copy(it.group))
    };
    let mut names: HashSet<_> = catalogue.groups.iter().map(|group| group.name.as_str()).collect();
    for group in catalogue.groups.iter().filter(|group| is_followed(group)) {
        match copies.remove(&cluster.source(group.id)) {
            Some(copy) if copy.retired.is_none() && copy.name == group.name => continue,
            None if !is_held(&group.name) => continue,
            Some(copy) if copy.retired.is_none() => {
                actions.push((
                    copy,
                    Action::Retire(Retirement { at_ms: now_ms(), until_ms: now_ms() + RENAME_GRACE_MS }),
                ));
            }
            Some(copy) if !is_held(&group.name) && !standby.promoted.contains_key(&group.name) => {
                actions.push((copy, Action::Undelete(group.name.clone())));
            }
            _ => {}
        }
        blocked.push(group.id);
    }
    let is_kept = |it: &&DeletedGroup| {
        it.retirement.until_ms > now_ms() && !standby.promoted.contains_key(&it.group.name)
    };
    for deleted in extras.deleted.iter().filter(is_kept) {
        let (DeletedGroup { group, retirement }, is_name_free) =
            (deleted, names.insert(deleted.group.name.as_str()));
        match copies.remove(&cluster.source(group.id)) {
            Some(copy) if copy.retired.is_some() => {
                if copy.retired.is_some_and(|own| own.until_ms != retirement.until_ms) {
                    actions.push((copy, Action::Retire(*retirement)));
                }
            }
            Some(copy) => {
                let group = SavedGroup { name: copy.name.clone(), ..group.clone() };
                if is_drained(
                    primary,
                    standby,
                    deleted,
                    &group,
                    !is_name_free && copy.name == deleted.group.name,
                ) {
                    actions.push((copy, Action::Retire(*retirement)));
                    blocked.push(group.id);
                }
                draining.push(group);
            }
            None if is_name_free && registry.group_named(&group.name).is_none() => {
                draining.push(group.clone());
            }
            None => draining.push(SavedGroup { name: format!("deleted-{:016x}", group.id), ..group.clone() }),
        }
    }
    actions.extend(copies.into_values().map(|copy| (copy, Action::Purge)));
    actions.sort_by_key(|(copy, _)| copy.group);
    (primary.draining, primary.blocked) = (draining, blocked.into_iter().collect());
    actions
}

/// Brings the copies' deletions up to date. A failure of one copy does not hold up the others.
pub(super) async fn follow(cluster: &Cluster<'_>, primary: &RefCell<Primary>) -> anyhow::Result<()> {
    let (registry, mut result) = (cluster.registry(), Ok(()));
    let actions = plan(cluster, &registry, &mut primary.borrow_mut());
    for (copy, action) in actions {
        result = result.and(execute(cluster, copy, action).await);
    }
    result
}

async fn execute(cluster: &Cluster<'_>, copy: &GroupRecord, action: Action) -> anyhow::Result<()> {
    let (name, group, session) = (copy.name.clone(), copy.group, cluster.session);
    if copy.retired.is_none() {
        let Some(found) = session.connect().await?.look(&name).await?.filter(|found| found.id == group)
        else {
            return Ok(());
        };
        // An operator has undeleted a promoted keyspace under another name. It is no copy any more.
        if !Ownership::of(&found).is_incoming() {
            return cluster.change(&RestoreCommand::expect(&name, 0)).await;
        }
    }
    let change = match action {
        Action::Retire(retirement) => Change::RetireGroup(RetireGroup { name, group, retirement }),
        Action::Undelete(name) => Change::UndeleteGroup(UndeleteGroup { group, name }),
        Action::Purge => {
            let request = DeleteKeyspaceRequest { name, id: group };
            return session
                .admin(Retry::Never, async |client| client.delete_keyspace(request.clone()).await)
                .await
                .map(drop);
        }
    };
    let reply = change_registry(cluster.node, change).await?;
    anyhow::ensure!(reply.is_done(), "keyspace {}: {}", copy.name, reply.error);
    Ok(())
}
