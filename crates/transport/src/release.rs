//! Refuses peers whose release cannot follow the cluster.
//!
//! A release works with its predecessor until the host finalizes the upgrade ([`require_release`]). A store of an earlier
//! release could then skip commands that it does not know, and serve wrong data. Both ends of a connection check the other's
//! feature bits, because the earlier release makes no check of its own.

use std::sync::PoisonError;
use std::sync::atomic::Ordering;

use pontoon_proto::peer::features;

use crate::shared::Shared;
use crate::transport::Transport;

/// The minor number of this release.
pub(crate) const OWN_RELEASE: u32 = release_of(features::SUPPORTED);
/// The minor number of the earliest release that can be a peer.
pub(crate) const PREVIOUS_RELEASE: u32 = OWN_RELEASE - 1;

/// Returns the minor number of a store's release. Each release since 0.3 sets the next higher bit; all earlier ones count as 0.2.
pub(crate) const fn release_of(features: u64) -> u32 {
    2 + (features / features::VERSION_0_3).trailing_ones()
}

/// Checks that the store `name`, with these feature bits, may join a cluster or be a peer in it. `cluster_version` is a minor
/// number.
///
/// # Errors
/// The store's release is too old. The text names the cause and the fix.
pub fn check_release(name: &str, features: u64, cluster_version: u32) -> Result<(), String> {
    let release = release_of(features);
    if release >= cluster_version.max(PREVIOUS_RELEASE) {
        return Ok(());
    }
    let runs = if release > 2 { format!("0.{release}") } else { "0.2 or earlier".to_owned() };
    Err(if release < cluster_version {
        format!(
            "the store {name} runs release {runs}, but the cluster version is 0.{cluster_version}; start that store with \
             release 0.{OWN_RELEASE}"
        )
    } else {
        format!(
            "the store {name} runs release {runs}, which does not work with 0.{OWN_RELEASE}; upgrade every store to \
             0.{PREVIOUS_RELEASE} first"
        )
    })
}

/// Refuses the stores of releases before `cluster_version`, a minor number, and closes their open connections. A lower version
/// than in an earlier call has no effect.
pub fn require_release(transport: &Transport, cluster_version: u32) {
    let shared = &transport.shared;
    let before = shared.cluster_version.fetch_max(cluster_version, Ordering::SeqCst);
    if cluster_version <= before.max(PREVIOUS_RELEASE) {
        return;
    }
    for lane in shared.acceptor.lock().values().filter(|lane| release_of(lane.features) < cluster_version) {
        lane.stop_all.cancel();
    }
    for peer in shared.peers.read().unwrap_or_else(PoisonError::into_inner).values() {
        peer.stop_previous_release.cancel();
        // Each lane's task checks its own connection when it wakes.
        peer.control.notify.notify_one();
        peer.log.notify.notify_one();
    }
}

impl Shared {
    /// Calls [`check_release`] with the current cluster version.
    pub(crate) fn check_release(&self, name: &str, features: u64) -> Result<(), String> {
        check_release(name, features, self.cluster_version.load(Ordering::SeqCst))
    }
}
