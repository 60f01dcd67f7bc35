//! Fuzzes the HTTP/2 server with a connection that sends arbitrary frames.
#![no_main]
#![allow(dead_code, reason = "the tests use more of the shared files")]

#[path = "../../crates/http2/tests/all/hostile.rs"]
mod hostile;
#[path = "../../crates/http2/tests/all/server.rs"]
mod server;

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    // The test server panics on purpose at this path.
    if !data.windows(6).any(|bytes| bytes == b"/panic") {
        hostile::exercise_frames(data);
    }
});
