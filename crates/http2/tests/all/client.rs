//! The client, against this crate's server and against another implementation of HTTP/2.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use futures_util::stream::{self, StreamExt as _};
use http::{HeaderMap, HeaderValue, Response};
use http_body::Frame;
use http_body_util::{BodyExt as _, Full, StreamBody};
use pontoon_http2::{Allowance, Client, EncodedHead, NARROW_WINDOW_BYTES, WIDE_WINDOW_BYTES};
use tokio::io::DuplexStream;

use crate::server::{MESSAGE, Server, start};

fn client_of(pipe: DuplexStream) -> Client {
    Client::connect(async { Ok::<_, Infallible>(pipe) })
}

fn connect(pipe_bytes: usize) -> (Client, Server) {
    let (pipe, server) = start(pipe_bytes);
    (client_of(pipe), server)
}

fn head(path: &str) -> EncodedHead {
    EncodedHead::new(path, &HeaderMap::new())
}

fn body(bytes: usize) -> Full<Bytes> {
    Full::new((0..bytes).map(|n| (n % 251) as u8).collect())
}

/// Completes once all other tasks wait. The tests' clock is paused.
async fn settle() {
    tokio::time::sleep(Duration::from_millis(1)).await;
}

#[tokio::test(start_paused = true)]
async fn calls_of_any_size_are_echoed_with_their_headers_and_timeouts() {
    let value = HeaderValue::from_str(&"v".repeat(9_000)).unwrap();
    let headers = [("name", value.clone()), ("connection", value.clone()), ("grpc-timeout", value.clone())];
    let head = EncodedHead::new(
        "/echo",
        &headers.into_iter().map(|(name, it)| (name.parse().unwrap(), it)).collect(),
    );
    for (pipe_bytes, largest) in [(7, 100_000), (1 << 20, 3 * WIDE_WINDOW_BYTES)] {
        let (client, _server) = connect(pipe_bytes);
        let echo = async |bytes| {
            let timeout = HeaderValue::from(bytes);
            let (head, reply) =
                client.call(&head, Some(&timeout), body(bytes)).await.unwrap().into_response().into_parts();
            assert_eq!(head.headers["name"], value);
            let reply = reply.collect().await.unwrap();
            assert_eq!(reply.trailers().unwrap()["timeout"], timeout);
            assert!(reply.to_bytes() == body(bytes).collect().await.unwrap().to_bytes(), "{bytes} bytes");
        };
        join_all([largest, 0, 1, 16 << 10, largest, (16 << 10) + 1].map(echo)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn small_calls_share_their_headers_and_need_no_response_head() {
    let ((client, server), head) = (connect(1 << 20), head("/grpc"));
    let call = async |_| client.call(&head, None, body(10)).await.unwrap().take_success(100);
    assert!(join_all((0..500).map(call)).await.iter().all(|message| message.as_deref() == Some(MESSAGE)));
    assert_eq!(server.seen.heads.load(Ordering::Relaxed), 1);
    let mut reply = client.call(&head, None, body(10)).await.unwrap();
    assert_eq!(reply.take_success(MESSAGE.len() - 1), None);
    assert_eq!(reply.into_response().collect().await.unwrap().trailers().unwrap()["grpc-status"], "0");
}

#[tokio::test(start_paused = true)]
async fn an_unread_response_delays_no_other_call_and_a_dropped_call_is_cancelled() {
    let (client, server) = connect(1 << 16);
    let endless = stream::repeat_with(|| Ok::<_, Infallible>(Frame::data(Bytes::from(vec![1; 1 << 16]))));
    let mut unread = client.call(&head("/echo"), None, StreamBody::new(endless)).await.unwrap();
    assert!(unread.frame().await.unwrap().unwrap().is_data());
    settle().await;
    let long = client.call(&head("/long"), None, body(0)).await.unwrap();
    assert_eq!(long.collect().await.unwrap().to_bytes().len(), 1 << 20);
    assert!(
        tokio::time::timeout(Duration::from_secs(1), client.call(&head("/wait"), None, body(1)))
            .await
            .is_err()
    );
    drop(unread);
    settle().await;
    assert_eq!(server.seen.calls(), 0);
    drop(client);
    server.ended.await.unwrap().expect("the client closes an unused connection");
}

struct Limit {
    held: Arc<AtomicUsize>,
    bytes_max: usize,
    widens: bool,
}

impl Allowance for Limit {
    fn hold(&mut self, bytes: usize) -> bool {
        self.held.store(bytes, Ordering::Relaxed);
        bytes <= self.bytes_max
    }

    fn may_widen(&mut self) -> bool {
        self.widens
    }
}

#[tokio::test(start_paused = true)]
async fn an_unread_response_takes_only_the_memory_that_it_is_allowed() {
    let (client, server) = connect(1 << 16);
    let read_once = async |bytes_max, widens| {
        let held = Arc::<AtomicUsize>::default();
        let mut reply = client.call(&head("/long"), None, body(0)).await.unwrap();
        reply.set_allowance(Limit { held: Arc::clone(&held), bytes_max, widens });
        settle().await;
        let first = reply.frame().await.unwrap().unwrap().into_data().unwrap().len();
        settle().await;
        (first, held.load(Ordering::Relaxed), reply.collect().await.map(|rest| rest.to_bytes().len()))
    };
    for (widens, expected) in [(false, NARROW_WINDOW_BYTES), (true, (1 << 20) - NARROW_WINDOW_BYTES)] {
        let (first, held, rest) = read_once(usize::MAX, widens).await;
        assert_eq!((held, first + rest.unwrap()), (expected, 1 << 20));
    }
    assert!(read_once(2 * NARROW_WINDOW_BYTES, true).await.2.unwrap_err().is_over_allowance);
    settle().await;
    assert_eq!(server.seen.calls(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_stream_continues_in_both_directions_during_a_graceful_stop() {
    let (client, server) = connect(1 << 16);
    let (requests, mut queued) = tokio::sync::mpsc::unbounded_channel();
    let frames =
        stream::poll_fn(move |cx| queued.poll_recv(cx)).map(|it| Ok::<_, Infallible>(Frame::data(it)));
    let mut reply = client.call(&head("/echo"), None, StreamBody::new(frames)).await.unwrap();
    server.stop.send(()).unwrap();
    settle().await;
    assert!(!client.is_usable());
    assert!(client.call(&head("/grpc"), None, body(1)).await.unwrap_err().is_unprocessed);
    for message in ["one", "two"].map(Bytes::from) {
        requests.send(message.clone()).unwrap();
        assert_eq!(reply.frame().await.unwrap().unwrap().into_data().unwrap(), message);
    }
    drop(requests);
    assert!(reply.collect().await.unwrap().trailers().is_some());
    server.ended.await.unwrap().unwrap();
}

#[tokio::test(start_paused = true)]
async fn only_a_call_that_the_server_has_not_seen_or_has_refused_counts_as_unprocessed() {
    let refused = Client::connect(async { Err::<DuplexStream, _>("refused") });
    let error = refused.call(&head("/"), None, body(1)).await.unwrap_err();
    assert_eq!((error.to_string().as_str(), error.is_unprocessed), ("refused", true));

    let (near, far) = tokio::io::duplex(1 << 16);
    tokio::spawn(async move {
        let mut server = h2::server::handshake(far).await.unwrap();
        while let Some(Ok((request, mut respond))) = server.accept().await {
            match request.uri().path() {
                "/refuse" => respond.send_reset(h2::Reason::REFUSED_STREAM),
                "/reset" => respond.send_reset(h2::Reason::INTERNAL_ERROR),
                "/empty" => {
                    drop(respond.send_response(Response::builder().status(404).body(()).unwrap(), true));
                }
                _ => return,
            }
        }
    });
    let client = client_of(near);
    let empty = client.call(&head("/empty"), None, body(1)).await.unwrap().into_response();
    assert!(empty.status() == 404 && http_body::Body::is_end_stream(empty.body()));
    for (path, is_unprocessed) in [("/refuse", true), ("/reset", false), ("/close", false), ("/empty", true)]
    {
        let error = client.call(&head(path), None, body(1)).await.unwrap_err();
        assert_eq!(error.is_unprocessed, is_unprocessed, "{path}: {error}");
    }
}
