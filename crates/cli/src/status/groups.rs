//! The group table of `status`, and its filters.

use anyhow::bail;
use clap::Args;
use pontoon_common::is_id;
use pontoon_proto::v1::{ClusterStatus, GroupSummary, StoreSummary};

use super::ClusterDocument;
use crate::output::{Hex, or_dash, table};

/// Flags that filter the groups.
#[derive(Args, Debug, Default)]
#[command(next_help_heading = "Group filters")]
pub(crate) struct GroupFilter {
    /// Groups whose name matches this pattern; `*` is a wildcard, as in `tenant-*`
    #[arg(long, value_name = "PATTERN")]
    find: Option<String>,

    /// Groups with a replica on this store
    #[arg(long, value_name = "STORE")]
    on: Option<String>,

    /// Groups that this store leads
    #[arg(long, value_name = "STORE")]
    led_by: Option<String>,

    /// Groups without a leader
    #[arg(long)]
    leaderless: bool,
}

impl GroupFilter {
    pub(super) fn is_some(&self) -> bool {
        self.find.is_some() || self.on.is_some() || self.led_by.is_some() || self.leaderless
    }

    /// Removes the groups that do not match the filters.
    pub(super) fn keep(&self, status: &mut ClusterStatus) -> anyhow::Result<()> {
        let store =
            |text: &Option<String>| text.as_ref().map(|text| find_store(text, &status.stores)).transpose();
        let (on, led_by) = (store(&self.on)?, store(&self.led_by)?);
        let is_wanted = |group: &GroupSummary| {
            self.find.as_ref().is_none_or(|pattern| matches(pattern, &group.group))
                && on.is_none_or(|store| group.replicas.contains(&store))
                && led_by.is_none_or(|store| group.leader == Some(store))
                && (!self.leaderless || is_leaderless(group, &status.stores))
        };
        status.groups.retain(is_wanted);
        Ok(())
    }
}

/// Returns whether a group is known to have no leader. If no open replica has reported (`applied` is absent), the group may be
/// dormant, and it counts only if half of its stores are down.
pub(crate) fn is_leaderless(group: &GroupSummary, stores: &[StoreSummary]) -> bool {
    let alive = || stores.iter().filter(|store| store.alive && group.replicas.contains(&store.store)).count();
    group.leader.is_none() && (group.applied.is_some() || 2 * alive() <= group.replicas.len())
}

/// Finds a store by name, address, id or unique id prefix.
fn find_store(text: &str, stores: &[StoreSummary]) -> anyhow::Result<u64> {
    let named = |store: &&StoreSummary| {
        store.name == text || store.address == text || store.client == text || is_id(text, store.store)
    };
    if let Some(store) = stores.iter().find(named) {
        return Ok(store.store);
    }
    let prefix = text.to_ascii_lowercase();
    let mut begins = stores.iter().filter(|store| format!("{:016x}", store.store).starts_with(&prefix));
    match (begins.next(), begins.next()) {
        (Some(store), None) if !prefix.is_empty() => Ok(store.store),
        _ => {
            let names: Vec<_> = stores.iter().map(|store| store.name.as_str()).collect();
            bail!("there is no store {text:?}; the stores are {}", names.join(", "))
        }
    }
}

/// Whether a name matches a pattern, in which `*` matches any number of characters.
fn matches(pattern: &str, name: &str) -> bool {
    let mut parts = pattern.split('*');
    let Some(mut rest) = parts.next().and_then(|first| name.strip_prefix(first)) else { return false };
    let mut parts: Vec<_> = parts.collect();
    let Some(last) = parts.pop() else { return rest.is_empty() };
    for part in parts {
        let Some(at) = rest.find(part) else { return false };
        rest = &rest[at + part.len()..];
    }
    rest.ends_with(last)
}

/// The groups as a table.
pub(super) fn table_of(status: &ClusterDocument) -> String {
    if status.groups.is_empty() {
        return "no group matches".to_owned();
    }
    table(
        &["group", "id", "kind", "leader", "term>", "replicas"],
        status.groups.iter().map(|group| {
            let mut replicas: Vec<_> = group.replicas.iter().map(|id| status.name_of(*id)).collect();
            replicas.sort();
            [
                group.group.clone(),
                Hex(group.group_id).to_string(),
                group.kind.to_owned(),
                or_dash(group.leader.map(|id| status.name_of(id))),
                group.term.to_string(),
                replicas.join(" "),
            ]
        }),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_star_matches_any_characters() {
        for (pattern, name) in [
            ("a", "a"),
            ("*", ""),
            ("*", "abc"),
            ("a*", "abc"),
            ("*c", "abc"),
            ("a*c", "ac"),
            ("*b*", "abc"),
            ("a*b*c", "aXbYbc"),
        ] {
            assert!(matches(pattern, name), "{pattern} {name}");
        }
        for (pattern, name) in
            [("a", "ab"), ("", "a"), ("a*", "ba"), ("*c", "cb"), ("ab*ba", "aba"), ("*x*", "abc")]
        {
            assert!(!matches(pattern, name), "{pattern} {name}");
        }
    }

    #[test]
    fn groups_are_filtered_by_name_store_and_leader() {
        let group = |name: &str, leader, replicas: &[u64], applied| GroupSummary {
            group: name.into(),
            leader,
            replicas: replicas.to_vec(),
            applied,
            ..GroupSummary::default()
        };
        let store = |store, name: &str| StoreSummary {
            store,
            name: name.into(),
            alive: true,
            ..StoreSummary::default()
        };
        let status = ClusterStatus {
            stores: vec![store(0xab, "n1"), store(0xcd, "n2")],
            groups: vec![
                group("a1", Some(0xab), &[0xab], Some(1)),
                group("a2", Some(0xcd), &[0xab, 0xcd], Some(1)),
                group("b", None, &[0xab], Some(1)),
                group("elsewhere", None, &[0xcd], None),
                group("lost", None, &[0xef], None),
            ],
            ..ClusterStatus::default()
        };
        let kept = |wanted: GroupFilter| {
            let mut status = status.clone();
            wanted.keep(&mut status).map(|()| status.groups.into_iter().map(|g| g.group).collect::<Vec<_>>())
        };
        let on = |store: &str| GroupFilter { on: Some(store.into()), ..GroupFilter::default() };
        assert_eq!(
            kept(GroupFilter { find: Some("a*".into()), ..GroupFilter::default() }).expect("fine"),
            ["a1", "a2"]
        );
        assert_eq!(kept(on("n2")).expect("a name"), ["a2", "elsewhere"]);
        assert_eq!(kept(on("205")).expect("an id in decimal"), ["a2", "elsewhere"]);
        assert_eq!(
            kept(GroupFilter { led_by: Some("ab".into()), ..GroupFilter::default() }).expect("an id"),
            ["a1"]
        );
        assert_eq!(
            kept(GroupFilter { leaderless: true, ..GroupFilter::default() }).expect("fine"),
            ["b", "lost"]
        );
        assert!(kept(on("n3")).expect_err("no such store").to_string().contains("n1, n2"));
    }
}
