//! Prepares a store's data directory: as one of a new cluster, as one that joins, or as it was left.

use std::collections::BTreeMap;
use std::time::Duration;

use pontoon_measure::log_limit::LogLimit;
use pontoon_proto::peer::features;
use pontoon_raft_core::types::StoreId;
use pontoon_storage::{Header, LogStore};
use pontoon_transport::TransportConfig;
use pontoon_transport::internal::calls::Caller;
use prost::Message as _;

use super::blocking::blocking;
use super::error::{ClusterError, StoreError};
use super::wire::{self, Call, Request, Roster};
use crate::lineage::{LineageError, create_founding_lineage, create_joining_lineage};
use crate::meta::StoreRecord;
use crate::meta::internal::Versions;
use crate::requests::proposals::unique_u64;

/// The delay before a joining store asks the members again.
const JOIN_RETRY_DELAY: Duration = Duration::from_millis(200);
/// The key of the record that lists the ids of the cluster's initial members.
const FIRST_MEMBERS_KEY: &str = "first-members";

pub(super) type Members = BTreeMap<StoreId, String>;

/// Returns the registry's record of the store with this transport, without the identity of its directory.
pub(super) fn own_record(transport: &TransportConfig) -> StoreRecord {
    StoreRecord {
        store: transport.store.0,
        name: transport.store.0.to_string(),
        peer_address: transport.advertise.clone(),
        features: features::SUPPORTED,
        ..StoreRecord::default()
    }
}

/// Asks the other members for admission until one grants or refuses it, and records the result. Does nothing if the
/// store has joined before.
pub(super) async fn join(
    log: &LogStore,
    transport: &TransportConfig,
    members: &Members,
    cluster: Option<u64>,
    supported: Versions,
) -> Result<(), StoreError> {
    if log.header().is_some() {
        return Ok(());
    }
    let seeds: Vec<_> =
        members.iter().filter(|(store, _)| **store != transport.store).map(|(_, address)| address).collect();
    if seeds.is_empty() {
        return Err(StoreError::Join {
            reason: "its member list has no other store; add one that is running".to_owned(),
        });
    }
    let (for_lineage, random) = (log.clone(), unique_u64(transport.store));
    let lineage = blocking(move || create_joining_lineage(&for_lineage, random)).await?;
    let call = Call::Join(StoreRecord { lineage, ..own_record(transport) });
    let request = Request { cluster: cluster.unwrap_or(0), supported, ..Request::new(call) };
    let (caller, limit) = (Caller::new(transport), LogLimit::with_backoff());
    loop {
        for seed in &seeds {
            match wire::call(&caller, seed, &request).await {
                Ok(roster) => {
                    let roster = Roster::decode(roster)
                        .map_err(|error| StoreError::Join { reason: error.to_string() })?;
                    let log = log.clone();
                    return blocking(move || roster.write(&log)).await;
                }
                Err(ClusterError::Refused { reason }) => return Err(StoreError::Join { reason }),
                Err(error) if limit.allow().is_some() => {
                    tracing::warn!(%seed, %error, "waiting to join the cluster");
                }
                Err(_) => {}
            }
        }
        tokio::time::sleep(JOIN_RETRY_DELAY).await;
    }
}

/// Checks or writes the log's header, and sets the cluster id in `transport`: the configured one, else the stored one,
/// else the one derived from the member list. Returns the roster of a managed store. Blocks on disk I/O.
pub(super) fn initialize(
    log: &LogStore,
    transport: &mut TransportConfig,
    members: &Members,
    configured_id: Option<u64>,
    is_managed: bool,
) -> Result<Option<Roster>, StoreError> {
    let (stored_id, mut roster) = (log.header().map(|header| header.cluster), Roster::read(log)?);
    let mismatch = |problem| Err(StoreError::Management { problem });
    if roster.is_some() && !is_managed {
        return mismatch(
            "the data directory belongs to a managed cluster; start it with `StoreBuilder::manage`",
        );
    }
    if roster.is_none() && is_managed && stored_id.is_some() {
        return mismatch(
            "the data directory was created without `StoreBuilder::manage`; start it that way, or use a new directory",
        );
    }
    // A managed and an unmanaged store with the same member list must not form a cluster.
    let derived_id = hash_members(members) | (u64::from(is_managed) << 63);
    let joined_id = roster.as_ref().filter(|roster| roster.number > 1).map(|roster| roster.cluster);
    transport.cluster = configured_id.or(stored_id).or(joined_id).unwrap_or(derived_id);
    if stored_id.is_none() && joined_id.is_none() {
        // Write the directory's id (lineage) before its header. A directory with a header and no id would be
        // taken for one of an older release, and skip the first-start handshake.
        create_founding_lineage(log, unique_u64(transport.store))?;
        if is_managed {
            let record = |(store, address): (&StoreId, &String)| StoreRecord {
                store: store.0,
                peer_address: address.clone(),
                ..StoreRecord::default()
            };
            let founders = members.keys().map(|store| store.0).collect();
            let stores = members.iter().map(record).collect();
            roster.insert(Roster { cluster: transport.cluster, founders, number: 1, stores }).write(log)?;
        }
    }
    log.initialize(Header {
        cluster: transport.cluster,
        store: transport.store,
        name: transport.name.clone(),
        peer_address: transport.advertise.clone(),
        client_address: String::new(),
    })?;
    Ok(roster)
}

/// Returns whether `members` has the stores with which the cluster began, as the cluster id proves. Records that, so
/// that it stays known when addresses change. Blocks on disk I/O.
pub(super) fn are_first_members(log: &LogStore, cluster: u64, members: &Members) -> Result<bool, StoreError> {
    let ids: Vec<u8> = members.keys().flat_map(|store| store.0.to_le_bytes()).collect();
    if log.note(FIRST_MEMBERS_KEY).is_none() && hash_members(members) == cluster {
        log.put_note(FIRST_MEMBERS_KEY, &ids).map_err(LineageError::from)?;
    }
    Ok(log.note(FIRST_MEMBERS_KEY).is_some_and(|first| first == ids))
}

/// Derives a non-zero cluster id. Stores of different releases must agree on it, so the formula must not change.
fn hash_members(members: &Members) -> u64 {
    let list: Vec<_> = members.iter().map(|(store, address)| format!("{}={address}", store.0)).collect();
    ((members.len() as u64) << 32) | u64::from(crc32c::crc32c(list.join(",").as_bytes()))
}
