//! Makes a keyspace pass the position of earlier keyspaces with its names, before a client sees a revision or a term.
//!
//! The registry has the floor (`name_floors.rs` there). The first call proposes the step, so a new keyspace stays blank and can
//! still be loaded until a client uses it. Later calls only compare two numbers.

use std::sync::atomic::Ordering;

use pontoon_proto::etcdserverpb::AuthDisableResponse;
use pontoon_proto::v1::DescribePositionResponse;
use pontoon_registry::internal::NameFloor;
use tonic::Status;

use super::EtcdServices;
use crate::archive::term_base_now;
use crate::command::{Command, RestoreStep};
use crate::consensus::Consensus;
use crate::error::{EtcdError, outcome};
use crate::mvcc::state::Keyspace;
use crate::ownership::{Loader, Ownership};

impl Keyspace {
    /// Describes the locally applied position. `is_current` says that a read barrier has just succeeded, and `is_announced` that
    /// the registry records a source for the keyspace.
    #[must_use]
    pub fn position(&self, is_current: bool, is_announced: bool) -> DescribePositionResponse {
        let passed_floor = self.passed_floor.load(Ordering::Acquire);
        let ownership = self.ownership(|| is_announced);
        // Neither state is followed by a write that a lagging replica could have missed.
        let is_final =
            self.control().restore().is_some_and(|load| load.given_up) || self.move_state().finished;
        DescribePositionResponse {
            revision: self.revision(),
            term: self.reported_term(self.term()),
            is_current: is_current || is_final,
            is_incoming: ownership.is_incoming(),
            has_left: matches!(ownership, Ownership::Left(_)),
            passed_floor,
        }
    }
}

impl<C: Consensus> EtcdServices<C> {
    fn pending_floor(&self, keyspace: &Keyspace) -> Option<NameFloor> {
        let floor = self.consensus().name_floor(keyspace.group())?;
        (floor.serial > keyspace.passed_floor.load(Ordering::Acquire)).then_some(floor)
    }

    /// Returns once this replica has passed the keyspace's floor. A keyspace that does not serve clients is left as it is.
    pub(super) async fn pass_floor(&self, keyspace: &Keyspace) -> Result<(), Status> {
        match self.pending_floor(keyspace).filter(|_| self.ownership(keyspace) == Ownership::Serving) {
            None => Ok(()),
            Some(floor) => Box::pin(self.propose_floor(keyspace, floor, floor.next_revision())).await,
        }
    }

    /// Lets a loaded keyspace keep its revisions and its history, if it continues those of the name's former keyspace.
    /// `is_claimed` says that the caller has vouched for that.
    pub(super) async fn continue_history(&self, keyspace: &Keyspace, is_claimed: bool) -> Result<(), Status> {
        let (Some(floor), Some(load)) = (self.pending_floor(keyspace), keyspace.control().restore()) else {
            return Ok(());
        };
        let is_returning =
            floor.has_left && matches!(Loader::of(load.attempt), Loader::Move | Loader::Standby);
        // A first migration keeps its revisions, so a load ignores the floor of the forgotten names.
        if floor.is_guess || ((is_claimed || is_returning) && keyspace.revision() >= floor.revision) {
            self.propose_floor(keyspace, floor, 0).await?;
        }
        Ok(())
    }

    async fn propose_floor(
        &self,
        keyspace: &Keyspace,
        floor: NameFloor,
        revision: i64,
    ) -> Result<(), Status> {
        let step = RestoreStep::PassFloor {
            serial: floor.serial,
            revision,
            term_base: term_base_now().max(floor.term),
        };
        let passed = async {
            let done = self.execute::<AuthDisableResponse>(keyspace, Command::Restore(step).encode()).await?;
            done.map_err(EtcdError::status)?;
            self.catch_up(keyspace).await
        };
        // Whatever has become of the step, the client's own request was not proposed.
        passed.await.map_err(|status| outcome::mark(status, outcome::NOT_EXECUTED))
    }
}
