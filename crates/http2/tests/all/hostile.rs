//! Serves a connection whose bytes a fuzzer chooses. The targets in `fuzz/` and the seeded tests in `fuzz.rs` share this file.

use std::time::Duration;

use pontoon_http2::PREFACE;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use crate::server::{settle, start};

const GOAWAY: u8 = 7;
const FRAME_BYTES_MAX: usize = 16 << 10;

/// Serves one connection. The first byte of `data` sets the size of the client's writes, and the rest is sent
/// after the HTTP/2 preface.
///
/// The server must not panic, must send only well-formed frames, must explain an error with GOAWAY, and must leave no work behind.
pub(crate) fn exercise_frames(data: &[u8]) {
    let Some((&write_bytes, frames)) = data.split_first() else { return };
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
    runtime.block_on(async {
        let (socket, server) = start(1 << 20);
        let (mut reading, mut writing) = tokio::io::split(socket);
        let write = async {
            for chunk in [PREFACE].into_iter().chain(frames.chunks(usize::from(write_bytes) + 1)) {
                if writing.write_all(chunk).await.is_err() {
                    return;
                }
                settle().await;
            }
            writing.shutdown().await.unwrap();
        };
        let mut output = Vec::new();
        let read = tokio::time::timeout(Duration::from_secs(3600), reading.read_to_end(&mut output));
        tokio::join!(write, read).1.expect("the server closes the connection").unwrap();
        let ended = server.ended.await.expect("the server does not panic");
        let (mut rest, mut last_kind) = (&output[..], None);
        while let Some((&[a, b, c, kind, ..], after)) = rest.split_first_chunk::<9>() {
            let length = u32::from_be_bytes([0, a, b, c]) as usize;
            assert!(length <= FRAME_BYTES_MAX.min(after.len()) && kind <= 9, "a malformed frame");
            (rest, last_kind) = (&after[length..], Some(kind));
        }
        assert!(rest.is_empty(), "a partial frame");
        assert_eq!(ended.is_err(), last_kind == Some(GOAWAY), "{ended:?}");
        settle().await;
        assert_eq!(server.seen.calls(), 0);
    });
}

/// Splits `data` into header blocks, each after a byte with its length, and sends them as the requests of one connection. So later
/// blocks use the dynamic table that earlier ones built.
pub(crate) fn exercise_header_blocks(mut data: &[u8]) {
    // The size of each write, and the SETTINGS frame that must come first.
    let (mut frames, mut stream) = (vec![u8::MAX, 0, 0, 0, 4, 0, 0, 0, 0, 0], 1_u32);
    while let Some((&length, rest)) = data.split_first() {
        let block;
        (block, data) = rest.split_at(rest.len().min(length.into()));
        // HEADERS, with END_STREAM and END_HEADERS.
        frames.extend([&[0, 0, block.len() as u8, 1, 5], &stream.to_be_bytes()[..], block].concat());
        stream += 2;
    }
    exercise_frames(&frames);
}
