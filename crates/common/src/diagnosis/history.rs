//! Stores that have crashed, or that restart often.
//!
//! The past alone is a note. Only a store that is likely to crash again is a risk.

use pontoon_proto::v1::StoreHealth;

use super::facts::{Facts, counted, time};
use super::{Problem, Severity};

const HOUR_MS: u64 = 3_600_000;
/// A store is in a crash loop after this many unclean starts within an hour, until it has run for `STABLE_MS` or shuts down.
const CRASH_LOOP_STARTS: usize = 3;
const STABLE_MS: u64 = 600_000;
/// This many starts within an hour are more than a rollout and its rollback need.
const FREQUENT_STARTS: usize = 5;

pub(super) fn diagnose(facts: &Facts<'_>, problems: &mut Vec<Problem>) {
    problems.extend(facts.health.reports.iter().filter_map(of_store));
}

fn of_store(report: &StoreHealth) -> Option<Problem> {
    let (name, starts) = (&report.name, &report.self_report.as_ref()?.starts);
    let latest = starts.last()?;
    let unclean: Vec<_> =
        starts.iter().rev().filter(|start| start.is_unclean).map(|start| start.ms_ago).collect();
    let recent = unclean.iter().filter(|ms_ago| **ms_ago < HOUR_MS).count();
    let times = |count: usize| if count == 1 { "once".to_owned() } else { counted(count as u64, "time") };
    let Some(last_ms_ago) = unclean.first() else {
        let count = starts.iter().filter(|start| start.ms_ago < HOUR_MS).count();
        let what = format!("{name} has started {} in the last hour", times(count));
        let next =
            format!("unless you have restarted {name}, check its liveness probe, its supervisor and its log");
        return (count >= FREQUENT_STARTS)
            .then(|| Problem::new("store-restarts-often", Severity::Note, what, next).at([name]));
    };
    let next = format!(
        "check the kernel log of {name} for out-of-memory kills, its memory limit against --memory-budget, its liveness probe, \
         and the end of its log before each start"
    );
    let problem = if recent >= CRASH_LOOP_STARTS && latest.is_unclean && latest.ms_ago < STABLE_MS {
        let what = format!("{name} was killed or crashed {} in the last hour", times(recent));
        Problem::new("store-crash-loop", Severity::Risk, what, next)
    } else {
        let what = format!(
            "{name} was killed or crashed {} in the last day, and started again {} ago",
            times(unclean.len()),
            time(*last_ms_ago)
        );
        Problem::new("store-crashed", Severity::Note, what, next)
    };
    let ages: Vec<_> = unclean.iter().map(|ms_ago| time(*ms_ago)).collect();
    Some(problem.because([format!("its starts without a shutdown were {} ago", ages.join(", "))]).at([name]))
}

#[cfg(test)]
mod tests {
    use pontoon_proto::v1::{SelfReport, StoreStart};

    use super::*;

    #[test]
    fn only_a_store_that_keeps_crashing_is_a_risk() {
        // Each start is its age in minutes, and whether it was unclean.
        let problem = |starts: &[(u64, bool)]| {
            let starts = starts
                .iter()
                .map(|&(minutes, is_unclean)| StoreStart { ms_ago: minutes * 60_000, is_unclean });
            let self_report = Some(SelfReport { starts: starts.collect(), ..Default::default() });
            of_store(&StoreHealth { self_report, ..Default::default() }).map(|it| (it.name, it.severity))
        };
        let crashed = Some(("store-crashed", Severity::Note));
        assert_eq!(problem(&[(9, false), (1, false)]), None);
        assert_eq!(problem(&[(9, false); 5]), Some(("store-restarts-often", Severity::Note)));
        assert_eq!(problem(&[(90, true), (2, true), (1, true)]), crashed);
        assert_eq!(problem(&[(30, true), (2, true), (1, true)]), Some(("store-crash-loop", Severity::Risk)));
        assert_eq!(problem(&[(30, true), (20, true), (10, true)]), crashed, "it has run for ten minutes");
        assert_eq!(
            problem(&[(4, true), (3, true), (2, true), (1, false)]),
            crashed,
            "it was shut down since"
        );
    }
}
