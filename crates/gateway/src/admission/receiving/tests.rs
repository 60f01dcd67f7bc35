use std::convert::Infallible;
use std::future::poll_fn;
use std::time::Duration;

use futures_util::FutureExt as _;
use pontoon_flow::tenant_pool::Size;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::time::{Instant, sleep, timeout};

use super::*;
use crate::admission::Pool;

const PUT: &str = "/etcdserverpb.KV/Put";
const WATCH: &str = "/etcdserverpb.Watch/Watch";
const FILL: &str = "/pontoon.v1.Restore/Fill";

/// A body that ends when its sender is dropped.
struct Chunks(UnboundedReceiver<Vec<u8>>);

impl Body for Chunks {
    type Data = Bytes;
    type Error = Infallible;
    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        self.0.poll_recv(cx).map(|chunk| chunk.map(|chunk| Ok(Frame::data(chunk.into()))))
    }
}

fn layer(pool_bytes: usize, message_bytes_max: usize) -> ReceivingLayer {
    let request_bytes = Pool::new("test", Size::of(pool_bytes, pool_bytes));
    ReceivingLayer::new(Arc::new(Pools { request_bytes, ..Pools::default() }), message_bytes_max)
}

fn open(
    layer: &ReceivingLayer,
    path: &str,
    first: &[Vec<u8>],
) -> (UnboundedSender<Vec<u8>>, Received<Chunks>) {
    let (client, chunks) = unbounded_channel();
    first.iter().for_each(|chunk| client.send(chunk.clone()).unwrap());
    (client, layer.wrap(Request::post(path).body(Chunks(chunks)).unwrap()).into_body())
}

async fn next(body: &mut Received<Chunks>) -> Result<Bytes, Code> {
    let frame = poll_fn(|cx| body.poll_next(cx)).await.expect("the body has not ended");
    frame.map(|frame| frame.into_data().unwrap()).map_err(|status| status.code())
}

/// The prefix of a message of `length`, and its first `sent` bytes.
fn message(length: u32, sent: usize) -> Vec<u8> {
    [0].into_iter().chain(length.to_be_bytes()).chain(std::iter::repeat_n(7, sent)).collect()
}

#[tokio::test]
async fn unfinished_requests_are_bounded_and_small_ones_still_pass() {
    let layer = layer(1 << 20, usize::MAX);
    // A message is charged from its prefix on, and also when it is complete but its request has not ended.
    for first in [message(100_000, 0), message(100_000, 100_000)] {
        let first = [first];
        let mut held = Vec::new();
        for _ in 0..10 {
            let (client, mut body) = open(&layer, PUT, &first);
            next(&mut body).await.unwrap();
            held.push((client, body));
        }
        assert_eq!(next(&mut open(&layer, PUT, &first).1).await, Err(Code::ResourceExhausted));
        next(&mut open(&layer, PUT, &[message(1_000, 1_000)]).1).await.unwrap();
        assert_eq!(layer.pools.request_bytes.used(), 10 * 100_005);
        drop(held);
        assert_eq!(layer.pools.request_bytes.used(), 0);
    }
}

#[tokio::test]
async fn a_unary_request_stays_charged_until_it_is_done() {
    let layer = layer(1 << 20, usize::MAX);
    let request = async {
        next(&mut open(&layer, PUT, &[message(100_000, 100_000)]).1).await.unwrap();
        assert_eq!(layer.pools.request_bytes.used(), 100_005);
    };
    admission::scope(Account::for_connection(), request).await;
    assert_eq!(layer.pools.request_bytes.used(), 0);
}

#[tokio::test]
async fn a_stream_is_charged_for_its_largest_message_however_it_is_chunked() {
    let layer = layer(1 << 20, usize::MAX);
    let sent = [message(300_000, 300_000), message(0, 0), message(100_000, 100_000)].concat();
    for size in [3, 4_096, 100_007, 1 << 20] {
        let chunks: Vec<_> = sent.chunks(size).map(<[u8]>::to_vec).collect();
        let (_client, mut body) = open(&layer, WATCH, &chunks);
        let mut received = Vec::new();
        while received.len() < sent.len() {
            received.extend_from_slice(&next(&mut body).await.unwrap());
        }
        assert!(received == sent);
        assert_eq!(layer.pools.request_bytes.used(), 300_005, "chunks of {size}");
    }
}

#[tokio::test]
async fn an_oversized_message_is_rejected_by_its_prefix() {
    let layer = layer(1 << 20, 1_000);
    let (_client, mut body) = open(&layer, WATCH, &[message(1_000, 1_000), message(1_001, 0)]);
    let failure = body.watch_failure();
    next(&mut body).await.unwrap();
    assert!(poll_fn(|cx| Pin::new(&mut body).poll_frame(cx)).await.unwrap().is_err());
    let status = failure.get().unwrap();
    assert_eq!(status.code(), Code::ResourceExhausted);
    assert_eq!(status.message(), "grpc: received message larger than max (1001 vs. 1000)");
    next(&mut open(&layer, FILL, &[message(5_000, 5_000)]).1)
        .await
        .expect("other services have their own limits");
}

#[tokio::test(start_paused = true)]
async fn an_incomplete_request_times_out_and_an_idle_stream_does_not() {
    let layer = layer(1 << 20, usize::MAX);
    let cases = [
        (PUT, None, true),
        (PUT, Some(message(1_000, 10)), true),
        (PUT, Some(message(10, 10)), true),
        (WATCH, Some(message(1_000, 10)), true),
        (WATCH, Some(message(10, 10)), false),
        (WATCH, None, false),
        ("/etcdserverpb.Lease/LeaseKeepAlive", None, false),
    ];
    for (n, (path, first, expires)) in cases.into_iter().enumerate() {
        let (_client, mut body) = open(&layer, path, first.as_slice());
        if first.is_some() {
            next(&mut body).await.unwrap();
        }
        let start = Instant::now();
        let ended = timeout(Duration::from_secs(3600), next(&mut body)).await.ok();
        let ended = ended.map(|ended| (ended, start.elapsed().as_secs()));
        assert_eq!(ended, expires.then_some((Err(Code::DeadlineExceeded), 30)), "case {n}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_trickle_does_not_extend_the_timeout() {
    let (client, mut body) = open(&layer(1 << 20, usize::MAX), FILL, &[message(1_000, 0)]);
    tokio::spawn(async move {
        while client.send(vec![7]).is_ok() {
            sleep(Duration::from_millis(700)).await;
        }
    });
    let start = Instant::now();
    while next(&mut body).await.is_ok() {}
    assert_eq!(start.elapsed().as_secs(), 30);
}

#[tokio::test(start_paused = true)]
async fn a_long_stream_whose_chunks_never_end_at_a_message_boundary_does_not_time_out() {
    let (client, mut body) = open(&layer(1 << 20, usize::MAX), FILL, &[message(1_000, 500)]);
    tokio::spawn(async move {
        while client.send([vec![7; 500], message(1_000, 500)].concat()).is_ok() {
            sleep(Duration::from_secs(1)).await;
        }
    });
    for _ in 0..200 {
        next(&mut body).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn backpressure_within_a_message_does_not_count_against_the_client() {
    let (client, mut body) = open(&layer(1 << 20, usize::MAX), FILL, &[message(1_000, 10)]);
    next(&mut body).await.unwrap();
    assert!(next(&mut body).now_or_never().is_none());
    // The service does not read for ten minutes.
    sleep(Duration::from_secs(600)).await;
    assert!(timeout(Duration::from_secs(20), next(&mut body)).await.is_err());
    client.send(vec![7; 990]).unwrap();
    next(&mut body).await.unwrap();
}

#[tokio::test]
async fn a_flood_of_empty_messages_yields_to_the_runtime() {
    let (_client, mut body) = open(&layer(16 << 20, usize::MAX), WATCH, &[message(0, 0).repeat(400_000)]);
    let mut bytes = 0;
    while let Some(slice) = next(&mut body).now_or_never() {
        bytes += slice.unwrap().len();
    }
    assert!((1..2 * SMALL_BYTES).contains(&bytes), "{bytes} bytes without a yield");
    next(&mut body).await.unwrap();
}
