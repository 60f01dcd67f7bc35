//! Carries out the registry's erasures in the bucket, and reports what remains. Only the registry's leader does that.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use pontoon_bucket::{Bucket, BucketError};
use pontoon_cluster::change_control;
use pontoon_platform::time::Instant;
use pontoon_proto::v1::ErasurePlace;
use pontoon_proto::v1::erasure_place::{Kind, State};
use pontoon_registry::internal::Erasure;
use pontoon_registry::{ControlCommand, META_GROUP, Registry};

use super::{Archivist, RETRY_DELAY, millis};
use crate::erasure::{self, place};
use crate::format::catalogue::Catalogue;
use crate::format::fence::Ownership;
use crate::format::standby_erasures::{self, Confirmation};
use crate::format::{Hex, history};

/// The longest interval at which the indexes are searched again for the batches that an erasure waits for.
const SEARCH_INTERVAL_MAX: Duration = Duration::from_secs(3600);

/// The last search for each request, by group and time of the request: when it began, and what it found.
type Searches = BTreeMap<(u64, u64), (Instant, Vec<ErasurePlace>)>;

fn request_of(erasure: &Erasure) -> (u64, u64) {
    (erasure.group, erasure.repeated_ms)
}

/// Describes the standby, if the cluster has or had one.
fn standbys(
    erasure: &Erasure,
    ownership: &Ownership,
    confirmations: &BTreeSet<Confirmation>,
) -> Vec<ErasurePlace> {
    let has_all = |standby: &u64| erasure.groups().all(|group| confirmations.contains(&(group, *standby)));
    let confirmed =
        confirmations.range((erasure.group, 0)..=(erasure.group, u64::MAX)).map(|(_, standby)| *standby);
    let erased = |standby| {
        place(
            Kind::Standby,
            format!("cluster {}", Hex(standby)),
            State::Erased,
            "no file of its stores has the data",
        )
    };
    let mut places: Vec<_> = confirmed.filter(has_all).map(erased).collect();
    let fence = ownership.current();
    let names = erasure.shards.iter().chain([(&erasure.group, &erasure.name)]);
    if names.into_iter().any(|(group, name)| fence.of(name, *group).is_some()) {
        let detail = "a standby was promoted to serve it, and may have it in its own backup; delete and erase it there";
        places.push(place(Kind::Standby, "", State::OutOfReach, detail));
    } else if places.is_empty() && ownership.has_standby() {
        let detail = "it has not confirmed yet; see `pontoon store purges` there, or delete the object FENCE if it is retired";
        places.push(place(Kind::Standby, "", State::Pending, detail));
    }
    places
}

impl Archivist {
    /// Runs until the future is dropped. `bucket` is the current history.
    pub(super) async fn finish_erasures(&self, bucket: &Bucket) {
        let mut searches = Searches::new();
        loop {
            tokio::time::sleep(RETRY_DELAY).await;
            let registry = self.store.registry();
            let unfinished = registry
                .erasures()
                .values()
                .filter(|it| !it.is_finished() && self.store.node.leads(META_GROUP));
            let unfinished: Vec<_> = unfinished.collect();
            let interval = self.check_period().min(SEARCH_INTERVAL_MAX);
            let requests: BTreeSet<_> = unfinished.iter().map(|it| request_of(it)).collect();
            searches.retain(|request, (began, _)| requests.contains(request) && began.elapsed() < interval);
            if unfinished.is_empty() {
                continue;
            }
            let reports =
                self.advance(bucket, &registry, &unfinished, &mut searches).await.unwrap_or_else(|error| {
                    let failed = place(
                        Kind::Backup,
                        bucket.place(),
                        State::Remains,
                        format!("the stores keep trying: {error}"),
                    );
                    unfinished.iter().map(|erasure| (*erasure, vec![failed.clone()])).collect()
                });
            for (erasure, places) in reports.into_iter().filter(|(erasure, places)| erasure.backup != *places)
            {
                // The next round proposes it again.
                let _ =
                    change_control(&self.store.node, &ControlCommand::report_erasure(erasure, places)).await;
            }
        }
    }

    /// Does what is due for each erasure, and returns the states of those that have begun.
    async fn advance<'a>(
        &self,
        bucket: &Bucket,
        registry: &Registry,
        unfinished: &[&'a Erasure],
        searches: &mut Searches,
    ) -> Result<Vec<(&'a Erasure, Vec<ErasurePlace>)>, BucketError> {
        let mut due: Vec<_> =
            unfinished.iter().copied().filter(|it| !searches.contains_key(&request_of(it))).collect();
        if !due.is_empty() {
            // A standby or a restore must not find the group in the newest catalogue without its key.
            let newest_ms = Catalogue::times(bucket).await?.pop().unwrap_or_default();
            let (_, extras) = Catalogue::read_with_extras(bucket, newest_ms).await?.unwrap_or_default();
            due.retain(|erasure| extras.erased.contains(&erasure.group));
        }
        if !due.is_empty() {
            let (began, places) = (Instant::now(), self.erase_in_histories(bucket, registry, &due).await?);
            searches.extend(
                due.iter().zip(places).map(|(erasure, places)| (request_of(erasure), (began, places))),
            );
        }
        let mut ownership = Ownership::default();
        ownership.read(bucket).await?;
        let confirmations = standby_erasures::list(bucket).await?;
        let report = |erasure: &&'a Erasure| {
            let (_, places) = searches.get(&request_of(erasure))?;
            Some((*erasure, [places.clone(), standbys(erasure, &ownership, &confirmations)].concat()))
        };
        Ok(unfinished.iter().filter_map(report).collect())
    }

    /// Erases the groups in each history of this cluster. Returns the places of each erasure.
    async fn erase_in_histories(
        &self,
        current: &Bucket,
        registry: &Registry,
        due: &[&Erasure],
    ) -> Result<Vec<Vec<ErasurePlace>>, BucketError> {
        let groups = due.iter().flat_map(|erasure| erasure.groups()).collect();
        let (own, others) = history::partition(
            &self.bucket,
            self.store.header.cluster,
            registry,
            self.store.node.identity().lineage,
        )
        .await?;
        let mut places = vec![Vec::new(); due.len()];
        let mut add = |place: &dyn Fn(&Erasure) -> Option<ErasurePlace>| {
            places.iter_mut().zip(due).for_each(|(places, erasure)| places.extend(place(erasure)));
        };
        let open = |history: &history::History| match history.key {
            Some(_) => self.bucket.below(&history.name),
            None => self.bucket.without_key().below(&history.name),
        };
        if own.iter().all(|history| open(history).place().to_string() != current.place().to_string()) {
            return Err(current.unusable("the history is missing".to_owned()));
        }
        for history in &own {
            erasure::destroy(&open(history), &groups).await?;
        }
        current.retain_data_keys(|owner| !groups.contains(&owner));
        for history in &own {
            let bucket = open(history);
            add(&|_| Some(erasure::destroyed(&bucket)));
            let versions = erasure::versions(&bucket, due[0].group).await?;
            add(&|_| versions.clone());
            if !bucket.has_key(history.key.as_deref()) {
                let detail = "the stores lack this history's key, which opens any batches of the previous format; delete the history";
                add(&|_| Some(place(Kind::UnsealedBackup, bucket.place(), State::OutOfReach, detail)));
                continue;
            }
            let (unsealed, is_current) = (
                erasure::unsealed(&bucket, &groups).await?,
                bucket.place().to_string() == current.place().to_string(),
            );
            // Only the current history is pruned. A batch goes when the last of its groups no longer needs it.
            let expiry = |erasure: &Erasure| {
                is_current.then(|| erasure.requested_ms + millis(self.keep) + self.window_ms())
            };
            let remedy =
                if is_current { "they expire with --backup-keep" } else { "delete this earlier history" };
            add(&|erasure| {
                let place =
                    ErasurePlace { until_ms: expiry(erasure), ..erasure::remaining_batches(&bucket, remedy) };
                erasure.groups().any(|group| unsealed.contains(&group)).then_some(place)
            });
            add(&|erasure| {
                let detail = "its name, settings and certificates";
                Some(ErasurePlace {
                    until_ms: expiry(erasure),
                    ..place(Kind::Catalogues, bucket.place(), State::Metadata, detail)
                })
            });
        }
        if !others.is_empty() {
            let names: Vec<_> = others.iter().map(|history| history.name.as_str()).collect();
            let detail = format!(
                "these histories of other clusters may have it under another id: {}; see `pontoon backup erase`",
                names.join(", ")
            );
            add(&|_| Some(place(Kind::OtherBackup, self.bucket.place(), State::OutOfReach, &detail)));
        }
        Ok(places)
    }
}
