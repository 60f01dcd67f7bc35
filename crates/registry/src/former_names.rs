//! The names and aliases that keyspaces once had. Their clients may still dial them, and must not reach `default` instead.
//!
//! Names are recorded from the cluster version 0.5 on, because earlier releases would not record them alike.

use super::DEFAULT_GROUP;
use super::group_record::{GroupKind, GroupRecord};
use super::pages::Pages;

/// The usual names of a Kubernetes Service in front of all stores.
pub const SERVICE_NAMES: [&str; 2] = ["etcd", "pontoon"];

/// The minor number of the first cluster version that records names.
pub(super) const FIRST_VERSION: u32 = 5;

/// The most names that are kept, besides the [`SERVICE_NAMES`]. Every checkpoint of the registry has them all.
const NAMES_MAX: usize = 10_000;

#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct FormerNames {
    names: Pages<String, ()>,
    /// A name is missing: it ended before the cluster version 0.5, or there were too many.
    pub(super) is_incomplete: bool,
}

/// The protobuf form of [`FormerNames`].
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct StoredFormerNames {
    #[prost(string, repeated, tag = "1")]
    names: Vec<String>,
    #[prost(bool, tag = "2")]
    is_incomplete: bool,
}

impl FormerNames {
    pub(super) fn to_stored(&self) -> Option<StoredFormerNames> {
        let names = self.names.keys().cloned().collect();
        (*self != Self::default()).then_some(StoredFormerNames { names, is_incomplete: self.is_incomplete })
    }

    pub(super) fn from_stored(stored: Option<StoredFormerNames>) -> Self {
        let StoredFormerNames { names, is_incomplete } = stored.unwrap_or_default();
        let mut former = Self { is_incomplete, ..Self::default() };
        for name in names {
            former.names.insert(name, ());
        }
        former
    }

    /// Records the names that a group loses when its record `before` is replaced by `now`, or removed.
    pub(super) fn record(&mut self, before: &GroupRecord, now: Option<&GroupRecord>) {
        if before.kind() != GroupKind::Kv || before.id() == DEFAULT_GROUP {
            return;
        }
        let is_kept =
            |name: &String| now.is_some_and(|now| now.name == *name || now.aliases().contains(name));
        for name in [&before.name].into_iter().chain(before.aliases()).filter(|name| !is_kept(name)) {
            if self.names.len() < NAMES_MAX || self.names.contains_key(name) {
                self.names.insert(name.clone(), ());
                continue;
            }
            self.is_incomplete = true;
            // These names mean `default` even beside other keyspaces, so give up all that begin alike.
            if let Some(label) = name.split('.').next().filter(|label| SERVICE_NAMES.contains(label)) {
                self.names.insert(label.to_owned(), ());
            }
        }
    }

    /// Returns whether `host` is a recorded name, with or without a domain at the end of either.
    pub(super) fn covers(&self, host: &str) -> bool {
        let below = format!("{host}.");
        below.match_indices('.').any(|(end, _)| self.names.contains_key(&host[..end]))
            || self.names.range_from(below.as_str()).next().is_some_and(|(name, ())| name.starts_with(&below))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_list_still_covers_the_names_of_services() {
        let mut former = FormerNames::default();
        for name in (0..NAMES_MAX).map(|n| format!("k{n}")).chain(["shop".into(), "etcd.shop.svc".into()]) {
            let group = GroupRecord { group: 2, name, kind: GroupKind::Kv as i32, ..GroupRecord::default() };
            former.record(&group, None);
        }
        assert_eq!(former.names.len(), NAMES_MAX + 1);
        assert!(former.covers("etcd.shop.svc") && former.is_incomplete);
    }
}
