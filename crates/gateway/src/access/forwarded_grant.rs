//! The authorization of a call that another store has forwarded.
//!
//! Only that store has the client's credentials, so it states the access revision of its decision. If the group has changed since, the
//! call goes back with the metadata [`ACCESS_REVISION`]. The other store then authorizes it again, and repeats or resumes it.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use http::Extensions;
use pontoon_kv::internal::{Authorization, Authorizer};
use pontoon_kv::outcome;
use pontoon_proto::metadata::ACCESS_REVISION;
use pontoon_raft_core::types::GroupId;
use pontoon_registry::{ClusterVersion, Registry};
use tokio::sync::watch;
use tonic::Status;

use super::forwarded_identity::ForwardedIdentity;
use super::grant::{deleted, is_live};

struct ForwardedGrant {
    revision: u64,
    registry: watch::Receiver<Arc<Registry>>,
}

/// Returns the authorization of a request, if another store has forwarded it with a revision.
pub(crate) fn of(
    extensions: &Extensions,
    registry: &watch::Receiver<Arc<Registry>>,
) -> Option<Authorization> {
    let revision = extensions.get::<ForwardedIdentity>()?.access_revision?;
    Some(Authorization(Some(Arc::new(ForwardedGrant { revision, registry: registry.clone() }))))
}

fn outdated(required: u64) -> Status {
    let mut status =
        Status::unavailable("pontoon: access has changed while the call was forwarded; try again");
    status.metadata_mut().insert(ACCESS_REVISION, required.into());
    outcome::mark(status, outcome::NOT_EXECUTED)
}

/// Returns the revision that another store requires, if it has sent a call back.
pub(crate) fn required_revision(status: &Status) -> Option<u64> {
    status.metadata().get(ACCESS_REVISION)?.to_str().ok()?.parse().ok()
}

/// Authorizes a call again that another store has sent back, so that it can be forwarded with `revision` or a later one.
///
/// # Errors
/// The call has lost its access, this store cannot learn of the change, or the call came from another store too.
pub(crate) async fn renew(extensions: &Extensions, revision: u64) -> Result<(), Status> {
    match Authorization::of(extensions) {
        Authorization(Some(authorizer)) => authorizer.catch_up(revision).await,
        Authorization(None) => Err(outdated(revision)),
    }
}

impl Authorizer for ForwardedGrant {
    fn check(&self, group: GroupId) -> Result<Option<u64>, Status> {
        let registry = self.registry.borrow();
        let required = registry.access().required_by(group.0);
        if self.revision < required {
            return Err(outdated(required));
        }
        if !is_live(&registry, group) {
            return Err(deleted());
        }
        Ok((self.revision > 0 || registry.version() >= ClusterVersion::V0_5).then_some(self.revision))
    }

    fn revision(&self) -> u64 {
        self.revision
    }

    fn catch_up(&self, revision: u64) -> BoxFuture<'_, Result<(), Status>> {
        Box::pin(std::future::ready(Err(outdated(revision))))
    }
}
