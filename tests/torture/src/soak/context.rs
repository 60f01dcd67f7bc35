//! The state that the soak test's simulated administrator (the operator), its fault injection and its checks
//! share.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use pontoon_bucket::testing::{Proxy, Server};

use super::cli::Cli;
use super::recorder::Recorder;
use super::stores::Stores;
use super::tenant::Tenant;
use crate::random::SplitMix64;

/// The prefix of the continuous backup in the bucket.
pub(super) const BACKUP_PREFIX: &str = "soak";

#[derive(Debug)]
pub(super) struct Context {
    pub(super) dir: PathBuf,
    pub(super) recorder: Arc<Recorder>,
    pub(super) stores: Stores,
    pub(super) cli: Cli,
    pub(super) tenants: Vec<Arc<Tenant>>,
    /// The S3 server. Commands reach it directly, so restores also run during an outage.
    pub(super) bucket: Server,
    /// The stores reach the bucket through this proxy.
    pub(super) bucket_proxy: Proxy,
    /// True from the start of an object storage outage until the continuous backup has caught up.
    pub(super) backup_may_lag: AtomicBool,
    /// Whether the cluster has the features of the binary under test. In an upgrade test it has them after the finalization.
    pub(super) is_finalized: AtomicBool,
    /// The flag of `keyspace create` that makes a keyspace private; empty if the stores do that by default.
    pub(super) closed_flag: &'static str,
    /// No fault or operator action starts after this time.
    pub(super) end: Duration,
}

impl Context {
    pub(super) fn is_over(&self) -> bool {
        self.recorder.now() >= self.end
    }

    /// Sleeps for `duration`, or until the end of the run.
    pub(super) async fn pause(&self, duration: Duration) {
        tokio::time::sleep(duration.min(self.end.saturating_sub(self.recorder.now()))).await;
    }

    pub(super) fn random_tenant(&self, random: &mut SplitMix64) -> &Tenant {
        &self.tenants[random.below(self.tenants.len())]
    }
}

/// Repeats `items` without end, in a new random order each time, so that a short run covers as many as it can.
pub(super) fn shuffled<T: Copy>(items: &[T], mut random: SplitMix64) -> impl Iterator<Item = T> {
    let mut left = Vec::new();
    std::iter::from_fn(move || {
        if left.is_empty() {
            left = items.to_vec();
        }
        (!left.is_empty()).then(|| left.swap_remove(random.below(left.len())))
    })
}
