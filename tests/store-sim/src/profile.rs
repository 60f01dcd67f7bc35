//! The settings that a run derives from its seed.

use std::time::Duration;

use pontoon_kv::{EngineOptions, Limits};
use pontoon_node::storage::Options;
use pontoon_node::{NodeConfig, StoreId};
use pontoon_node_sim::profile::{Profile as RuntimeProfile, one_of};
use pontoon_node_sim::{Fault, Rng};

use crate::gateway;

/// The number of stores that can join while the random faults last.
pub(crate) const SPARE_STORES: u64 = 2;
/// The number of stores that can join afterwards: by a procedure, or in place of a store that has lost its log.
pub(crate) const REPLACEMENT_STORES: u64 = 4;

/// The phases of a run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
#[non_exhaustive]
pub enum Scenario {
    /// Random faults, one maintenance procedure, damaged files, and the loss of a store.
    #[default]
    All,
    /// Only maintenance procedures, in a cluster with zones.
    Procedures,
    /// Only damaged files.
    Damage,
    /// Only one damaged value on each of three stores, each in a different keyspace.
    DamagedValues,
    /// Only stops with a maintenance permit, during lasting faults.
    Permits,
    /// Only wiped stores, founders included, in a cluster that has grown.
    Wipes,
    /// Only a store that misses a replacement, and is then needed for a quorum.
    MissedChanges,
    /// Only the loss of two or three of seven stores, and the recovery of the running cluster.
    QuorumLoss,
    /// Random faults while two standbys of one primary are promoted, and their promotions are cancelled.
    Switchover,
    /// Random faults while a keyspace moves between two clusters, by commands that are killed and that overlap.
    Moves,
    /// Only the loss of a store and of a zone, among many stores with idle keyspaces.
    Scale,
    /// Only tenants that ask for more than the stores can serve, and keep retrying.
    Overload,
    /// Only routine events and single failures among seven stores, whose clients must hardly notice them.
    Steadiness,
}

impl Scenario {
    pub(crate) fn has_several_clusters(self) -> bool {
        matches!(self, Self::Switchover | Self::Moves)
    }
}

#[derive(Debug)]
pub(crate) struct Profile {
    /// The settings of the node, the log, the network and the faults.
    pub(crate) runtime: RuntimeProfile,
    /// The number of stores that bootstrap the cluster.
    pub(crate) founders: u64,
    /// The number of keyspaces that the operator creates at the start, besides `default`.
    pub(crate) keyspaces: usize,
    pub(crate) engine: EngineOptions,
    pub(crate) limits: Limits,
    /// The number of keyspaces above which a store leaves idle ones dormant after a start.
    pub(crate) dormant_above: usize,
    pub(crate) rebuild_after: Duration,
    pub(crate) backup_interval: Duration,
    pub(crate) backup_keep: Duration,
    pub(crate) has_backup: bool,
    pub(crate) has_bucket_outages: bool,
    /// Whether the files of one store are damaged while the other faults go on.
    pub(crate) has_damage: bool,
    pub(crate) has_zones: bool,
    /// Whether the stores handle callers that are not in their registries; see `mutation.rs`.
    pub(crate) discovers_peers: bool,
    /// Whether the first start has the founding delay. The start of a wiped store always has it.
    pub(crate) delays_founding: bool,
    /// Whether the stores raise the cluster version to the latest.
    pub(crate) finalizes: bool,
    pub(crate) gateway: Option<gateway::Settings>,
}

impl Profile {
    pub(crate) fn new(rng: &mut Rng, scenario: Scenario) -> Self {
        let founders = one_of(rng, [3, 3, 4, 5]);
        let faults: Vec<_> = Fault::ALL.iter().copied().filter(|fault| *fault != Fault::DamagedLog).collect();
        let mut profile = Self {
            runtime: RuntimeProfile::new(rng, founders, 0, &faults),
            founders,
            keyspaces: one_of(rng, [0, 1, 2]),
            // The cache keeps its default size and never evicts, because its hash keys are not seeded.
            engine: EngineOptions {
                write_buffer_bytes: 1 << 20,
                background_step_records: one_of(rng, [1, 8, 512]),
                background_pause_ms: one_of(rng, [2, 50]),
                ..EngineOptions::default()
            },
            limits: Limits {
                watch_progress_interval: Duration::from_millis(one_of(rng, [300, 2_000])),
                ..Limits::default()
            },
            dormant_above: one_of(rng, [0, usize::MAX]),
            rebuild_after: Duration::from_secs(one_of(rng, [3, 15])),
            backup_interval: Duration::from_millis(one_of(rng, [200, 1_000, 3_000])),
            backup_keep: Duration::from_secs(one_of(rng, [8, 7 * 24 * 3600])),
            has_backup: scenario != Scenario::Scale,
            has_bucket_outages: rng.chance(700),
            has_damage: rng.chance(400),
            has_zones: rng.chance(600) || scenario == Scenario::Procedures,
            discovers_peers: true,
            delays_founding: scenario == Scenario::Wipes,
            finalizes: scenario.has_several_clusters(),
            gateway: None,
        };
        // As in the server.
        profile.runtime.log.repair = true;
        if scenario == Scenario::DamagedValues {
            (profile.founders, profile.keyspaces) = (3, 2);
            // Small segments make the stores compact their logs early.
            (profile.runtime.log.segment_bytes, profile.runtime.log.live_segments_max) = (16 << 10, 2);
            profile.runtime.node.keep_bytes_for_slow_follower = 0;
        }
        if scenario == Scenario::Wipes {
            profile.founders = one_of(rng, [1, 1, 2, 3]);
        }
        if scenario == Scenario::QuorumLoss {
            // The admin API's start finalizes the cluster version.
            (profile.founders, profile.keyspaces, profile.finalizes) = (7, 0, true);
        }
        if scenario == Scenario::MissedChanges {
            // The stopped store must keep its replicas.
            (profile.founders, profile.rebuild_after) = (3, Duration::from_secs(3600));
        }
        if scenario.has_several_clusters() {
            // Without the gateway, a request needs a loaded replica on the store that it reaches.
            (profile.founders, profile.dormant_above, profile.has_damage) =
                (one_of(rng, [1, 3]), usize::MAX, false);
        }
        if matches!(scenario, Scenario::Overload | Scenario::Steadiness | Scenario::Scale) {
            // The server's limits on a quiet machine, so that only the scenario slows the stores.
            let RuntimeProfile { node, log, transport, .. } = &mut profile.runtime;
            *node = NodeConfig {
                shards: node.shards,
                apply_threads: node.apply_threads,
                ..NodeConfig::new(StoreId(0))
            };
            (*log, *transport) = (Options::default(), Default::default());
            (log.segment_bytes, log.live_segments_max, log.repair) = (1 << 20, 64, true);
            (profile.runtime.sync_ms_max, profile.runtime.latency_ms_max) =
                (one_of(rng, [1, 3]), one_of(rng, [1, 4]));
            (profile.runtime.preemption_permille, profile.engine) = (0, EngineOptions::default());
            (profile.founders, profile.keyspaces, profile.dormant_above) = (3, 0, usize::MAX);
            profile.rebuild_after = Duration::from_secs(3600);
            let requests_max = one_of(rng, [400, 50_000]);
            profile.gateway = Some(gateway::Settings { requests_max, has_fair_queue: true, forwards: false });
        }
        if scenario == Scenario::Scale {
            (profile.runtime.sync_ms_max, profile.runtime.latency_ms_max) = (3, 1);
            (profile.has_zones, profile.finalizes, profile.gateway) = (true, true, None);
            (profile.rebuild_after, profile.limits) = (Duration::from_secs(15), Limits::default());
        }
        if scenario == Scenario::Steadiness {
            (profile.founders, profile.limits, profile.backup_interval) =
                (7, Limits::default(), Duration::from_secs(10));
            // A recovery needs the cluster version that the admin API's start finalizes.
            profile.finalizes = true;
            profile.gateway =
                Some(gateway::Settings { requests_max: 50_000, has_fair_queue: true, forwards: true });
        }
        profile
    }
}
