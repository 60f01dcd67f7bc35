//! Checks a call that stays open against later changes of the keyspace's users and roles.

use std::sync::Arc;

use pontoon_platform::task::in_order;
use tonic::{Request, Status};

use super::session::{Credentials, Session};
use crate::access::Authorization;
use crate::auth::{AuthStore, Caller};
use crate::error::{EtcdError, outcome};
use crate::mvcc::state::Keyspace;

/// The credentials of a call that stays open.
#[derive(Clone)]
pub(super) struct OpenCall {
    keyspace: Arc<Keyspace>,
    pub(super) shown: Credentials,
    authorization: Authorization,
}

impl OpenCall {
    pub(super) fn new<T>(keyspace: &Arc<Keyspace>, request: &Request<T>) -> Self {
        let shown = Credentials::by(request.metadata().as_ref(), request.extensions());
        Self { keyspace: Arc::clone(keyspace), shown, authorization: Authorization::of(request.extensions()) }
    }

    /// Checks a permission by the current users and roles. As in etcd, the expiry of its token does not end a call.
    pub(super) fn permit(&self, needs: impl Permission) -> Result<(), EtcdError> {
        let auth = &self.keyspace.control().auth;
        if auth.is_enabled() { needs(auth, &self.shown.resolve(auth, u64::MAX)?) } else { Ok(()) }
    }

    /// Checks the host's authorization for data of `revision`. Afterwards, [`permit`](Self::permit) has all changes that precede
    /// this revision.
    pub(super) async fn confirm(&self, revision: i64) -> Result<(), Status> {
        // A read can see a commit of the engine just before the state machine publishes it.
        if self.keyspace.revision() < revision {
            Box::pin(self.published(revision)).await?;
        }
        self.authorization.confirm(self.keyspace.gate()).await.map(drop)
    }

    async fn published(&self, revision: i64) -> Result<(), Status> {
        let mut revisions = self.keyspace.subscribe();
        tokio::select! {
            biased;
            () = async { drop(in_order(revisions.wait_for(|published| *published >= revision)).await) } => Ok(()),
            () = self.keyspace.ended() => Err(outcome::replica_ended()),
        }
    }

    /// Runs `work` until the caller loses a permission. A result is returned only if the caller still has it.
    pub(super) async fn while_permitted<T>(
        &self,
        needs: impl Permission + Copy,
        work: impl Future<Output = Result<T, Status>>,
    ) -> Result<T, Status> {
        let mut changes = self.keyspace.auth_changes.subscribe();
        let lost = async {
            loop {
                if let Err(refusal) = self.permit(needs) {
                    return refusal.status();
                }
                // The sender lives as long as the keyspace.
                let _ = in_order(changes.changed()).await;
            }
        };
        let done = tokio::select! {
            biased;
            refusal = lost => return Err(refusal),
            done = work => done?,
        };
        self.permit(needs).map(|()| done).map_err(EtcdError::status)
    }
}

/// A check of the permissions that a call needs.
pub(super) trait Permission: FnOnce(&AuthStore, &Caller) -> Result<(), EtcdError> {}

impl<F: FnOnce(&AuthStore, &Caller) -> Result<(), EtcdError>> Permission for F {}

impl Session {
    /// Returns the credentials with which `request` stays open.
    pub(super) fn open_call<T>(&self, request: &Request<T>) -> OpenCall {
        OpenCall::new(&self.keyspace, request)
    }
}
