//! `Health`: collects the health reports of this store and its peers. `pontoon_common::diagnosis` evaluates them.

mod merge;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use pontoon_archive::CurrentHistory;
use pontoon_cluster::{Starts, dormant, maintenance, restart};
use pontoon_common::diagnosis::silent_keyspaces;
use pontoon_common::{HistoryCheck, KeyRefused, Restorable, WorkKind, now_ms};
use pontoon_gateway::health::{MetricsPage, resident_bytes};
use pontoon_gateway::recent::millis;
use pontoon_gateway::{Caller, Tls, files, recent_costs};
use pontoon_kv::{DiskUsage, Keyspace};
use pontoon_proto::v1::admin_client::AdminClient;
use pontoon_proto::v1::{self as api};
use pontoon_raft_core::status::FollowerState;
use pontoon_raft_core::types::GroupId;
use pontoon_registry::internal::Tenants;
use pontoon_registry::{
    ClusterVersion, GroupRecord, OperatorRole, Permit, Registry, StoreRecord, StoreState,
};
use pontoon_tls::ConnectionLimit;
use tokio::sync::oneshot;
use tokio::time::Instant;
use tonic::{Extensions, Status};

use self::merge::merged;
use super::{AdminService, owners};

/// The timeout for another store's report. It is short because the caller is usually interactive.
const REPORT_TIMEOUT: Duration = Duration::from_secs(1);
/// The timeout of a report with the store's readiness or the data of a debug bundle.
const SLOW_REPORT_TIMEOUT: Duration = Duration::from_secs(3);
/// A store that takes longer for its readiness probe reports that it is not ready.
const READINESS_TIMEOUT: Duration = Duration::from_secs(2);
/// The size limit of a report with the data of a debug bundle, and the most replicas that it lists.
const DEBUG_BYTES_MAX: usize = 64 << 20;
const DEBUG_REPLICAS_MAX: usize = 10_000;
/// The maximum numbers of unhealthy replicas and busiest keyspaces that `Health` lists.
const REPLICAS_MAX: usize = 1000;
const BUSIEST_MAX: usize = 20;
/// The maximum number of problems of shards that `Health` lists.
const SHARD_PROBLEMS_MAX: usize = 100;
/// How long the health report mentions a connection that this store's listener refused. That gives the
/// client's user time to look up why.
const REFUSAL_TTL: Duration = Duration::from_secs(60);

/// The parts of a store that only the `Health` RPC needs, to build the store's health report.
#[derive(Debug)]
pub struct HealthFacts {
    /// The time at which the store started.
    pub started: Instant,
    /// The certificates of the listeners.
    pub tls: Tls,
    /// The store's settings, as its reports list them.
    pub settings: Vec<api::StoreSetting>,
    /// The store's recent starts.
    pub starts: Starts,
    /// The readiness probe, and the metrics for debug bundles.
    pub metrics: MetricsPage,
    /// Returns the latest log output, for debug bundles.
    pub recent_log: fn() -> String,
    /// The state from which the restorable time is derived.
    pub restorable: Restorable,
}

/// Diagnoses the group that the request named as `pontoon explain` does, for clients that cannot link that code.
fn diagnosis(health: &api::HealthResponse) -> Option<api::GroupDiagnosis> {
    use pontoon_common::diagnosis::{Severity, Traffic, explain};
    let explanation = explain(health)?;
    let Traffic { window_ms, requests, failures, .. } = Traffic::of(health, health.group.as_ref()?.group_id);
    let state = match explanation.state {
        Some(Severity::Down) => "down",
        Some(Severity::Risk) => "risk",
        Some(Severity::Note) | None => "",
    };
    let cause = explanation.cause.map(|cause| (cause.name.to_owned(), cause.what, cause.next));
    let (problem, what, next) = cause.unwrap_or_default();
    Some(api::GroupDiagnosis { state: state.to_owned(), problem, what, next, window_ms, requests, failures })
}

impl AdminService {
    pub(super) async fn all_health(
        &self,
        caller: &Extensions,
        request: &api::HealthRequest,
    ) -> Result<api::HealthResponse, Status> {
        let (cluster, store) = (self.store.header.cluster, self.store.header.store.0);
        let is_owner = Caller::is_owner(caller);
        if is_owner && request.group.is_empty() {
            return Err(owners::whole_cluster());
        }
        let debug = request.debug;
        // The log output names clients, as the audit log does. A store that asks on an operator's behalf has no name.
        let may_read_logs = |caller: &Caller| {
            caller.name.is_empty() || matches!(caller.role, OperatorRole::Operator | OperatorRole::Admin)
        };
        if debug && !caller.get::<Caller>().is_none_or(may_read_logs) {
            return Err(Status::permission_denied(
                "pontoon: a debug bundle needs the role operator at least",
            ));
        }
        if request.alone && !is_owner {
            // If the request names a group that this store does not know, the health report describes no
            // replica of it.
            let named = self.registry().group_named(&request.group).map(GroupRecord::id);
            let reports = vec![self.own_health(named, request).await];
            let cluster_version = self.registry().version().to_string();
            return Ok(api::HealthResponse {
                cluster,
                store,
                reports,
                cluster_version,
                ..Default::default()
            });
        }
        let named = match request.group.as_str() {
            "" => None,
            name => Some(self.group_named(caller, name).await?.0),
        };
        let answer = self.collect_health(named, request).await;
        let registry = self.registry();
        let tenant = named
            .and_then(|group| registry.group(group))
            .map(|it| Tenants(&registry).parent(it).unwrap_or(it));
        let seen = tenant.filter(|tenant| Caller::sees(caller, tenant)).map(|tenant| tenant.group);
        let mut answer = if is_owner { owners::health(answer, seen) } else { answer };
        if let Some(record) = named.and_then(|group| registry.group(group)) {
            let shards = Tenants(&registry).shards(record).into_iter();
            answer.shards = shards.filter(|it| Caller::sees(caller, it)).map(|it| it.name.clone()).collect();
        } else if !request.backups_only {
            answer.shard_problems = Tenants(&registry).problems(self.time_ms(), SHARD_PROBLEMS_MAX);
        }
        Ok(api::HealthResponse { diagnosis: diagnosis(&answer), ..answer })
    }

    /// Collects the reports from which [`maintenance::check_stop`] decides.
    pub(super) async fn health_before_stop(&self) -> api::HealthResponse {
        self.collect_health(None, &api::HealthRequest { readiness: true, ..Default::default() }).await
    }

    /// Collects and merges the reports of all stores.
    pub(crate) async fn collect_health(
        &self,
        named: Option<GroupId>,
        request: &api::HealthRequest,
    ) -> api::HealthResponse {
        let (cluster, store, registry) =
            (self.store.header.cluster, self.store.header.store.0, self.registry());
        let alive = pontoon_cluster::observed(&self.store.node).alive;
        let counts = |other: &&StoreRecord| match other.state() {
            StoreState::Member | StoreState::Leaving => other.store != store,
            StoreState::Kicked => other.store != store && alive.contains(&other.store),
            StoreState::Joining | StoreState::Reserved => false,
        };
        let others = registry.stores.values().filter(counts);
        let query = api::HealthRequest { alone: true, ..request.clone() };
        let asked = join_all(others.map(|other| self.ask_health(other, &query)));
        let own = async {
            if request.check_backup {
                self.check_history().await;
            }
            self.own_health(named, request).await
        };
        let (own, answers) = tokio::join!(own, asked);
        let (mut reports, mut silent) = (vec![own], Vec::new());
        for answer in answers {
            match answer {
                Ok(report) => reports.push(report),
                Err(other) => silent.push(other),
            }
        }
        let name_of = |id: u64| registry.stores.get(&id).map_or("", |store| store.name.as_str());
        reports.sort_by(|a, b| a.name.cmp(&b.name));
        silent.sort_by_key(|other| name_of(other.store));
        let restorable_ms = self.health.restorable.update(&registry, store, &reports);
        if request.backups_only {
            return api::HealthResponse {
                cluster,
                store,
                reports,
                silent,
                restorable_ms,
                ..Default::default()
            };
        }
        let silent_keyspaces = Some(silent_keyspaces(&registry, &mut reports));
        let mut answer = api::HealthResponse { silent_keyspaces, ..merged(&registry, reports, named) };
        (answer.cluster, answer.store, answer.silent) = (cluster, store, silent);
        answer.restorable_ms = restorable_ms;
        answer.stores = self.cluster_status(&crate::Positions::new()).stores;
        let alive = answer.stores.iter().filter(|store| store.alive).map(|store| store.store).collect();
        answer.replication = Some(registry.replication(&alive));
        answer.is_standby = registry.standby().is_some_and(|standby| !standby.is_complete);
        answer.open_keyspaces = crate::closing::open_keyspaces(&registry);
        answer.permits = registry.permits().map(described_permit).collect();
        let (current, latest) = (registry.version(), ClusterVersion::LATEST);
        answer.cluster_version = current.to_string();
        if current < latest
            && !registry.has_only_run_this_release()
            && registry.store_without(latest).is_none()
        {
            answer.upgraded_to = latest.to_string();
        }
        answer
    }

    /// Lets the continuous backup notice that the bucket was emptied. A bucket that does not respond has not lost anything.
    async fn check_history(&self) {
        let (reply, checked) = oneshot::channel();
        if self.store.works().details().is_some_and(|HistoryCheck(checks)| checks.try_send(reply).is_ok()) {
            let _ = tokio::time::timeout(REPORT_TIMEOUT, checked).await;
        }
    }

    async fn ask_health(
        &self,
        other: &StoreRecord,
        query: &api::HealthRequest,
    ) -> Result<api::StoreHealth, api::SilentStore> {
        let silent = |reason: String| api::SilentStore { store: other.store, reason, older: false };
        let channel = self.channel_to(other.store);
        let client = AdminClient::new(channel.map_err(|e| silent(e.message().to_owned()))?);
        let mut client = client.max_decoding_message_size(DEBUG_BYTES_MAX);
        let timeout = if query.debug || query.readiness { SLOW_REPORT_TIMEOUT } else { REPORT_TIMEOUT };
        let (began, asked_at) = (Instant::now(), now_ms());
        let query = self.relay.own(query.clone());
        match tokio::time::timeout(timeout, client.health(query)).await {
            Err(_) => Err(silent(format!("no answer within {timeout:?}"))),
            Ok(Err(refused)) => Err(silent(cause(&refused))),
            Ok(Ok(answer)) => {
                let report = answer.into_inner().reports.pop();
                let mut report = report.ok_or_else(|| silent("it answered nothing".to_owned()))?;
                // Assume that the peer read its clock halfway through the round trip.
                let way = millis(began.elapsed()).div_ceil(2);
                report.clock_ahead_ms = report.clock_ms.wrapping_sub(asked_at + way).cast_signed();
                report.clock_error_ms = way;
                Ok(report)
            }
        }
    }

    /// Builds this store's health report.
    async fn own_health(&self, named: Option<GroupId>, request: &api::HealthRequest) -> api::StoreHealth {
        let (node, registry) = (&self.store.node, self.registry());
        let backup = api::StoreHealth {
            store: self.store.header.store.0,
            name: self.store.header.name.clone(),
            up_ms: millis(self.health.started.elapsed()),
            leaders: node.groups_led() as u64,
            backups: self.backups(WorkKind::Archive),
            upload_mark: self.store.works().details(),
            backup_coverage: self.store.works().details(),
            fence_report: self.store.works().details().map(|it| self.store.engine.fence_gate().complete(it)),
            ..Default::default()
        };
        if request.backups_only {
            return backup;
        }
        let unready = request.readiness
            && tokio::time::timeout(READINESS_TIMEOUT, self.health.metrics.is_ready()).await != Ok(true);
        let base = maintenance::report(node, &self.store.engine, &registry, &self.data_dir.join("log")).await;
        let groups = node.groups();
        let mut without_leader = dormant::without_quorum(node, &registry);
        without_leader.extend(groups.iter().filter(|group| node.lacks_leader(**group)));
        if groups.is_empty() {
            // The store still waits for its start-up handshake, and serves nothing.
            without_leader = registry.all_groups().map(GroupRecord::id).collect();
        }
        without_leader.sort_unstable();
        let (unwell, unwell_total) = self.unwell(&registry);
        let history = restart::history();
        let name_of = |group: GroupId| registry.group(group).map_or_else(String::new, |g| g.name.clone());
        let lately = &self.lately;
        let busiest = lately.busiest(BUSIEST_MAX).into_iter().map(|(group, entries, window)| {
            api::GroupRate { group: name_of(group), group_id: group.0, entries, window_ms: millis(window) }
        });
        let replica = match named {
            Some(group) => self.whole_replica(group).await,
            None => None,
        };
        let round_trips = node.transport().link_report(node.store()).round_trips;
        let debug = if request.debug { Some(self.debug(&registry).await) } else { None };
        let is_live =
            |it: &Arc<Keyspace>| registry.group(it.group()).is_some_and(|record| record.retired.is_none());
        let fenced =
            self.store.engine.keyspaces().into_iter().filter(|it| it.fence().is_some() && is_live(it));
        let (unwritten_audit_records, audit_log_error) = self.audit_log.unwritten();
        let (moved, fenced): (Vec<_>, Vec<_>) = fenced.partition(|it| it.move_state().finished);
        api::StoreHealth {
            name: backup.name,
            version: pontoon_common::BuildInfo::current().to_semver(),
            up_ms: backup.up_ms,
            clock_ms: now_ms(),
            volumes: volumes(&self.data_dir),
            size: Some(self.size()),
            damage: Some(self.damage()),
            certificates: certificates(&self.health.tls),
            usages: self.usages(),
            latencies: lately.latencies(),
            leaders: backup.leaders,
            replicas: (groups.len() + node.dormant_count()) as u64,
            resident_bytes: resident_bytes(),
            restarts: history.restarts,
            restart_reason: history.reason.clone(),
            without_leader: without_leader.into_iter().map(|group| group.0).collect(),
            unwell,
            unwell_total,
            replica,
            busiest: busiest.collect(),
            backups: backup.backups,
            upload_mark: backup.upload_mark,
            backup_coverage: backup.backup_coverage,
            fence_report: backup.fence_report,
            standby: self.backups(WorkKind::Standby).pop(),
            promotion: self.store.works().details(),
            fenced_replicas: fenced.len() as u64,
            moved_replicas: moved.len() as u64,
            exposed: self.exposure.warning().unwrap_or_default(),
            self_report: Some(api::SelfReport {
                warnings: self.exposure.typed_warnings(),
                starts: self.health.starts.report(now_ms()),
                ..lately.last_uses()
            }),
            traffic: lately.traffic(&registry, named),
            clients: lately.clients(&registry, named),
            cpu: lately.cpu(),
            costs: Some(recent_costs(&self.store.engine, &self.store.directory, &registry, named)),
            symptoms: Some(api::Symptoms { unwritten_audit_records, audit_log_error, ..lately.symptoms() }),
            round_trips_us: round_trips
                .into_iter()
                .map(|(peer, time)| (peer.0, time.as_micros() as u64))
                .collect(),
            settings: self.health.settings.clone(),
            debug,
            unready,
            ..base
        }
    }

    /// Collects the data that only a debug bundle needs.
    async fn debug(&self, registry: &Registry) -> api::StoreDebug {
        let position = |group: GroupId| {
            let ((term, leader), (commit, applied)) =
                (self.store.node.leadership(group)?, self.store.node.progress(group)?);
            let name = registry.group(group).map(|record| record.name.clone()).unwrap_or_default();
            let leader = leader.map(|store| store.0);
            Some(api::ReplicaPosition {
                group: name,
                group_id: group.0,
                term,
                leader,
                commit: commit.0,
                applied: applied.0,
            })
        };
        let mut groups = self.store.node.groups();
        groups.sort_unstable();
        let metrics = self.health.metrics.text().await;
        let replicas = groups.into_iter().filter_map(position).take(DEBUG_REPLICAS_MAX).collect();
        api::StoreDebug { metrics, log: (self.health.recent_log)(), replicas }
    }

    /// Returns the progress of the jobs of one kind that write or follow a continuous backup.
    fn backups(&self, kind: WorkKind) -> Vec<api::FollowingBackup> {
        let works = self.store.works().list().into_iter().filter(|(work, _)| kind.matches(&work.kind));
        let history = self.store.works().details::<CurrentHistory>().filter(|_| kind == WorkKind::Archive);
        let reported = works.map(|(work, _)| api::FollowingBackup {
            place: work.place,
            behind_ms: millis(work.behind),
            trouble: work.trouble,
            key_refused: kind == WorkKind::Archive && self.store.works().details::<KeyRefused>().is_some(),
            url: history.as_ref().map(CurrentHistory::root_url).unwrap_or_default(),
            key: history.as_ref().and_then(CurrentHistory::key_id).unwrap_or_default(),
        });
        reported.collect()
    }

    fn size(&self) -> api::StateSize {
        let DiskUsage { logical_bytes, physical_bytes, reclaimable_bytes, .. } =
            self.store.engine.disk_usage();
        api::StateSize { logical_bytes, physical_bytes, reclaimable_bytes }
    }

    fn damage(&self) -> api::DamageHealth {
        let damage = self.store.engine.damage();
        let scrub = damage.last_scrub().map(|pass| api::ScrubPass {
            ended_ms_ago: millis(pass.ended.elapsed()),
            took_ms: millis(pass.took),
            bytes: pass.bytes,
        });
        let files = self
            .store
            .node
            .log_damage()
            .into_iter()
            .map(|damage| format!("{}: {}", damage.file, damage.what));
        // The replicas report the damage of their states. The engine's list of states, for example, belongs to none.
        let of_engine =
            (damage.remains() && damage.states().is_empty()).then(|| "kv: it has damaged pages".to_owned());
        api::DamageHealth {
            found: damage.found() + self.store.node.log_damage_found(),
            files: files.chain(of_engine).collect(),
            scrub,
        }
    }

    fn usages(&self) -> Vec<api::Usage> {
        let places = |(listener, places): (&str, &ConnectionLimit)| api::Usage {
            what: format!("{listener} connections"),
            used: places.open() as u64,
            max: places.max() as u64,
            refused: places.refused(),
            refused_lately: places.refused_within(REFUSAL_TTL),
        };
        let usage = |what: &str, used: usize, max: usize| api::Usage {
            what: what.to_owned(),
            used: used as u64,
            max: max as u64,
            ..Default::default()
        };
        let mut usages: Vec<_> = self.files.places().into_iter().map(places).collect();
        usages.extend(files::open().map(|open| usage("open files", open, self.files.limit)));
        usages.extend(self.lately.stream_pools().map(|(what, used, max)| usage(what, used, max)));
        usages.extend(self.store.node.request_usages().map(|(what, (used, max))| usage(what, used, max)));
        usages
    }

    /// Returns the health reports of the first unhealthy local replicas in group id order, and the total
    /// number of unhealthy ones.
    fn unwell(&self, registry: &Registry) -> (Vec<api::ReplicaHealth>, u64) {
        let mut unwell: BTreeSet<_> = self.store.node.stopped_replicas().borrow().clone();
        unwell.extend(self.store.node.lost_states());
        unwell.extend(self.store.engine.damage().states().into_keys());
        unwell.extend(self.store.node.diverged_groups().into_keys());
        let keyspaces = self.store.engine.keyspaces();
        unwell.extend(keyspaces.iter().filter(|it| self.keyspace_state(it).is_unwell()).map(|it| it.group()));
        unwell.extend(
            self.store.directory.logs().iter().filter(|log| self.is_log_unwell(log)).map(|log| log.group()),
        );
        // Ignore deleted groups, including soft-deleted ones.
        unwell.retain(|group| registry.group(*group).is_some_and(|group| group.retired.is_none()));
        let total = unwell.len() as u64;
        let reported = unwell.into_iter().take(REPLICAS_MAX).map(|group| self.replica(group));
        (reported.collect(), total)
    }

    /// Returns the health data of a local replica that is available without querying the shard (the worker
    /// that runs its Raft state machine).
    fn replica(&self, group: GroupId) -> api::ReplicaHealth {
        let node = &self.store.node;
        let (term, leader) = node.leadership(group).unwrap_or_default();
        let (commit, applied) = node.progress(group).unwrap_or_default();
        let stopped = node.stopped_replicas().borrow().contains(&group);
        let failure = match stopped {
            true => {
                "its state machine has failed; the replica is reopened with back-off, and the log has the cause"
                    .to_owned()
            }
            false => node.diverged_groups().remove(&group).unwrap_or_default(),
        };
        let mut replica = api::ReplicaHealth {
            store: self.store.header.store.0,
            group_id: group.0,
            status: if stopped { api::MemberStatus::Failed } else { api::MemberStatus::ClusterMember }.into(),
            term,
            leader: leader.map(|store| store.0),
            commit: commit.0,
            applied: applied.0,
            waits_for_room: node.is_throttled(group),
            failure,
            without_state: node.lost_states().contains(&group),
            damage: self.store.engine.damage().state(group).map(|state| state.what).unwrap_or_default(),
            repair_lacks_bytes: self.store.engine.damage().lacking_bytes(group),
            ..Default::default()
        };
        if let Some(keyspace) = self.store.directory.keyspace(group) {
            self.keyspace_state(&keyspace).describe(&mut replica);
        } else if let Some(log) = self.store.directory.log(group) {
            self.describe_log_of(&log, &mut replica);
        }
        replica
    }

    /// Like `replica`, plus the Raft status that must be queried from the replica's shard (the worker that
    /// runs it); `None` if the replica is not on this store.
    async fn whole_replica(&self, group: GroupId) -> Option<api::ReplicaHealth> {
        self.awake(group).await;
        let mut replica = self.replica(group);
        // A replica whose state is too damaged to open has no Raft status.
        let Some(status) = self.store.node.group_status(group).await else {
            return Some(replica).filter(|replica| !replica.damage.is_empty());
        };
        let core = &status.core;
        replica.status = self.member_status(group, core).into();
        replica.term = core.term.0;
        replica.leader = core.leader.map(|leader| leader.store.0);
        replica.waiting_commands = status.waiting_commands as u64;
        replica.last = core.last_index.0;
        let follower = |f: &pontoon_raft_core::status::FollowerStatus| api::FollowerHealth {
            store: f.id.store.0,
            learner: !core.configuration.is_voter(f.id),
            match_index: f.match_index.0,
            silent_ms: f.silent_ms,
            snapshot: f.state == FollowerState::Snapshot,
        };
        replica.followers = core.followers.iter().map(follower).collect();
        if replica.leader == Some(replica.store) {
            let registry = self.registry();
            let reason = |record| pontoon_node::internal::why_it_leads(&self.store.node, &registry, record);
            replica.leader_reason = registry.group(group).map(reason).unwrap_or_default();
            let is_backed_up = !self.backups(WorkKind::Archive).is_empty();
            replica.backup_revision =
                self.store.directory.keyspace(group).filter(|_| is_backed_up).map(|it| it.backed_up());
        }
        Some(replica)
    }
}

pub(super) fn described_permit((store, permit): (u64, &Permit)) -> api::MaintenancePermit {
    let Permit { holder, granted_ms, ttl_ms, .. } = permit.clone();
    api::MaintenancePermit { store, holder, granted_ms, ttl_ms }
}

/// Returns the innermost cause of a failed call.
fn cause(status: &Status) -> String {
    use std::error::Error as _;
    let mut cause = status.source();
    while let Some(deeper) = cause.and_then(|cause| cause.source()) {
        cause = Some(deeper);
    }
    cause.map_or_else(|| status.message().to_owned(), ToString::to_string)
}

/// Returns the file systems under a data directory; usually there is one.
fn volumes(data_dir: &Path) -> Vec<api::Volume> {
    let mut seen = BTreeSet::new();
    let volume = |directory: PathBuf| {
        let stat = rustix::fs::statvfs(&directory).ok()?;
        seen.insert(stat.f_fsid).then(|| api::Volume {
            directory: directory.display().to_string(),
            total_bytes: stat.f_blocks * stat.f_frsize,
            free_bytes: stat.f_bavail * stat.f_frsize,
        })
    };
    ["log", "kv"].map(|part| data_dir.join(part)).into_iter().filter_map(volume).collect()
}

fn certificates(tls: &Tls) -> Vec<api::CertificateHealth> {
    let listeners = [("client", &tls.clients), ("peer", &tls.peers)];
    let shown = listeners.into_iter().filter_map(|(listener, tls)| Some((listener, tls.as_ref()?)));
    let ms = |seconds: i64| u64::try_from(seconds).unwrap_or(0).saturating_mul(1000);
    let digests = |keys: Vec<pontoon_tls::Sha256>| keys.iter().map(|key| key.to_vec().into()).collect();
    shown
        .map(|(listener, tls)| api::CertificateHealth {
            trusted_cas: digests(tls.authorities().trusted),
            issuing_cas: digests(tls.authorities().issuing),
            listener: listener.to_owned(),
            file: tls.certificate().chain.display().to_string(),
            ends_ms: ms(tls.valid().end),
            begins_ms: ms(tls.valid().start),
        })
        .collect()
}
