//! A shard: one Kubernetes resource that an API server keeps in a keyspace of its own, by `--etcd-servers-overrides`.

use super::certificates;
use crate::Global;
use crate::output::note;

/// The resources that have a short name, with their API groups.
const SHORT_NAMES: [(&str, &str); 2] = [("events", ""), ("leases", "coordination.k8s.io")];

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Shard {
    group: String,
    resource: String,
}

impl Shard {
    /// Parses `events`, `leases` or `GROUP/RESOURCE`.
    pub(super) fn parse(text: &str) -> Result<Self, String> {
        let text = text.trim().to_ascii_lowercase();
        let short = SHORT_NAMES
            .iter()
            .find(|(resource, _)| *resource == text)
            .map(|(resource, group)| (*group, *resource));
        let is_made_of =
            |text: &str, more: &str| text.chars().all(|c| c.is_ascii_alphanumeric() || more.contains(c));
        match short.or_else(|| text.split_once('/')) {
            // The API server stores the events of both groups under the core group's setting.
            Some(("events.k8s.io", "events")) => Self::parse("events"),
            Some((group, resource)) if !resource.is_empty() && is_made_of(resource, "") && is_made_of(group, ".-") => {
                Ok(Self { group: group.to_owned(), resource: resource.to_owned() })
            }
            _ => Err("give `events`, `leases` or GROUP/RESOURCE, such as apps/replicasets; the core group is empty, as in /pods".into()),
        }
    }

    /// Returns the shard that the keyspace `name` holds, if its resource has a short name. The API group of any other one is
    /// not known.
    pub(super) fn of_keyspace(name: &str) -> Option<Self> {
        Self::parse(name.rsplit('-').next()?).ok()
    }

    /// Returns the name of this shard's keyspace, given that of the main one.
    pub(super) fn keyspace(&self, main: &str) -> String {
        format!("{main}-{}", self.resource)
    }

    /// Returns this shard's part of `--etcd-servers-overrides`.
    pub(super) fn as_override(&self, endpoints: &[String]) -> String {
        format!("{}/{}#{}", self.group, self.resource, endpoints.join(";"))
    }
}

/// Returns the names of a keyspace's shards.
pub(crate) async fn of(name: &str, global: &Global) -> anyhow::Result<Vec<String>> {
    Ok(certificates::find(name, global).await?.map(|keyspace| keyspace.shards).unwrap_or_default())
}

/// Names the shards that a command for a single keyspace has not covered. A tenant's own credentials may not list them.
pub(crate) async fn note_left_out(name: &str, done: &str, global: &Global) {
    let shards = of(name, global).await.unwrap_or_default();
    if !shards.is_empty() {
        note(&format!("warning: the shards of {name} are not {done} with it: {}", shards.join(", ")));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shard_names_its_keyspace_and_its_override() {
        let endpoints = ["https://a:1".to_owned(), "https://b:1".to_owned()];
        let of =
            |text| Shard::parse(text).map(|shard| (shard.keyspace("c"), shard.as_override(&endpoints))).ok();
        for text in ["events", "/events", "events.k8s.io/events", " Events"] {
            assert_eq!(of(text), Some(("c-events".to_owned(), "/events#https://a:1;https://b:1".to_owned())));
        }
        assert!(of("leases").is_some_and(|(_, flag)| flag.starts_with("coordination.k8s.io/leases#")));
        assert_eq!(["pods", "apps/", "a/b/c", "/pods#x"].map(of), [None, None, None, None]);
    }
}
