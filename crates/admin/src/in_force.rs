//! Makes a call that changes access or names succeed only once its change is in force. `docs/src/contributing/access.md` has the
//! design. The stores complete a change by themselves; a call only waits for that.

mod unfinalized;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::Request;
use axum::middleware::Next;
use axum::response::Response;
use pontoon_cluster::change_access;
use pontoon_common::diagnosis::listed;
use pontoon_kv::pending::{TIMEOUT, asked_wait, time_left};
use pontoon_node::internal::store_health;
use pontoon_platform::task::in_order;
use pontoon_proto::metadata::{DELETED_ID, PENDING, PENDING_ACCESS};
use pontoon_proto::v1::KeyspaceCertificate;
use pontoon_raft_core::types::StoreId;
use pontoon_registry::internal::{AccessChanges, AccessCommand, PendingChange, Unreported};
use pontoon_registry::meta_command::{Change, DeleteGroup, RetireGroup};
use pontoon_registry::{GroupKind, MetaReply, Registry, canonical_host};
use tokio::time::{Instant, timeout};
use tonic::Status;
use tonic::metadata::MetadataValue;

use crate::AdminService;

/// The longest time for which a call waits for a change that makes no progress.
const WAIT_MAX: Duration = Duration::from_secs(10);
/// The longest time for which a call waits for a responsive store, if that store cannot contradict the change.
const LAGGING_WAIT_MAX: Duration = Duration::from_secs(2);
/// The interval at which a waiting call checks which stores respond.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The timeout for recording whether a removal was reported. A failure only changes the result of a repetition.
const RECORD_TIMEOUT: Duration = Duration::from_secs(1);

tokio::task_local! {
    /// The time until which the call that this task serves may wait, if its caller limits that.
    static WAIT_END: Option<Instant>;
}

/// The middleware that reads how long a call may wait. By default that is half its timeout, so that it can still say what is pending.
pub(crate) async fn limit_waits(request: Request, next: Next) -> Response {
    let headers = request.headers();
    let patience =
        asked_wait(headers).or_else(|| headers.get(TIMEOUT).and_then(time_left).map(|left| left / 2));
    WAIT_END.scope(patience.map(|patience| Instant::now() + patience.min(WAIT_MAX)), next.run(request)).await
}

/// Returns the time that is left until [`WAIT_END`].
fn patience() -> Option<Duration> {
    WAIT_END.try_with(|end| *end).ok().flatten().map(|end| end.saturating_duration_since(Instant::now()))
}

/// The effect of registry changes on access.
#[derive(Debug, Default)]
pub(crate) struct Effects {
    /// The names and aliases that will lead to a group. They must first have stopped leading to another one.
    given_names: Vec<String>,
    /// Whether some caller gains access, which all responsive stores should know before the call succeeds.
    gives: bool,
    /// The groups that some caller may lose.
    groups: Vec<u64>,
    /// The keys of revoked certificates.
    revoked: Vec<[u8; 32]>,
    /// Whether an operator may lose a right.
    demotes: bool,
    /// The group or the operator that is removed. In a batch, it is the last one.
    removal: Option<Unreported>,
}

impl Effects {
    pub(crate) fn of<'a>(changes: impl IntoIterator<Item = &'a Change>, registry: &Registry) -> Self {
        let mut effects = Self::default();
        changes.into_iter().for_each(|change| effects.add(change, registry));
        effects
    }

    pub(crate) fn of_certificates<'a>(
        certificates: impl IntoIterator<Item = &'a KeyspaceCertificate>,
    ) -> Self {
        let mut effects = Self::default();
        certificates.into_iter().for_each(|certificate| effects.add_certificate(certificate));
        effects
    }

    fn add_certificate(&mut self, certificate: &KeyspaceCertificate) {
        self.gives = true;
        self.revoked
            .extend(<[u8; 32]>::try_from(&certificate.key_sha256[..]).ok().filter(|_| certificate.revoked));
    }

    fn add(&mut self, change: &Change, registry: &Registry) {
        match change {
            Change::CreateGroup(create) | Change::CreateClosedGroup(create) => {
                self.given_names.push(create.name.clone());
            }
            Change::CreateGroupWithin(within) => self.given_names.push(within.create.name.clone()),
            Change::UndeleteGroup(undelete) => {
                self.given_names.push(undelete.name.clone());
                self.gives = true;
            }
            Change::DeleteGroup(DeleteGroup { name, group })
            | Change::RetireGroup(RetireGroup { name, group, .. }) => {
                self.groups.push(*group);
                // A repeated permanent deletion no longer knows the shards.
                self.groups.extend(
                    registry.access().pending_under_tenant(name).into_iter().filter(|it| {
                        !registry.groups.contains_key(group) && !registry.groups.contains_key(it)
                    }),
                );
                self.removal = Some(Unreported { name: name.clone(), group: *group });
            }
            Change::CloseGroup(close) if close.open => self.gives = true,
            Change::CloseGroup(close) => self.groups.push(close.group),
            Change::ConfigureGroup(configure) => {
                let added = configure.change.add_aliases.iter().map(|alias| canonical_host(alias));
                self.given_names.extend(added);
                self.gives |= !configure.change.add_aliases.is_empty();
                // A repeated request for a shorter list of aliases has none left to remove.
                let is_repeated =
                    registry.access().pending_of(configure.group).is_some_and(|it| !it.names.is_empty());
                if is_repeated || !configure.change.remove_aliases.is_empty() {
                    self.groups.push(configure.group);
                }
            }
            Change::PutCertificates(put) => {
                put.records.iter().for_each(|it| self.add_certificate(&it.certificate));
            }
            Change::PutOperator(put) => {
                // Any other new operator takes nothing away, unless it is a repetition of the first admin's addition.
                let is_new = put
                    .operator
                    .as_ref()
                    .is_some_and(|it| !registry.operators.by_name.contains_key(&it.name));
                self.demotes |= put.replace || !is_new || !registry.operators.ask_for_login();
                self.gives = true;
            }
            Change::RemoveOperator(remove) => {
                self.demotes = true;
                self.removal = Some(Unreported { name: remove.name.clone(), group: 0 });
            }
            Change::RevokeToken(_) => self.demotes = true,
            Change::AddToken(_) | Change::AddJoinToken(_) => self.gives = true,
            _ => {}
        }
    }

    fn takes(&self) -> bool {
        self.demotes || !self.groups.is_empty() || !self.revoked.is_empty()
    }

    /// Returns the groups whose pending changes the call must await. `before` precedes its change, and `now` follows it.
    fn awaited(&self, before: &Registry, now: &Registry) -> Vec<u64> {
        let (mut groups, pending) = (self.groups.clone(), || now.access().pending());
        for key in &self.revoked {
            match now.groups_reached_by(key) {
                Some(reached) => groups.extend(reached),
                None => groups.extend(pending().map(|change| change.group)),
            }
        }
        if self.demotes {
            // A call that has changed nothing repeats an earlier one, whose revision is not known.
            let since = if before.operators == now.operators { 0 } else { before.access().revision() };
            groups.extend(pending().filter(|change| change.operators > since).map(|change| change.group));
        }
        groups
    }
}

fn pending_error(message: String) -> Status {
    let mut status = Status::unavailable(message);
    status.metadata_mut().insert(PENDING, MetadataValue::from_static(PENDING_ACCESS));
    status
}

/// Moves the error of a pending change into the reply, so that it fails only one name of a bulk call.
pub(crate) fn in_reply(result: Result<MetaReply, Status>) -> Result<MetaReply, Status> {
    result.or_else(|status| match status.metadata().contains_key(PENDING) {
        true => Ok(MetaReply { error: status.message().to_owned(), ..MetaReply::default() }),
        false => Err(status),
    })
}

fn store_names(registry: &Registry, stores: impl IntoIterator<Item = u64>) -> String {
    let stores: BTreeSet<_> = stores.into_iter().collect();
    listed(
        &stores.iter().filter_map(|store| Some(registry.stores.get(store)?.name.clone())).collect::<Vec<_>>(),
    )
}

/// Says which groups and stores a call is waiting for.
fn describe(registry: &Registry, groups: &[u64], revision: u64) -> String {
    let changes = || groups.iter().filter_map(|group| registry.access().pending_of(*group));
    let name = |change: &PendingChange| {
        let record = registry.groups.get(&change.group).map(|record| &record.name);
        record.or_else(|| change.names.first()).cloned().unwrap_or_default()
    };
    let replicas =
        changes().flat_map(|change| registry.unconfirmed_replicas(change, revision.min(change.revision)));
    let stores = store_names(registry, replicas.map(|replica| replica.store));
    format!(
        "{stores} may still serve {} as before. The cluster completes the change once these stores are reachable, or are removed",
        listed(&changes().map(name).collect::<Vec<_>>())
    )
}

impl AdminService {
    /// Makes a change by `propose`, and waits until its `effects` hold. An error of the registry is in the reply.
    ///
    /// # Errors
    /// The proposal fails, or a change is still pending. Repeating the call completes it.
    pub(crate) async fn put_in_force(
        &self,
        effects: Effects,
        propose: impl Future<Output = Result<MetaReply, Status>>,
    ) -> Result<MetaReply, Status> {
        self.await_names(&effects.given_names, AccessChanges::pending_under).await?;
        let before = self.registry();
        let mut reply = propose.await?;
        let now = self.registry();
        if let Some(removal) = effects.removal.as_ref().filter(|_| reply.missing)
            && (now.access().is_unreported(removal)
                || now.access().pending_under(&removal.name).contains(&removal.group))
        {
            reply = MetaReply { group: removal.group, ..MetaReply::default() };
        }
        if reply.missing && effects.removal.is_some() && !before.access().are_tracked() {
            // The call may repeat one that is still pending.
            self.await_all_stores(true).await?;
        }
        if !reply.is_done() || !(effects.gives || effects.takes()) {
            return Ok(reply);
        }
        if !before.access().are_tracked() {
            return self.await_all_stores(effects.takes()).await.map(|()| reply);
        }
        let (groups, revision) = (effects.awaited(&before, &now), now.access().revision());
        drop((before, now));
        let began = Instant::now();
        let outcome = self.await_groups(groups, revision).await;
        if let Some(removal) = effects.removal
            && self.registry().access().is_unreported(&removal) == outcome.is_ok()
        {
            let command = AccessCommand::set_reported(removal, outcome.is_ok());
            let _ = timeout(RECORD_TIMEOUT, change_access(&self.store.node, &command)).await;
        }
        outcome.map_err(|pending| {
            pending_error(format!(
                "the change is recorded, but still pending: {pending}; retry to wait for that"
            ))
        })?;
        self.await_responsive_stores(revision, began).await;
        Ok(reply)
    }

    /// Waits until an earlier deletion of a keyspace and its shards is in force.
    pub(crate) async fn await_deletion(&self, name: &str) -> Result<(), Status> {
        self.await_names(&[name.to_owned()], AccessChanges::pending_under_tenant).await
    }

    /// Waits until no store can take these names or aliases for those of the groups that `find` returns.
    async fn await_names(
        &self,
        names: &[String],
        find: fn(&AccessChanges, &str) -> Vec<u64>,
    ) -> Result<(), Status> {
        let registry = self.registry();
        if !registry.access().are_tracked() {
            let was_deleted = names.iter().any(|name| registry.groups.has_retired(name));
            return if was_deleted { self.await_all_stores(true).await } else { Ok(()) };
        }
        let groups = names.iter().flat_map(|name| find(registry.access(), name)).collect();
        let revision = registry.access().revision();
        drop(registry);
        self.await_groups(groups, revision).await.map_err(|pending| {
            pending_error(format!(
                "an earlier deletion of this name is still pending: {pending}; retry to wait for that"
            ))
        })
    }

    /// Waits until the changes of `groups` up to `revision` are in force. The error describes those that are not.
    async fn await_groups(&self, mut groups: Vec<u64>, revision: u64) -> Result<(), String> {
        groups.sort_unstable();
        groups.dedup();
        let mut changes = self.store.registry.clone();
        let mut deadline = Instant::now() + patience().unwrap_or(WAIT_MAX);
        loop {
            let (registry, count) = (Arc::clone(&changes.borrow_and_update()), groups.len());
            let pending_of = |group: &u64| registry.access().pending_of(*group);
            groups.retain(|group| {
                pending_of(group).is_some_and(|change| !registry.is_in_force(change, revision))
            });
            if groups.is_empty() {
                return Ok(());
            }
            if groups.len() < count && patience().is_none() {
                deadline = Instant::now() + WAIT_MAX;
            }
            if !matches!(tokio::time::timeout_at(deadline, in_order(changes.changed())).await, Ok(Ok(()))) {
                return Err(describe(&registry, &groups, revision));
            }
        }
    }

    /// Returns whether a store responds and can apply entries.
    fn keeps_up(&self, store: u64) -> bool {
        let health = store_health(&self.store.node, StoreId(store));
        health.is_responsive()
            && !health.has_hanging_disk()
            && self.store.node.transport().is_linked(StoreId(store))
    }

    /// Gives the responsive stores a moment to confirm `revision`. That covers what no group's log orders, such as TLS handshakes
    /// and serializable reads.
    async fn await_responsive_stores(&self, revision: u64, began: Instant) {
        let mut changes = self.store.registry.clone();
        while began.elapsed() < LAGGING_WAIT_MAX && patience() != Some(Duration::ZERO) {
            let registry = Arc::clone(&changes.borrow_and_update());
            let lags = |store: &u64| {
                registry.access().confirmed_by(*store) < Some(revision)
                    && (*store == self.store.header.store.0 || self.keeps_up(*store))
            };
            if !registry.stores.keys().any(lags)
                || matches!(timeout(POLL_INTERVAL, in_order(changes.changed())).await, Ok(Err(_)))
            {
                return;
            }
        }
    }

    /// Adds the id with which an unfinished deletion can be repeated to the error for a name that no group has.
    pub(crate) fn with_deleted_id(&self, kind: GroupKind, name: &str, mut status: Status) -> Status {
        let registry = self.registry();
        let is_of_kind = |group: &u64| registry.groups.get(group).is_none_or(|record| record.kind() == kind);
        if let Some(group) = registry.access().unfinished_deletion(name).filter(is_of_kind) {
            status.metadata_mut().insert(DELETED_ID, group.into());
        }
        status
    }
}
