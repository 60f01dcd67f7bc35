//! A short seeded run of the fuzz target `etcd_file`. `PONTOON_SEED=N` chooses other cases. This test has its own
//! process, with a counting allocator.

mod hostile;

use std::alloc::System;

use ring::digest::{SHA512, digest};
use stats_alloc::{INSTRUMENTED_SYSTEM, Region, StatsAlloc};

#[global_allocator]
static ALLOCATOR: &StatsAlloc<System> = &INSTRUMENTED_SYSTEM;

/// The limit on all allocations of one case together. The files have at most 45 KB.
const ALLOCATED_BYTES_MAX: usize = 16 << 20;

#[test]
fn corrupted_files_cause_no_panic_and_no_large_allocation() {
    let (seed, mut outcomes) = (std::env::var("PONTOON_SEED").unwrap_or_else(|_| "1".into()), [0; 2]);
    for case in 0..3000 {
        let random = digest(&SHA512, format!("{seed} {case}").as_bytes());
        let input = &random.as_ref()[..=hostile::EDIT_BYTES * (1 + case % 5)];
        let region = Region::new(ALLOCATOR);
        let is_read = std::panic::catch_unwind(|| hostile::exercise(input))
            .unwrap_or_else(|_| panic!("PONTOON_SEED={seed}, case {case}: {input:?}"));
        let allocated = region.change().bytes_allocated;
        assert!(
            allocated <= ALLOCATED_BYTES_MAX,
            "PONTOON_SEED={seed}, case {case}: {allocated} bytes allocated"
        );
        outcomes[usize::from(is_read)] += 1;
    }
    assert!(outcomes.iter().all(|count| *count > 300), "rejected and read: {outcomes:?}");
}
