//! The library crates' tests that need an outside tool or a kernel feature. Plain `cargo test` must skip nothing.

mod bucket;
mod reconnect;
#[cfg(target_os = "linux")]
mod storage;
