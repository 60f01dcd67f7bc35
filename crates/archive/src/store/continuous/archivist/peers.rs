//! Collects the progress of all stores' uploads, for the metrics and for the heartbeats that the leader of the registry sends to a
//! standby.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use pontoon_common::RestorableTime;
use pontoon_measure::works::Work;
use pontoon_proto::v1::{HealthResponse, UploadMark};

use super::AskHealth;
use crate::format::heartbeat::Heartbeat;
use crate::format::timeline::next_second_ms;
use crate::now_ms;
use crate::restore::keyspace::fingerprint;

/// The delay of a sample after a whole second, by which idle stores have confirmed that second.
const DELAY_MS: u64 = 500;
/// The number of seconds between the samples of a store that sends no heartbeats.
const IDLE_SECONDS: u32 = 3;
/// An older sample does not show that the other stores are idle.
const SAMPLE_AGE_MAX_MS: u64 = 3000;

/// The state of the stores at one time.
#[derive(Clone, Copy, Debug, Default)]
struct Sample {
    at_ms: u64,
    restorable_ms: Option<u64>,
    /// A hash of the other stores' upload marks; `None` if one is unknown.
    marks: Option<u64>,
    /// The last record of the ownership log by which all responding stores serve; `None` if none of them tells.
    served_record: Option<u64>,
}

impl Sample {
    fn new(at_ms: u64, health: &HealthResponse) -> Self {
        let others = health.reports.iter().filter(|report| report.store != health.store);
        let marks: Option<Vec<_>> =
            others.map(|report| Some(report.upload_mark?.value.to_le_bytes())).collect();
        let marks =
            marks.filter(|_| health.silent.is_empty()).map(|marks| fingerprint(&[marks.as_flattened()]));
        let served_record = health.reports.iter().filter_map(|it| Some(it.fence_report?.served_record)).min();
        Self { at_ms, restorable_ms: health.restorable_ms, marks, served_record }
    }
}

#[derive(Debug, Default)]
pub(super) struct Peers {
    is_wanted: AtomicBool,
    sample: Mutex<Sample>,
}

impl Peers {
    /// Samples the stores until the future is dropped.
    pub(super) async fn watch(&self, health: &AskHealth, work: &Work) {
        let (mut idle_seconds, mut sampled_seconds_ago) = (u32::MAX, IDLE_SECONDS);
        loop {
            let shifted_ms = now_ms().saturating_sub(DELAY_MS);
            tokio::time::sleep(Duration::from_millis(next_second_ms(shifted_ms) - shifted_ms)).await;
            // The calls of `heartbeat` are a little more than a second apart.
            idle_seconds = if self.is_wanted.swap(false, Ordering::Relaxed) {
                0
            } else {
                idle_seconds.saturating_add(1)
            };
            sampled_seconds_ago += 1;
            if idle_seconds > 1 && sampled_seconds_ago < IDLE_SECONDS {
                continue;
            }
            sampled_seconds_ago = 0;
            let at_ms = now_ms();
            if let Some(health) = health().await {
                work.details(RestorableTime(health.restorable_ms));
                *self.sample.lock().unwrap_or_else(PoisonError::into_inner) = Sample::new(at_ms, &health);
            }
        }
    }

    /// Returns the heartbeat for this store's mark.
    pub(super) fn heartbeat(&self, own: Option<UploadMark>) -> Heartbeat {
        self.is_wanted.store(true, Ordering::Relaxed);
        let sample = *self.sample.lock().unwrap_or_else(PoisonError::into_inner);
        let marks =
            sample.marks.zip(own).filter(|_| now_ms().saturating_sub(sample.at_ms) <= SAMPLE_AGE_MAX_MS);
        Heartbeat {
            uploaded_ms: sample.restorable_ms.unwrap_or(0),
            mark: marks
                .map_or(0, |(others, own)| fingerprint(&[&others.to_le_bytes(), &own.value.to_le_bytes()])),
            checked_ms: sample.at_ms,
            served_record: sample.served_record,
            ..Heartbeat::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use pontoon_proto::v1::{SilentStore, StoreHealth};

    use super::*;

    fn store(store: u64, mark: Option<u64>) -> StoreHealth {
        let upload_mark = mark.map(|value| UploadMark { value, ..UploadMark::default() });
        StoreHealth { store, upload_mark, ..StoreHealth::default() }
    }

    #[test]
    fn the_marks_are_known_only_if_every_store_reports_one() {
        let sample = |reports: &[StoreHealth], silent: &[SilentStore]| {
            let health = HealthResponse {
                store: 1,
                reports: reports.to_vec(),
                silent: silent.to_vec(),
                ..HealthResponse::default()
            };
            Sample::new(0, &health).marks
        };
        let before = sample(&[store(1, Some(5)), store(2, Some(7))], &[]);
        assert!(before.is_some());
        assert_eq!(sample(&[store(1, Some(6)), store(2, Some(7))], &[]), before);
        assert_ne!(sample(&[store(1, Some(5)), store(2, Some(8))], &[]), before);
        assert_eq!(sample(&[store(1, Some(5))], &[SilentStore::default()]), None);
        assert_eq!(sample(&[store(1, Some(5)), store(2, None)], &[]), None);
    }
}
