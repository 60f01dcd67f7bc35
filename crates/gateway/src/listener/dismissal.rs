//! Makes a client connect again, by a graceful shutdown (GOAWAY) of its connection.
//!
//! A gRPC client resolves its endpoint's name only when it connects, and keeps a healthy connection for ever. So a store
//! dismisses a connection in these cases:
//!
//! - A fence, local or forwarded, rejects a request: the name will point to the new primary. The same holds if the dialled
//!   keyspace is still incoming, or does not exist here, because it may have been deleted after a move. Open streams are still served, which matters on
//!   a connection that several keyspaces share.
//! - The client's address or keyspace holds its share of the store's connections, and the client has dialled a shared name.
//! - The store stops or cannot serve, or an operator sheds the connection (`listener/open_connections.rs`). Watch and keep-alive streams
//!   then end too, because they would hold the connection open. etcd's clients resume them.

use std::sync::OnceLock;
use std::time::Duration;

use http::{HeaderMap, Response};
use pontoon_proto::metadata::{AS_LEADER, FENCED, FORWARDED, KEYSPACE, NOT_SERVED};
use tokio::sync::Notify;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::body::Body;
use tonic::{Code, Status};

use crate::protocol::deadline::end_at;

/// A rejection ends no connection before this age. That limits the TLS handshakes of clients that reach this store again.
const AGE_MIN: Duration = Duration::from_secs(1);

/// The signals that end one connection.
#[derive(Debug, Default)]
pub(crate) struct Dismissal {
    rejected: Notify,
    moved: Notify,
    /// Cancelled once the connection has sent GOAWAY, so that the client does not resume a stream on it.
    streams_end: CancellationToken,
    /// Whether the client has dialled a name that several stores share. Its first request tells.
    pub(super) is_movable: OnceLock<bool>,
}

/// Whether a response says that another cluster may serve the keyspace.
pub(crate) fn is_not_served<B>(response: &Response<B>) -> bool {
    [FENCED, NOT_SERVED].iter().any(|key| response.headers().contains_key(*key))
}

impl Dismissal {
    /// Ends the connection if another cluster may serve this request, unless the client is another store.
    pub(crate) fn observe<B>(&self, request: &HeaderMap, response: &Response<B>) {
        // A client that names keyspaces by metadata has dialled the cluster, and may only be asking whether one exists.
        let is_lookup = || {
            let code =
                response.headers().get(Status::GRPC_STATUS).map(|code| Code::from_bytes(code.as_bytes()));
            request.contains_key(KEYSPACE) && matches!(code, Some(Code::NotFound | Code::Unauthenticated))
        };
        if is_not_served(response)
            && !is_lookup()
            && !request.contains_key(FORWARDED)
            && !request.contains_key(AS_LEADER)
        {
            self.rejected.notify_one();
        }
    }

    /// Ends a connection that the store's connection limit has no place for, if its client may reach another store.
    pub(super) fn shed(&self) {
        if self.is_movable() {
            self.rejected.notify_one();
        }
    }

    /// Ends the connection and its resumable streams.
    pub(super) fn send_away(&self) {
        self.moved.notify_one();
    }

    pub(super) fn is_movable(&self) -> bool {
        self.is_movable.get() == Some(&true)
    }

    /// Completes when the connection must send GOAWAY. Call it when the connection begins.
    pub(crate) async fn requested(&self, stop: &CancellationToken) {
        let rejected = async {
            let earliest = Instant::now() + AGE_MIN;
            self.rejected.notified().await;
            Box::pin(tokio::time::sleep_until(earliest)).await;
        };
        pontoon_platform::select! {
            () = rejected => {}
            _ = stop.run_until_cancelled(self.moved.notified()) => self.streams_end.cancel(),
        }
    }

    /// Ends a stream that its client resumes, when the connection is sent away.
    pub(super) fn end_with_connection(&self, response: Response<Body>) -> Response<Body> {
        let status =
            || Status::unavailable("pontoon: this store is closing the connection; resume on a new one");
        response.map(|body| match http_body::Body::is_end_stream(&body) {
            true => body,
            false => end_at(body, Box::pin(self.streams_end.clone().cancelled_owned()), status),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_connection_beyond_the_limit_is_shed_only_if_its_client_may_reach_another_store() {
        for is_movable in [true, false] {
            let (dismissal, stop) = (Dismissal::default(), CancellationToken::new());
            dismissal.is_movable.set(is_movable).unwrap();
            dismissal.shed();
            let ended = tokio::time::timeout(10 * AGE_MIN, dismissal.requested(&stop)).await;
            assert_eq!(ended.is_ok(), is_movable);
        }
    }
}
