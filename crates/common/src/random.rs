//! Randomly generated unique ids.

use anyhow::Context as _;
use pontoon_raft_core::types::EntryId;

/// Generates an id for a new store or cluster.
///
/// # Errors
/// The system's random number generator fails.
pub fn random_id() -> anyhow::Result<u64> {
    Ok(random_u64()?.max(1))
}

/// Generates an id for a new command.
///
/// # Errors
/// The system's random number generator fails.
pub fn random_entry_id() -> anyhow::Result<EntryId> {
    Ok(EntryId((u128::from(random_id()?) << 64) | u128::from(random_id()?)))
}

/// Generates 64 random bits.
///
/// # Errors
/// The system's random number generator fails.
pub fn random_u64() -> anyhow::Result<u64> {
    let bytes = pontoon_platform::random::bytes().context("the system's random number generator failed")?;
    Ok(u64::from_le_bytes(bytes))
}
