//! Creates a keyspace or a log from its definition, and changes the definition. Every create and change call ends here.
//!
//! A definition takes several registry commands. They are first applied to a copy of the registry, so that an invalid
//! definition changes nothing.

use pontoon_proto::v1 as api;
use pontoon_registry::internal::Tenants;
use pontoon_registry::meta_command::{
    Change, CloseGroup, ConfigureGroup, CreateGroup, CreateGroupWithin, LimitGroup,
};
use pontoon_registry::{
    GroupKind, GroupRecord, KeyspaceChange, MetaCommand, MetaReply, REPLICAS_DEFAULT, Registry,
    check_definition, check_group_name, check_limits, check_replica_limit, initial_settings,
    stored_definition,
};
use tonic::{Extensions, Status};

use crate::AdminService;
use crate::groups::noun;
use crate::logs::check_log_change;

/// The checks that a creation skips, for a definition that comes from another cluster.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Leniency {
    /// Accept a replica count above the number of stores.
    pub(crate) replicas: bool,
    /// Accept a leader zone without stores, omit the aliases that are taken, and accept a shard before its parent.
    pub(crate) settings: bool,
}

fn apply(registry: &mut Registry, change: &Change) -> MetaReply {
    registry.apply(&MetaCommand { change: Some(change.clone()) }.to_bytes())
}

fn refused(error: impl Into<String>) -> MetaReply {
    MetaReply { error: error.into(), ..MetaReply::default() }
}

/// Converts the registry's reply to one command of an update into the call's result.
fn update_result(change: &Change, reply: MetaReply) -> Result<(), Status> {
    match change {
        _ if reply.is_done() => Ok(()),
        _ if reply.missing => Err(Status::not_found(reply.error)),
        Change::ConfigureGroup(_) => Err(Status::invalid_argument(reply.error)),
        _ => Err(Status::failed_precondition(reply.error)),
    }
}

impl AdminService {
    /// Creates a keyspace, and waits until it accepts writes.
    pub(crate) async fn create(&self, definition: api::NewKeyspace) -> Result<GroupRecord, Status> {
        self.create_group(GroupKind::Kv, definition, Leniency::default()).await
    }

    /// Creates a keyspace or a log, and waits until it accepts writes.
    pub(crate) async fn create_group(
        &self,
        kind: GroupKind,
        definition: api::NewKeyspace,
        leniency: Leniency,
    ) -> Result<GroupRecord, Status> {
        let definition = stored_definition(definition);
        if kind == GroupKind::Log {
            let api::NewKeyspace { limits, closed, settings, certificates, .. } = definition.clone();
            let closed = (closed || !certificates.is_empty()).then_some(true);
            let change = KeyspaceChange { settings: settings.map(initial_settings), limits, closed };
            check_log_change(&change).map_err(Status::invalid_argument)?;
        }
        if definition.settings.is_some() || Tenants(&self.registry()).check_creation(&definition).is_err() {
            self.catch_up().await;
        }
        let reply = self.register(kind, &definition, leniency).await?;
        self.created(&definition.name, reply).await
    }

    /// Adds a group to the registry. `definition` is in its stored form, and all stores support it. The reply has the
    /// group's id if the keyspace exists afterwards, even if a part of its definition was refused.
    pub(crate) async fn register(
        &self,
        kind: GroupKind,
        definition: &api::NewKeyspace,
        leniency: Leniency,
    ) -> Result<MetaReply, Status> {
        let api::NewKeyspace { name, replicas, limits, closed, settings, certificates } = definition;
        if let Err(error) = check_group_name(name).and_then(|()| check_definition(definition)) {
            return Ok(refused(error));
        }
        // A restore keeps a higher count, which releases up to 0.4 have accepted.
        if !leniency.settings
            && let Err(error) = check_replica_limit(*replicas)
        {
            return Ok(refused(error));
        }
        if self.store.engine.is_taken_over() {
            return Ok(refused(format!(
                "a standby has taken this cluster over, so it would not serve the {}; run the command against that \
                 standby, or end an unfinished promotion there with `pontoon standby cancel`",
                noun(kind)
            )));
        }
        if let Err(error) = Tenants(&self.registry()).check_creation(definition) {
            return Ok(refused(error));
        }
        if let Some(settings) = settings.as_ref().filter(|it| !it.shard_of.is_empty() && !leniency.settings)
            && let Err(status) = self.check_shard_of(name, &settings.shard_of)
        {
            return Ok(refused(status.message()));
        }
        let certificates = match self.certificate_records(certificates) {
            Ok(records) => records,
            Err(status) => return Ok(refused(status.message())),
        };
        // The registry rejects a `replicas` count above the number of stores. `wished` is only a target,
        // which the group grows to as stores join.
        let (replicas, wished) = match *replicas {
            wanted @ 1.. if leniency.replicas => (0, wanted),
            exact => (exact, REPLICAS_DEFAULT),
        };
        let create = CreateGroup { name: name.clone(), kind: kind as i32, replicas, wished };
        let create = match *limits {
            _ if *closed => Change::CreateClosedGroup(create),
            Some(limits) => Change::CreateGroupWithin(CreateGroupWithin { create, limits }),
            None => Change::CreateGroup(create),
        };
        let configure = |group| {
            let change = initial_settings(settings.clone()?);
            Some(Change::ConfigureGroup(ConfigureGroup { group, change, restores: leniency.settings }))
        };
        if settings.is_some() {
            let mut copy = Registry::clone(&self.registry());
            let created = apply(&mut copy, &create);
            let configured = configure(created.group)
                .filter(|_| created.is_done())
                .map(|change| apply(&mut copy, &change));
            if let Some(reply) = configured.filter(|reply| !reply.is_done()) {
                return Ok(refused(reply.error));
            }
        }
        let created = self.change(create).await?;
        if !created.is_done() {
            return Ok(created);
        }
        let group = created.group;
        let incomplete = |error: &str| MetaReply {
            group,
            ..refused(format!("{name:?} is created, but without a part of its definition: {error}"))
        };
        let limit = limits.filter(|_| *closed).map(|change| Change::LimitGroup(LimitGroup { group, change }));
        for change in [limit, configure(group)].into_iter().flatten() {
            let reply = self.change(change).await?;
            if !reply.is_done() {
                return Ok(incomplete(&reply.error));
            }
        }
        Ok(match self.put_certificates(group, certificates, true).await {
            Ok(()) => created,
            Err(status) => incomplete(status.message()),
        })
    }

    /// Changes the definition of a keyspace or a log that is visible to the caller. `change` gets its current record.
    pub(crate) async fn update(
        &self,
        caller: &Extensions,
        name: &str,
        change: impl FnOnce(&GroupRecord) -> Result<KeyspaceChange, String>,
    ) -> Result<GroupRecord, Status> {
        let record = self.keyspace_or_log(caller, name).await?;
        let change = change(&record).map_err(Status::invalid_argument)?;
        if record.kind() == GroupKind::Log {
            check_log_change(&change).map_err(Status::invalid_argument)?;
        }
        let KeyspaceChange { settings, limits, closed } = change;
        let replicas = settings.as_ref().and_then(|settings| settings.replicas);
        replicas.map_or(Ok(()), check_replica_limit).map_err(Status::invalid_argument)?;
        limits.as_ref().map_or(Ok(()), check_limits).map_err(Status::invalid_argument)?;
        if let Some(parent) = settings.as_ref().and_then(|settings| settings.shard_of.as_ref()) {
            self.check_shard_of(name, parent)?;
        }
        if let Some(settings) = &settings {
            self.release_aliases(&record, settings).await?;
        }
        let group = record.group;
        let access =
            |open: bool| (closed == Some(!open)).then_some(Change::CloseGroup(CloseGroup { group, open }));
        // Close first and open last, so that an interrupted update never exposes the keyspace.
        let changes = [
            access(false),
            settings.map(|change| Change::ConfigureGroup(ConfigureGroup { group, change, restores: false })),
            limits.map(|change| Change::LimitGroup(LimitGroup { group, change })),
            access(true),
        ];
        let mut copy = Registry::clone(&self.registry());
        let changes: Vec<_> = changes.into_iter().flatten().collect();
        // A single command needs no trial, and the registry's own verdict on it is never stale.
        for change in changes.iter().filter(|_| changes.len() > 1) {
            update_result(change, apply(&mut copy, change))?;
        }
        for change in changes {
            update_result(&change, self.change(change.clone()).await?)?;
        }
        let record = self.registry().groups.get(&group).cloned();
        record.ok_or_else(|| Status::aborted("it was deleted by a concurrent request"))
    }

    /// Returns a keyspace's entry in the registry.
    pub(crate) async fn description(&self, record: &GroupRecord) -> api::KeyspaceDescription {
        api::KeyspaceDescription {
            keyspace: Some(self.keyspace(record).await),
            limits: record.limits,
            certificates: self.registry().credentials.of_group(record.group),
        }
    }
}
