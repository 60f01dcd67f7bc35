//! `/livez` and `/readyz` in etcd's format: each check at a path of its own, `?verbose`, and `?exclude=CHECK`.

use std::fmt::Write as _;
use std::sync::Arc;

use axum::Router;
use axum::extract::{RawQuery, State};
use axum::http::StatusCode;
use axum::routing::get;
use pontoon_cluster::StoreHandle;
use pontoon_cluster::fatal_errors;
use pontoon_cluster::placement::CatchUp;
use pontoon_proto::etcdserverpb::AlarmType;
use pontoon_registry::DEFAULT_GROUP;

use super::etcd::read_here;
use crate::listener::stage::Stages;

#[derive(Clone, Copy, Debug)]
enum Check {
    /// No essential component has failed. A store that is starting or waiting for a quorum is alive.
    Alive,
    SerializableRead,
    /// The store can serve, and a rolling update need not wait for its replicas to catch up or to be rebuilt.
    LinearizableRead,
    /// The store can serve, whatever the state of its own replicas. It is served only at its own path.
    Serving,
    NonLearner,
    DataCorruption,
}

const LIVE: &[Check] = &[Check::Alive];

/// The checks of `/readyz`. Unlike etcd's, they exclude `data_corruption`: an alarm is replicated, so one
/// keyspace's alarm would make all stores unready for all keyspaces at once. That check is served only at its
/// own path.
const READY: &[Check] = &[Check::SerializableRead, Check::LinearizableRead, Check::NonLearner];

impl Check {
    /// etcd's name for the check.
    fn name(self) -> &'static str {
        match self {
            Self::Alive | Self::SerializableRead => "serializable_read",
            Self::LinearizableRead => "linearizable_read",
            Self::Serving => "serving",
            Self::NonLearner => "non_learner",
            Self::DataCorruption => "data_corruption",
        }
    }
}

pub(super) struct Probes {
    pub(super) store: StoreHandle,
    pub(super) stages: Stages,
    pub(super) catch_up: CatchUp,
}

impl Probes {
    pub(super) fn routes(self) -> Router {
        let mut router = Router::new();
        let mut add = |path: String, checks: &'static [Check], may_exclude: bool| {
            let probe = move |State(probes): State<Arc<Self>>, RawQuery(query): RawQuery| async move {
                probes.run(checks, may_exclude, &query.unwrap_or_default()).await
            };
            router = std::mem::take(&mut router).route(&path, get(probe));
        };
        for (root, checks) in [("/livez", LIVE), ("/readyz", READY)] {
            add(root.to_owned(), checks, true);
            for check in checks {
                add(format!("{root}/{}", check.name()), std::slice::from_ref(check), false);
            }
        }
        add(format!("/readyz/{}", Check::DataCorruption.name()), &[Check::DataCorruption], false);
        add(format!("/readyz/{}", Check::Serving.name()), &[Check::Serving], false);
        router.with_state(Arc::new(self))
    }

    async fn run(&self, checks: &[Check], may_exclude: bool, query: &str) -> (StatusCode, String) {
        let parameters: Vec<_> =
            query.split('&').map(|pair| pair.split_once('=').unwrap_or((pair, ""))).collect();
        let (mut report, mut has_failed) = (String::new(), false);
        for &check in checks {
            let name = check.name();
            if may_exclude && parameters.contains(&("exclude", name)) {
                continue;
            }
            let result = self.check(check).await;
            has_failed |= result.is_err();
            let _ = match result {
                Ok(()) => writeln!(report, "[+]{name} ok"),
                Err(reason) => writeln!(report, "[-]{name} failed: {reason}"),
            };
        }
        if has_failed {
            return (StatusCode::SERVICE_UNAVAILABLE, report);
        }
        if !parameters.iter().any(|(name, _)| *name == "verbose") {
            report.clear();
        }
        (StatusCode::OK, report + "ok\n")
    }

    async fn check(&self, check: Check) -> Result<(), String> {
        let failure = match check {
            Check::Alive => {
                fatal_errors::failure(&self.store.node, &self.store.engine).map(|reason| reason.to_string())
            }
            Check::SerializableRead | Check::LinearizableRead | Check::Serving if !self.stages.serves() => {
                Some("the store is starting: it contacts the other stores and opens its replicas".to_owned())
            }
            Check::LinearizableRead | Check::Serving if !self.stages.is_ready() => {
                Some("the store is stopping".to_owned())
            }
            Check::SerializableRead => {
                self.store.engine.keyspace(DEFAULT_GROUP).and_then(|keyspace| read_here(&keyspace).err())
            }
            Check::LinearizableRead => self.catch_up.check_ready().await.err(),
            Check::Serving => self.catch_up.check_serving().await.err(),
            Check::NonLearner => {
                let is_learner = self
                    .store
                    .registry
                    .borrow()
                    .stores
                    .get(&self.store.node.store().0)
                    .is_some_and(|own| own.learner);
                is_learner.then(|| "the store is a learner".to_owned())
            }
            Check::DataCorruption => {
                let alarms = self
                    .store
                    .engine
                    .keyspace(DEFAULT_GROUP)
                    .map(|keyspace| keyspace.alarms())
                    .unwrap_or_default();
                let is_corrupt = alarms.iter().any(|raised| raised.alarm() == AlarmType::Corrupt);
                is_corrupt.then(|| "alarm activated: CORRUPT".to_owned())
            }
        };
        failure.map_or(Ok(()), Err)
    }
}
