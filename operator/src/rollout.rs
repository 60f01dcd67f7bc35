//! Replaces the stores' outdated pods one at a time, each with a maintenance permit, and only while all other stores are ready.
//!
//! The StatefulSet controller cannot do this. With `podManagementPolicy: Parallel`, which the founders need, it deletes the next pod
//! even if one with a lower ordinal is unready, and it updates the StatefulSets of several zones at the same time. So the chart uses
//! `OnDelete`. Running pods are evicted, so that the disruption budget also orders this against a node drain. A pod that is down is
//! deleted, because the budget refuses every eviction while two pods are unready.

use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::Pod;
use kube::api::{DeleteParams, EvictParams, ListParams, Patch, Preconditions};
use kube::{Api, ResourceExt as _};
use serde_json::json;

use crate::cluster::Connector;
use crate::permits::{self, is_down};

/// The label that names a pod's StatefulSet.
const SET_LABEL: &str = "pontoon/set";
const REVISION_LABEL: &str = "controller-revision-hash";

#[derive(Debug, PartialEq)]
enum Step<'a> {
    Done,
    Wait(String),
    Evict(&'a Pod),
    Delete(&'a Pod),
}

pub fn is_ready(pod: &Pod) -> bool {
    let mut conditions = pod.status.iter().flat_map(|status| status.conditions.iter().flatten());
    pod.metadata.deletion_timestamp.is_none()
        && conditions.any(|it| it.type_ == "Ready" && it.status == "True")
}

/// Returns the outdated pods, and the names of the unready and missing ones. Fails with a StatefulSet whose status is stale.
fn survey<'a>(sets: &[StatefulSet], pods: &'a [Pod]) -> Result<(Vec<&'a Pod>, Vec<String>), String> {
    let (mut outdated, mut unready) = (Vec::new(), Vec::new());
    for set in sets {
        let name = set.name_any();
        let status =
            set.status.as_ref().filter(|status| status.observed_generation >= set.metadata.generation);
        let Some(revision) = status.and_then(|status| status.update_revision.as_ref()) else {
            return Err(format!("the StatefulSet {name}"));
        };
        let of_set = pods.iter().filter(|pod| pod.labels().get(SET_LABEL) == Some(&name));
        outdated.extend(of_set.filter(|pod| pod.labels().get(REVISION_LABEL) != Some(revision)));
        let replicas = set.spec.as_ref().and_then(|spec| spec.replicas).unwrap_or(1);
        let expected = (0..replicas).map(|ordinal| format!("{name}-{ordinal}"));
        unready
            .extend(expected.filter(|name| pods.iter().all(|pod| pod.metadata.name.as_ref() != Some(name))));
    }
    unready.extend(pods.iter().filter(|pod| !is_ready(pod)).map(Pod::name_any));
    Ok((outdated, unready))
}

fn next<'a>(sets: &[StatefulSet], pods: &'a [Pod]) -> Step<'a> {
    let (outdated, unready) = match survey(sets, pods) {
        Ok(found) => found,
        Err(set) => return Step::Wait(set),
    };
    // If an updated pod is down too, the new revision may be broken, and a crashed store is better off restarting as it is.
    let is_update_down = pods.iter().any(|pod| is_down(pod) && !outdated.contains(&pod));
    match (outdated.iter().find(|pod| is_down(pod) && !is_update_down), outdated.last()) {
        (_, None) => Step::Done,
        (Some(down), _) => Step::Delete(down),
        (None, Some(last)) if unready.is_empty() => Step::Evict(last),
        (None, Some(_)) => Step::Wait(unready.join(", ")),
    }
}

/// The stores' StatefulSets and pods.
pub struct Stores {
    sets: Vec<StatefulSet>,
    pods: Vec<Pod>,
}

pub async fn read(kube: &kube::Client, namespace: &str, selector: &str) -> kube::Result<Stores> {
    let selected = ListParams::default().labels(selector);
    let sets = Api::<StatefulSet>::namespaced(kube.clone(), namespace).list(&selected).await?.items;
    Ok(Stores { sets, pods: Api::<Pod>::namespaced(kube.clone(), namespace).list(&selected).await?.items })
}

impl Stores {
    /// Describes the rest of the rollout; `None` if it is complete. An unready pod counts only with `needs_readiness`.
    pub fn unfinished(&self, needs_readiness: bool) -> Option<String> {
        match survey(&self.sets, &self.pods) {
            Err(set) => Some(format!("{set} has changed")),
            Ok((outdated, _)) if !outdated.is_empty() => Some(format!(
                "outdated: {}",
                outdated.into_iter().map(Pod::name_any).collect::<Vec<_>>().join(", ")
            )),
            Ok((_, unready)) if needs_readiness && !unready.is_empty() => {
                Some(format!("unready: {}", unready.join(", ")))
            }
            Ok(_) => None,
        }
    }
}

/// The precondition fails if the pod has changed, for example because its store has started meanwhile.
fn if_unchanged(pod: &Pod) -> DeleteParams {
    DeleteParams::default()
        .preconditions(Preconditions { uid: pod.uid(), resource_version: pod.resource_version() })
}

/// Replaces at most one pod. Returns the state of the rollout, for the log.
pub async fn step(
    kube: &kube::Client,
    namespace: &str,
    selector: &str,
    connector: &Connector,
) -> anyhow::Result<String> {
    let api = Api::<Pod>::namespaced(kube.clone(), namespace);
    let set_api = Api::<StatefulSet>::namespaced(kube.clone(), namespace);
    let Stores { sets, pods } = read(kube, namespace, selector).await?;
    // An upgrade from a chart with rolling updates only pauses them (`pontoon.hasRollingUpdates` in `_helpers.tpl`). An evicted pod
    // would come back outdated.
    let rolls = |set: &&StatefulSet| {
        set.spec.iter().flat_map(|it| &it.update_strategy).any(|it| it.rolling_update.is_some())
    };
    if let Some(name) = sets.iter().find(rolls).map(|set| set.name_any()) {
        let patch = json!({ "spec": { "updateStrategy": { "type": "OnDelete", "rollingUpdate": null } } });
        set_api.patch(&name, &Default::default(), &Patch::Merge(patch)).await?;
        return Ok(format!("changed the update strategy of {name} to OnDelete"));
    }
    Ok(match next(&sets, &pods) {
        Step::Done => "all pods are up to date".to_owned(),
        Step::Wait(what) => format!("the rollout waits for {what} to be ready"),
        Step::Delete(pod) => {
            api.delete(&pod.name_any(), &if_unchanged(pod)).await?;
            format!("deleted the outdated pod {}, which was down", pod.name_any())
        }
        Step::Evict(pod) => {
            if let Some(refusal) = permits::refusal(connector, pod, false).await? {
                return Ok(format!("the rollout waits: {refusal}"));
            }
            let delete_options = Some(if_unchanged(pod));
            api.evict(&pod.name_any(), &EvictParams { delete_options, ..Default::default() }).await?;
            format!("evicted the outdated pod {}", pod.name_any())
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a set of three pods. Each pod is its revision and its state.
    fn stores(pods: &[(&str, &str)]) -> Stores {
        let set = json!({
            "metadata": { "name": "p", "generation": 2 },
            "spec": { "replicas": 3, "selector": {}, "template": {} },
            "status": { "replicas": 3, "observedGeneration": 2, "updateRevision": "new" },
        });
        let pod = |(ordinal, (revision, state)): (usize, &(&str, &str))| {
            let pod = json!({
                "metadata": {
                    "name": format!("p-{ordinal}"),
                    "labels": { SET_LABEL: "p", REVISION_LABEL: revision },
                    "deletionTimestamp": (*state == "terminating").then_some("2026-01-01T00:00:00Z"),
                },
                "status": {
                    "phase": if *state == "pending" { "Pending" } else { "Running" },
                    "conditions": [{
                        "type": "Ready",
                        "status": if ["ready", "terminating"].contains(state) { "True" } else { "False" },
                    }],
                },
            });
            serde_json::from_value(pod).unwrap()
        };
        Stores {
            sets: vec![serde_json::from_value(set).unwrap()],
            pods: pods.iter().enumerate().map(pod).collect(),
        }
    }

    fn step(pods: &[(&str, &str)]) -> String {
        let Stores { sets, pods } = stores(pods);
        match next(&sets, &pods) {
            Step::Done => "done".into(),
            Step::Wait(what) => format!("wait {what}"),
            Step::Evict(pod) => format!("evict {}", pod.name_any()),
            Step::Delete(pod) => format!("delete {}", pod.name_any()),
        }
    }

    #[test]
    fn a_running_store_is_evicted_only_while_all_are_ready() {
        let (old, new) = (("old", "ready"), ("new", "ready"));
        assert_eq!(step(&[old, old, old]), "evict p-2");
        assert_eq!(step(&[("old", "unready"), old, old]), "wait p-0");
        assert_eq!(step(&[old, old, ("old", "terminating")]), "wait p-2");
        assert_eq!(step(&[old, old]), "wait p-2");
        assert_eq!(step(&[old, old, ("new", "pending")]), "wait p-2");
        assert_eq!(step(&[("old", "pending"), old, old]), "delete p-0");
        assert_eq!(step(&[("old", "pending"), old, ("new", "pending")]), "wait p-0, p-2");
        assert_eq!(step(&[old, old, new]), "evict p-1");
        assert_eq!(step(&[new, new, new]), "done");
    }

    #[test]
    fn a_rollout_is_complete_once_its_last_pod_is_ready() {
        let new = ("new", "ready");
        assert_eq!(stores(&[("old", "ready"), new, new]).unfinished(false).unwrap(), "outdated: p-0");
        assert_eq!(stores(&[("new", "pending"), new, new]).unfinished(true).unwrap(), "unready: p-0");
        assert_eq!(stores(&[("new", "pending"), new, new]).unfinished(false), None);
        assert_eq!(stores(&[new, new, new]).unfinished(true), None);
    }
}
