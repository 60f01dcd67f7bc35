//! Mistakes in the setup of a standby.

use pontoon_proto::v1::{HealthResponse, StoreHealth};

use super::facts::listed;
use super::{Problem, Severity};

pub(super) fn diagnose(health: &HealthResponse, problems: &mut Vec<Problem>) {
    // Only the registry's leader follows the primary, and any store may become that.
    let lacks_flag = |report: &&StoreHealth| {
        health.is_standby && report.settings.iter().any(|it| it.name == "standby-of" && it.value == "off")
    };
    let names: Vec<_> = health.reports.iter().filter(lacks_flag).map(|report| report.name.clone()).collect();
    if !names.is_empty() {
        let what = format!("this cluster is a standby, and cannot follow its primary on {}", listed(&names));
        let next = "start every store with --standby-of URL; a promotion needs the flag too";
        problems.push(Problem::new("standby-flag-missing", Severity::Risk, what, next).at(names));
    }
    if health.reports.iter().any(|report| report.promotion.as_ref().is_some_and(|it| it.ignores_conditions)) {
        let what = "the bucket ignores conditional writes, so two standbys could both be promoted";
        let next = "upgrade the object store to a version that honours If-None-Match; until then run one standby only, and \
                    stop it before `pontoon standby unfence`";
        problems.push(Problem::new("bucket-ignores-conditions", Severity::Note, what, next));
    }
}

#[cfg(test)]
mod tests {
    use pontoon_proto::v1::{PromotionCheck, StoreSetting};

    use super::super::tests::cluster;
    use super::*;

    #[test]
    fn a_missing_flag_and_an_unsafe_bucket_are_reported() {
        let names = |health: &HealthResponse| -> Vec<_> {
            super::super::problems(health).iter().map(|problem| problem.name).collect()
        };
        let mut health = cluster(2);
        let flag = StoreSetting { name: "standby-of".into(), value: "off".into(), is_shared: false };
        health.reports[1].settings.push(flag);
        assert!(names(&health).is_empty());
        health.is_standby = true;
        health.reports[0].promotion = Some(PromotionCheck { ignores_conditions: true, ..Default::default() });
        assert_eq!(names(&health), ["standby-flag-missing", "bucket-ignores-conditions"]);
    }
}
