//! Uploads a catalogue (the backup's manifest) whenever definitions or operators change. Only the leader of
//! the registry's Raft group uploads them.
//!
//! Each catalogue is named by the time of the change, not of the upload. It waits in a queue while the bucket
//! is unreachable.

use std::sync::{Arc, PoisonError};
use std::time::Duration;

use pontoon_bucket::{Bucket, BucketError};
use pontoon_measure::works::Work;
use pontoon_platform::task::in_order;
use pontoon_platform::time::Instant;
use pontoon_registry::{META_GROUP, Registry};
use tokio::sync::mpsc;

use super::coverage::Catalogued;
use super::{Archivist, RETRY_DELAY, SAMPLE_INTERVAL, SharedCatalogued, SharedError};
use crate::compat;
use crate::format::catalogue::{Catalogue, Extras, GoneGroup};
use crate::format::timeline::next_second_ms;
use crate::now_ms;

/// The most registry versions that can wait to be uploaded as catalogues (backup manifests). Changes made
/// while the queue is full are uploaded as one version, dated when the queue has room again.
const QUEUED_MAX: usize = 256;
/// The longest interval between runs of `clean`, which prunes the backups of deleted groups and repairs the
/// newest catalogue (backup manifest).
const CLEAN_INTERVAL_MAX: Duration = Duration::from_secs(3600);

/// A version of the registry, and the time at which it took effect.
struct Change {
    at_ms: u64,
    registry: Arc<Registry>,
    /// Whether this is the first registry change that this store has seen since it became the leader of the
    /// registry's Raft group.
    is_first: bool,
}

/// The time and the list of deleted groups of the newest catalogue (backup manifest) in the bucket.
#[derive(Default)]
struct Uploaded {
    /// The time of the newest catalogue.
    at_ms: u64,
    gone: Vec<GoneGroup>,
}

fn update(catalogued: &SharedCatalogued, change: impl FnOnce(&mut Catalogued)) {
    let mut catalogued = catalogued.lock().unwrap_or_else(PoisonError::into_inner);
    change(&mut catalogued);
    catalogued.settle();
}

impl Archivist {
    pub(super) async fn maintain_catalogues(
        &self,
        bucket: &Bucket,
        work: &Work,
        trouble: &SharedError,
        catalogued: &SharedCatalogued,
    ) {
        let (sender, receiver) = mpsc::channel(QUEUED_MAX);
        tokio::join!(
            self.observe_registry(sender, catalogued),
            self.upload_catalogues(bucket, receiver, work, trouble, catalogued)
        );
    }

    /// Compares the registry with the last catalogue at every whole second.
    async fn observe_registry(&self, changes: mpsc::Sender<Change>, catalogued: &SharedCatalogued) {
        let mut last: Option<(Arc<Registry>, (Catalogue, Extras))> = None;
        let (mut watched, mut changed_ms, mut due_ms) = (self.store.registry.clone(), 0, 0);
        while let Ok(slot) = changes.reserve().await {
            // A new leader may not have applied the latest registry entries yet, so it first waits for a read
            // barrier.
            if !self.store.node.leads(META_GROUP)
                || (last.is_none() && self.store.node.read_barrier(META_GROUP).await.is_err())
            {
                last = None;
                tokio::time::sleep(SAMPLE_INTERVAL).await;
                continue;
            }
            crate::clock::synchronize(&self.store.node, &self.store.registry.borrow());
            let observed_ms = now_ms();
            let (registry, has_changed) = {
                let current = watched.borrow_and_update();
                (Arc::clone(&current), current.has_changed())
            };
            let at_ms = if has_changed || last.is_none() { now_ms() } else { changed_ms };
            if last.as_ref().is_none_or(|(known, _)| !Arc::ptr_eq(known, &registry)) {
                let catalogue = (Catalogue::new(&registry), Extras::new(&registry));
                if last.as_ref().is_none_or(|(_, known)| *known != catalogue) {
                    // A restore to an earlier second would miss changes that preceded that second.
                    let since_ms = if last.is_none() || at_ms > due_ms { at_ms } else { 0 };
                    update(catalogued, |it| {
                        (it.queued, it.since_ms) = (it.queued + 1, it.since_ms.max(since_ms));
                    });
                    slot.send(Change { at_ms, registry: Arc::clone(&registry), is_first: last.is_none() });
                }
                last = Some((registry, catalogue));
            }
            update(catalogued, |it| it.observed_ms = observed_ms);
            due_ms = next_second_ms(observed_ms);
            let date_changes = async {
                while in_order(watched.changed()).await.is_ok() {
                    changed_ms = now_ms();
                }
                std::future::pending::<()>().await;
            };
            let _ =
                tokio::time::timeout(Duration::from_millis(due_ms.saturating_sub(now_ms())), date_changes)
                    .await;
        }
    }

    async fn upload_catalogues(
        &self,
        bucket: &Bucket,
        mut changes: mpsc::Receiver<Change>,
        work: &Work,
        trouble: &SharedError,
        catalogued: &SharedCatalogued,
    ) {
        let report = |result: &Result<(), BucketError>| {
            *trouble.lock().unwrap_or_else(PoisonError::into_inner) =
                result.as_ref().err().map(ToString::to_string);
            result.is_ok()
        };
        let (mut uploaded, mut newest) = (Uploaded::default(), None);
        let (period, mut cleaned) = (self.check_period().min(CLEAN_INTERVAL_MAX), None::<Instant>);
        loop {
            if let Ok(change) = tokio::time::timeout(RETRY_DELAY, changes.recv()).await {
                let Some(change) = change else { return };
                while !report(&uploaded.add(bucket, &change).await) {
                    tokio::time::sleep(RETRY_DELAY).await;
                }
                update(catalogued, |it| it.queued -= 1);
                self.count_catalogue(work, change.registry.groups.keys().copied().max().unwrap_or(0));
                newest = Some(change.registry);
            } else if !self.store.node.leads(META_GROUP) {
                report(&Ok(()));
                continue;
            }
            if let Some(registry) = &newest
                && changes.is_empty()
                && self.store.node.leads(META_GROUP)
                && cleaned.is_none_or(|at| at.elapsed() > period)
                && report(&self.clean(bucket, &mut uploaded, registry).await)
            {
                cleaned = Some(Instant::now());
            }
        }
    }

    /// Prunes the backup data of deleted groups. Uploads the newest catalogue (the backup's manifest) again
    /// if its list of deleted groups has changed, or if the stored one is missing or damaged.
    async fn clean(
        &self,
        bucket: &Bucket,
        uploaded: &mut Uploaded,
        newest: &Registry,
    ) -> Result<(), BucketError> {
        let registry = self.store.registry();
        let oldest_ms = self.oldest_ms();
        compat::groups::prune_deleted(bucket, &registry, &mut uploaded.gone, oldest_ms).await?;
        Catalogue::clean(bucket, oldest_ms).await?;
        let (name, expected) = (Catalogue::object(uploaded.at_ms), uploaded.encode(newest));
        if bucket.get(&name).await?.is_none_or(|stored| stored != expected) {
            bucket.put(&name, expected.into()).await?;
        }
        Ok(())
    }
}

impl Uploaded {
    fn encode(&self, registry: &Registry) -> Vec<u8> {
        Catalogue::encode_registry(registry, self.gone.clone())
    }

    async fn add(&mut self, bucket: &Bucket, change: &Change) -> Result<(), BucketError> {
        if change.is_first
            && let Some(at_ms) = Catalogue::times(bucket).await?.pop()
        {
            // A new leader copies the list of deleted groups from the newest catalogue (backup manifest) in
            // the bucket. If that is damaged, it starts with an empty list, which only delays the pruning of
            // those groups.
            let stored = bucket.get(&Catalogue::object(at_ms)).await?;
            let gone = stored.and_then(|bytes| Catalogue::from_bytes(&bytes)).unwrap_or_default().gone;
            // A new catalogue (backup manifest) is normally dated after the newest one in the bucket. But if
            // this change waited through an outage, a later leader may have uploaded a newer registry
            // meanwhile. The change then keeps its own time, so that it does not supersede that one.
            let is_late = now_ms().saturating_sub(change.at_ms) > 5 * RETRY_DELAY.as_millis() as u64;
            *self = Self { at_ms: if is_late { self.at_ms } else { at_ms }, gone };
        }
        // A catalogue is named by its time. Keep the names ascending, even if the previous leader's clock is
        // ahead.
        let at_ms = change.at_ms.max(self.at_ms + 1);
        bucket.put(&Catalogue::object(at_ms), self.encode(&change.registry).into()).await?;
        self.at_ms = at_ms;
        Ok(())
    }
}
