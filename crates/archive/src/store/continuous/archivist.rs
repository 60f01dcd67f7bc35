//! The task that uploads the groups which this store leads, for as long as the store runs.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use pontoon_bucket::Bucket;
use pontoon_cluster::StoreHandle;
use pontoon_common::{HistoryCheck, KeyRefused, RestorableTime};
use pontoon_measure::works::Work;
use pontoon_proto::v1::{BackupCoverage, HealthResponse, UploadMark};
use pontoon_registry::{META_GROUP, Registry};
use tokio::sync::{mpsc, oneshot};

use crate::erasure::CurrentHistory;
use crate::format::fence::Ownership;
use crate::format::{self, history};
use crate::now_ms;
use crate::restore::keyspace::fingerprint;
use crate::store::startup::Startup;
use coverage::{Catalogued, Coverage};
pub use keys::KeyPolicy;
use keys::NotAdmitted;
use peers::Peers;
use uploader::Uploader;

mod catalogues;
mod coverage;
mod erasures;
mod fencing;
mod gate;
mod keys;
mod peers;
mod segments;
mod uploader;

/// The interval at which a leader records the revision and the time of each group that has changed. It
/// determines how precisely a restore to a point in time can choose a revision.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(400);
/// The delay before a failed request to the bucket is retried.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// The longest interval between checks that this cluster's backup directory (its history) still exists in the
/// bucket.
const IDENTITY_CHECK_INTERVAL_MAX: Duration = Duration::from_secs(10);
/// The most callers that wait for one such check.
const HISTORY_CHECKS_MAX: usize = 64;
/// A group gets a new full copy once restoring its latest state needs changes that are older than this, or
/// than `--backup-keep` if that is shorter. The old batches can then be pruned.
const REBASE_PERIOD_MAX: Duration = Duration::from_secs(24 * 3600);

/// The continuous backup of one store. It uploads the groups that the store leads.
#[derive(Debug)]
pub struct Archivist {
    /// This store.
    pub store: StoreHandle,
    /// The bucket to which the backup is uploaded.
    pub bucket: Bucket,
    /// The exceptions from the rule that the store uploads only with the backup's current key.
    pub keys: KeyPolicy,
    /// The retention of restore points.
    pub keep: Duration,
}

/// Collects the health reports of the cluster's stores.
pub type AskHealth = Box<dyn Fn() -> BoxFuture<'static, Option<HealthResponse>> + Send + Sync>;

/// The current error of the task that uploads catalogues.
type SharedError = Arc<Mutex<Option<String>>>;

/// The progress of that task.
type SharedCatalogued = Arc<Mutex<Catalogued>>;

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

impl Archivist {
    /// Runs the backup until the future is dropped. It uploads at most one batch (an object with the changes of many groups) per
    /// `interval`, except that the next batch follows a full one at once. The metrics and the heartbeats for a standby have the
    /// restorable time, which `health` reports.
    pub fn run(self, interval: Duration, health: AskHealth) -> BoxFuture<'static, ()> {
        // The store may serve clients before the future is first polled.
        self.close_gate();
        self.archive(interval.max(Duration::from_millis(1)), health).boxed()
    }

    async fn archive(self, interval: Duration, health: AskHealth) {
        let work = self.store.works().begin("archive", 0, &self.bucket.place().to_string());
        let peers = Peers::default();
        // An unresponsive store delays the reports, and must not delay a fence.
        pontoon_platform::select! {
            () = self.write_history(&work, &peers, interval) => {}
            () = peers.watch(&health, &work) => {}
            () = self.consult_peers(&health, &work) => {}
        }
    }

    async fn write_history(&self, work: &Work, peers: &Peers, interval: Duration) {
        let ((sender, mut checks), mut lost_ms) = (mpsc::channel(HISTORY_CHECKS_MAX), 0);
        loop {
            let key_ids = self.bucket.key_ids();
            let (bucket, ownership, registry) = self.attach(work).await;
            tracing::info!(place = %bucket.place(), "the groups that this store leads are backed up to object storage");
            self.count_upload(work);
            work.details(HistoryCheck(sender.clone()));
            work.details(CurrentHistory(bucket.clone()));
            // Stores may reach the bucket by different URLs.
            let name = bucket.place().to_string().rsplit('/').next().map(str::to_owned).unwrap_or_default();
            let coverage = Coverage::new(&self.store.node, fingerprint(&[name.as_bytes()]), lost_ms);
            let (shared, mut callers) = (<(SharedError, SharedCatalogued)>::default(), Vec::new());
            let mut is_emptied = false;
            pontoon_platform::select! {
                () = Uploader::new(self, bucket.clone(), work, shared.clone(), coverage, interval).run() => {}
                () = self.maintain_catalogues(&bucket, work, &shared.0, &shared.1) => {}
                () = self.finish_erasures(&bucket) => {}
                () = self.obey_fences(&bucket, ownership, work, peers) => {}
                () = self.until_key_changes(&bucket, registry, key_ids) => tracing::info!("the backup's key has changed"),
                () = self.until_emptied(&bucket, &mut checks, &mut callers) => {
                    is_emptied = true;
                    tracing::error!(
                        place = %bucket.place(),
                        "objects of the backup were deleted from the bucket, and restore points may be lost; uploading what is missing"
                    );
                }
            }
            lost_ms = now_ms();
            work.remove_details::<CurrentHistory>();
            work.remove_details::<BackupCoverage>();
            work.remove_details::<RestorableTime>();
            drop(callers);
            if is_emptied {
                keys::rescue_data_keys(&bucket).await;
            }
        }
    }

    /// Publishes that this store may have added an object, which wakes an idle standby.
    fn count_upload(&self, work: &Work) {
        self.count_catalogue(work, 0);
    }

    /// Like [`Self::count_upload`], for a catalogue that lists the groups up to `last_group`.
    fn count_catalogue(&self, work: &Work, last_group: u64) {
        let before: Option<UploadMark> = self.store.works().details();
        work.details(UploadMark {
            // Begin at the time, so that a restarted store repeats no value.
            value: before.map_or_else(|| now_ms() << 16, |mark| mark.value + 1),
            last_listed_group: before.and_then(|mark| mark.last_listed_group).max(Some(last_group)),
        });
    }

    /// Finds this cluster's history (its backup directory in the bucket). Waits until the store may upload, and the leader of
    /// the registry's Raft group has created the history. Also returns a reader of its ownership log, and the registry by
    /// which the key was chosen.
    async fn attach(&self, work: &Work) -> (Bucket, Ownership, Arc<Registry>) {
        let (mut logged, mut startup) = (String::new(), Startup::new(work));
        loop {
            let attached = async {
                let early = self.read_fence_early(work).await;
                // The local registry may lack the latest key. Without a quorum, the store can only continue a history.
                let is_current = pontoon_cluster::catch_up(&self.store.node).await;
                let registry = self.store.registry();
                let (own, may_begin) =
                    (self.store.node.identity().lineage, is_current && self.store.node.leads(META_GROUP));
                let root = self.admit(&registry, is_current).await?;
                let found = match early.filter(|(early, _)| early.key_id() == root.key_id()) {
                    None => history::attach(&root, self.store.header.cluster, &registry, own, may_begin)
                        .await?
                        .map(|bucket| (bucket, Ownership::default())),
                    found => found,
                };
                if let Some((bucket, _)) = &found
                    && self.needs_data_keys(bucket)
                {
                    format::keys::begin(bucket).await?;
                }
                Ok::<_, NotAdmitted>(found.map(|(bucket, ownership)| (bucket, ownership, registry)))
            };
            let attached = startup.attempt(attached).await;
            if matches!(attached, Err(NotAdmitted::Refused(_))) {
                work.details(KeyRefused);
            } else {
                work.remove_details::<KeyRefused>();
            }
            let trouble = match attached {
                Ok(Some(attached)) => {
                    work.trouble("");
                    work.behind(Duration::ZERO);
                    return attached;
                }
                Ok(None) => "waiting for the leader of the registry to create the history".to_owned(),
                Err(error) => error.to_string(),
            };
            startup.fail(&trouble);
            if logged != trouble {
                tracing::warn!("the backup has not started yet: {trouble}");
                logged = trouble;
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    /// Completes when this cluster's history (its backup directory) has lost its first object, and perhaps all. It also
    /// checks on request; `callers` then has those who wait for the result.
    async fn until_emptied(
        &self,
        bucket: &Bucket,
        checks: &mut mpsc::Receiver<oneshot::Sender<()>>,
        callers: &mut Vec<oneshot::Sender<()>>,
    ) {
        loop {
            callers.clear();
            let period = self.check_period().min(IDENTITY_CHECK_INTERVAL_MAX);
            let _ = tokio::time::timeout(period, checks.recv_many(callers, HISTORY_CHECKS_MAX)).await;
            // Ignore errors here: the uploads already report an unreachable bucket.
            if matches!(history::exists(bucket).await, Ok(false)) {
                return;
            }
        }
    }

    /// The interval at which the bucket is checked and pruned.
    fn check_period(&self) -> Duration {
        (self.keep / 4).clamp(Duration::from_secs(2), Duration::from_secs(6 * 3600))
    }

    /// The pruning cutoff: the oldest time to which the backup must be able to restore, in milliseconds since
    /// 1970. One fast clock cannot advance it.
    fn oldest_ms(&self) -> u64 {
        now_ms()
            .min(self.store.node.time_reached_ms(&self.store.registry.borrow()))
            .saturating_sub(millis(self.keep))
    }

    /// Whether a group is due for a new full copy, because restoring its latest state needs batches of
    /// changes that are too old. `hot_since_ms` is the time of the oldest such data; `None` if a full copy
    /// stored apart from those batches suffices.
    fn is_aged(&self, hot_since_ms: Option<u64>) -> bool {
        hot_since_ms.is_some_and(|ms| now_ms().saturating_sub(ms) > millis(self.keep.min(REBASE_PERIOD_MAX)))
    }

    /// Returns how far back a store reads batches of incremental changes when it summarises the bucket: the
    /// age at which a group gets a new full copy and stops needing them, plus a margin.
    fn window_ms(&self) -> u64 {
        millis(self.keep.min(REBASE_PERIOD_MAX) + 3 * self.check_period())
    }
}
