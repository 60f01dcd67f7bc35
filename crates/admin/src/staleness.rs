//! Marks the responses that come from a copy of the registry which may be stale.
//!
//! A store without a registry quorum still responds, so that operators can inspect it. A caller that needs a current
//! response, such as a backup, checks the metadata [`STALE`].

use std::cell::Cell;

use axum::extract::Request;
use axum::middleware::Next;
use axum::response::Response;
use http::HeaderValue;
use pontoon_proto::metadata::STALE;
use tonic::Status;

use crate::AdminService;

tokio::task_local! {
    /// Whether the call that this task serves has failed to catch up with the registry.
    static IS_STALE: Cell<bool>;
}

/// The middleware that adds [`STALE`] to a response.
pub(crate) async fn mark(request: Request, next: Next) -> Response {
    let serve = async {
        let mut response = next.run(request).await;
        if IS_STALE.with(Cell::get) {
            response.headers_mut().insert(STALE, HeaderValue::from_static("true"));
        }
        response
    };
    IS_STALE.scope(Cell::new(false), serve).await
}

/// Records whether the current call's copy of the registry may be stale.
pub(crate) fn record(is_stale: bool) {
    // A streaming response is produced outside the scope, after its headers were sent.
    let _ = IS_STALE.try_with(|flag| flag.set(is_stale));
}

/// Returns the error for a group that a stale registry lacks. NOT_FOUND would be wrong, because the group may be new.
pub(crate) fn unconfirmed_absence(noun: &str, name: &str) -> Status {
    Status::unavailable(format!(
        "this store knows no {noun} {name:?}, and cannot check whether it is new because it reaches no quorum of the \
         registry (group meta); try again, or try another store"
    ))
}

impl AdminService {
    /// Waits until the local registry has every change that was committed before this call. Returns `false` after a
    /// timeout, and the response is then marked as stale.
    pub(crate) async fn catch_up(&self) -> bool {
        let is_current = pontoon_cluster::catch_up(&self.store.node).await;
        record(!is_current);
        is_current
    }

    /// Like [`Self::catch_up`], for a call whose response would be wrong if the registry were stale.
    pub(crate) async fn require_current(&self) -> Result<(), Status> {
        self.catch_up().await.then_some(()).ok_or_else(|| {
            Status::unavailable(
                "this store reaches no quorum of the registry (group meta); try again, or try another store",
            )
        })
    }
}
