//! Fuzzes opening a log store. The input replaces one part of its directory: the header, the marker, a
//! record, a segment, or a part of the checkpointed state. Opening may fail, but must not panic or allocate
//! by an unchecked length.
#![no_main]

#[path = "../../crates/storage/tests/common/format.rs"]
mod format;
#[path = "../../crates/storage/tests/common/hostile.rs"]
mod hostile;

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    hostile::exercise(data);
});
