//! Fuzzes the reader of etcd's snapshots, databases and WALs. The input is a list of edits to the files of a real etcd.
#![no_main]

#[path = "../../crates/etcd-file/tests/hostile/mod.rs"]
mod hostile;

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    hostile::exercise(data);
});
