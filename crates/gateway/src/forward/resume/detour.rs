//! Ends a stream that has reached this store through another one, when this store's replica stops serving.
//!
//! The store that resumes such a stream knows only the store in between, so it cannot leave the replica by itself.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;

use futures_util::{StreamExt as _, stream};
use http_body::Body as _;
use pontoon_node::internal::{Condition, health_changes, is_alert, is_outdone, replica_health};
use pontoon_platform::task::in_order;
use pontoon_raft_core::types::GroupId;
use tokio::sync::watch;
use tonic::body::Body;

use super::Frames;
use crate::access::grant::trailers;
use crate::forward::Shared;
use crate::forward::unary::outdone;

/// Passes `body` on, and ends it with UNAVAILABLE once the local replica of `group` is cut off, or worse off than another.
pub(in crate::forward) fn while_serving(shared: Arc<Shared>, group: GroupId, body: Body) -> Body {
    let mut health = health_changes(&shared.store.node, shared.store.node.store());
    health.mark_changed();
    let frames = stream::unfold(Some((shared, health, body)), move |open| async move {
        let (shared, mut health, mut body) = open?;
        let next = poll_fn(|cx| Pin::new(&mut body).poll_frame(cx));
        tokio::select! {
            biased;
            frame = next => Some((frame?, Some((shared, health, body)))),
            () = until_unfit(&shared, group, &mut health) => Some((trailers(&outdone()), None)),
        }
    });
    Body::new(Frames(frames.fuse().boxed()))
}

async fn until_unfit(shared: &Shared, group: GroupId, health: &mut watch::Receiver<()>) {
    let node = &shared.store.node;
    while in_order(health.changed()).await.is_ok() {
        let registry = shared.store.registry();
        if let Some(record) = registry.group(group).filter(|_| is_alert(node))
            && (replica_health(node, record, node.store()).condition == Condition::CutOff
                || is_outdone(node, record, node.store()))
        {
            return;
        }
    }
    std::future::pending::<()>().await;
}
