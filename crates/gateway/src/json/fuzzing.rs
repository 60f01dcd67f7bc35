//! Runs arbitrary bytes through the JSON gateway's parsers, for `fuzz/` and for the seeded test below.

use std::pin::Pin;
use std::task::{Context, Poll, Waker};

use axum::body::Body as FullBody;
use bytes::Bytes;
use futures_util::stream;
use http_body::Body as _;
use pontoon_proto::etcdserverpb::TxnRequest;
use prost::Message as _;
use tonic::body::Body;

use super::requests::Requests;
use super::schema::{Call, SCHEMA};
use super::{parse, print};
use crate::admission::receiving::ReceivingLayer;

const TXN: &str = "/v3/kv/txn";
const PATHS: [&str; 6] =
    [TXN, "/v3/kv/put", "/v3/kv/range", "/v3/watch", "/v3/lease/keepalive", "/v3/auth/role/grant"];
const BYTES_MAX: usize = 1 << 20;

/// The first byte selects a call, the second a chunk size; the rest is the input.
///
/// # Panics
/// A parser panics, or breaks one of its guarantees.
pub fn exercise(data: &[u8]) {
    let [path, chunk_bytes, input @ ..] = data else { return };
    let (path, chunk_bytes) = (PATHS[usize::from(*path) % PATHS.len()], usize::from(*chunk_bytes) + 1);
    let call = SCHEMA.call(path).expect("a known call");
    let parsed = |text: &[u8]| {
        let mut wire = Vec::new();
        parse::message(&SCHEMA, call.request, text, usize::MAX, &mut wire).map(|()| wire)
    };
    let printed = |shape, wire: &[u8]| {
        let mut text = Vec::new();
        print::message(&SCHEMA, shape, wire, &mut text).map(|()| text)
    };
    if let Ok(wire) = parsed(input) {
        let text = printed(call.request, &wire).expect("the parser writes valid protobuf");
        let again = parsed(&text).expect("the parser reads what the printer writes");
        assert_eq!(again, wire, "a round trip changes {}", text.escape_ascii());
        // Check only shallow messages with serde_json and prost, which have lower depth limits than the
        // gateway.
        if text.iter().filter(|byte| b"[{".contains(byte)).count() < 100 {
            serde_json::from_slice::<serde_json::Value>(&text).expect("the printer writes valid JSON");
            assert!(path != TXN || TxnRequest::decode(&wire[..]).is_ok());
        }
    }
    // The printer must not panic on any input, because it also prints responses that come from other stores.
    let _ = printed(call.answer, input);
    if input.len() <= BYTES_MAX {
        assert_eq!(
            translate(call, input, chunk_bytes),
            translate(call, input, BYTES_MAX),
            "chunking changes the result"
        );
    }
}

/// Returns the gRPC messages of a request body that arrives in chunks, and whether the body was rejected.
fn translate(call: &'static Call, text: &[u8], chunk_bytes: usize) -> (Vec<Bytes>, bool) {
    let chunks: Vec<_> = text
        .chunks(chunk_bytes)
        .map(|chunk| Ok::<_, std::io::Error>(Bytes::copy_from_slice(chunk)))
        .collect();
    let body = Body::new(FullBody::from_stream(stream::iter(chunks)));
    let (mut requests, _) = Requests::new(
        body,
        call,
        ReceivingLayer::new(std::sync::Arc::default(), BYTES_MAX).charge(),
        BYTES_MAX,
        usize::MAX,
    );
    let mut messages = Vec::new();
    loop {
        match Pin::new(&mut requests).poll_frame(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(Some(Ok(frame))) => messages.extend(frame.into_data().ok()),
            Poll::Ready(end) => return (messages, end.is_some()),
            Poll::Pending => unreachable!("the body is complete"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// One valid input for each of [`PATHS`].
    const SEEDS: [&[u8]; 6] = [
        br#"{"compare":[{"key":"aw==","target":"MOD","mod_revision":"7"}],"success":[{"request_txn":{"failure":[{"requestPut":{"key":"aw"}}]}}]}"#,
        br#"{"key":"a-_w","value":"dmFsdWU=","lease":-1,"prev_kv":true,"unknown":[1.5e3,{"a":null}]}"#,
        br#"{"key":"AA==","range_end":"AA==","limit":"9223372036854775807","sort_order":2,"sortTarget":"VALUE"}"#,
        br#"{"create_request":{"key":"aw==","filters":["NOPUT",1]}} {"cancel_request":{"watch_id":3}}"#,
        b"{\"ID\":\"1\"}\n{\"ID\":2}\n",
        br#"{"name":"a\u00e9\ud83d\ude00\n\"","perm":{"permType":"READWRITE","key":"aw=="}}"#,
    ];
    const TOKENS: [&str; 12] =
        ["{", "}", "[", "]", "\"", "\\", "\\u", ",", ":", "null", "-0", "99999999999999999999"];

    #[test]
    fn mutated_requests_keep_the_guarantees() {
        let mut random = pontoon_testing::Random(1);
        let mut below = |end: usize| random.below(end);
        for case in 0..20_000 {
            let seed = case % SEEDS.len();
            let mut input = SEEDS[seed].to_vec();
            for _ in 0..below(4) {
                let start = below(input.len() + 1);
                let end = start + below(input.len() - start + 1).min(below(12));
                let replacement = match below(4) {
                    0 => Vec::new(),
                    1 => vec![below(256) as u8],
                    2 => TOKENS[below(TOKENS.len())].into(),
                    _ => input[start..end].repeat(2),
                };
                input.splice(start..end, replacement);
            }
            let data = [&[seed as u8, below(20) as u8], &input[..]].concat();
            assert!(
                std::panic::catch_unwind(|| exercise(&data)).is_ok(),
                "case {case}: {}",
                data.escape_ascii()
            );
        }
    }
}
