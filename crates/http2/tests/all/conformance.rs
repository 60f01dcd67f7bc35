//! Conformance with RFC 9113 and RFC 7541, in the areas that h2spec covers. The name of each case begins with
//! the RFC section that it tests.
//!
//! `raw.rs` has the cases for flow control and concurrency limits that need several steps.

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use crate::raw::{
    CONTINUATION, Client, DATA, GOAWAY, HEADERS, PING, RST_STREAM, SETTINGS, WINDOW_UPDATE, frame, request,
};
use crate::server::start;

const PRIORITY: u8 = 2;
const PUSH_PROMISE: u8 = 5;

const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;
const END_BOTH: u8 = END_STREAM | END_HEADERS;
const PADDED: u8 = 8;
const HAS_PRIORITY: u8 = 0x20;

const PROTOCOL: u8 = 1;
const FLOW_CONTROL: u8 = 3;
const STREAM_CLOSED: u8 = 5;
const FRAME_SIZE: u8 = 6;
const COMPRESSION: u8 = 9;

/// `POST`, `http` and `/`, by their indexes in the static table. The test server echoes such a request.
const ECHO: &[u8] = &[0x83, 0x86, 0x84];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Outcome {
    /// The server began a response, and sent no error.
    Served,
    /// The server sent neither a response nor an error.
    Ignored,
    StreamError(u8),
    ConnectionError(u8),
}

use Outcome::{ConnectionError, Ignored, Served, StreamError};

/// Sends the steps of each case on a new connection, and waits for the server after each step.
async fn check(cases: Vec<(&str, Vec<Vec<u8>>, Outcome)>) {
    for (name, steps, expected) in cases {
        let (mut client, mut frames) = (Client::new(1 << 20).await, Vec::new());
        for step in steps {
            frames.extend(client.exchange(&step).await);
        }
        let payload = |kind| frames.iter().find(|frame| frame.0 == kind).map(|frame| &frame.2);
        let outcome = match (payload(GOAWAY), payload(RST_STREAM), payload(HEADERS)) {
            (Some(payload), ..) => ConnectionError(payload[7]),
            (_, Some(payload), _) => StreamError(payload[3]),
            (.., Some(_)) => Served,
            _ => Ignored,
        };
        assert_eq!(outcome, expected, "{name}");
        let pongs = client.exchange(&frame(PING, 0, 0, b"is alive")).await;
        let is_alive = pongs == [(PING, 0, b"is alive".to_vec())];
        assert_eq!(is_alive, !matches!(outcome, ConnectionError(_)), "{name}");
    }
}

fn literal(name: &str, value: &str) -> Vec<u8> {
    [&[0, name.len() as u8], name.as_bytes(), &[value.len() as u8], value.as_bytes()].concat()
}

/// A complete request on stream 1.
fn block(parts: &[&[u8]]) -> Vec<u8> {
    frame(HEADERS, END_BOTH, 1, &parts.concat())
}

/// The headers of a request on stream 1 whose body is still to come.
fn open(fields: &[u8]) -> Vec<u8> {
    frame(HEADERS, END_HEADERS, 1, &[ECHO, fields].concat())
}

fn setting(id: u8, value: u32) -> Vec<u8> {
    frame(SETTINGS, 0, 0, &[&[0, id], &value.to_be_bytes()[..]].concat())
}

fn window(stream: u32, bytes: u32) -> Vec<u8> {
    frame(WINDOW_UPDATE, 0, stream, &bytes.to_be_bytes())
}

#[tokio::test(start_paused = true)]
async fn the_server_begins_with_settings_and_rejects_a_wrong_preface() {
    let (mut socket, _server) = start(1 << 20);
    socket.write_all(b"PRI * HTTP/2.0\r\n\r\nXX\r\n\r\n").await.unwrap();
    let mut received = Vec::new();
    socket.read_to_end(&mut received).await.unwrap();
    assert_eq!(received[3], SETTINGS);
    assert!(received.ends_with(b"\0\0\0\x01this is not HTTP/2"));
}

#[tokio::test(start_paused = true)]
async fn the_first_frame_of_a_client_must_be_settings() {
    for first in
        [block(&[ECHO]), frame(PING, 0, 0, &[0; 8]), frame(SETTINGS, 1, 0, &[]), frame(0x42, 0, 0, &[])]
    {
        let (mut socket, _server) = start(1 << 20);
        socket.write_all(&[pontoon_http2::PREFACE, &first].concat()).await.unwrap();
        let mut received = Vec::new();
        socket.read_to_end(&mut received).await.unwrap();
        assert!(received.ends_with(b"\0\0\0\x01the first frame is not SETTINGS"), "{first:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_response_to_head_has_no_body() {
    for path in ["/long", "/grpc"] {
        let request = block(&[&literal(":method", "HEAD"), &[0x86], &literal(":path", path)]);
        let frames = Client::new(1 << 20).await.exchange(&request).await;
        let kinds: Vec<_> = frames.iter().filter(|frame| frame.1 == 1).map(|frame| frame.0).collect();
        assert_eq!(kinds, [HEADERS], "{path}");
    }
}

#[rustfmt::skip]
#[tokio::test(start_paused = true)]
async fn frames() {
    let waiting = || request(1, "/wait");
    check(vec![
        ("4.1 unknown type", vec![frame(0x77, 0xff, 0, b"x")], Ignored),
        ("4.1 undefined flags", vec![frame(HEADERS, END_BOTH | 0xd2, 1, ECHO)], Served),
        ("4.1 reserved bit", vec![frame(HEADERS, END_BOTH, 1 << 31 | 1, ECHO)], Served),
        ("4.2 largest DATA", vec![open(&[]), frame(DATA, END_STREAM, 1, &[0; 16_384])], Served),
        ("4.2 oversized DATA", vec![open(&[]), frame(DATA, 0, 1, &[0; 16_385])], ConnectionError(FRAME_SIZE)),
        ("4.2 oversized HEADERS", vec![block(&[&[0x83; 16_385]])], ConnectionError(FRAME_SIZE)),
        ("6.1 DATA on stream 0", vec![frame(DATA, 0, 0, b"x")], ConnectionError(PROTOCOL)),
        ("6.1 padded DATA", vec![open(&[]), frame(DATA, END_STREAM | PADDED, 1, &[2, b'x', 0, 0])], Served),
        ("6.1 excess padding", vec![waiting(), frame(DATA, PADDED, 1, &[2, 0])], ConnectionError(PROTOCOL)),
        ("6.2 HEADERS on stream 0", vec![frame(HEADERS, END_BOTH, 0, ECHO)], ConnectionError(PROTOCOL)),
        ("6.2 padding and priority", vec![frame(HEADERS, END_BOTH | PADDED | HAS_PRIORITY, 1, &[&[1, 0, 0, 0, 0, 9], ECHO, &[0]].concat())], Served),
        ("6.2 excess padding", vec![frame(HEADERS, END_BOTH | PADDED, 1, &[&[4], ECHO].concat())], ConnectionError(PROTOCOL)),
        ("6.2 short priority", vec![frame(HEADERS, END_BOTH | HAS_PRIORITY, 1, ECHO)], ConnectionError(FRAME_SIZE)),
        ("6.3 PRIORITY on an idle stream", vec![frame(PRIORITY, 0, 9, &[0, 0, 0, 3, 255]), block(&[ECHO])], Served),
        ("6.3 PRIORITY on stream 0", vec![frame(PRIORITY, 0, 0, &[0, 0, 0, 3, 0])], ConnectionError(PROTOCOL)),
        ("6.3 short PRIORITY", vec![frame(PRIORITY, 0, 1, &[0; 4])], ConnectionError(FRAME_SIZE)),
        ("6.4 RST_STREAM on stream 0", vec![frame(RST_STREAM, 0, 0, &[0; 4])], ConnectionError(PROTOCOL)),
        ("6.4 short RST_STREAM", vec![waiting(), frame(RST_STREAM, 0, 1, &[0; 3])], ConnectionError(FRAME_SIZE)),
        ("6.5 ACK with a payload", vec![frame(SETTINGS, 1, 0, &[0; 6])], ConnectionError(FRAME_SIZE)),
        ("6.5 SETTINGS on a stream", vec![frame(SETTINGS, 0, 1, &[])], ConnectionError(PROTOCOL)),
        ("6.5 partial setting", vec![frame(SETTINGS, 0, 0, &[0; 3])], ConnectionError(FRAME_SIZE)),
        ("6.5.2 ENABLE_PUSH", vec![setting(2, 2)], ConnectionError(PROTOCOL)),
        ("6.5.2 INITIAL_WINDOW_SIZE", vec![setting(4, 1 << 31)], ConnectionError(FLOW_CONTROL)),
        ("6.5.2 small MAX_FRAME_SIZE", vec![setting(5, 16_383)], ConnectionError(PROTOCOL)),
        ("6.5.2 large MAX_FRAME_SIZE", vec![setting(5, 1 << 24)], ConnectionError(PROTOCOL)),
        ("6.5.2 unknown setting", vec![setting(0xff, 1)], Ignored),
        ("6.7 PING with ACK", vec![frame(PING, 1, 0, &[0; 8])], Ignored),
        ("6.7 PING on a stream", vec![frame(PING, 0, 1, &[0; 8])], ConnectionError(PROTOCOL)),
        ("6.7 short PING", vec![frame(PING, 0, 0, &[0; 6])], ConnectionError(FRAME_SIZE)),
        ("6.8 GOAWAY on a stream", vec![frame(GOAWAY, 0, 1, &[0; 8])], ConnectionError(PROTOCOL)),
        ("6.8 short GOAWAY", vec![frame(GOAWAY, 0, 0, &[0; 7])], ConnectionError(FRAME_SIZE)),
        ("6.9 no increment", vec![window(0, 0)], ConnectionError(PROTOCOL)),
        ("6.9 no increment of a stream", vec![waiting(), window(1, 0)], StreamError(PROTOCOL)),
        ("6.9 short WINDOW_UPDATE", vec![frame(WINDOW_UPDATE, 0, 0, &[0; 3])], ConnectionError(FRAME_SIZE)),
        ("6.9.1 overflow", vec![window(0, (1 << 31) - 1)], ConnectionError(FLOW_CONTROL)),
        ("6.9.1 overflow of a stream", vec![waiting(), window(1, (1 << 31) - 1)], StreamError(FLOW_CONTROL)),
        ("6.9.2 overflow by a setting", vec![waiting(), window(1, 1 << 30), setting(4, 1 << 30)], ConnectionError(FLOW_CONTROL)),
        ("7 unknown code in GOAWAY", vec![frame(GOAWAY, 0, 0, &[0, 0, 0, 0, 0, 0, 0, 255])], Ignored),
        ("7 unknown code in RST_STREAM", vec![waiting(), frame(RST_STREAM, 0, 1, &[255; 4])], Ignored),
        ("8.4 PUSH_PROMISE", vec![waiting(), frame(PUSH_PROMISE, END_HEADERS, 1, &[0, 0, 0, 2])], ConnectionError(PROTOCOL)),
    ]).await;
}

#[rustfmt::skip]
#[tokio::test(start_paused = true)]
async fn stream_states_and_continuations() {
    let (waiting, data) = (|| request(1, "/wait"), || frame(DATA, END_STREAM, 1, b"x"));
    let (reset, unfinished) = (|| frame(RST_STREAM, 0, 1, &[0, 0, 0, 8]), || frame(HEADERS, END_STREAM, 1, &ECHO[..1]));
    let rest = |stream| frame(CONTINUATION, END_HEADERS, stream, &ECHO[1..]);
    check(vec![
        ("5.1 idle: DATA", vec![data()], ConnectionError(PROTOCOL)),
        ("5.1 idle: RST_STREAM", vec![reset()], ConnectionError(PROTOCOL)),
        ("5.1 idle: WINDOW_UPDATE", vec![window(1, 1)], ConnectionError(PROTOCOL)),
        ("5.1 idle: CONTINUATION", vec![rest(1)], ConnectionError(PROTOCOL)),
        ("5.1 half-closed: DATA", vec![waiting(), data(), data()], StreamError(STREAM_CLOSED)),
        ("5.1 half-closed: HEADERS", vec![waiting(), data(), block(&[ECHO])], StreamError(STREAM_CLOSED)),
        ("5.1 half-closed: WINDOW_UPDATE", vec![waiting(), data(), window(1, 1)], Ignored),
        ("5.1 reset: DATA", vec![waiting(), reset(), data()], StreamError(STREAM_CLOSED)),
        ("5.1 reset: HEADERS", vec![waiting(), reset(), block(&[ECHO])], ConnectionError(STREAM_CLOSED)),
        ("5.1 closed: DATA", vec![block(&[ECHO]), data()], StreamError(STREAM_CLOSED)),
        ("5.1 closed: HEADERS", vec![block(&[ECHO]), block(&[ECHO])], ConnectionError(STREAM_CLOSED)),
        ("5.1 closed: late control frames", vec![block(&[ECHO]), window(1, 1), reset(), frame(PRIORITY, 0, 1, &[0; 5])], Served),
        ("5.1 reset by the server", vec![request(1, "/early"), frame(DATA, 0, 1, b"x"), block(&[&literal("a", "b")])], StreamError(0)),
        ("5.1.1 even id", vec![request(2, "/")], ConnectionError(PROTOCOL)),
        ("5.1.1 decreasing id", vec![request(5, "/wait"), request(3, "/wait")], ConnectionError(PROTOCOL)),
        ("RFC 7540 5.3.1 HEADERS", vec![frame(HEADERS, END_BOTH | HAS_PRIORITY, 1, &[&[0, 0, 0, 1, 0], ECHO].concat())], ConnectionError(PROTOCOL)),
        ("RFC 7540 5.3.1 PRIORITY", vec![frame(PRIORITY, 0, 1, &[0x80, 0, 0, 1, 0])], ConnectionError(PROTOCOL)),
        ("6.10 several frames", vec![unfinished(), frame(CONTINUATION, 0, 1, &[]), rest(1)], Served),
        ("6.10 another stream", vec![unfinished(), rest(3)], ConnectionError(PROTOCOL)),
        ("6.10 stream 0", vec![unfinished(), rest(0)], ConnectionError(PROTOCOL)),
        ("6.10 DATA within headers", vec![unfinished(), data()], ConnectionError(PROTOCOL)),
        ("5.5 extension within headers", vec![unfinished(), frame(0x77, 0, 1, &[])], ConnectionError(PROTOCOL)),
        ("6.10 after END_HEADERS", vec![waiting(), rest(1)], ConnectionError(PROTOCOL)),
    ]).await;
}

#[rustfmt::skip]
#[tokio::test(start_paused = true)]
async fn requests() {
    let with = |name, value| vec![block(&[ECHO, &literal(name, value)])];
    let (length, data) = (|value| open(&literal("content-length", value)), |flags, bytes| frame(DATA, flags, 1, &vec![0; bytes]));
    let (malformed, trailers) = (StreamError(PROTOCOL), || block(&[&literal("a", "b")]));
    check(vec![
        ("8.1 trailers", vec![open(&[]), data(0, 1), trailers()], Served),
        ("8.1 trailers without END_STREAM", vec![open(&[]), frame(HEADERS, END_HEADERS, 1, &literal("a", "b"))], malformed),
        ("8.1 pseudo-header in trailers", vec![open(&[]), block(&[&[0x83]])], malformed),
        ("8.1.1 exact length", vec![length("5"), data(0, 2), data(END_STREAM, 3)], Served),
        ("8.1.1 padding is no content", vec![length("1"), frame(DATA, END_STREAM | PADDED, 1, &[1, b'x', 0])], Served),
        ("8.1.1 no content", with("content-length", "0"), Served),
        ("8.1.1 too much", vec![length("1"), data(0, 2)], malformed),
        ("8.1.1 too much in two frames", vec![length("3"), data(0, 2), data(END_STREAM, 2)], malformed),
        ("8.1.1 too little", vec![length("3"), data(END_STREAM, 2)], malformed),
        ("8.1.1 too little before trailers", vec![length("3"), data(0, 2), trailers()], malformed),
        ("8.1.1 no body", with("content-length", "1"), malformed),
        ("8.1.1 not a number", with("content-length", "+0"), malformed),
        ("8.1.1 two lengths", vec![block(&[ECHO, &literal("content-length", "1"), &literal("content-length", "0")])], malformed),
        ("8.2.1 upper case", with("Name", "v"), malformed),
        ("8.2.1 NUL in a value", with("name", "a\0"), malformed),
        ("8.2.2 connection", with("connection", "keep-alive"), malformed),
        ("8.2.2 te", with("te", "trailers, deflate"), malformed),
        ("8.2.2 te: trailers", with("te", "trailers"), Served),
        ("8.3 unknown pseudo-header", with(":test", "v"), malformed),
        ("8.3 response pseudo-header", with(":status", "200"), malformed),
        ("8.3 pseudo-header after a field", vec![block(&[&literal("a", "b"), ECHO])], malformed),
        ("8.3 two methods", with(":method", "GET"), malformed),
        ("8.3 two schemes", with(":scheme", "http"), malformed),
        ("8.3 two paths", with(":path", "/"), malformed),
        ("8.3.1 no method", vec![block(&[&ECHO[1..]])], malformed),
        ("8.3.1 no scheme", vec![block(&[&[0x83, 0x84]])], malformed),
        ("8.3.1 no path", vec![block(&[&ECHO[..2]])], malformed),
        ("8.3.1 empty path", vec![block(&[&ECHO[..2], &literal(":path", "")])], malformed),
    ]).await;
}

#[rustfmt::skip]
#[tokio::test(start_paused = true)]
async fn header_compression() {
    let (with, broken) = (|field: &[u8]| vec![block(&[ECHO, field])], ConnectionError(COMPRESSION));
    // In Huffman's code `a` is 00011, and EOS is thirty ones.
    check(vec![
        ("2.3.3 index beyond the tables", with(&[0xbe]), broken),
        ("2.3.3 name beyond the tables", with(&[0x7e, 0]), broken),
        ("4.2 size updates first", vec![block(&[&[0x20, 0x3f, 0xe1, 0x1f], ECHO])], Served),
        ("4.2 size update last", with(&[0x20]), broken),
        ("4.4 entry larger than the table", vec![block(&[&[0x21], ECHO, b"\x40\x01a\x01b\xbe"])], broken),
        ("5.1 endless integer", with(&[0xff; 12]), broken),
        ("5.2 truncated string", with(b"\x00\x01a\x05b"), broken),
        ("5.2 Huffman", with(b"\x00\x81\x1f\x81\x1f"), Served),
        ("5.2 padding of eight bits or more", with(b"\x00\x01a\x82\x1f\xff"), broken),
        ("5.2 padding with zeros", with(b"\x00\x01a\x81\x18"), broken),
        ("5.2 EOS", with(b"\x00\x01a\x85\x1f\xff\xff\xff\xff"), broken),
        ("6.1 index 0", with(&[0x80]), broken),
        ("6.2.1 incremental indexing", with(b"\x40\x01a\x01b\xbe\x7e\x01c"), Served),
        ("6.2.2 without indexing", with(b"\x00\x01a\x01b\xbe"), broken),
        ("6.2.3 never indexed", with(b"\x10\x01a\x01b\x1f\x2b\x01c"), Served),
        ("6.3 size above the setting", vec![block(&[&[0x3f, 0xe2, 0x1f], ECHO])], broken),
    ]).await;
}
