//! The latest time to which the continuous backup can restore the whole cluster, and the lag of a standby.

use std::collections::BTreeSet;
use std::fmt;
use std::time::{Duration, UNIX_EPOCH};

use pontoon_common::diagnosis::is_lag_known;
use pontoon_proto::v1::HealthResponse;
use serde::Serialize;

/// The state of the continuous backup.
#[derive(Debug, Serialize)]
pub(super) struct BackupStatus {
    /// The latest time to which the backup is known to restore the whole cluster, in RFC 3339 and by the stores' clocks.
    restorable_time: Option<String>,
    /// The age of that time.
    behind_ms: Option<u64>,
    /// The stores that lead groups and do not upload them.
    stores_without_backup: Vec<String>,
    /// The ids of the keys with which the stores upload. There are several only during a rotation.
    keys: BTreeSet<String>,
}

impl BackupStatus {
    /// Returns `None` if no store has a continuous backup.
    pub(super) fn new(health: &HealthResponse) -> Option<Self> {
        health.reports.iter().find(|report| !report.backups.is_empty())?;
        let uncovered =
            health.reports.iter().filter(|report| report.backups.is_empty() && report.leaders > 0);
        let stores_without_backup: Vec<_> = uncovered.map(|report| report.name.clone()).collect();
        let restorable_ms = health.restorable_ms.filter(|_| stores_without_backup.is_empty());
        let now_ms = health.reports.iter().find(|it| it.store == health.store).map_or(0, |it| it.clock_ms);
        let time = |ms| humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_millis(ms)).to_string();
        let backups = health.reports.iter().flat_map(|report| &report.backups);
        Some(Self {
            restorable_time: restorable_ms.map(time),
            behind_ms: restorable_ms.map(|ms| now_ms.saturating_sub(ms)),
            stores_without_backup,
            keys: backups.map(|backup| backup.key.clone()).filter(|key| !key.is_empty()).collect(),
        })
    }
}

impl fmt::Display for BackupStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (&self.restorable_time, self.behind_ms) {
            (Some(time), Some(behind_ms)) => {
                write!(f, "backup: restorable up to {time} ({:.1} s behind)", behind_ms as f64 / 1000.0)
            }
            _ if self.stores_without_backup.is_empty() => f.write_str(
                "backup: the restorable time is unknown until every keyspace and log has a confirmed upload",
            ),
            _ => write!(f, "backup: incomplete, no --backup-to on {}", self.stores_without_backup.join(", ")),
        }?;
        self.keys.iter().try_for_each(|key| write!(f, "; key {key}"))
    }
}

/// The state of a standby cluster.
#[derive(Debug, Serialize)]
pub(super) struct StandbyStatus {
    /// The location of the backup that the cluster follows.
    source: String,
    /// The age of the primary's oldest write that the standby may lack.
    behind_ms: u64,
    /// If `false`, `behind_ms` is only an upper bound: a copy is not loaded, or the primary has sent no heartbeat.
    lag_is_known: bool,
    /// The error that delays the standby; `None` if there is none.
    error: Option<String>,
}

impl StandbyStatus {
    /// Returns `None` if the cluster follows no backup.
    pub(super) fn new(health: &HealthResponse) -> Option<Self> {
        let (report, standby) =
            health.reports.iter().find_map(|report| Some((report, report.standby.clone()?)))?;
        let error = Some(standby.trouble).filter(|trouble| !trouble.is_empty());
        Some(Self {
            source: standby.place,
            behind_ms: standby.behind_ms,
            lag_is_known: is_lag_known(report),
            error,
        })
    }
}

impl fmt::Display for StandbyStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.lag_is_known {
            true => write!(f, "standby of {}: {:.1} s behind", self.source, self.behind_ms as f64 / 1000.0)?,
            false => write!(f, "standby of {}: the lag is unknown", self.source)?,
        }
        self.error.iter().try_for_each(|error| write!(f, "; {error}"))
    }
}

#[cfg(test)]
mod tests {
    use pontoon_proto::v1::{FollowingBackup, StoreHealth};

    use super::*;

    fn status(uploads: &[bool], restorable_ms: Option<u64>) -> Option<String> {
        let report = |uploads: &bool| StoreHealth {
            name: "s".into(),
            leaders: 1,
            clock_ms: 2500,
            backups: vec![FollowingBackup::default(); (*uploads).into()],
            ..StoreHealth::default()
        };
        let reports = uploads.iter().map(report).collect();
        BackupStatus::new(&HealthResponse { reports, restorable_ms, ..HealthResponse::default() })
            .map(|status| status.to_string())
    }

    #[test]
    fn stores_without_a_lag_do_not_make_a_time_restorable() {
        assert_eq!(status(&[false], None), None);
        assert!(status(&[true], None).is_some_and(|it| it.contains("is unknown")));
        let known = status(&[true], Some(1000));
        assert_eq!(known.as_deref(), Some("backup: restorable up to 1970-01-01T00:00:01Z (1.5 s behind)"));
        assert_eq!(
            status(&[true, false], Some(1000)).as_deref(),
            Some("backup: incomplete, no --backup-to on s")
        );
    }
}
