//! Tests of the server against the HTTP/2 client of the `h2` crate.

use std::sync::atomic::Ordering;

use bytes::Bytes;
use futures_util::future::join_all;
use h2::Reason;
use h2::client::{Builder, ResponseFuture, SendRequest};
use http::{HeaderMap, HeaderValue, Request, StatusCode};
use proptest::prelude::*;

use crate::server::{MESSAGE, Server, settle, start};

async fn connect(builder: &Builder, line_bytes: usize) -> (SendRequest<Bytes>, Server) {
    let (socket, server) = start(line_bytes);
    let (client, connection) = builder.handshake(socket).await.unwrap();
    tokio::spawn(connection);
    (client, server)
}

async fn ask(client: &SendRequest<Bytes>, path: &str, headers: HeaderMap, body: Vec<u8>) -> ResponseFuture {
    let mut request = Request::post(format!("http://db.test{path}")).body(()).unwrap();
    *request.headers_mut() = headers;
    let (response, mut stream) = client.clone().ready().await.unwrap().send_request(request, false).unwrap();
    stream.send_data(body.into(), true).unwrap();
    response
}

async fn get(client: &SendRequest<Bytes>, path: &str) -> ResponseFuture {
    ask(client, path, HeaderMap::new(), Vec::new()).await
}

/// Reads a complete response, and returns its headers, body and trailers.
async fn whole(response: ResponseFuture) -> Result<(HeaderMap, Vec<u8>, HeaderMap), h2::Error> {
    let (head, mut body) = response.await?.into_parts();
    let mut bytes = Vec::new();
    while let Some(data) = body.data().await.transpose()? {
        body.flow_control().release_capacity(data.len())?;
        bytes.extend_from_slice(&data);
    }
    Ok((head.headers, bytes, body.trailers().await?.unwrap_or_default()))
}

fn headers() -> impl Strategy<Value = HeaderMap> {
    let value = prop::collection::vec(prop_oneof![Just(9_u8), 0x21..0x7f_u8, 0x80..=0xff_u8], 0..300);
    prop::collection::vec(("x[a-c]", value), 0..6).prop_map(|fields| {
        let value = |bytes: &[u8]| HeaderValue::from_bytes(bytes.trim_ascii()).unwrap();
        fields.into_iter().map(|(name, bytes)| (name.parse().unwrap(), value(&bytes))).collect()
    })
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 48, rng_seed: prop::test_runner::RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn bodies_round_trip_with_any_windows_and_chunking(
        requests in prop::collection::vec((headers(), prop_oneof![0..100_usize, 0..70_000_usize], any::<bool>()), 1..12),
        window in prop_oneof![100..20_000_u32, Just(1 << 20)],
        table in prop_oneof![Just(0_u32), Just(100), Just(4096)],
        line_bytes in prop_oneof![64..300_usize, Just(1 << 20)],
    ) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build().unwrap();
        runtime.block_on(async {
            let (client, _server) = connect(Builder::new().initial_window_size(window).header_table_size(table), line_bytes).await;
            let client = &client;
            join_all(requests.into_iter().map(|(headers, bytes, is_apart)| async move {
                let body: Vec<u8> = (0..bytes).map(|n| (n % 251) as u8).collect();
                let echoed = ask(client, if is_apart { "/?apart" } else { "/" }, headers.clone(), body.clone()).await;
                assert_eq!(whole(echoed).await.unwrap(), (headers, body, HeaderMap::new()));
                assert_eq!(whole(get(client, "/grpc").await).await.unwrap().1, MESSAGE);
            }))
            .await;
        });
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bodies_larger_than_all_windows_pass_concurrently() {
    let (client, _server) = connect(&Builder::new(), 64 << 10).await;
    let echo = |n| {
        let client = &client;
        async move { whole(ask(client, "/?apart", HeaderMap::new(), vec![n; 5 << 20]).await).await.unwrap().1 }
    };
    for (n, body) in (0..).zip(join_all((0..3).map(echo)).await) {
        assert!(body == vec![n; 5 << 20]);
    }
}

#[tokio::test(start_paused = true)]
async fn calls_that_differ_in_their_own_headers_share_cached_headers() {
    let (client, server) = connect(&Builder::new(), 4096).await;
    for n in 0..300 {
        let fields = [("traceparent", n), ("request-id", n + 1), ("request-id", n + 2)];
        let headers =
            HeaderMap::from_iter(fields.map(|(name, n)| (name.parse().unwrap(), HeaderValue::from(n))));
        assert_eq!(whole(ask(&client, "/", headers.clone(), Vec::new()).await).await.unwrap().0, headers);
    }
    assert!(whole(get(&client, "/").await).await.unwrap().0.is_empty());
    assert_eq!(server.seen.heads.load(Ordering::Relaxed), 1);
}

#[tokio::test(start_paused = true)]
async fn calls_that_differ_in_their_timeouts_share_cached_headers() {
    let (client, server) = connect(&Builder::new(), 4096).await;
    for n in 0..300 {
        let timeout = HeaderValue::try_from(format!("{n}m")).unwrap();
        let headers = HeaderMap::from_iter([("grpc-timeout".parse().unwrap(), timeout.clone())]);
        let (.., trailers) = whole(ask(&client, "/", headers.clone(), Vec::new()).await).await.unwrap();
        assert_eq!(trailers["timeout"], timeout);
        let (head, body, trailers) = whole(ask(&client, "/grpc", headers, Vec::new()).await).await.unwrap();
        assert!(
            head["content-type"] == "application/grpc" && body == MESSAGE && trailers["grpc-status"] == "0"
        );
    }
    assert_eq!(server.seen.heads.load(Ordering::Relaxed), 2);
}

#[tokio::test(start_paused = true)]
async fn a_stalled_panicking_oversized_or_unread_request_blocks_no_other() {
    let (client, _server) = connect(Builder::new().initial_window_size(1000), 4096).await;
    let _others = (get(&client, "/wait").await, get(&client, "/long").await);
    for path in ["/panic", "/panic?apart"] {
        assert_eq!(get(&client, path).await.await.unwrap_err().reason(), Some(Reason::INTERNAL_ERROR));
    }
    let long = HeaderMap::from_iter([("a".parse().unwrap(), "~".repeat(20_000).parse().unwrap())]);
    let refused = ask(&client, "/", long, Vec::new()).await.await.unwrap();
    assert_eq!(refused.status(), StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE);
    assert_eq!(whole(get(&client, "/grpc").await).await.unwrap().1, MESSAGE);
}

#[tokio::test(start_paused = true)]
async fn unread_streams_do_not_block_their_connection() {
    let (client, _server) = connect(&Builder::new(), 64 << 10).await;
    let mut unread = Vec::new();
    for _ in 0..6 {
        unread.push(ask(&client, "/wait", HeaderMap::new(), vec![0; 3 << 20]).await);
        settle().await;
    }
    let echo = whole(ask(&client, "/", HeaderMap::new(), vec![7; 100_000]).await);
    let echo = tokio::time::timeout(std::time::Duration::from_secs(60), echo).await;
    assert!(echo.expect("the connection is blocked").unwrap().1 == vec![7; 100_000]);
}

#[tokio::test(start_paused = true)]
async fn a_cancelled_request_aborts_its_handler() {
    let (client, server) = connect(&Builder::new(), 4096).await;
    let mut waiting =
        join_all(["/wait", "/wait?apart", "/long", "/long?apart"].map(|path| get(&client, path))).await;
    settle().await;
    assert_eq!(server.seen.calls(), 4);
    waiting.clear();
    settle().await;
    assert_eq!(server.seen.calls(), 0);
}

#[tokio::test(start_paused = true)]
async fn shutdown_completes_requests_in_flight() {
    let (client, server) = connect(&Builder::new(), 4096).await;
    let long = get(&client, "/long").await;
    settle().await;
    server.stop.send(()).unwrap();
    settle().await;
    assert!(client.ready().await.is_err() && !server.ended.is_finished());
    assert_eq!(whole(long).await.unwrap().1.len(), 1 << 20);
    server.ended.await.unwrap().unwrap();
}

#[tokio::test(start_paused = true)]
async fn shutdown_serves_a_request_that_the_client_queued_before_it_read_goaway() {
    let (socket, server) = start(4096);
    let (client, mut connection) = Builder::new().handshake::<_, Bytes>(socket).await.unwrap();
    tokio::select! { _ = &mut connection => panic!("the connection has ended"), () = settle() => {} }
    server.stop.send(()).unwrap();
    settle().await;
    let queued = get(&client, "/long").await;
    tokio::spawn(connection);
    assert_eq!(whole(queued).await.unwrap().1.len(), 1 << 20);
    server.ended.await.unwrap().unwrap();
}
