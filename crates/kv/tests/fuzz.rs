//! A short seeded run of the fuzz target `engine`. `PONTOON_SEED=N` chooses other cases.

use ring::digest::{SHA512, digest};

use crate::hostile;

#[test]
fn corrupt_pages_and_manifests_cause_no_panic() {
    assert!(hostile::exercise(&[]), "the intact database is rejected");
    let (seed, mut outcomes) = (std::env::var("PONTOON_SEED").unwrap_or_else(|_| "1".into()), [0; 2]);
    for case in 0..1500 {
        let random = digest(&SHA512, format!("{seed} {case}").as_bytes());
        let input = &random.as_ref()[..=hostile::EDIT_BYTES * (1 + case % 3)];
        let is_read = std::panic::catch_unwind(|| hostile::exercise(input))
            .unwrap_or_else(|_| panic!("PONTOON_SEED={seed}, case {case}: {input:?}"));
        outcomes[usize::from(is_read)] += 1;
    }
    assert!(outcomes.iter().all(|count| *count > 50), "rejected and read: {outcomes:?}");
}
