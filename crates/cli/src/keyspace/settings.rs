//! `pontoon keyspace set`, and the settings in `keyspace describe`.

use std::time::Duration;

use clap::Args;
use pontoon_cluster::UsageError;
use pontoon_proto::v1::placement_client::PlacementClient;
use pontoon_proto::v1::{AutoCompaction, KeyspaceSettings, SetKeyspaceRequest};
use serde::Serialize;

use crate::Global;
use crate::connect::{Retry, ask_any};
use crate::keyspace::limits::{self, LimitArgs};
use crate::units;

/// The flags of `keyspace set`.
#[derive(Args, Debug)]
pub(crate) struct SetArgs {
    /// The keyspace's name
    pub(crate) name: String,
    /// Number of replicas; they are added or removed in the background
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=9))]
    replicas: Option<u32>,
    /// Keep a replica and the leader in this zone; `none` removes the preference
    #[arg(long, value_name = "ZONE")]
    leader_zone: Option<String>,
    /// History that automatic compaction retains: a period (`5m`), a number of revisions (`1000rev`), `off`, or `default` for
    /// the stores' --auto-compaction-retention
    #[arg(long, value_name = "RETENTION", value_parser = retention)]
    auto_compaction: Option<Retention>,
    /// Add a host name that selects this keyspace, such as etcd.tenant-a.svc; repeatable
    #[arg(long, value_name = "HOST", value_delimiter = ',')]
    alias: Vec<String>,
    /// Remove an alias; repeatable
    #[arg(long, value_name = "HOST", value_delimiter = ',')]
    remove_alias: Vec<String>,
    #[command(flatten)]
    limits: LimitArgs,
}

/// A keyspace's auto-compaction setting; `None` means that it uses the stores' default.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Retention(pub(crate) Option<AutoCompaction>);

pub(crate) fn retention(text: &str) -> Result<Retention, String> {
    let text = text.trim().to_ascii_lowercase();
    let own = |period_ms, revisions| Ok(Retention(Some(AutoCompaction { period_ms, revisions })));
    let revisions = text.strip_suffix("revisions").or_else(|| text.strip_suffix("rev"));
    if let Some(revisions @ 1..) = revisions.and_then(|count| count.trim().parse::<u64>().ok()) {
        return own(0, revisions);
    }
    match (text.as_str(), units::duration(&text)) {
        ("default", _) => Ok(Retention(None)),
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
}

impl From<KeyspaceSettings> for Settings {
    fn from(KeyspaceSettings { leader_zone, aliases, auto_compaction }: KeyspaceSettings) -> Self {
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
        Self { leader_zone, aliases, auto_compaction }
    }
}

impl Settings {
    /// A table row for each setting that is not the default.
    pub(crate) fn rows(&self) -> impl Iterator<Item = (&'static str, String)> + use<> {
        let rows = [
            ("leader zone", self.leader_zone.clone()),
            ("aliases", self.aliases.join(" ")),
            ("auto compaction", self.auto_compaction.clone().unwrap_or_default()),
        ];
        rows.into_iter().filter(|(_, value)| !value.is_empty())
    }
}

/// Changes the settings, then the limits.
pub(crate) async fn set(args: SetArgs, global: &Global) -> anyhow::Result<()> {
    let SetArgs { name, replicas, leader_zone, auto_compaction, alias, remove_alias, limits } = args;
    let request = SetKeyspaceRequest {
        name: name.clone(),
        replicas,
        leader_zone: leader_zone.map(|zone| if zone == "none" { String::new() } else { zone }),
        add_aliases: alias,
        remove_aliases: remove_alias,
        auto_compaction: auto_compaction.and_then(|retention| retention.0),
        default_auto_compaction: auto_compaction == Some(Retention(None)),
    };
    let has_settings = request != SetKeyspaceRequest { name: name.clone(), ..SetKeyspaceRequest::default() };
    if !has_settings && limits.are_none() {
        return Err(UsageError::new(format!(
            "nothing to set for {name:?}; give a flag such as --replicas 5, or see `pontoon keyspace set --help`"
        ))
        .into());
    }
    if has_settings {
        let call = async |channel| PlacementClient::new(channel).set_keyspace(request.clone()).await;
        ask_any(global, Retry::Always, call).await?;
    }
    if !limits.are_none() {
        limits::set(&name, limits, global).await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_retention_is_printed_as_it_can_be_typed() {
        let printed = |text: &str| {
            let auto_compaction = retention(text).expect("valid").0;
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
