//! Enforces `grpc-timeout`. tower's timeout would reach the client as CANCELLED or UNKNOWN; etcd clients expect DEADLINE_EXCEEDED.

use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http::HeaderMap;
use http_body::Frame;
use pontoon_kv::FastPathResponse;
pub(crate) use pontoon_kv::pending::{TIMEOUT, time_left};
use tokio::time::{Instant, sleep_until, timeout_at};
use tonic::Status;
use tonic::body::Body;

/// Ends a call with DEADLINE_EXCEEDED once `limit` has passed. A unary response that has begun is completed, but a stream is not.
pub(crate) async fn enforce(
    limit: Option<Duration>,
    is_stream: bool,
    call: impl Future<Output = Result<FastPathResponse, Status>>,
) -> Result<FastPathResponse, Status> {
    let Some(deadline) = limit.and_then(|limit| Instant::now().checked_add(limit)) else { return call.await };
    let mut response = timeout_at(deadline, call).await.map_err(|_| deadline_exceeded())??;
    if is_stream && let FastPathResponse::Response(response) = &mut response {
        let body = std::mem::take(response.body_mut());
        *response.body_mut() = end_at(body, Box::pin(sleep_until(deadline)), deadline_exceeded);
    }
    Ok(response)
}

/// Ends a stream of responses with `status` once `end` completes.
pub(crate) fn end_at<F>(body: Body, end: Pin<Box<F>>, status: fn() -> Status) -> Body
where
    F: Future<Output = ()> + Send + 'static,
{
    Body::new(Expiring { body, timer: Some(end), status })
}

struct Expiring<F> {
    body: Body,
    /// Completes when the stream must end; `None` once it has ended.
    timer: Option<Pin<Box<F>>>,
    status: fn() -> Status,
}

impl<F: Future<Output = ()>> http_body::Body for Expiring<F> {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        // Check the deadline first. A stream that always has data never returns `Pending`, so it would
        // otherwise never time out.
        if self.timer.as_mut().is_some_and(|timer| timer.as_mut().poll(cx).is_ready()) {
            (self.body, self.timer) = (Body::default(), None);
            let mut trailers = HeaderMap::new();
            return Poll::Ready(Some(
                (self.status)().add_header(&mut trailers).map(|()| Frame::trailers(trailers)),
            ));
        }
        let frame = ready!(Pin::new(&mut self.body).poll_frame(cx));
        if !matches!(&frame, Some(Ok(frame)) if frame.is_data()) {
            self.timer = None;
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }
}

/// Returns the status of a call whose deadline has passed.
pub(crate) fn deadline_exceeded() -> Status {
    Status::deadline_exceeded("context deadline exceeded")
}

#[cfg(test)]
mod tests {
    use http::HeaderValue;

    use super::*;

    #[test]
    fn the_header_is_read_as_grpc_defines_it() {
        assert_eq!(time_left(&HeaderValue::from_static("1S")), Some(Duration::from_millis(980)));
        assert_eq!(time_left(&HeaderValue::from_static("100m")), Some(Duration::from_millis(90)));
        for bad in ["", "S", "1", "x1S", "123456789S", "1Q"] {
            assert_eq!(time_left(&HeaderValue::from_static(bad)), None, "{bad}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn an_expired_deadline_has_the_code_that_clients_look_for() {
        let ended = enforce(Some(Duration::from_secs(1)), false, std::future::pending()).await;
        assert_eq!(ended.expect_err("it expires").code(), tonic::Code::DeadlineExceeded);
    }
}
