//! Lets a forwarded request go to another store if no connection to the first one could be opened.

use std::error::Error;
use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll};

use bytes::Bytes;
use http_body::Frame;
use tonic::body::Body;
use tonic::{ConnectError, Status};

/// A request body that stays available for another attempt until one attempt begins to read it.
#[derive(Clone)]
pub(super) struct Unsent(Arc<Mutex<Option<Body>>>);

impl Unsent {
    pub(super) fn new(body: Body) -> Self {
        Self(Arc::new(Mutex::new(Some(body))))
    }

    /// Returns the body for one attempt.
    pub(super) fn attempt(&self) -> Body {
        Body::new(Attempt { unsent: self.clone(), taken: None })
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
            *taken = unsent.0.lock().unwrap_or_else(PoisonError::into_inner).take();
        }
        match taken {
            Some(body) => Pin::new(body).poll_frame(cx),
            None => Poll::Ready(Some(Err(Status::internal("pontoon: the request was forwarded twice")))),
        }
    }

    fn is_end_stream(&self) -> bool {
        self.taken.as_ref().is_some_and(Body::is_end_stream)
    }
}

/// Returns whether a call failed because its connection could not be opened, so that nothing was sent.
pub(super) fn is_connect_error(error: &(dyn Error + 'static)) -> bool {
    std::iter::successors(Some(error), |&error| error.source()).any(<dyn Error>::is::<ConnectError>)
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use http_body::Body as _;
    use tower::ServiceExt as _;

    use super::*;
    use crate::tls::StoreDialer;

    #[tokio::test]
    async fn a_refused_connection_leaves_the_body_for_the_next_attempt() {
        // A socket that is bound and does not listen refuses connections.
        let closed = tokio::net::TcpSocket::new_v4().unwrap();
        closed.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let channel = StoreDialer::default().channel(&closed.local_addr().unwrap().to_string()).unwrap();
        let unsent = Unsent::new(Body::new("request".to_owned()));
        let error = channel.oneshot(http::Request::new(unsent.attempt())).await.unwrap_err();
        assert!(is_connect_error(&error), "{error:?}");
        assert!(!is_connect_error(&std::io::Error::other("connection reset")));

        let read = async |mut body: Body| poll_fn(|cx| Pin::new(&mut body).poll_frame(cx)).await.unwrap();
        assert_eq!(read(unsent.attempt()).await.unwrap().into_data().unwrap(), "request");
        assert!(read(unsent.attempt()).await.is_err());
    }
}
