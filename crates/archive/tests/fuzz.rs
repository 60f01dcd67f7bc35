//! A short seeded run of the fuzz target `backup`. `PONTOON_SEED=N` chooses other cases.

mod hostile;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;

use ring::digest::{SHA512, digest};

#[test]
fn corrupted_backups_cause_no_panic_and_restore_no_wrong_data() {
    let backups =
        hostile::Backups::load(&Path::new(env!("CARGO_MANIFEST_DIR")).join("../server/tests/golden"));
    let (seed, mut outcomes) = (std::env::var("PONTOON_SEED").unwrap_or_else(|_| "1".into()), [0; 2]);
    for case in 0..1500 {
        let random = digest(&SHA512, format!("{seed} {case}").as_bytes());
        let input = &random.as_ref()[..2 + hostile::EDIT_BYTES * (1 + case % 4)];
        let is_verified = catch_unwind(AssertUnwindSafe(|| backups.exercise(input)))
            .unwrap_or_else(|_| panic!("PONTOON_SEED={seed}, case {case}: {input:?}"));
        outcomes[usize::from(is_verified)] += 1;
    }
    assert!(outcomes.iter().all(|count| *count > 100), "rejected and verified: {outcomes:?}");
}
