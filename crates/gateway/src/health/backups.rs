//! Metrics for the lag of continuous backups, and of a standby.

use pontoon_common::{RestorableTime, WorkKind};
use pontoon_kv::Engine;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric as _};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::gauge::ConstGauge;

/// Exports the metrics of the continuous backups that this store uploads.
#[derive(Debug)]
pub(super) struct BackupMetrics(pub(super) Engine);

impl Collector for BackupMetrics {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), std::fmt::Error> {
        let mut works = self.0.works().list();
        let help =
            "Lag of this standby behind its primary; only the store that leads the registry reports it";
        let lag = encoder.encode_descriptor("standby_behind_seconds", help, None, MetricType::Gauge)?;
        if let Some((standby, _)) = works.iter().find(|(work, _)| WorkKind::Standby.matches(&work.kind)) {
            ConstGauge::new(standby.behind.as_secs_f64()).encode(lag)?;
        }
        works.retain(|(work, _)| WorkKind::Archive.matches(&work.kind));
        let behind = works.iter().map(|(work, _)| work.behind.as_secs_f64()).fold(0.0, f64::max);
        let fails = works.iter().any(|(work, _)| !work.trouble.is_empty());
        let help = "Age of the oldest change that the continuous backup lacks, over the groups that this store leads";
        let name = "backup_behind_seconds";
        ConstGauge::new(behind).encode(encoder.encode_descriptor(name, help, None, MetricType::Gauge)?)?;
        let help = "Unix time up to which the continuous backup can restore all keyspaces and logs; absent if it is unknown";
        let restorable = encoder.encode_descriptor(
            "backup_restorable_timestamp_seconds",
            help,
            None,
            MetricType::Gauge,
        )?;
        if let Some(RestorableTime(Some(ms))) = self.0.works().details() {
            ConstGauge::new(ms as f64 / 1000.0).encode(restorable)?;
        }
        let help = "1 while the continuous backup is failing; the log and `pontoon status` give the reason";
        let fails = ConstGauge::new(f64::from(fails));
        fails.encode(encoder.encode_descriptor("backup_failing", help, None, MetricType::Gauge)?)
    }
}
