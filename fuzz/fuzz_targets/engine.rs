//! Fuzzes the parsers of the key-value engine's pages and manifest. The input is a list of edits to one of them, whose
//! checksum stays valid.
#![no_main]

#[path = "../../crates/kv/tests/hostile/mod.rs"]
mod hostile;

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    hostile::exercise(data);
});
