//! The body of a forwarded response, and its memory.
//!
//! The bytes that the client has not read yet are charged to the response memory as they arrive. While the client's share is nearly
//! used up, its responses keep narrow windows, so the rest of them waits at the upstream store. If the share does not cover even
//! those, the call is cancelled.
//!
//! If the upstream stream breaks, for example because its store has died, the response ends with UNAVAILABLE. Passing
//! the error on would reset the client's stream, which gRPC clients report as INTERNAL and do not retry.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http::{HeaderMap, Response};
use http_body::Frame;
use pontoon_http2::{Allowance, CallError, Reply, WIDE_WINDOW_BYTES};
use tonic::Status;
use tonic::body::Body;

use super::request::Attempt;
use crate::admission::{Charge, SMALL_BYTES};
use crate::forward::channels::StreamSlot;

/// Memory that only speeds a response up is taken while this fraction of the pool would remain within the client's share.
const SPARE_DIVISOR: usize = 4;

/// Resizes a charge for memory that the response can do without. Returns `false`, and changes nothing, if the client's other
/// responses may need it.
pub(super) fn take_spare(charge: &mut Charge, bytes: usize) -> bool {
    let spare_bytes = charge.pool().capacity() / SPARE_DIVISOR;
    (bytes <= charge.amount() || charge.try_resize(bytes + spare_bytes)) && charge.try_resize(bytes)
}

/// The memory of one response's unread bytes.
struct Unread {
    charge: Charge,
    is_unary: bool,
    /// The wide window of a unary response, which is charged in advance. That of a stream is not, because it may stay idle.
    reserved_bytes: usize,
}

impl Allowance for Unread {
    fn hold(&mut self, bytes: usize) -> bool {
        self.charge.resize(self.reserved_bytes.max(if bytes > SMALL_BYTES { bytes } else { 0 }))
    }

    fn may_widen(&mut self) -> bool {
        let before = self.charge.amount();
        let may_widen = take_spare(&mut self.charge, WIDE_WINDOW_BYTES);
        if may_widen && self.is_unary {
            self.reserved_bytes = WIDE_WINDOW_BYTES;
        } else if may_widen {
            self.charge.resize(before);
        }
        may_widen
    }
}

struct ForwardedBody {
    /// `None` once this store has ended the response with trailers of its own.
    upstream: Option<Reply<Attempt>>,
    _slot: StreamSlot,
}

/// Returns the response for the client. `charge` pays for its unread bytes, and `slot` is held until it ends.
pub(super) fn pass_on(
    mut reply: Reply<Attempt>,
    slot: StreamSlot,
    charge: Charge,
    is_unary: bool,
) -> Response<Body> {
    reply.set_allowance(Unread { charge, is_unary, reserved_bytes: 0 });
    reply.into_response().map(|reply| Body::new(ForwardedBody { upstream: Some(reply), _slot: slot }))
}

/// Returns trailers with the status UNAVAILABLE, which makes etcd's clients resume a watch where it stopped.
fn unavailable(error: &CallError) -> Result<Frame<Bytes>, Status> {
    let status = Status::unavailable(match error.is_over_allowance {
        true => "pontoon: the client reads this forwarded response too slowly, and the store has no memory left to buffer \
                 it; try again"
            .to_owned(),
        false => format!("pontoon: the connection to the keyspace's store broke: {error}"),
    });
    let mut trailers = HeaderMap::new();
    status.add_header(&mut trailers)?;
    Ok(Frame::trailers(trailers))
}

impl http_body::Body for ForwardedBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let this = self.get_mut();
        let Some(upstream) = &mut this.upstream else { return Poll::Ready(None) };
        let frame = ready!(Pin::new(upstream).poll_frame(cx));
        Poll::Ready(frame.map(|frame| {
            frame.or_else(|error| {
                this.upstream = None;
                unavailable(&error)
            })
        }))
    }

    fn is_end_stream(&self) -> bool {
        self.upstream.as_ref().is_none_or(Reply::is_end_stream)
    }
}

#[cfg(test)]
mod tests {
    use pontoon_flow::tenant_pool::Size;
    use pontoon_http2::NARROW_WINDOW_BYTES;

    use super::*;
    use crate::admission::{Account, Pool};

    #[test]
    fn wide_windows_leave_memory_for_a_thousand_narrow_ones() {
        let (pool, account) = (Pool::new("test", Size::of(256 << 20, 4 << 20)), Account::for_connection());
        let open =
            |is_unary| Unread { charge: Charge::new(&pool, account.clone()), is_unary, reserved_bytes: 0 };
        let mut stream = open(false);
        assert!(stream.may_widen() && stream.hold(SMALL_BYTES));
        assert_eq!(pool.used(), 0, "an idle stream holds nothing");

        let (mut responses, mut wide): (Vec<_>, _) = ((0..1000).map(|_| open(true)).collect(), 0);
        for response in &mut responses {
            assert!(response.hold(NARROW_WINDOW_BYTES));
            wide += usize::from(response.may_widen());
        }
        assert!((10..30).contains(&wide), "{wide}");
        assert_eq!(pool.used(), wide * WIDE_WINDOW_BYTES + (1000 - wide) * NARROW_WINDOW_BYTES);
        assert!(!stream.may_widen() && !stream.hold(100 << 20));
        drop(responses);
        assert_eq!(pool.used(), 0);
    }
}
