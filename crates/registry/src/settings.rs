//! A keyspace's replica count and settings: their validation, and their mapping to the registry's commands.
//!
//! The commands are those that every release with keyspace settings applies, so that a cluster can run mixed versions.

use pontoon_proto::v1::{
    KeyspaceLimits, KeyspaceSettings, NewKeyspace, SetKeyspaceRequest, UpdateKeyspaceRequest,
};

use super::DEFAULT_GROUP;
use super::commands::{MetaReply, meta_command};
use super::limits::{check_limits, copy_limit, numeric_limits};
use super::records::{GroupRecord, Registry};
use super::sites::check_zone;
use super::tenants::parent_name;
use super::version::ClusterVersion;

/// The most host name aliases that one keyspace may have.
const ALIASES_MAX: usize = 16;
/// The longest DNS name.
const HOST_BYTES_MAX: usize = 253;
/// The shortest period for which automatic compaction may keep a keyspace's history, as for
/// `--auto-compaction-retention`.
const PERIOD_MS_MIN: u64 = 1000;
/// The longest period for which automatic compaction may keep a keyspace's history: 100 years.
const PERIOD_MS_MAX: u64 = 100 * 366 * 86_400_000;

/// Returns a host name in the form in which aliases are stored: lower case, without the final dot.
#[must_use]
pub fn canonical_host(host: &str) -> String {
    host.strip_suffix('.').unwrap_or(host).to_ascii_lowercase()
}

fn check_alias(alias: &str) -> Result<(), String> {
    let is_label = |label: &str| {
        (1..=63).contains(&label.len())
            && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-' || byte == b'_')
    };
    let is_address = alias.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.');
    if alias.len() <= HOST_BYTES_MAX && alias.split('.').all(is_label) && !is_address && alias != "localhost"
    {
        return Ok(());
    }
    Err(format!(
        "{alias:?} cannot be an alias; give a DNS name other than localhost, without a scheme, port or wildcard"
    ))
}

/// A change of a keyspace's definition, in the parts that the registry applies as one command each.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeyspaceChange {
    /// The change of the replica count and the settings.
    pub settings: Option<SetKeyspaceRequest>,
    /// The change of the limits: an absent limit stays, and 0 removes one.
    pub limits: Option<KeyspaceLimits>,
    /// Whether the keyspace becomes closed (private) or open.
    pub closed: Option<bool>,
}

impl KeyspaceChange {
    /// Splits an update of a keyspace that has the aliases `current_aliases`.
    ///
    /// # Errors
    /// The update names an unknown field.
    pub fn new(update: &UpdateKeyspaceRequest, current_aliases: &[String]) -> Result<Self, String> {
        let definition = update.definition.clone().unwrap_or_default();
        let (settings, limits) =
            (definition.settings.unwrap_or_default(), definition.limits.unwrap_or_default());
        let unchanged = SetKeyspaceRequest { name: definition.name, ..SetKeyspaceRequest::default() };
        let mut set = SetKeyspaceRequest {
            add_aliases: update.add_aliases.clone(),
            remove_aliases: update.remove_aliases.clone(),
            ..unchanged.clone()
        };
        let mut change = Self::default();
        for field in &update.fields {
            match field.as_str() {
                "replicas" => set.replicas = Some(definition.replicas),
                "closed" => change.closed = Some(definition.closed),
                "settings.leader_zone" => set.leader_zone = Some(settings.leader_zone.clone()),
                "settings.shard_of" => set.shard_of = Some(settings.shard_of.clone()),
                "settings.aliases" => {
                    set.remove_aliases.extend_from_slice(current_aliases);
                    set.add_aliases.extend_from_slice(&settings.aliases);
                }
                "settings.auto_compaction" => {
                    set.auto_compaction = settings.auto_compaction;
                    set.default_auto_compaction = settings.auto_compaction.is_none();
                }
                "settings.record_authors" | "limits.record_authors" => {
                    change.limits.get_or_insert_default().record_authors =
                        Some(settings.record_authors || limits.record_authors());
                }
                _ if copy_limit(field, limits, change.limits.get_or_insert_default()) => {}
                _ => {
                    return Err(format!(
                        "{field:?} is not a field that can be changed; name `replicas`, `closed`, or a field of `limits` or \
                         `settings`, such as `limits.watches`"
                    ));
                }
            }
        }
        let sets_aliases = update.fields.iter().any(|field| field == "settings.aliases");
        change.settings = Some(set).filter(|set| sets_aliases || *set != unchanged);
        Ok(change)
    }

    /// Returns the request that makes this change to the keyspace `name`, or `None` if it changes nothing. It is the inverse of
    /// [`Self::new`].
    #[must_use]
    pub fn into_update(self, name: String) -> Option<UpdateKeyspaceRequest> {
        let SetKeyspaceRequest {
            name: _,
            replicas,
            leader_zone,
            add_aliases,
            remove_aliases,
            auto_compaction,
            default_auto_compaction,
            shard_of,
        } = self.settings.unwrap_or_default();
        let mut limits = self.limits.unwrap_or_default();
        let others = [
            ("replicas", replicas.is_some()),
            ("closed", self.closed.is_some()),
            ("settings.leader_zone", leader_zone.is_some()),
            ("settings.auto_compaction", auto_compaction.is_some() || default_auto_compaction),
            ("settings.shard_of", shard_of.is_some()),
            ("limits.record_authors", limits.record_authors.is_some()),
            ("limits.class", limits.class.is_some()),
        ];
        let numeric =
            numeric_limits(&mut limits).map(|(name, limit)| limit.map(|_| format!("limits.{name}")));
        let others = others.map(|(field, is_changed)| is_changed.then(|| field.to_owned()));
        let fields: Vec<_> = others.into_iter().chain(numeric).flatten().collect();
        if fields.is_empty() && add_aliases.is_empty() && remove_aliases.is_empty() {
            return None;
        }
        let settings = KeyspaceSettings {
            leader_zone: leader_zone.unwrap_or_default(),
            auto_compaction,
            shard_of: shard_of.unwrap_or_default(),
            ..Default::default()
        };
        let definition = NewKeyspace {
            name,
            replicas: replicas.unwrap_or(0),
            limits: self.limits,
            closed: self.closed == Some(true),
            settings: Some(settings).filter(|settings| *settings != KeyspaceSettings::default()),
            certificates: Vec::new(),
        };
        Some(UpdateKeyspaceRequest {
            definition: Some(definition),
            fields,
            add_aliases,
            remove_aliases,
            detach: false,
        })
    }
}

/// Returns the change that gives a new keyspace these settings, which are in their [stored form](stored_definition).
#[must_use]
pub fn initial_settings(settings: KeyspaceSettings) -> SetKeyspaceRequest {
    let KeyspaceSettings { leader_zone, aliases, auto_compaction, record_authors: _, shard_of } = settings;
    SetKeyspaceRequest {
        leader_zone: Some(leader_zone),
        add_aliases: aliases,
        auto_compaction,
        shard_of: Some(shard_of).filter(|parent| !parent.is_empty()),
        ..Default::default()
    }
}

/// Returns one change for each setting of `saved` that `existing` lacks, so that each can be refused alone. Both are in their
/// [stored form](stored_definition).
#[must_use]
pub fn missing_settings(saved: KeyspaceSettings, existing: &KeyspaceSettings) -> Vec<SetKeyspaceRequest> {
    let KeyspaceSettings { leader_zone, aliases, auto_compaction, record_authors: _, shard_of } = saved;
    let mut changes = Vec::new();
    if existing.auto_compaction.is_none() && auto_compaction.is_some() {
        changes.push(SetKeyspaceRequest { auto_compaction, ..Default::default() });
    }
    if leader_zone != existing.leader_zone {
        changes.push(SetKeyspaceRequest { leader_zone: Some(leader_zone), ..Default::default() });
    }
    if shard_of != existing.shard_of {
        changes.push(SetKeyspaceRequest { shard_of: Some(shard_of), ..Default::default() });
    }
    let aliases = aliases.into_iter().filter(|alias| !existing.aliases.contains(alias));
    changes
        .extend(aliases.map(|alias| SetKeyspaceRequest { add_aliases: vec![alias], ..Default::default() }));
    changes
}

/// Returns a definition in the form that the registry and backups store, and that stores before 0.2.0 accept: the setting
/// `record_authors` is in the field of `limits`.
#[must_use]
pub fn stored_definition(mut definition: NewKeyspace) -> NewKeyspace {
    if definition.settings.as_mut().is_some_and(|settings| std::mem::take(&mut settings.record_authors)) {
        definition.limits.get_or_insert_default().record_authors = Some(true);
    }
    definition.settings.take_if(|settings| *settings == KeyspaceSettings::default());
    definition
}

/// Validates a definition's limits and settings, as far as that needs no cluster.
///
/// # Errors
/// Returns the first invalid value and the rule that it breaks.
pub fn check_definition(definition: &NewKeyspace) -> Result<(), String> {
    definition.limits.as_ref().map_or(Ok(()), check_limits)?;
    let Some(settings) = definition.settings.clone() else { return Ok(()) };
    let configure =
        meta_command::ConfigureGroup { group: 0, change: initial_settings(settings), restores: true };
    Registry::default().changed_settings(&GroupRecord::default(), &configure).map(drop)
}

impl GroupRecord {
    /// Returns the keyspace's settings as the admin API reports them; `None` if all are the defaults.
    #[must_use]
    pub fn reported_settings(&self) -> Option<KeyspaceSettings> {
        let mut settings = self.settings.as_deref().cloned();
        if self.limits.is_some_and(|limits| limits.record_authors()) {
            settings.get_or_insert_default().record_authors = true;
        }
        settings
    }
}

impl Registry {
    /// Returns whether a store advertises this host name, in canonical form, to clients or peers.
    #[must_use]
    pub fn is_store_host(&self, host: &str) -> bool {
        self.store_hosts().any(|own| own.eq_ignore_ascii_case(host))
    }

    /// Returns the hosts that the stores advertise to clients and peers.
    pub fn store_hosts(&self) -> impl Iterator<Item = &str> {
        let addresses = self.stores.values().flat_map(|store| [&store.client_address, &store.peer_address]);
        addresses.filter_map(|address| Some(address.rsplit_once(':')?.0.trim_end_matches('.')))
    }

    /// Explains why the keyspace may not have this host name alias: it would divert the clients of another
    /// keyspace, or name a store.
    fn alias_conflict(&self, record: &GroupRecord, alias: &str) -> Option<String> {
        if self.is_store_host(alias) {
            return Some(format!(
                "{alias} is the advertised name of a store, which never selects a keyspace"
            ));
        }
        let by_label = alias.split_once('.').and_then(|(label, _)| self.group_named(label));
        let mut owners = self.groups.aliased(alias).into_iter().chain(by_label);
        let owner = owners.find(|owner| owner.group != record.group && owner.retired.is_none())?;
        Some(format!("{alias} selects the keyspace {} already; choose another name", owner.name))
    }

    /// Refuses the name `name` for `group` if another keyspace has a host name alias that begins with
    /// `name.`. Clients that dial that host to reach `name` would get the other keyspace.
    pub(super) fn check_not_aliased(&self, name: &str, group: u64) -> Result<(), MetaReply> {
        let prefix = format!("{name}.");
        let mut aliases = self.groups.aliases_under(&prefix);
        match aliases.find(|(_, owner)| owner.group != group && owner.retired.is_none()) {
            Some((alias, owner)) => Err(MetaReply::refused(format!(
                "the keyspace {} has the alias {alias}, and would get the clients of {name:?}; choose another name",
                owner.name
            ))),
            None => Ok(()),
        }
    }

    /// After a keyspace is undeleted, removes its host name aliases that now conflict with another keyspace
    /// or a store.
    pub(super) fn drop_conflicting_aliases(&mut self, group: u64) {
        let Some(record) = self.groups.get(&group) else { return };
        let aliases = record.aliases().iter().filter(|alias| self.alias_conflict(record, alias).is_none());
        let aliases = aliases.cloned().collect();
        if let Some(mut record) = self.groups.get_mut(&group)
            && let Some(settings) = &mut record.settings
        {
            settings.aliases = aliases;
        }
    }

    /// Returns the keyspace's settings after the change.
    fn changed_settings(
        &self,
        record: &GroupRecord,
        configure: &meta_command::ConfigureGroup,
    ) -> Result<KeyspaceSettings, String> {
        let SetKeyspaceRequest {
            name: _,
            replicas: _,
            leader_zone,
            add_aliases,
            remove_aliases,
            auto_compaction,
            default_auto_compaction,
            shard_of,
        } = &configure.change;
        let mut settings = record.settings.as_deref().cloned().unwrap_or_default();
        // Until the cluster version is 0.4, ignore the field as a store of release 0.3 does.
        if let Some(parent) = shard_of.as_ref().filter(|_| self.version() >= ClusterVersion::V0_4) {
            if !parent.is_empty() && parent_name(&record.name) != Some(parent) {
                return Err(format!("the shards of {parent} are named {parent}-RESOURCE"));
            }
            settings.shard_of.clone_from(parent);
        }
        if let Some(zone) = leader_zone {
            if !zone.is_empty() {
                check_zone(zone)?;
                let exists = self.sites.stores.values().any(|site| site.zone == *zone);
                if !exists && !configure.restores {
                    return Err(format!(
                        "no store is in the zone {zone:?}; `pontoon store list` shows the zones"
                    ));
                }
            }
            settings.leader_zone.clone_from(zone);
        }
        for alias in remove_aliases.iter().map(|alias| canonical_host(alias)) {
            settings.aliases.retain(|kept| *kept != alias);
        }
        for alias in add_aliases.iter().map(|alias| canonical_host(alias)) {
            check_alias(&alias)?;
            match self.alias_conflict(record, &alias) {
                Some(_) if configure.restores => {}
                Some(conflict) => return Err(conflict),
                None => settings.aliases.push(alias),
            }
        }
        settings.aliases.sort_unstable();
        settings.aliases.dedup();
        if settings.aliases.len() > ALIASES_MAX {
            return Err(format!("a keyspace has at most {ALIASES_MAX} aliases; remove some first"));
        }
        if let Some(compaction) = auto_compaction {
            let is_period = (PERIOD_MS_MIN..=PERIOD_MS_MAX).contains(&compaction.period_ms);
            if compaction.period_ms != 0 && (!is_period || compaction.revisions != 0) {
                return Err("automatic compaction retains either a number of revisions or a period from 1s to 100 years".into());
            }
        }
        settings.auto_compaction =
            auto_compaction.or(settings.auto_compaction).filter(|_| !default_auto_compaction);
        Ok(settings)
    }

    fn check_replicas(&self, record: &GroupRecord, replicas: u32) -> Result<(), String> {
        if record.id() == DEFAULT_GROUP {
            return Err(
                "the replica count of the keyspace default follows the number of stores, and cannot be set"
                    .into(),
            );
        }
        let stores = self.stores.values().filter(|store| store.stays() && !store.learner).count();
        if replicas == 0 || (replicas as usize > stores && replicas != record.wished) {
            return Err(format!(
                "{replicas} replicas are not possible with {stores} stores; ask for 1 to {stores}"
            ));
        }
        Ok(())
    }

    pub(super) fn configure(&mut self, configure: &meta_command::ConfigureGroup) -> MetaReply {
        let group = configure.group;
        let Some(record) = self.groups.get(&group).filter(|record| record.retired.is_none()) else {
            return MetaReply::missing(format!("there is no keyspace with the id {group:016x}"));
        };
        let replicas = configure.change.replicas;
        let checked = replicas.map_or(Ok(()), |replicas| self.check_replicas(record, replicas));
        let settings = match checked.and_then(|()| self.changed_settings(record, configure)) {
            Ok(settings) => settings,
            Err(error) => return MetaReply::refused(error),
        };
        let (added, removed): (Vec<_>, Vec<_>) = (
            settings.aliases.iter().filter(|alias| !record.aliases().contains(alias)).collect(),
            record.aliases().iter().filter(|alias| !settings.aliases.contains(alias)).cloned().collect(),
        );
        if !removed.is_empty() {
            self.access_taken(group, removed);
        } else if !added.is_empty() {
            self.next_access_revision();
        }
        for alias in added {
            self.groups.name_floors.take_alias(group, alias);
        }
        // A soft-deleted keyspace keeps its host name aliases until another keyspace takes them.
        for alias in &settings.aliases {
            let former =
                self.groups.aliased(alias).map(|former| former.group).filter(|former| *former != group);
            if let Some(mut former) = former.and_then(|former| self.groups.get_mut(&former))
                && let Some(settings) = &mut former.settings
            {
                settings.aliases.retain(|kept| kept != alias);
            }
        }
        self.sites.in_use = true;
        if let Some(mut record) = self.groups.get_mut(&group) {
            record.wished = replicas.unwrap_or(record.wished);
            record.settings = (settings != KeyspaceSettings::default()).then(|| Box::new(settings));
        }
        MetaReply { group, ..MetaReply::default() }
    }
}

#[cfg(test)]
mod tests {
    use pontoon_proto::v1::{AutoCompaction, ServiceClass};

    use super::*;

    #[test]
    fn a_store_reads_an_update_as_the_change_that_it_was_made_from() {
        let (none, set) =
            (KeyspaceChange::default, || SetKeyspaceRequest { name: "a".into(), ..Default::default() });
        let settings = [
            SetKeyspaceRequest { replicas: Some(5), ..set() },
            SetKeyspaceRequest { leader_zone: Some(String::new()), ..set() },
            SetKeyspaceRequest { add_aliases: vec!["b.example".into()], ..set() },
            SetKeyspaceRequest { remove_aliases: vec!["b.example".into()], ..set() },
            SetKeyspaceRequest { auto_compaction: Some(AutoCompaction::default()), ..set() },
            SetKeyspaceRequest { default_auto_compaction: true, ..set() },
            SetKeyspaceRequest { shard_of: Some("b".into()), ..set() },
        ];
        let mut limits = vec![
            KeyspaceLimits {
                class: Some(ServiceClass::Gold.into()),
                record_authors: Some(true),
                ..Default::default()
            },
            KeyspaceLimits { record_authors: Some(false), ..Default::default() },
        ];
        for at in 0..numeric_limits(&mut KeyspaceLimits::default()).len() {
            let mut one = KeyspaceLimits::default();
            *numeric_limits(&mut one)[at].1 = Some(at as u64);
            limits.push(one);
        }
        let mut changes = Vec::from(settings.map(|it| KeyspaceChange { settings: Some(it), ..none() }));
        changes.extend(limits.into_iter().map(|it| KeyspaceChange { limits: Some(it), ..none() }));
        changes.extend([true, false].map(|it| KeyspaceChange { closed: Some(it), ..none() }));
        for change in changes {
            let update = change.clone().into_update("a".into()).expect("it changes something");
            assert_eq!(KeyspaceChange::new(&update, &[]), Ok(change));
        }
        assert_eq!(KeyspaceChange { settings: Some(set()), ..none() }.into_update("a".into()), None);
    }
}
