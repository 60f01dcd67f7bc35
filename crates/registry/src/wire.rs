//! The registry's encoding in checkpoints and snapshots: a protobuf message that every released version reads and writes.
//!
//! The groups and their names are map fields. Protobuf encodes a map as repeated entries and merges concatenated messages, so the
//! maps are written entry by entry, without being copied into another structure.

use std::collections::BTreeMap;

use prost::{DecodeError, Message as _};

use super::access::{AccessChanges, StoredAccessChanges};
use super::control::Control;
use super::credentials::{Credentials, StoredCredentials};
use super::former_names::{FormerNames, StoredFormerNames};
use super::name_floors::{NameFloors, StoredNameFloors};
use super::operators::Operators;
use super::records::{GroupRecord, RecoveryRecord, Registry, RemovedStore, StoreRecord, VouchSecret};
use super::restores::{Restores, StoredRestores};
use super::sites::Sites;

/// The protobuf form of the [`Registry`] without its two maps that have an entry for each group.
#[derive(Clone, PartialEq, prost::Message)]
struct Rest {
    #[prost(btree_map = "fixed64, message", tag = "1")]
    stores: BTreeMap<u64, StoreRecord>,
    #[prost(uint64, tag = "3")]
    next_group: u64,
    #[prost(message, optional, tag = "5")]
    meta: Option<GroupRecord>,
    #[prost(message, repeated, tag = "6")]
    founders: Vec<StoreRecord>,
    #[prost(uint64, tag = "7")]
    election_timer_ms: u64,
    #[prost(btree_map = "fixed64, message", tag = "8")]
    removed: BTreeMap<u64, RemovedStore>,
    #[prost(message, repeated, tag = "9")]
    recoveries: Vec<RecoveryRecord>,
    #[prost(message, repeated, tag = "12")]
    vouch_secrets: Vec<VouchSecret>,
    #[prost(message, required, tag = "30")]
    operators: Operators,
    #[prost(message, optional, tag = "36")]
    credentials: Option<StoredCredentials>,
    #[prost(uint64, repeated, tag = "31")]
    closed: Vec<u64>,
    #[prost(message, optional, tag = "40")]
    sites: Option<Sites>,
    #[prost(message, optional, tag = "210")]
    access: Option<StoredAccessChanges>,
    #[prost(message, optional, tag = "70")]
    restores: Option<StoredRestores>,
    #[prost(message, optional, tag = "220")]
    name_floors: Option<StoredNameFloors>,
    #[prost(message, required, tag = "100")]
    control: Control,
    #[prost(message, optional, tag = "240")]
    former_names: Option<StoredFormerNames>,
}

/// The protobuf entries of the registry's two large maps: the groups by id, and the group ids by name.
#[derive(Clone, PartialEq, prost::Message)]
struct Entries {
    #[prost(message, repeated, tag = "2")]
    groups: Vec<GroupEntry>,
    #[prost(message, repeated, tag = "4")]
    names: Vec<NameEntry>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct GroupEntry {
    #[prost(uint64, tag = "1")]
    group: u64,
    #[prost(message, required, tag = "2")]
    record: GroupRecord,
}

#[derive(Clone, PartialEq, prost::Message)]
struct NameEntry {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(uint64, tag = "2")]
    group: u64,
}

/// The minimum encoded size of a group and its name, used to preallocate the buffer.
const GROUP_BYTES: usize = 120;

fn write(message: &impl prost::Message, out: &mut Vec<u8>) {
    // Encoding fails only if the buffer is full, and a `Vec` grows as needed.
    message.encode(out).expect("a Vec has room");
}

impl Registry {
    /// Encodes the registry.
    #[must_use]
    pub fn encode_to_vec(&self) -> Vec<u8> {
        let mut out = Vec::new();
        self.encode_after(&mut out);
        out
    }

    /// Appends the registry's encoding to `out`.
    pub fn encode_after(&self, out: &mut Vec<u8>) {
        // Destructure exhaustively, so that a new field causes a compile error here.
        let Self {
            stores,
            groups,
            next_group,
            names,
            meta,
            founders,
            election_timer_ms,
            removed,
            recoveries,
            vouch_secrets,
            operators,
            credentials,
            closed,
            sites,
        } = self;
        let rest = Rest {
            stores: stores.clone(),
            next_group: *next_group,
            meta: meta.clone(),
            founders: founders.clone(),
            election_timer_ms: *election_timer_ms,
            removed: removed.clone(),
            recoveries: recoveries.clone(),
            vouch_secrets: vouch_secrets.clone(),
            operators: operators.clone(),
            credentials: credentials.to_stored(),
            closed: closed.clone(),
            sites: sites.in_use.then(|| sites.clone()),
            access: groups.access.to_stored(),
            restores: groups.restores.to_stored(),
            name_floors: groups.name_floors.to_stored(),
            control: groups.control.clone(),
            former_names: groups.former_names.to_stored(),
        };
        out.reserve(rest.encoded_len() + GROUP_BYTES * groups.len());
        write(&rest, out);
        for (group, record) in groups.iter() {
            let entry = GroupEntry { group: *group, record: record.clone() };
            let entries = Entries { groups: vec![entry], names: Vec::new() };
            write(&entries, out);
        }
        for (name, group) in names.iter() {
            let entry = NameEntry { name: name.clone(), group: *group };
            let entries = Entries { groups: Vec::new(), names: vec![entry] };
            write(&entries, out);
        }
    }

    /// Decodes a registry written by any version.
    ///
    /// # Errors
    /// The bytes are not a valid registry.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let Rest {
            stores,
            next_group,
            meta,
            founders,
            election_timer_ms,
            removed,
            recoveries,
            vouch_secrets,
            operators,
            credentials,
            closed,
            sites,
            access,
            restores,
            name_floors,
            control,
            former_names,
        } = Rest::decode(bytes)?;
        let mut registry = Self {
            stores,
            next_group,
            meta,
            founders,
            election_timer_ms,
            removed,
            recoveries,
            vouch_secrets,
            operators,
            credentials: Credentials::from_stored(credentials),
            closed,
            sites: sites.unwrap_or_default(),
            ..Self::default()
        };
        registry.groups.access = AccessChanges::from_stored(access);
        registry.groups.restores = Restores::from_stored(restores);
        registry.groups.name_floors = NameFloors::from_stored(name_floors);
        registry.groups.control = control;
        registry.groups.former_names = FormerNames::from_stored(former_names);
        let entries = Entries::decode(bytes)?;
        for GroupEntry { group, record } in entries.groups {
            registry.groups.insert(GroupRecord { group, ..record });
        }
        for NameEntry { name, group } in entries.names {
            registry.names.insert(name, group);
        }
        Ok(registry)
    }
}

#[cfg(test)]
mod tests {
    use super::super::commands::{MetaCommand, meta_command};
    use super::super::records::GroupKind;
    use super::*;

    /// The registry's schema in the first releases.
    #[derive(Clone, PartialEq, prost::Message)]
    struct Released {
        #[prost(btree_map = "fixed64, message", tag = "1")]
        stores: BTreeMap<u64, StoreRecord>,
        #[prost(btree_map = "uint64, message", tag = "2")]
        groups: BTreeMap<u64, GroupRecord>,
        #[prost(uint64, tag = "3")]
        next_group: u64,
        #[prost(btree_map = "string, uint64", tag = "4")]
        names: BTreeMap<String, u64>,
        #[prost(message, optional, tag = "5")]
        meta: Option<GroupRecord>,
        #[prost(message, repeated, tag = "6")]
        founders: Vec<StoreRecord>,
    }

    #[test]
    fn released_versions_read_it_and_are_read() {
        let stores = (1..=3).map(|store| StoreRecord { store, ..StoreRecord::default() });
        let mut registry = Registry::bootstrap(stores);
        for i in 0..500 {
            let kind = GroupKind::Kv as i32;
            let create = meta_command::CreateGroup { name: format!("k{i}"), kind, replicas: 0, wished: 3 };
            let change = Some(meta_command::Change::CreateGroup(create));
            assert!(registry.apply(&MetaCommand { change }.to_bytes()).is_done());
        }
        let released = Released::decode(&registry.encode_to_vec()[..]).expect("it decodes");
        assert!(released.groups.iter().eq(registry.groups.iter()) && released.groups.len() == 501);
        assert!(released.names.iter().eq(registry.names.iter()));
        assert_eq!((&released.stores, &released.meta), (&registry.stores, &registry.meta));
        assert_eq!(Registry::decode(&registry.encode_to_vec()), Ok(registry.clone()));
        // A registry that an earlier release has written is that of an upgraded cluster.
        registry.record_release(0);
        assert_eq!(Registry::decode(&released.encode_to_vec()), Ok(registry));
        assert!(Registry::decode(b"\x12\x05\x08").is_err(), "cut short");
    }
}
