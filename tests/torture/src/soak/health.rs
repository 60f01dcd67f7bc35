//! The rule that `status` does not call a tenant healthy whose requests fail.

use std::time::Duration;

use serde_json::Value;

use super::cli::items;
use super::context::Context;
use super::recorder::{Check, lock};

const STATUS_INTERVAL: Duration = Duration::from_secs(3);

/// Whether `status` would be unhealthy even if `keyspace` were the only tenant.
pub(super) fn reports(status: &Value, keyspace: &str) -> bool {
    items(&status["problems"]).iter().any(|problem| {
        let groups = items(&problem["groups"]);
        problem["severity"] != "note" && (groups.is_empty() || groups.iter().any(|group| group == keyspace))
    })
}

/// Polls `status` until the run is over. It is a violation if `status` reports nothing for a tenant whose requests have failed
/// since `DIAGNOSED_AFTER` before the call, and fail again after it.
pub(super) async fn check(context: &Context) -> anyhow::Result<()> {
    let failures = || context.tenants.iter().map(|tenant| lock(&tenant.failures).clone());
    while !context.is_over() {
        // Earlier releases do not count failed requests, so the check begins after an upgrade.
        if !context.stores.are_current() {
            context.pause(STATUS_INTERVAL).await;
            continue;
        }
        let before: Vec<_> = failures().collect();
        let status = context.cli.run("status --problems").await;
        let answered = context.recorder.now();
        context.pause(STATUS_INTERVAL).await;
        let Ok(status) = status else { continue };
        context.recorder.count(Check::Health);
        for ((tenant, before), after) in context.tenants.iter().zip(before).zip(failures()) {
            if let Some((before, after)) = before.zip(after)
                && before.is_due()
                && before.first == after.first
                && after.last > answered
                && !reports(&status, &tenant.name)
            {
                let text =
                    format!("{} fails with \"{}\", and `status` says {status}", tenant.name, after.error);
                context.recorder.violate(Check::Health, text);
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_note_or_the_problem_of_another_tenant_reports_nothing() {
        let status =
            |severity, groups: &[&str]| json!({"problems": [{"severity": severity, "groups": groups}]});
        assert!(reports(&status("risk", &["a"]), "a") && reports(&status("down", &[]), "a"));
        assert!(!reports(&status("note", &["a"]), "a") && !reports(&status("down", &["b"]), "a"));
    }
}
