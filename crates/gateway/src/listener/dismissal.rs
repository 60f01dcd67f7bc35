//! Ends the connection of a client whose keyspace is fenced.
//!
//! A gRPC client resolves its endpoint's name only when it connects. It would keep a healthy connection to the former primary
//! for ever, although the name points to the new one. So the first rejection by a fence, local or forwarded, begins a graceful
//! shutdown (GOAWAY). Open streams are still served, which matters on a connection that several keyspaces share.

use std::time::Duration;

use http::{HeaderMap, Response};
use pontoon_proto::metadata::{AS_LEADER, FENCED, FORWARDED};
use tokio::sync::Notify;
use tokio::time::Instant;

/// A connection is not ended before this age. That limits the TLS handshakes of clients whose name has not moved yet.
const AGE_MIN: Duration = Duration::from_secs(1);

/// The signal that ends one connection.
#[derive(Debug, Default)]
pub(crate) struct Dismissal(Notify);

/// Whether a response is a rejection by a fence.
pub(crate) fn is_fenced<B>(response: &Response<B>) -> bool {
    response.headers().contains_key(FENCED)
}

impl Dismissal {
    /// Ends the connection if a fence has rejected this request, unless the client is another store.
    pub(crate) fn observe<B>(&self, request: &HeaderMap, response: &Response<B>) {
        if is_fenced(response) && !request.contains_key(FORWARDED) && !request.contains_key(AS_LEADER) {
            self.0.notify_one();
        }
    }

    /// Completes when the connection must end. Call it when the connection begins.
    pub(crate) async fn requested(&self) {
        let earliest = Instant::now() + AGE_MIN;
        self.0.notified().await;
        tokio::time::sleep_until(earliest).await;
    }
}
