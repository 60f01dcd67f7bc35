//! Tests with misbehaving clients that write raw frames.

use std::time::Duration;

use pontoon_http2::{Ended, PREFACE};
use proptest::prelude::*;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream};

use crate::server::{Server, settle, start};

pub(crate) const DATA: u8 = 0;
pub(crate) const HEADERS: u8 = 1;
pub(crate) const RST_STREAM: u8 = 3;
pub(crate) const SETTINGS: u8 = 4;
pub(crate) const PING: u8 = 6;
pub(crate) const GOAWAY: u8 = 7;
pub(crate) const WINDOW_UPDATE: u8 = 8;
pub(crate) const CONTINUATION: u8 = 9;

pub(crate) fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    [&(payload.len() as u32).to_be_bytes()[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
}

/// Returns the HEADERS frame of a POST request for `path`, without END_STREAM.
pub(crate) fn request(stream: u32, path: &str) -> Vec<u8> {
    frame(HEADERS, 4, stream, &[&[0x83, 0x86, 0x04, path.len() as u8], path.as_bytes()].concat())
}

fn streams(count: u32) -> impl Iterator<Item = u32> {
    (0..count).map(|n| 2 * n + 1)
}

pub(crate) struct Client {
    socket: DuplexStream,
    server: Server,
}

impl Client {
    pub(crate) async fn new(line_bytes: usize) -> Self {
        let (mut socket, server) = start(line_bytes);
        socket.write_all(&[PREFACE, &frame(SETTINGS, 0, 0, &[])].concat()).await.unwrap();
        Self { socket, server }
    }

    /// Sends `bytes`, and returns the type, stream and payload of each frame that arrives until the server is idle.
    pub(crate) async fn exchange(&mut self, bytes: &[u8]) -> Vec<(u8, u32, Vec<u8>)> {
        let (mut reading, mut writing) = tokio::io::split(&mut self.socket);
        let mut heard = Vec::new();
        let read = tokio::time::timeout(Duration::from_millis(10), reading.read_to_end(&mut heard));
        let _ = tokio::join!(read, writing.write_all(bytes));
        let (mut rest, mut frames) = (&heard[..], Vec::new());
        while let Some((&[a, b, c, kind, _, stream @ ..], more)) = rest.split_first_chunk::<9>() {
            let payload;
            (payload, rest) = more.split_at(u32::from_be_bytes([0, a, b, c]) as usize);
            frames.push((kind, u32::from_be_bytes(stream), payload.to_vec()));
        }
        frames
    }

    /// Sends `bytes`, and returns the error codes of the server's frames of type `kind`.
    async fn codes(&mut self, bytes: &[u8], kind: u8) -> Vec<u8> {
        let frames = self.exchange(bytes).await.into_iter().filter(|frame| frame.0 == kind);
        frames.map(|(.., payload)| payload[if kind == GOAWAY { 7 } else { 3 }]).collect()
    }
}

/// Returns the bytes that the server sends for a request before the runtime polls another socket.
async fn bytes_in_one_turn(path: &str) -> usize {
    let mut client = Client::new(16 << 20).await;
    let windows = [frame(SETTINGS, 0, 0, &[0, 4, 1, 0, 0, 0]), frame(WINDOW_UPDATE, 0, 0, &[1, 0, 0, 0])];
    client.socket.write_all(&[windows.concat(), request(1, path)].concat()).await.unwrap();
    // The other end is closed, so this socket is readable as soon as the runtime polls it.
    let (other, _) = tokio::net::UnixStream::pair().unwrap();
    other.readable().await.unwrap();
    client.socket.read(&mut vec![0; 16 << 20]).await.unwrap()
}

#[tokio::test]
async fn a_long_response_lets_the_runtime_poll_other_sockets() {
    let sent = bytes_in_one_turn("/long").await;
    assert!((64 << 10..512 << 10).contains(&sent), "{sent} bytes of 1 MiB came first");
}

#[tokio::test]
async fn a_response_that_must_keep_pace_gets_a_longer_turn() {
    let sent = bytes_in_one_turn("/live").await;
    assert!((1 << 20..4 << 20).contains(&sent), "{sent} bytes of 8 MiB came first");
}

#[tokio::test(start_paused = true)]
async fn a_protocol_error_ends_the_connection_with_its_code() {
    let waits = |then: Vec<u8>| [request(1, "/wait"), then].concat();
    let unfinished = |then: Vec<u8>| [frame(HEADERS, 0, 1, &[0x83]), then].concat();
    // An HPACK bomb: a field of 4,000 bytes, followed by 100 one-byte references to it.
    let bomb = [&[0x40, 1, b'a', 0x7f, 0xa1, 0x1e][..], &[b'v'; 4000], &[0xbe; 100]].concat();
    let cases = [
        (frame(DATA, 0, 0, b"x"), 1),
        (frame(DATA, 0, 1, b"x"), 1),
        (request(2, "/"), 1),
        (frame(RST_STREAM, 0, 1, &[0; 4]), 1),
        (frame(CONTINUATION, 4, 1, &[]), 1),
        (frame(5, 4, 1, &[0; 4]), 1),
        (frame(PING, 0, 1, &[0; 8]), 1),
        (frame(WINDOW_UPDATE, 0, 0, &[0; 4]), 1),
        (frame(SETTINGS, 0, 0, &[0, 5, 0, 0, 0, 1]), 1),
        (waits(frame(DATA, 8, 1, &[5, 0])), 1),
        (unfinished(frame(PING, 0, 0, &[0; 8])), 1),
        (frame(WINDOW_UPDATE, 0, 0, &[0x7f, 0xff, 0xff, 0xff]), 3),
        (frame(SETTINGS, 0, 0, &[0, 4, 0x80, 0, 0, 0]), 3),
        (frame(PING, 0, 0, &[0; 7]), 6),
        (frame(SETTINGS, 0, 0, &[0; 5]), 6),
        (waits(frame(DATA, 0, 1, &[0; 16_385])), 6),
        (frame(HEADERS, 4, 1, &[0xff, 0x7f]), 9),
        (frame(HEADERS, 4, 1, &bomb), 9),
        (frame(PING, 0, 0, &[0; 8]).repeat(4), 11),
        (unfinished(frame(CONTINUATION, 0, 1, &[]).repeat(100)), 11),
        (unfinished(frame(CONTINUATION, 0, 1, &[0x83; 16_384]).repeat(5)), 11),
    ];
    for (n, (bytes, code)) in cases.into_iter().enumerate() {
        let mut client = Client::new(1 << 20).await;
        assert_eq!(client.codes(&bytes, GOAWAY).await, [code], "case {n}");
        assert!(matches!(client.server.ended.await, Ok(Err(Ended::Rule(_)))));
        assert_eq!(client.server.seen.calls(), 0);
    }
}

#[tokio::test(start_paused = true)]
async fn a_malformed_request_resets_only_its_stream() {
    let waits = |then: Vec<u8>| [request(1, "/wait"), then].concat();
    let cases = [
        (frame(HEADERS, 4, 1, &[0x83]), 1),
        (waits(request(1, "/again")), 1),
        (waits(frame(WINDOW_UPDATE, 0, 1, &[0; 4])), 1),
        (waits(frame(DATA, 0, 1, &[0; 16_384]).repeat(129)), 3),
        (waits(frame(DATA, 1, 1, b"x").repeat(2)), 5),
    ];
    for (n, (bytes, code)) in cases.into_iter().enumerate() {
        let mut client = Client::new(1 << 20).await;
        assert_eq!(client.codes(&bytes, RST_STREAM).await, [code], "case {n}");
        let next = [frame(0x77, 0, 0, b"unknown"), request(3, "/grpc")].concat();
        assert!(client.exchange(&next).await.iter().any(|frame| (frame.0, frame.1) == (DATA, 3)));
    }
}

/// After the server has responded early, the client may still send the request's DATA frames. They must not
/// be treated as errors: a library that does so closes the connection after 1,024 of them.
#[tokio::test(start_paused = true)]
async fn an_early_response_keeps_the_connection_open() {
    let mut client = Client::new(1 << 20).await;
    let requests: Vec<_> = streams(3000).flat_map(|id| request(id, "/early")).collect();
    assert_eq!(client.codes(&requests, RST_STREAM).await, [0; 3000]);
    // Send more data than the connection's flow-control window holds.
    let messages = streams(3000).flat_map(|id| frame(DATA, 1, id, &[0; 4096]));
    let heard = client.exchange(&messages.chain(frame(PING, 0, 0, b"8 bytes.")).collect::<Vec<_>>()).await;
    assert_eq!(heard.last(), Some(&(PING, 0, b"8 bytes.".to_vec())));
}

#[tokio::test(start_paused = true)]
async fn requests_are_bounded_and_those_that_are_reset_count_no_more() {
    let mut client = Client::new(1 << 20).await;
    let requests: Vec<_> = streams(10_003).flat_map(|id| request(id, "/wait")).collect();
    assert_eq!(client.codes(&requests, RST_STREAM).await, [7; 3]);
    assert_eq!(client.server.seen.calls(), 10_000);
    let resets: Vec<_> = streams(9_999).flat_map(|id| frame(RST_STREAM, 0, id, &[0, 0, 0, 8])).collect();
    client.exchange(&[resets, request(30_001, "/wait?apart")].concat()).await;
    assert_eq!(client.server.seen.calls(), 2);
    drop(client.socket);
    settle().await;
    assert_eq!(client.server.seen.calls(), 0);
}

#[tokio::test(start_paused = true)]
async fn the_stream_with_the_most_unread_bytes_is_reset_when_the_budget_is_exhausted() {
    let mut client = Client::new(1 << 20).await;
    let unread =
        |id, frames| [request(id, "/wait"), frame(DATA, 0, id, &[0; 16_384]).repeat(frames)].concat();
    let resets = |frames: Vec<(u8, u32, Vec<u8>)>| -> Vec<_> {
        frames.into_iter().filter(|frame| frame.0 == RST_STREAM).map(|frame| (frame.1, frame.2[3])).collect()
    };
    // These 512 frames of 16 KiB exactly fill the default memory budget of 8 MiB.
    let full = [unread(1, 100), unread(3, 128), unread(5, 100), unread(7, 100), unread(9, 84)].concat();
    assert_eq!(resets(client.exchange(&full).await), []);
    assert_eq!(resets(client.exchange(&unread(11, 1)).await), [(3, 11)]);
    assert_eq!(resets(client.exchange(&unread(13, 127)).await), [], "the reset released its bytes");
    assert_eq!(client.server.seen.calls(), 6);
}

#[tokio::test(start_paused = true)]
async fn a_client_that_does_not_read_is_not_read_until_it_does() {
    const FRAMES: usize = 300_000;
    let mut client = Client::new(4096).await;
    let (flood, mut taken) = (frame(SETTINGS, 0, 0, &[]).repeat(FRAMES), 0);
    while let Ok(bytes) =
        tokio::time::timeout(Duration::from_millis(10), client.socket.write(&flood[taken..])).await
    {
        taken += bytes.unwrap();
        assert!(taken < 5 << 18, "its answers gather without end");
    }
    let answers = client.exchange(&flood[taken..]).await.into_iter().filter(|frame| frame.2.is_empty());
    assert_eq!(answers.count(), FRAMES + 1);
}

#[tokio::test(start_paused = true)]
async fn responses_respect_changing_windows() {
    let mut client = Client::new(1 << 20).await;
    let first_window = |bytes: u32| frame(SETTINGS, 0, 0, &[&[0, 4], &bytes.to_be_bytes()[..]].concat());
    let more = |stream, bytes: u32| frame(WINDOW_UPDATE, 0, stream, &bytes.to_be_bytes());
    let steps = [
        ([first_window(10), request(1, "/long")].concat(), 10),
        ([first_window(0), more(1, 15)].concat(), 5),
        (first_window(1 << 20), 65_535 - 15),
        (request(3, "/grpc"), 0),
        (more(0, 100), 100),
    ];
    for (n, (bytes, wanted)) in steps.into_iter().enumerate() {
        let data = client.exchange(&bytes).await.into_iter().filter(|frame| frame.0 == DATA);
        assert_eq!(data.map(|frame| frame.2.len()).sum::<usize>(), wanted, "step {n}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_client_that_answers_no_ping_is_dropped() {
    let client = Client::new(4096).await;
    assert!(matches!(client.server.ended.await, Ok(Err(Ended::Silent))));
}

fn any_frame() -> impl Strategy<Value = Vec<u8>> {
    let stream = (0..6_u32).prop_map(|n| (2 * n).saturating_sub(1));
    let payload = prop_oneof![Just(4_usize), Just(6), Just(8), 0..20_usize]
        .prop_flat_map(|bytes| prop::collection::vec(prop_oneof![3 => Just(0), 1 => any::<u8>()], bytes));
    let path = prop::sample::select(&["/", "/?apart", "/wait", "/long", "/early", "/grpc"][..]);
    prop_oneof![
        3 => (1..6_u32, path).prop_map(|(n, path)| request(2 * n - 1, path)),
        3 => (0..2_u8, payload.clone()).prop_map(|(flags, payload)| frame(DATA, flags, 1, &payload)),
        2 => (0..11_u8, any::<u8>(), stream, payload).prop_map(|(kind, flags, id, bytes)| frame(kind, flags, id, &bytes)),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 2000, rng_seed: prop::test_runner::RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn no_frames_cause_a_panic_or_leave_work_behind(frames in prop::collection::vec(any_frame(), 0..12)) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build().unwrap();
        runtime.block_on(async {
            let mut client = Client::new(1 << 20).await;
            for frame in [request(1, "/")].iter().chain(&frames) {
                client.exchange(frame).await;
            }
            drop(client.socket);
            assert!(client.server.ended.await.is_ok());
            settle().await;
            assert_eq!(client.server.seen.calls(), 0);
        });
    }
}
