//! The timeout for a client that starts a message and does not complete it.

use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use pontoon_kv::Pool;
use tokio::time::{Instant, Sleep};
use tonic::Status;

/// The time that a client has to complete a message: enough for 1.5 MiB at 50 KiB/s.
const RECEIVE_TIMEOUT: Duration = Duration::from_secs(30);

/// `RECEIVE_TIMEOUT` is divided into this many timer ticks.
const TICKS: u32 = 6;

/// Counts the time that a reader waits for the client.
///
/// A tick counts only when the reader polls, and the next one starts then. A service that stops reading for any length of time
/// (backpressure) therefore costs its client at most one tick.
#[derive(Debug, Default)]
pub(crate) struct ReceiveTimeout {
    tick: Option<Pin<Box<Sleep>>>,
    elapsed_ticks: u32,
}

impl ReceiveTimeout {
    /// Call this whenever the body is pending within a message. Returns the error once the timeout has expired, and counts it
    /// for `pool`.
    pub(crate) fn poll_expired(&mut self, cx: &mut Context<'_>, pool: &Pool) -> Poll<Status> {
        let length = RECEIVE_TIMEOUT / TICKS;
        let tick = self.tick.get_or_insert_with(|| Box::pin(tokio::time::sleep(length)));
        while self.elapsed_ticks < TICKS {
            ready!(tick.as_mut().poll(cx));
            self.elapsed_ticks += 1;
            tick.as_mut().reset(Instant::now() + length);
        }
        pool.count_timeout();
        let seconds = RECEIVE_TIMEOUT.as_secs();
        Poll::Ready(Status::deadline_exceeded(format!("the request was still incomplete after {seconds} s")))
    }

    /// Restarts the timeout. Call this when a message is complete.
    pub(crate) fn reset(&mut self) {
        *self = Self::default();
    }
}
