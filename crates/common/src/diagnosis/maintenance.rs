//! Notes on maintenance in progress: permits, and an upgrade that can still be rolled back.

use super::facts::{Facts, time};
use super::{Problem, Severity};
use crate::escape::escape_unprintable;

pub(super) fn diagnose(facts: &Facts<'_>, problems: &mut Vec<Problem>) {
    let health = facts.health;
    for permit in &health.permits {
        let (name, holder) = (facts.name(permit.store), escape_unprintable(&permit.holder));
        let what = format!("{name} may be stopped: {holder} holds a maintenance permit");
        let next = format!(
            "the permit ends when {name} starts again, or {} after its grant; its holder can run `pontoon store permit {name} --release`",
            time(permit.ttl_ms)
        );
        problems.push(Problem::new("maintenance-permit", Severity::Note, what, next).at([name]));
    }
    if !health.upgraded_to.is_empty() {
        let what = format!(
            "the upgrade to {} can still be rolled back, and its new features are off",
            health.upgraded_to
        );
        let next = "run `pontoon upgrade finalize`, or wait for --finalize-after";
        problems.push(Problem::new("upgrade-not-finalized", Severity::Note, what, next));
    }
}
