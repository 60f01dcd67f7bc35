//! The parts of a keyspace's definition as users type and read them.
//!
//! [`SETTINGS`] is the only list of them: the flags of `create` and `set`, and the columns and fields of `--from`, come from it.

use std::time::Duration;

use pontoon_proto::v1::{AutoCompaction, KeyspaceLimits, KeyspaceSettings, NewKeyspace, ServiceClass};
use pontoon_registry::{REPLICAS_MAX, canonical_host};
use serde::Serialize;

use crate::units;

/// One part of a keyspace's definition.
#[derive(Debug)]
pub(crate) struct Setting {
    /// The flag, without its dashes.
    pub(crate) flag: &'static str,
    /// The field, as `Keyspaces.UpdateKeyspace` names it.
    pub(crate) field: &'static str,
    /// Further names in lists, such as that of the `Keyspace` resource's field.
    pub(crate) other_names: &'static [&'static str],
    /// The value's name in the help; [`SWITCH`] if the flag needs no value.
    pub(crate) value_name: &'static str,
    pub(crate) help: &'static str,
    /// Parses a value into a definition.
    pub(crate) parse: fn(&str, &mut NewKeyspace) -> Result<(), String>,
}

/// The value name of a setting that is on or off.
pub(crate) const SWITCH: &str = "BOOL";

fn settings(definition: &mut NewKeyspace) -> &mut KeyspaceSettings {
    definition.settings.get_or_insert_default()
}

fn limits(definition: &mut NewKeyspace) -> &mut KeyspaceLimits {
    definition.limits.get_or_insert_default()
}

/// Defines the setting for a numeric field of [`KeyspaceLimits`].
macro_rules! limit {
    ($flag:literal $(| $other:literal)?, $field:ident, $value_name:literal, $parse:ident, $help:literal) => {
        Setting {
            flag: $flag,
            field: concat!("limits.", stringify!($field)),
            other_names: &[$($other)?],
            value_name: $value_name,
            help: $help,
            parse: |text, to| units::$parse(text).map(|limit| limits(to).$field = Some(limit)),
        }
    };
}

/// All settings, in the order of the help.
pub(crate) static SETTINGS: &[Setting] = &[
    Setting {
        flag: "replicas",
        field: "replicas",
        other_names: &["replicas_wanted"],
        value_name: "N",
        help: "The number of replicas, from 1 to 9; a new keyspace gets 3, or one on each store if there are fewer",
        parse: |text, to| {
            let count = text.parse().ok().filter(|count| (1..=REPLICAS_MAX).contains(count));
            count
                .map(|count| to.replicas = count)
                .ok_or_else(|| format!("write a number from 1 to {REPLICAS_MAX}"))
        },
    },
    Setting {
        flag: "closed",
        field: "closed",
        other_names: &[],
        value_name: SWITCH,
        help: "Restrict the keyspace to operators, its owners, and certificates bound to it; new keyspaces are closed once the cluster has an admin",
        parse: |text, to| switch(text).map(|closed| to.closed = closed),
    },
    Setting {
        flag: "leader-zone",
        field: "settings.leader_zone",
        other_names: &[],
        value_name: "ZONE",
        help: "Keep a replica and the leader in this zone; `none` removes the preference",
        parse: |text, to| {
            (if text == "none" { "" } else { text }).clone_into(&mut settings(to).leader_zone);
            Ok(())
        },
    },
    Setting {
        flag: "auto-compaction",
        field: "settings.auto_compaction",
        other_names: &["compaction"],
        value_name: "RETENTION",
        help: "History that automatic compaction retains: a period (`5m`), a number of revisions (`1000rev`), `off`, or \
               `default` for the stores' --auto-compaction-retention",
        parse: |text, to| retention(text).map(|retention| settings(to).auto_compaction = retention),
    },
    Setting {
        flag: "alias",
        field: ALIASES,
        other_names: &[],
        value_name: "HOST",
        help: "Add a host name that selects this keyspace, such as etcd.tenant-a.svc; repeatable",
        parse: |text, to| {
            let hosts = text.split(|c: char| c.is_whitespace() || c == ',' || c == ';');
            settings(to).aliases.extend(hosts.filter(|host| !host.is_empty()).map(canonical_host));
            Ok(())
        },
    },
    Setting {
        flag: "record-authors",
        field: RECORD_AUTHORS,
        other_names: &[],
        value_name: SWITCH,
        help: "Record the identity and time of each write, for `pontoon history`; `=false` stops that",
        parse: |text, to| switch(text).map(|on| settings(to).record_authors = on),
    },
    Setting {
        flag: "shard-of",
        field: "settings.shard_of",
        other_names: &[],
        value_name: "KEYSPACE",
        help: "Make this keyspace a shard of KEYSPACE, whose next certificates then open it; `none` removes the setting",
        parse: |text, to| {
            (if text == "none" { "" } else { text }).clone_into(&mut settings(to).shard_of);
            Ok(())
        },
    },
    limit!(
        "storage" | "quota",
        storage_bytes,
        "SIZE",
        limit_size,
        "Storage quota for the keys and values of all uncompacted revisions, such as `500MiB`"
    ),
    limit!(
        "requests",
        requests_per_second,
        "N/s",
        limit_rate,
        "Request rate limit, such as `500/s` or `2k/s`"
    ),
    limit!(
        "requests-burst",
        requests_burst,
        "N",
        limit_number,
        "Burst size of the request rate limit [default: one second's worth]"
    ),
    limit!(
        "traffic",
        bytes_per_second,
        "SIZE/s",
        limit_size_rate,
        "Bandwidth limit for requests and responses, such as `10MiB/s`"
    ),
    limit!(
        "traffic-burst",
        bytes_burst,
        "SIZE",
        limit_size,
        "Burst size of the bandwidth limit [default: one second's worth]"
    ),
    limit!("list", list_bytes, "SIZE", limit_size, "Maximum response size, such as `16MiB`"),
    limit!("watches", watches, "N", limit_number, "Maximum number of watchers"),
    limit!("leases", leases, "N", limit_number, "Maximum number of leases"),
    limit!("connections", connections, "N", limit_number, "Maximum number of client connections"),
    Setting {
        flag: "class",
        field: "limits.class",
        other_names: &[],
        value_name: "CLASS",
        help: "Service class, which sets the weight in fair queueing: `gold`, `standard` or `background`",
        parse: |text, to| class(text).map(|class| limits(to).set_class(class)),
    },
];

/// The only setting that has several values.
pub(crate) const ALIASES: &str = "settings.aliases";
/// The only setting besides the limits that a restore, a clone or an import can override.
pub(crate) const RECORD_AUTHORS: &str = "settings.record_authors";

fn switch(text: &str) -> Result<bool, String> {
    match text.to_ascii_lowercase().as_str() {
        "true" | "yes" | "y" | "on" | "1" => Ok(true),
        "false" | "no" | "n" | "off" | "0" => Ok(false),
        _ => Err("write true or false".to_owned()),
    }
}

fn class(text: &str) -> Result<ServiceClass, String> {
    match text.to_ascii_lowercase().as_str() {
        "gold" => Ok(ServiceClass::Gold),
        "standard" => Ok(ServiceClass::Standard),
        "background" => Ok(ServiceClass::Background),
        _ => Err("write gold, standard or background".to_owned()),
    }
}

/// Parses the retention of automatic compaction; `None` means the stores' default.
fn retention(text: &str) -> Result<Option<AutoCompaction>, String> {
    let text = text.trim().to_ascii_lowercase();
    let own = |period_ms, revisions| Ok(Some(AutoCompaction { period_ms, revisions }));
    let revisions = text.strip_suffix("revisions").or_else(|| text.strip_suffix("rev"));
    if let Some(revisions @ 1..) = revisions.and_then(|count| count.trim().parse::<u64>().ok()) {
        return own(0, revisions);
    }
    match (text.as_str(), units::duration(&text)) {
        ("default", _) => Ok(None),
        ("off" | "0", _) => own(0, 0),
        // Refuse a number without a unit, because it is ambiguous: etcd reads it as hours or as revisions,
        // depending on `--auto-compaction-mode`.
        (_, Ok(period)) if period >= Duration::from_secs(1) && text.parse::<f64>().is_err() => {
            own(u64::try_from(period.as_millis()).unwrap_or(u64::MAX), 0)
        }
        _ => Err("give a period of 1s or more (`5m`), a number of revisions (`1000rev`), `off` or `default`"
            .into()),
    }
}

/// A keyspace's settings, for output. Those at their defaults are left out.
#[derive(Default, Serialize)]
pub(crate) struct Settings {
    #[serde(skip_serializing_if = "String::is_empty")]
    leader_zone: String,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    aliases: Vec<String>,
    /// The retention, in the syntax of `--auto-compaction`.
    #[serde(skip_serializing_if = "Option::is_none")]
    auto_compaction: Option<String>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    record_authors: bool,
    #[serde(skip_serializing_if = "String::is_empty")]
    shard_of: String,
}

impl From<KeyspaceSettings> for Settings {
    fn from(
        KeyspaceSettings { leader_zone, aliases, auto_compaction, record_authors, shard_of }: KeyspaceSettings,
    ) -> Self {
        let auto_compaction = auto_compaction.map(|own| match (own.period_ms, own.revisions) {
            (0, 0) => "off".to_owned(),
            (0, revisions) => format!("{revisions}rev"),
            (ms, _) => {
                let units = [(3_600_000, "h"), (60_000, "m"), (1000, "s")];
                let (unit_ms, unit) =
                    units.into_iter().find(|(unit_ms, _)| ms % unit_ms == 0).unwrap_or((1, "ms"));
                format!("{}{unit}", ms / unit_ms)
            }
        });
        Self { leader_zone, aliases, auto_compaction, record_authors, shard_of }
    }
}

impl Settings {
    /// A table row for each setting that is not the default.
    pub(crate) fn rows(&self) -> impl Iterator<Item = (&'static str, String)> + use<> {
        let rows = [
            ("leader zone", self.leader_zone.clone()),
            ("aliases", self.aliases.join(" ")),
            ("auto compaction", self.auto_compaction.clone().unwrap_or_default()),
            ("record authors", if self.record_authors { "true".to_owned() } else { String::new() }),
            ("shard of", self.shard_of.clone()),
        ];
        rows.into_iter().filter(|(_, value)| !value.is_empty())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_retention_is_printed_as_it_can_be_typed() {
        let printed = |text: &str| {
            let auto_compaction = retention(text).expect("valid");
            Settings::from(KeyspaceSettings { auto_compaction, ..KeyspaceSettings::default() })
                .auto_compaction
        };
        for text in ["5m", "90s", "8h", "1500ms", "1000rev", "off"] {
            assert_eq!(printed(text).as_deref(), Some(text));
        }
        assert_eq!(printed("1000 revisions").as_deref(), Some("1000rev"));
        assert_eq!(printed("Default"), None);
        for bad in ["1000", "5ms", "0rev", "", "-1"] {
            assert!(retention(bad).is_err(), "{bad}");
        }
    }
}
