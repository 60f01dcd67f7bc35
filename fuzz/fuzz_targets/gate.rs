//! Fuzzes the validation of frames from a peer. Validation may reject a frame, but must not panic or allocate
//! by an unchecked count or length. An accepted frame must satisfy the protocol's rules.
#![no_main]

#[path = "../../crates/transport/tests/common/hostile.rs"]
mod hostile;

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    hostile::exercise(data);
});
