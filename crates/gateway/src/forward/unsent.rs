//! Lets a forwarded request go to another store if none of its body was sent to the first one.

use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll};

use bytes::Bytes;
use http_body::Frame;
use tonic::Status;
use tonic::body::Body;

/// A request body that can be taken back until the connection begins to read it.
pub(super) struct Unsent(Arc<Mutex<Option<Body>>>);

impl Unsent {
    /// Returns the handle, and the body to send.
    pub(super) fn lend(body: Body) -> (Self, Body) {
        let shared = Arc::new(Mutex::new(Some(body)));
        (Self(Arc::clone(&shared)), Body::new(Attempt { unsent: Self(shared), taken: None }))
    }

    /// Takes the body if the connection has not polled it yet. In that case the upstream store cannot execute the request.
    pub(super) fn take(&self) -> Option<Body> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).take()
    }
}

struct Attempt {
    unsent: Unsent,
    taken: Option<Body>,
}

impl http_body::Body for Attempt {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let Self { unsent, taken } = &mut *self;
        if taken.is_none() {
            *taken = unsent.take();
        }
        match taken {
            Some(body) => Pin::new(body).poll_frame(cx),
            None => Poll::Ready(Some(Err(Status::internal("pontoon: the request went to another store")))),
        }
    }

    fn is_end_stream(&self) -> bool {
        self.taken.as_ref().is_some_and(Body::is_end_stream)
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use http_body::Body as _;
    use tower::ServiceExt as _;

    use super::*;
    use crate::tls::StoreDialer;

    async fn read(mut body: Body) -> Result<Bytes, Status> {
        let frame = poll_fn(|cx| Pin::new(&mut body).poll_frame(cx)).await.unwrap();
        frame.map(|frame| frame.into_data().unwrap())
    }

    #[tokio::test]
    async fn a_refused_connection_leaves_the_body_for_the_next_attempt() {
        // A socket that is bound and does not listen refuses connections.
        let closed = tokio::net::TcpSocket::new_v4().unwrap();
        closed.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let channel = StoreDialer::default().channel(&closed.local_addr().unwrap().to_string()).unwrap();
        let (unsent, body) = Unsent::lend(Body::new("request".to_owned()));
        channel.oneshot(http::Request::new(body)).await.unwrap_err();
        assert_eq!(read(unsent.take().unwrap()).await.unwrap(), "request");
    }

    #[tokio::test]
    async fn a_body_is_either_sent_or_taken_back() {
        let (unsent, body) = Unsent::lend(Body::new("request".to_owned()));
        assert_eq!(read(body).await.unwrap(), "request");
        assert!(unsent.take().is_none());

        let (unsent, body) = Unsent::lend(Body::new("request".to_owned()));
        assert!(unsent.take().is_some());
        assert!(read(body).await.is_err());
    }
}
