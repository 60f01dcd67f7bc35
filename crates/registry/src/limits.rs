//! Commands on per-keyspace limits.

use pontoon_proto::v1::{KeyspaceLimits, ServiceClass};

use super::commands::{MetaReply, meta_command};
use super::records::Registry;

/// The lowest storage quota that a keyspace may be given, as for the store-wide setting. Below it, a single
/// request could exceed the quota.
const STORAGE_BYTES_MIN: u64 = 2 << 20;
/// The lowest traffic rate limit. At a lower rate, one large request would block the keyspace for a long time.
const BYTES_PER_SECOND_MIN: u64 = 1 << 10;
/// The lowest allowed limit on a keyspace's response size. It fits one key with a small value; a lower limit
/// would reject every read.
const LIST_BYTES_MIN: u64 = 4 << 10;

/// Validates limits, or a change of them.
///
/// # Errors
/// A limit is so low that it would reject ordinary requests.
pub fn check_limits(limits: &KeyspaceLimits) -> Result<(), String> {
    let rules = [
        ("storage", limits.storage_bytes, STORAGE_BYTES_MIN),
        ("traffic", limits.bytes_per_second, BYTES_PER_SECOND_MIN),
        ("list", limits.list_bytes, LIST_BYTES_MIN),
    ];
    for (what, limit, min) in rules {
        if limit.is_some_and(|limit| limit > 0 && limit < min) {
            return Err(format!("the limit for {what} is {}KiB or more, or none", min >> 10));
        }
    }
    Ok(())
}

/// The table of a keyspace's numeric limits: the field name of each, and its place in `limits`.
pub fn numeric_limits(limits: &mut KeyspaceLimits) -> [(&'static str, &mut Option<u64>); 9] {
    // Destructure exhaustively, so that a new field causes a compile error here.
    let KeyspaceLimits {
        storage_bytes,
        requests_per_second,
        requests_burst,
        bytes_per_second,
        bytes_burst,
        list_bytes,
        watches,
        leases,
        connections,
        class: _,
        record_authors: _,
    } = limits;
    [
        ("storage_bytes", storage_bytes),
        ("requests_per_second", requests_per_second),
        ("requests_burst", requests_burst),
        ("bytes_per_second", bytes_per_second),
        ("bytes_burst", bytes_burst),
        ("list_bytes", list_bytes),
        ("watches", watches),
        ("leases", leases),
        ("connections", connections),
    ]
}

/// Makes `change` set one field, such as `limits.watches`, to its value in `wanted`. Returns whether the field is a limit.
pub(super) fn copy_limit(field: &str, mut wanted: KeyspaceLimits, change: &mut KeyspaceLimits) -> bool {
    if field == "limits.class" {
        change.set_class(wanted.class());
        return true;
    }
    let mut pairs = numeric_limits(&mut wanted).into_iter().zip(numeric_limits(change));
    let named = pairs.find(|((name, _), _)| field.strip_prefix("limits.") == Some(name));
    named.map(|((_, wanted), (_, change))| *change = wanted.or(Some(0))).is_some()
}

/// Returns the limits after `change`, in which `None` keeps a limit and 0 removes it. A burst size is dropped if its rate limit is
/// not set.
fn changed(mut limits: KeyspaceLimits, mut change: KeyspaceLimits) -> KeyspaceLimits {
    for ((_, limit), (_, change)) in numeric_limits(&mut limits).into_iter().zip(numeric_limits(&mut change))
    {
        if change.is_some() {
            *limit = change.filter(|change| *change > 0);
        }
    }
    if let Some(class) = change.class {
        let is_usual = [ServiceClass::Unspecified as i32, ServiceClass::Standard as i32].contains(&class);
        limits.class = (!is_usual).then_some(class);
    }
    limits.record_authors = change.record_authors.or(limits.record_authors).filter(|on| *on);
    limits.requests_burst = limits.requests_burst.filter(|_| limits.requests_per_second.is_some());
    limits.bytes_burst = limits.bytes_burst.filter(|_| limits.bytes_per_second.is_some());
    limits
}

/// Returns the limits that are stored for a keyspace created with `asked`; `None` if `asked` sets no limit.
#[must_use]
pub fn kept_limits(asked: &KeyspaceLimits) -> Option<KeyspaceLimits> {
    Some(changed(KeyspaceLimits::default(), *asked)).filter(|limits| *limits != KeyspaceLimits::default())
}

impl Registry {
    pub(super) fn create_within(&mut self, create: meta_command::CreateGroupWithin) -> MetaReply {
        let reply = self.create(&create.create);
        if reply.is_done() {
            self.change_limits(reply.group, &create.limits);
        }
        reply
    }

    pub(super) fn limit(&mut self, limit: &meta_command::LimitGroup) -> MetaReply {
        if !self.change_limits(limit.group, &limit.change) {
            return MetaReply::missing(format!("there is no group {:016x}", limit.group));
        }
        MetaReply { group: limit.group, ..MetaReply::default() }
    }

    fn change_limits(&mut self, group: u64, change: &KeyspaceLimits) -> bool {
        let Some(mut record) = self.groups.get_mut(&group) else { return false };
        // Earlier releases cannot apply keyspace writes that record their author (`record_authors`).
        // Raise the registry's format version, so that such a release can neither join the cluster nor open
        // the registry.
        self.sites.in_use |= change.record_authors == Some(true);
        let limits = changed(record.limits.unwrap_or_default(), *change);
        record.limits = Some(limits).filter(|limits| *limits != KeyspaceLimits::default());
        true
    }
}

#[cfg(test)]
mod tests {
    use super::super::commands::{MetaCommand, meta_command::Change};
    use super::super::records::{GroupKind, StoreRecord};
    use super::*;

    #[test]
    fn a_limit_that_would_refuse_everything_is_refused() {
        let storage = |bytes| KeyspaceLimits { storage_bytes: Some(bytes), ..KeyspaceLimits::default() };
        assert!(check_limits(&storage(0)).is_ok(), "none");
        assert!(check_limits(&storage(STORAGE_BYTES_MIN)).is_ok());
        assert!(check_limits(&storage(1)).expect_err("too little").contains("2048KiB or more"));
    }

    #[test]
    fn a_change_keeps_the_limits_that_it_does_not_set() {
        let mut registry = Registry::bootstrap([StoreRecord { store: 1, ..StoreRecord::default() }]);
        let apply = |registry: &mut Registry, change| {
            registry.apply(&MetaCommand { change: Some(change) }.to_bytes())
        };
        let create = meta_command::CreateGroup {
            name: "a".to_owned(),
            kind: GroupKind::Kv as i32,
            replicas: 0,
            wished: 0,
        };
        let limits =
            KeyspaceLimits { watches: Some(10), requests_burst: Some(5), ..KeyspaceLimits::default() };
        let within = meta_command::CreateGroupWithin { create, limits };
        let group = apply(&mut registry, Change::CreateGroupWithin(within)).group;
        let of = |registry: &Registry| registry.groups[&group].limits;
        assert_eq!(of(&registry), Some(KeyspaceLimits { watches: Some(10), ..KeyspaceLimits::default() }));
        let mut change = |change| {
            let limit = meta_command::LimitGroup { group, change };
            assert!(apply(&mut registry, Change::LimitGroup(limit)).is_done());
            registry.groups[&group].limits
        };
        let rate = |rate, burst| KeyspaceLimits {
            requests_per_second: rate,
            requests_burst: burst,
            ..KeyspaceLimits::default()
        };
        let both = KeyspaceLimits { watches: Some(10), ..rate(Some(100), Some(300)) };
        assert_eq!(change(rate(Some(100), Some(300))), Some(both));
        let less = KeyspaceLimits { watches: Some(10), ..KeyspaceLimits::default() };
        assert_eq!(change(rate(Some(0), None)), Some(less), "the burst goes with its rate");
        assert_eq!(change(KeyspaceLimits { watches: Some(0), ..KeyspaceLimits::default() }), None);
        let unknown = meta_command::LimitGroup { group: 99, change: both };
        assert!(apply(&mut registry, Change::LimitGroup(unknown)).missing);
    }
}
