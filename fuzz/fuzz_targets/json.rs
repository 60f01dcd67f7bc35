//! Fuzzes the JSON gateway with arbitrary bytes as a request body and as a response.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    pontoon_gateway::exercise_json(data);
});
