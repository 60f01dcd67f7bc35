//! The conditions `Healthy` and `Ready`, from the diagnosis that `pontoon explain` prints.

use pontoon_client::proto::v1::GroupDiagnosis;

use crate::resource::Keyspace;

/// Converts a problem's name to a condition's reason: `rate-limited` to `RateLimited`.
fn reason(problem: &str) -> String {
    let letters = problem.split('-').flat_map(|word| word.char_indices());
    letters.map(|(index, letter)| if index == 0 { letter.to_ascii_uppercase() } else { letter }).collect()
}

fn message(GroupDiagnosis { what, next, window_ms, requests, failures, .. }: &GroupDiagnosis) -> String {
    let causes: Vec<_> = failures.iter().map(|(cause, count)| format!("{count} {cause}")).collect();
    let seconds = window_ms.div_ceil(1000);
    let parts = [
        (!what.is_empty()).then(|| what.clone()),
        (!causes.is_empty()).then(|| {
            format!("failed among {requests} requests in the last {seconds} s: {}", causes.join(", "))
        }),
        (!next.is_empty()).then(|| format!("next: {next}")),
    ];
    parts.into_iter().flatten().collect::<Vec<_>>().join("; ")
}

/// Ranks a keyspace's state. The conditions describe the keyspace of a resource that has the highest rank.
pub fn severity(diagnosis: Option<&GroupDiagnosis>, has_quorum: bool) -> u8 {
    match diagnosis.map(|diagnosis| diagnosis.state.as_str()) {
        _ if !has_quorum => 4,
        Some("down") => 3,
        Some("") => 0,
        Some(_) => 2,
        None => 1,
    }
}

/// Sets both conditions. `no_quorum` is the message for a keyspace without a quorum of live replicas, which is known even
/// without a diagnosis.
pub fn report(resource: &mut Keyspace, diagnosis: Option<&GroupDiagnosis>, no_quorum: Option<&str>) {
    let problem = diagnosis
        .filter(|it| !it.state.is_empty())
        .map(|it| (reason(&it.problem), message(it), it.state == "down"));
    let problem = problem
        .filter(|(.., is_down)| *is_down || no_quorum.is_none())
        .or_else(|| Some(("NoQuorum".to_owned(), no_quorum?.to_owned(), true)));
    match (&problem, diagnosis) {
        (Some((reason, message, _)), _) => resource.set_condition("Healthy", false, reason, message),
        (None, Some(diagnosis)) => resource.set_condition("Healthy", true, "Healthy", &message(diagnosis)),
        (None, None) => {
            resource.set_condition("Healthy", None::<bool>, "NoDiagnosis", "the store did not respond")
        }
    }
    match problem {
        Some((reason, message, true)) => resource.set_condition("Ready", false, &reason, &message),
        _ => resource.set_condition("Ready", true, "Ready", ""),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn diagnosis(state: &str, problem: &str) -> GroupDiagnosis {
        GroupDiagnosis { state: state.into(), problem: problem.into(), ..Default::default() }
    }

    #[test]
    fn only_an_outage_makes_a_keyspace_unready() {
        for (diagnosis, no_quorum, expected) in [
            (Some(diagnosis("", "")), None, ["True Healthy", "True Ready"]),
            (Some(diagnosis("", "logins-refused")), None, ["True Healthy", "True Ready"]),
            (Some(diagnosis("risk", "rate-limited")), None, ["False RateLimited", "True Ready"]),
            (Some(diagnosis("down", "keyspace-full")), None, ["False KeyspaceFull"; 2]),
            (Some(diagnosis("risk", "queued")), Some("1 of 3"), ["False NoQuorum"; 2]),
            (None, Some("1 of 3"), ["False NoQuorum"; 2]),
            (None, None, ["Unknown NoDiagnosis", "True Ready"]),
        ] {
            let mut resource = Keyspace::default();
            report(&mut resource, diagnosis.as_ref(), no_quorum);
            let conditions =
                resource.status.conditions.iter().map(|it| format!("{} {}", it.status, it.reason));
            assert_eq!(conditions.collect::<Vec<_>>(), expected, "{diagnosis:?}");
        }
    }

    #[test]
    fn an_outage_outranks_a_risk_and_a_missing_diagnosis() {
        let of = |state| severity(Some(&diagnosis(state, "")), true);
        let ranks = [of(""), severity(None, true), of("risk"), of("down"), severity(None, false)];
        assert!(ranks.is_sorted_by(|lower, higher| lower < higher), "{ranks:?}");
    }

    #[test]
    fn the_message_has_the_cause_the_counts_and_the_remedy() {
        let diagnosis = GroupDiagnosis {
            what: "92 % fail".into(),
            next: "send less".into(),
            window_ms: 15_000,
            requests: 100,
            failures: [("rate-limit".to_owned(), 92)].into(),
            ..diagnosis("risk", "rate-limited")
        };
        assert_eq!(
            message(&diagnosis),
            "92 % fail; failed among 100 requests in the last 15 s: 92 rate-limit; next: send less"
        );
    }
}
