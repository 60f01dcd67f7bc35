//! Marks the responses that come from a copy of the registry which may be stale.
//!
//! A store without a registry quorum still responds, so that operators can inspect it. A caller that needs a current
//! response, such as a backup, checks the metadata [`STALE`].

use std::cell::Cell;
use std::time::Duration;

use axum::extract::Request;
use axum::middleware::Next;
use axum::response::Response;
use http::HeaderValue;
use pontoon_node::meta::META_GROUP;
use pontoon_proto::metadata::STALE;
use tonic::Status;

use crate::AdminService;

/// The timeout for catching up with the registry: long enough for an election, and shorter than a client's timeout.
const CATCH_UP_MAX: Duration = Duration::from_secs(3);
/// The delay before a failed read barrier is retried. It fails at once while a store is starting or joining.
const RETRY_DELAY: Duration = Duration::from_millis(50);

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
        let barrier = async {
            while self.node.read_barrier(META_GROUP).await.is_err() {
                tokio::time::sleep(RETRY_DELAY).await;
            }
        };
        let is_current = tokio::time::timeout(CATCH_UP_MAX, barrier).await.is_ok();
        record(!is_current);
        is_current
    }
}
