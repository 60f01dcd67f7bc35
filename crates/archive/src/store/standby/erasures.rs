//! Confirms the primary's erasures. `deletions.rs` purges the copies, as it does for any permanent deletion.

use std::cell::RefCell;
use std::collections::{BTreeSet, HashSet};
use std::time::Duration;

use pontoon_common::one_line;
use pontoon_proto::v1::admin_client::AdminClient;
use pontoon_proto::v1::purges_client::PurgesClient;
use pontoon_proto::v1::store_purges::State;
use pontoon_proto::v1::{IdentityRequest, ListPurgesRequest};

use super::state::{Cluster, Primary};
use crate::format::standby_erasures;
use crate::session::Retry;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Runs until the future is dropped.
pub(super) async fn confirm(cluster: &Cluster<'_>, primary: &RefCell<Primary>) {
    let (mut confirmed, mut logged) = (BTreeSet::new(), None);
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let error = confirm_new(cluster, primary, &mut confirmed).await.err().map(|error| one_line(&error));
        if let Some(error) = error.as_ref().filter(|_| error != logged) {
            tracing::warn!("the standby cannot confirm an erasure: {error}");
        }
        logged = error;
    }
}

async fn confirm_new(
    cluster: &Cluster<'_>,
    primary: &RefCell<Primary>,
    confirmed: &mut BTreeSet<u64>,
) -> anyhow::Result<()> {
    let mut due = {
        let primary = primary.borrow();
        let Some((.., extras)) = &primary.catalogue else { return Ok(()) };
        confirmed.retain(|id| extras.erased.contains(id));
        // A job that began with an older catalogue may still create a copy.
        let is_idle = |id: &u64| primary.groups.get(id).is_none_or(|followed| !followed.is_busy);
        Vec::from_iter(extras.erased.iter().copied().filter(|id| !confirmed.contains(id) && is_idle(id)))
    };
    if due.is_empty() {
        return Ok(());
    }
    cluster.bucket.retain_data_keys(|owner| !due.contains(&owner));
    let registry = cluster.registry();
    let copies: HashSet<_> =
        registry.groups.keys().filter_map(|group| registry.restore_source(*group)).collect();
    due.retain(|id| !copies.contains(&cluster.source(*id)));
    if due.is_empty() {
        return Ok(());
    }
    // A copy's own id is forgotten when it is purged, so ask about all purged groups.
    let list = async |channel| PurgesClient::new(channel).list_purges(ListPurgesRequest::default()).await;
    let stores = cluster.session.call(Retry::Idempotent, list).await?.stores;
    if stores.iter().all(|store| store.state() == State::Clean) {
        let identify = async |client: &mut AdminClient<_>| client.identity(IdentityRequest {}).await;
        let own = cluster.session.admin(Retry::Idempotent, identify).await?.cluster;
        for id in due {
            standby_erasures::write(&cluster.bucket, (id, own)).await?;
            confirmed.insert(id);
        }
    }
    Ok(())
}
