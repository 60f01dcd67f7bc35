//! `pontoon.v1.Console`: a store's reports to the consoles of all stores.

mod process;
mod ring;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use pontoon_gateway::health::resident_bytes;
use pontoon_gateway::recent::millis;
use pontoon_gateway::{Caller, Effect, RequestTimes};
use pontoon_kv::Keyspace;
use pontoon_measure::works::State;
use pontoon_proto::v1::{self as api, KeyspaceCondition};
use pontoon_raft_core::types::GroupId;
use tonic::{Extensions, Request, Response, Status};

use self::process::Usage;
pub use self::ring::Ring;
use self::ring::{INTERVAL, Point};
use crate::AdminService;

impl AdminService {
    /// A keyspace's health, such as leaderless; `None` if another store leads the keyspace and so reports it.
    fn condition(&self, keyspace: &Keyspace) -> Option<KeyspaceCondition> {
        let (node, group) = (&self.store.node, keyspace.group());
        let Some(leader) = node.leadership(group)?.1 else {
            // A new keyspace, or one that just lost its leader, is not reported as leaderless yet.
            return node.lacks_leader(group).then_some(KeyspaceCondition::Leaderless);
        };
        (leader == node.store()).then(|| self.keyspace_state(keyspace).condition())
    }

    /// Returns the condition, size and quota of the keyspaces that are dormant (on disk but not loaded) on
    /// this store.
    fn dormant_figures(&self) -> BTreeMap<GroupId, (KeyspaceCondition, u64, u64)> {
        let registry = self.store.registry();
        let leaderless = pontoon_cluster::dormant::without_quorum(&self.store.node, &registry);
        let figures = |(group, size)| {
            let own = registry.group(group)?.limits.and_then(|limits| limits.storage_bytes);
            let condition = match leaderless.binary_search(&group) {
                Ok(_) => KeyspaceCondition::Leaderless,
                Err(_) => KeyspaceCondition::Dormant,
            };
            Some((group, (condition, size, own.or(self.limits.quota_bytes).unwrap_or(0))))
        };
        self.store.engine.dormant_sizes().into_iter().filter_map(figures).collect()
    }

    /// Whether the caller may see a keyspace.
    fn shows(&self, caller: &Extensions, group: GroupId) -> bool {
        !Caller::is_owner(caller)
            || self.store.registry.borrow().group(group).is_some_and(|group| Caller::sees(caller, group))
    }

    /// Converts the progress report of a CLI command, resolving the keyspace's name to its id.
    fn work_state(&self, caller: &Extensions, work: api::Work) -> Result<State, Status> {
        let registry = self.store.registry();
        let named = registry.group_named(&work.keyspace).filter(|group| Caller::sees(caller, group));
        let group = match (named, work.keyspace.as_str()) {
            (Some(group), _) => group.group,
            (None, "") if !Caller::is_owner(caller) => 0,
            (None, name) => return Err(Status::not_found(format!("there is no keyspace {name:?}"))),
        };
        Ok(State {
            kind: work.kind,
            group,
            place: work.place,
            done: work.done,
            total: work.total,
            unit: work.unit,
            behind: Duration::from_millis(work.behind_ms),
            trouble: work.trouble,
        })
    }
}

/// Samples the store every [`INTERVAL`], for ever.
pub(crate) async fn take_points(admin: &AdminService, requests: &RequestTimes) {
    let log_dir = admin.data_dir.join("log");
    let now = || (Instant::now(), requests.of(Effect::Write), requests.of(Effect::Read), Usage::read());
    let mut before = now();
    loop {
        tokio::time::sleep(INTERVAL).await;
        let after = now();
        let passed = (after.0 - before.0).max(Duration::from_millis(1)).as_secs_f32();
        let (writes, reads) = (after.1.since(&before.1), after.2.since(&before.2));
        let point = Point {
            writes_per_second: writes.count() as f32 / passed,
            reads_per_second: reads.count() as f32 / passed,
            write_p99: writes.quantile(0.99),
            read_p99: reads.quantile(0.99),
            resident_bytes: resident_bytes(),
            disk_free_bytes: rustix::fs::statvfs(&log_dir).map_or(0, |disk| disk.f_bavail * disk.f_frsize),
            leaders: admin.store.node.groups_led() as u64,
        };
        admin.trends.push(point, after.3.rates_since(&before.3, passed));
        before = after;
    }
}

#[tonic::async_trait]
impl api::console_server::Console for AdminService {
    async fn trends(
        &self,
        request: Request<api::TrendsRequest>,
    ) -> Result<Response<api::TrendsResponse>, Status> {
        Ok(Response::new(self.trends.trends(request.get_ref().points_max)))
    }

    async fn figures(
        &self,
        request: Request<api::FiguresRequest>,
    ) -> Result<Response<api::FiguresResponse>, Status> {
        let open = self.store.engine.keyspaces().into_iter().filter_map(|keyspace| {
            let condition = self.condition(&keyspace)?;
            Some((keyspace.group(), (condition, keyspace.size_bytes(), keyspace.quota_bytes(&self.limits))))
        });
        let mut rows = self.dormant_figures();
        rows.extend(open);
        rows.retain(|group, _| self.shows(request.extensions(), *group));
        let mut figures = api::FiguresResponse::default();
        for (group, (condition, size, quota)) in rows {
            let commit = self
                .store
                .node
                .progress(group)
                .map(|(commit, _)| commit)
                .or_else(|| self.store.node.dormant_at(group));
            figures.ids.push(group.0);
            figures.size_bytes.push(size);
            figures.quota_bytes.push(quota);
            figures.commit.push(commit.unwrap_or_default().0);
            figures.conditions.push(condition.into());
        }
        Ok(Response::new(figures))
    }

    async fn ongoing(
        &self,
        request: Request<api::OngoingRequest>,
    ) -> Result<Response<api::OngoingResponse>, Status> {
        let registry = self.store.registry();
        let mut works = self.store.works().list();
        works.retain(|(state, _)| self.shows(request.extensions(), GroupId(state.group)));
        let work = |(state, since): (State, Duration)| api::Work {
            kind: state.kind,
            keyspace: match state.group {
                0 => String::new(),
                id => registry
                    .group(GroupId(id))
                    .map_or_else(|| format!("{id:016x}"), |group| group.name.clone()),
            },
            keyspace_id: state.group,
            place: state.place,
            done: state.done,
            total: state.total,
            unit: state.unit,
            for_ms: millis(since),
            behind_ms: millis(state.behind),
            trouble: state.trouble,
        };
        Ok(Response::new(api::OngoingResponse { works: works.into_iter().map(work).collect() }))
    }

    async fn report(
        &self,
        request: Request<api::ReportRequest>,
    ) -> Result<Response<api::ReportResponse>, Status> {
        let (_, caller, api::ReportRequest { id, work }) = request.into_parts();
        let state = work.map(|work| self.work_state(&caller, work)).transpose()?;
        self.store.works().report(id, state);
        Ok(Response::new(api::ReportResponse {}))
    }
}
