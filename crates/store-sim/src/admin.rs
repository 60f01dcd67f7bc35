//! The admin API of a simulated store.

use std::sync::Arc;
use std::time::Duration;

use pontoon_admin::{AdminService, HealthFacts};
use pontoon_cluster::runtime::Runtime;
use pontoon_cluster::upgrade::finalize_after;
use pontoon_cluster::{NodeConsensus, UsageError};
use pontoon_gateway::files::Files;
use pontoon_gateway::recent::RecentStats;
use pontoon_gateway::{Exposure, Relay, RequestTimes, Tls};
use pontoon_kv::EtcdServices;
use tonic::service::Routes;

use crate::site::{Site, client_address, peer_address};

pub(crate) fn routes(runtime: &Runtime, site: &Site, etcd: &EtcdServices<NodeConsensus>) -> Routes {
    let Runtime { node, engine, registry, directory, header, .. } = runtime;
    // Moves, and the raise after `standby unfence`, need the latest cluster version.
    runtime.background(finalize_after(node.clone(), registry.clone(), Duration::ZERO));
    let lately = RecentStats::new(node.clone(), RequestTimes::default());
    let admin = AdminService {
        node: node.clone(),
        engine: engine.clone(),
        registry: registry.clone(),
        directory: Arc::clone(directory),
        header: header.clone(),
        peer_address: peer_address(header.store),
        client_address: client_address(header.store),
        dialer: Tls::default().stores,
        relay: Relay::new(registry.clone()),
        sees_certificates: false,
        exposure: Exposure::new(Vec::new(), false, registry.clone()),
        default_keyspace: pontoon_gateway::DefaultKeyspace::new(
            node.clone(),
            registry.clone(),
            Arc::clone(directory),
            Tls::default().stores,
        ),
        files: Files::claim().expect("the limit on open files suffices"),
        health: Arc::new(HealthFacts::new("/".into(), site.profile.limits, Tls::default(), lately)),
        set_log_filter: |_| Err(UsageError::new("the simulation has one log filter")),
    };
    pontoon_admin::routes(admin, etcd)
}
