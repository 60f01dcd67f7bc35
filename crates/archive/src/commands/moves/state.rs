//! Reads the state of a move from both clusters.
//!
//! A copy stores the id of its move until it is opened. The target's registry keeps a *source* for it for good, from which a
//! later run recognises the original and the move:
//!
//! ```text
//!   0:1  MARK:15  hash of the original's cluster and id:24  hash of the move and the original's epoch:24
//! ```

use anyhow::Context as _;
use pontoon_common::{UsageError, random_u64};
use pontoon_kv::archive::MOVE_FENCE;
use pontoon_kv::internal::{Departure, Ownership, Stage};
use pontoon_kv::keyspace::DEFAULT_KEYSPACE;
use pontoon_proto::v1::{LookResponse, MoveState, NewKeyspace};

use crate::error::Error;
use crate::loader::KeyspaceCopy;
use crate::now_ms;
use crate::restore::keyspace::fingerprint;
use crate::session::{Session, Store};
use crate::snapshot::definition::describe;
use crate::store::continuous::source::RECOVERED_TERMS;

const MARK: u64 = 0x4d56;
const HASH_BITS: u32 = 24;
/// The number of random bits in a move's id. The time in milliseconds precedes them.
const RANDOM_BITS: u32 = 21;

/// The id of a move, which is also that of its fence and of its copy's restore.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct MoveId(pub(super) u64);

impl MoveId {
    /// Returns a new id that is greater than `cancelled`.
    pub(super) fn after(cancelled: u64) -> anyhow::Result<Self> {
        let at_ms = now_ms().max(Self(cancelled).at_ms() + 1);
        Ok(Self(MOVE_FENCE | at_ms << RANDOM_BITS | random_u64()? >> (u64::BITS - RANDOM_BITS)))
    }

    fn at_ms(self) -> u64 {
        (self.0 & !MOVE_FENCE) >> RANDOM_BITS
    }

    pub(super) fn age_ms(self) -> u64 {
        now_ms().saturating_sub(self.at_ms())
    }
}

fn short_hash(a: u64, b: u64) -> u64 {
    fingerprint(&[&a.to_le_bytes(), &b.to_le_bytes()]) % (1 << HASH_BITS)
}

/// A keyspace, and the store that has described it.
pub(super) struct Found {
    store: Store,
    pub(super) definition: NewKeyspace,
    pub(super) state: LookResponse,
}

/// Reads a keyspace's current definition and state.
pub(super) async fn find(session: &Session, name: &str) -> anyhow::Result<Option<Found>> {
    let read = async |store: Store| {
        let mut described =
            store.call(async { describe(&store, &[name]).await.map(tonic::Response::new) }).await?;
        let Some((id, definition)) = described.pop() else {
            return Ok(None);
        };
        let Some(state) = store.look(name).await?.filter(|state| state.id == id) else {
            return Err(Error::Unavailable(format!("the keyspace {name} is being created or deleted")).into());
        };
        Ok(Some(Found { store, definition, state }))
    };
    session.with_failover(read).await
}

/// Fails if a standby has taken the whole target over. The target would then fence the copy as soon as it is opened. No move fences
/// the keyspace `default`, so its fence is a standby's.
pub(super) async fn check_not_replaced(target: &Session) -> anyhow::Result<()> {
    let default = target.with_failover(async |store| store.look(DEFAULT_KEYSPACE).await).await;
    if default.context("the target")?.is_some_and(|default| default.fenced) {
        let why = "a standby has taken the target over, so it would not serve the keyspace; move the keyspace to that standby, or \
                   wipe the target and start it again; --cancel ends a move that has begun";
        return Err(UsageError::new(why).into());
    }
    Ok(())
}

/// The keyspace at the cluster that it leaves.
pub(super) struct Original<'a> {
    lineages: &'a [u64],
    pub(super) id: u64,
    pub(super) definition: NewKeyspace,
    pub(super) revision: i64,
    /// A recovery from quorum loss begins a new epoch, in which revisions are reused.
    pub(super) epoch: u64,
    pub(super) moves: MoveState,
    /// Whether a move or a standby has fenced it.
    pub(super) is_fenced: bool,
}

/// The keyspace of the same name at the target.
pub(super) enum Target {
    Absent,
    /// The keyspace was created for a copy of the original, and has received nothing.
    Blank,
    /// A copy of the original that takes pieces.
    Following(KeyspaceCopy),
    /// A copy of the original that cannot be continued.
    Abandoned(KeyspaceCopy),
    /// The move that has fenced the original has opened its copy, which has this revision.
    Serving(i64),
    /// The keyspace with this id has moved to another cluster.
    MovedAway(u64),
    /// An unrelated keyspace with this id.
    Other(u64),
}

impl<'a> Original<'a> {
    pub(super) async fn read(session: &Session, name: &str, lineages: &'a [u64]) -> anyhow::Result<Self> {
        let Some(Found { definition, state, .. }) = find(session, name).await? else {
            return Err(UsageError::new(format!(
                "there is no keyspace {name:?}; `pontoon keyspace list` shows all"
            ))
            .into());
        };
        if Ownership::of(&state).is_incoming() {
            let why = format!(
                "the keyspace {name} is being restored or copied here; give --endpoints of the cluster that serves it"
            );
            return Err(UsageError::new(why).into());
        }
        Ok(Self {
            lineages,
            id: state.id,
            definition,
            revision: state.revision,
            epoch: state.term / RECOVERED_TERMS,
            moves: state.move_state.unwrap_or_default(),
            is_fenced: state.fenced,
        })
    }

    /// The move that has fenced the keyspace.
    pub(super) fn fence(&self) -> Option<MoveId> {
        Some(MoveId(self.moves.fence)).filter(|id| id.0 != 0)
    }

    /// Whether a move has fenced the keyspace, or still can.
    pub(super) fn accepts(&self, id: MoveId) -> bool {
        self.fence() == Some(id) || (!self.is_fenced && id.0 > self.moves.cancelled)
    }

    fn prefix(&self, lineage: u64) -> u64 {
        MARK << HASH_BITS | short_hash(lineage, self.id)
    }

    /// The source that the target's registry records for the copy of a move.
    pub(super) fn source_of(&self, id: MoveId) -> u64 {
        self.prefix(self.lineages[0]) << HASH_BITS | short_hash(id.0, self.epoch)
    }

    /// Reads the target's keyspace of the same name.
    pub(super) async fn target(&self, session: &Session) -> anyhow::Result<Target> {
        let name = &self.definition.name;
        let Some(Found { store, state, .. }) = find(session, name).await.context("the target")? else {
            return Ok(Target::Absent);
        };
        let is_copy = self.lineages.iter().any(|lineage| self.prefix(*lineage) == state.source >> HASH_BITS);
        let belongs_to =
            |id: MoveId| is_copy && state.source % (1 << HASH_BITS) == short_hash(id.0, self.epoch);
        let ownership = Ownership::of(&state);
        Ok(match KeyspaceCopy::new(store, name, &state) {
            Some(_) if !is_copy => Target::Other(state.id),
            Some(copy) if copy.follows() && belongs_to(MoveId(copy.attempt())) => Target::Following(copy),
            Some(copy) => Target::Abandoned(copy),
            None if is_copy && ownership == Ownership::Incoming(Stage::Announced) => Target::Blank,
            None if self.fence().is_some_and(belongs_to) => Target::Serving(state.revision),
            None if ownership == Ownership::Left(Departure::Moved) => Target::MovedAway(state.id),
            None => Target::Other(state.id),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_id_passes_a_cancelled_one_from_a_fast_clock() {
        let first = MoveId::after(0).unwrap();
        let ahead = first.0 + (3_600_000 << RANDOM_BITS);
        assert!(first.0 & MOVE_FENCE != 0 && first.age_ms() < 60_000);
        assert!(MoveId::after(ahead).unwrap().0 > ahead);
    }
}
