//! The latest time to which the continuous backup can restore the whole cluster, and the lag of a standby.

use std::fmt;
use std::time::{Duration, UNIX_EPOCH};

use pontoon_cluster::diagnosis::is_lag_known;
use pontoon_proto::v1::HealthResponse;
use serde::Serialize;

/// The state of the continuous backup, from the reports of the stores that responded.
#[derive(Debug, Serialize)]
pub(super) struct BackupStatus {
    /// The latest time to which the whole cluster can be restored, in RFC 3339 and by this machine's clock.
    /// `None` if a store without `--backup-to` leads groups.
    restorable_time: Option<String>,
    /// The age of the oldest change that a store has yet to upload.
    behind_ms: u64,
    /// The stores that lead groups and do not upload them.
    stores_without_backup: Vec<String>,
}

impl BackupStatus {
    /// Returns `None` if no store has a continuous backup.
    pub(super) fn new(health: &HealthResponse) -> Option<Self> {
        let behind_ms =
            health.reports.iter().flat_map(|report| &report.backups).map(|backup| backup.behind_ms).max()?;
        let uncovered =
            health.reports.iter().filter(|report| report.backups.is_empty() && report.leaders > 0);
        let stores_without_backup: Vec<_> = uncovered.map(|report| report.name.clone()).collect();
        let time = UNIX_EPOCH + Duration::from_millis(pontoon_cluster::now_ms().saturating_sub(behind_ms));
        let restorable_time =
            stores_without_backup.is_empty().then(|| humantime::format_rfc3339_seconds(time).to_string());
        Some(Self { restorable_time, behind_ms, stores_without_backup })
    }
}

impl fmt::Display for BackupStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.restorable_time {
            Some(time) => {
                write!(f, "backup: restorable up to {time} ({:.1} s behind)", self.behind_ms as f64 / 1000.0)
            }
            None => {
                write!(f, "backup: incomplete, no --backup-to on {}", self.stores_without_backup.join(", "))
            }
        }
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

    fn status(lags: &[Option<u64>]) -> Option<BackupStatus> {
        let report = |lag: &Option<u64>| StoreHealth {
            name: "s".into(),
            leaders: 1,
            backups: lag
                .iter()
                .map(|&behind_ms| FollowingBackup { behind_ms, ..FollowingBackup::default() })
                .collect(),
            ..StoreHealth::default()
        };
        BackupStatus::new(&HealthResponse {
            reports: lags.iter().map(report).collect(),
            ..HealthResponse::default()
        })
    }

    #[test]
    fn the_slowest_store_sets_the_restorable_time() {
        assert!(status(&[None]).is_none());
        let stalled = status(&[Some(0), Some(u64::MAX)]).expect("a backup");
        assert_eq!(stalled.restorable_time.as_deref(), Some("1970-01-01T00:00:00Z"));
        let partial = status(&[Some(0), None]).expect("a backup");
        assert_eq!(partial.to_string(), "backup: incomplete, no --backup-to on s");
    }
}
