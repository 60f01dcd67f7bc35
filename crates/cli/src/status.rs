//! `pontoon status`: the cluster, or one group, as one store sees it.
//!
//! The field names of the JSON documents are a contract with scripts; a field is never renamed or removed.

use std::fmt;
use std::process::ExitCode;

use anyhow::bail;
use clap::{Args, ValueEnum};
use pontoon_common::BuildInfo;
use pontoon_common::diagnosis::{
    Evidence, Problem, Severity, TenantRates, Verdict, is_healthy, tenant_rates,
};
use pontoon_proto::v1::status_response::View;
use pontoon_proto::v1::{
    ClusterStatus, GroupKind, GroupStatus, GroupSummary, HealthRequest, ScrubPass, StateSize, StatusRequest,
    StoreState, StoreSummary,
};
use serde::Serialize;

use self::client_ports::{ClientPortArgs, ClientPorts};
use self::connection::{ConnectionDocument, connection_table};
use self::flow::FlowDocument;
use crate::Global;
use crate::connect::{Retry, ask};
use crate::health::{Names, ask_health};
use crate::output::{Hex, OutputFormat, print_text, table};
use crate::paint::Paint;
use crate::units;

mod backup;
mod client_ports;
mod connection;
pub(crate) mod explain;
mod flow;
mod group;
pub(crate) mod groups;
pub(crate) mod overview;
mod path;

/// Flags of `status`.
#[derive(Args, Debug)]
pub(crate) struct StatusArgs {
    /// Show one replica's view of this group, if possible the contacted store's: a keyspace, or `meta` [default: the whole cluster]
    #[arg(long, value_name = "NAME", conflicts_with_all = ["problems", "wide", "check", "scope", "find", "on", "led_by", "leaderless"])]
    group: Option<String>,

    /// Show every problem, with its evidence and the next step
    #[arg(long, conflicts_with_all = ["wide", "find", "on", "led_by", "leaderless"])]
    problems: bool,

    /// Show all groups, and the contacted store's connections and flow control
    #[arg(long)]
    wide: bool,

    /// Exit with 0 if all is healthy, 3 if something is at risk, and 4 if something is down
    #[arg(long)]
    check: bool,

    /// Report and check only the problems of the cluster, or only those of its tenants
    #[arg(long, value_enum, default_value_t = Scope::All)]
    scope: Scope,

    #[command(flatten)]
    ports: ClientPortArgs,

    #[command(flatten)]
    wanted: groups::GroupFilter,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Scope {
    All,
    Cluster,
    Tenants,
}

/// Exit codes of `--check`. Codes 1 and 2 are reserved for the failure of any command.
const AT_RISK: u8 = 3;
const DOWN: u8 = 4;

/// A store in `status` and `store list`.
#[derive(Serialize)]
pub(crate) struct StoreRow {
    store: Hex,
    name: String,
    address: String,
    client: String,
    state: &'static str,
    leaders: u64,
    replicas: u64,
    alive: bool,
    /// If `state` is `fenced`, the reason why the contacted store rejects this store's process: its data
    /// directory is empty, foreign, stale or a clone.
    fenced: Option<String>,
    #[serde(skip_serializing_if = "String::is_empty")]
    zone: String,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    draining: bool,
    /// The version of the store's binary; present only for stores that responded.
    #[serde(skip_serializing_if = "Option::is_none")]
    version: Option<String>,
    /// The commit of the store's binary, if the store reported one.
    #[serde(skip_serializing_if = "Option::is_none")]
    commit: Option<String>,
    /// The size of the store's data; present only for stores that responded.
    #[serde(flatten)]
    size: Option<Size>,
    /// The last complete pass of the store's scrub; present only if the store responded and has completed one.
    #[serde(skip_serializing_if = "Option::is_none")]
    scrub: Option<Scrub>,
}

#[derive(Clone, Copy, Serialize)]
struct Scrub {
    ended_ms_ago: u64,
    took_ms: u64,
    bytes: u64,
}

/// The size of the state of a keyspace or a store.
#[derive(Clone, Copy, Serialize)]
pub(crate) struct Size {
    pub(crate) logical_bytes: u64,
    pub(crate) physical_bytes: u64,
    pub(crate) reclaimable_bytes: u64,
}

impl From<StateSize> for Size {
    fn from(StateSize { logical_bytes, physical_bytes, reclaimable_bytes }: StateSize) -> Self {
        Self { logical_bytes, physical_bytes, reclaimable_bytes }
    }
}

impl fmt::Display for Size {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [logical, physical, reclaimable] =
            [self.logical_bytes, self.physical_bytes, self.reclaimable_bytes].map(units::bytes);
        write!(f, "{logical} logical, {physical} on disk, {reclaimable} reclaimable")
    }
}

impl From<StoreSummary> for StoreRow {
    fn from(store: StoreSummary) -> Self {
        let state = state_name(store.state());
        Self {
            store: Hex(store.store),
            name: store.name,
            address: store.address,
            client: store.client,
            state,
            leaders: store.leaders,
            replicas: store.replicas,
            alive: store.alive,
            fenced: store.fenced,
            zone: store.zone,
            draining: store.draining,
            version: None,
            commit: None,
            size: None,
            scrub: None,
        }
    }
}

#[derive(Serialize)]
struct GroupRow {
    group: String,
    group_id: u64,
    kind: &'static str,
    leader: Option<Hex>,
    term: u64,
    replicas: Vec<Hex>,
}

impl From<GroupSummary> for GroupRow {
    fn from(group: GroupSummary) -> Self {
        Self {
            kind: kind_name(group.kind()),
            group: group.group,
            group_id: group.group_id,
            leader: group.leader.map(Hex),
            term: group.term,
            replicas: group.replicas.into_iter().map(Hex).collect(),
        }
    }
}

#[derive(Serialize)]
struct ClusterDocument {
    cluster: Hex,
    /// The release whose formats and features the cluster uses.
    cluster_version: String,
    stores: Vec<StoreRow>,
    groups: Vec<GroupRow>,
    connections: Vec<ConnectionDocument>,
    flow: Option<FlowDocument>,
    /// The number of replicas that the contacted store is destroying; `null` right after it starts.
    leftovers: Option<u64>,
    /// Current and past health warnings of the contacted store and its replicas.
    troubles: Vec<String>,
    /// The state of the continuous backup; present only if a store runs one.
    #[serde(skip_serializing_if = "Option::is_none")]
    backup: Option<backup::BackupStatus>,
    /// The lag of a standby cluster; absent on any other.
    #[serde(skip_serializing_if = "Option::is_none")]
    standby: Option<backup::StandbyStatus>,
    /// The numbers of keyspaces that have no quorum, and that lack a replica. The second includes the first.
    unavailable: u64,
    under_replicated: u64,
    /// The most expensive tenants first.
    tenants: Vec<TenantRates>,
    #[serde(flatten)]
    verdict: VerdictDocument,
}

/// Whether the cluster is healthy, and its problems. It is part of the JSON output of `status`, with or
/// without `--problems`.
#[derive(Serialize)]
struct VerdictDocument {
    /// Whether neither the cluster nor a tenant has a problem other than a note.
    healthy: bool,
    cluster_healthy: bool,
    troubled_keyspaces: Vec<String>,
    problems: Vec<ProblemDocument>,
    evidence: Evidence,
}

#[derive(Serialize)]
struct ProblemDocument {
    #[serde(flatten)]
    problem: Problem,
    /// `cluster` or `tenant`.
    scope: &'static str,
}

impl VerdictDocument {
    /// Describes the problems in `shown`, which is the part of `whole` that the user has asked for.
    fn new(whole: &Verdict, shown: &Verdict, evidence: Evidence) -> Self {
        let problems = shown.all();
        let document = |problem| {
            let scope = if shown.tenants.contains(&problem) { "tenant" } else { "cluster" };
            ProblemDocument { problem, scope }
        };
        Self {
            healthy: is_healthy(&problems),
            cluster_healthy: is_healthy(&whole.cluster),
            troubled_keyspaces: whole.troubled_keyspaces().into_keys().map(str::to_owned).collect(),
            problems: problems.into_iter().map(document).collect(),
            evidence,
        }
    }
}

impl ClusterDocument {
    fn new(status: ClusterStatus, verdict: VerdictDocument) -> Self {
        Self {
            verdict,
            cluster: Hex(status.cluster),
            cluster_version: String::new(),
            stores: status.stores.into_iter().map(StoreRow::from).collect(),
            groups: status.groups.into_iter().map(GroupRow::from).collect(),
            connections: status.connections.into_iter().map(ConnectionDocument::from).collect(),
            flow: status.flow.map(FlowDocument::from),
            leftovers: status.leftovers,
            troubles: status.troubles,
            backup: None,
            standby: None,
            unavailable: 0,
            under_replicated: 0,
            tenants: Vec::new(),
        }
    }
}

/// The name of a store's state in tables and JSON.
pub(super) fn state_name(state: StoreState) -> &'static str {
    match state {
        StoreState::Joining => "joining",
        StoreState::Member => "member",
        StoreState::Leaving => "leaving",
        StoreState::Left => "left",
        StoreState::Fenced => "fenced",
        StoreState::Kicked => "kicked",
        StoreState::Unspecified => "unknown",
    }
}

/// The name of a group's kind in tables and JSON.
pub(super) fn kind_name(kind: GroupKind) -> &'static str {
    match kind {
        GroupKind::Meta => "meta",
        GroupKind::Kv => "kv",
        GroupKind::Log => "log",
        GroupKind::Unspecified => "unknown",
    }
}

/// Prints the status.
pub(crate) async fn run(args: StatusArgs, global: &Global) -> anyhow::Result<ExitCode> {
    if let Some(group) = &args.group {
        let document = group::GroupDocument::from(group_status(group, global).await?);
        let names = Names::ask(global).await;
        global.output.print(&document, |document| document.table(|id| names.name(id)))?;
        return Ok(ExitCode::SUCCESS);
    }
    let health = ask_health(global, HealthRequest { check_backup: true, ..HealthRequest::default() }).await?;
    let (mut whole, mut evidence) = (Verdict::of(&health), Evidence::of(&health));
    let ports = ClientPorts::check(&args.ports, &health, global).await;
    whole.cluster.extend(ports.problem());
    whole.cluster.sort_by_key(|problem| problem.severity);
    ports.add_to(&mut evidence);
    evidence.gaps.push("the tenants' own paths, which `pontoon explain` tries".to_owned());
    let mut shown = whole.clone();
    match args.scope {
        Scope::All => {}
        Scope::Cluster => shown.tenants.clear(),
        Scope::Tenants => shown.cluster.clear(),
    }
    let (found, paint) = (shown.all(), Paint::of_stdout());
    let summary = overview::verdict(&shown, ports.are_all_unreachable(), paint);
    let basis = overview::evidence_text(&evidence, paint);
    let verdict = VerdictDocument::new(&whole, &shown, evidence);
    if args.problems || args.scope == Scope::Tenants {
        global.output.print(&verdict, |_| match args.scope {
            Scope::Tenants => format!("{}\n\n{basis}", overview::tenants(&shown, paint)),
            _ if is_healthy(&found) && !found.is_empty() => {
                format!(
                    "{}\n\n{}\n\n{basis}",
                    summary.lines().next().unwrap_or_default(),
                    overview::all(&found, paint)
                )
            }
            _ => format!("{}\n\n{basis}", overview::all(&found, paint)),
        })?;
    } else if args.wide || args.wanted.is_some() || global.output == OutputFormat::Json {
        let mut status = cluster_status(global).await?;
        // The verdict and the stores' states must be of the same moment.
        for store in &mut status.stores {
            store.alive =
                health.stores.iter().find(|it| it.store == store.store).map_or(store.alive, |it| it.alive);
        }
        args.wanted.keep(&mut status)?;
        let mut document = ClusterDocument::new(status, verdict);
        document.cluster_version.clone_from(&health.cluster_version);
        let replication = health.replication.clone().unwrap_or_default();
        [document.unavailable, document.under_replicated] =
            [replication.unavailable, replication.under_replicated]
                .map(|sample| sample.map_or(0, |it| it.count));
        document.tenants = tenant_rates(&health);
        document.backup = backup::BackupStatus::new(&health);
        document.standby = backup::StandbyStatus::new(&health);
        for store in &mut document.stores {
            let report = health.reports.iter().find(|report| Hex(report.store) == store.store);
            let build = report.map(|report| BuildInfo::from_semver(&report.version));
            store.version = build.map(|build| build.version.to_owned());
            store.commit = build.and_then(|build| build.commit).map(str::to_owned);
            store.size = report.and_then(|report| report.size).map(Size::from);
            let pass = report.and_then(|report| report.damage.as_ref()?.scrub);
            store.scrub =
                pass.map(|ScrubPass { ended_ms_ago, took_ms, bytes }| Scrub { ended_ms_ago, took_ms, bytes });
        }
        global.output.print(&document, |document| match args.wanted.is_some() {
            true => groups::table_of(document),
            false => format!("{summary}\n\n{basis}\n\n{}", cluster_table(document)),
        })?;
    } else {
        print_text(&overview::page(&health, &summary, &verdict.evidence, paint))?;
    }
    let worst = found.iter().map(|problem| problem.severity).min().filter(|_| args.check);
    Ok(ExitCode::from(match worst {
        Some(Severity::Down) => DOWN,
        Some(Severity::Risk) => AT_RISK,
        Some(Severity::Note) | None => 0,
    }))
}

async fn cluster_status(global: &Global) -> anyhow::Result<ClusterStatus> {
    match view("", global).await? {
        Some(View::Cluster(status)) => Ok(status),
        _ => bail!("unexpected response from the store; it probably runs a different version"),
    }
}

async fn group_status(group: &str, global: &Global) -> anyhow::Result<GroupStatus> {
    match view(group, global).await? {
        Some(View::Group(status)) => Ok(status),
        _ => bail!("unexpected response from the store; it probably runs a different version"),
    }
}

async fn view(group: &str, global: &Global) -> anyhow::Result<Option<View>> {
    let request = StatusRequest { group: group.to_owned() };
    let answer = ask(global, Retry::Always, async |client| client.status(request.clone()).await).await?;
    Ok(answer.view)
}

/// Formats the stores as a table, followed by the reason for each fenced store.
pub(crate) fn store_table(stores: &[StoreRow]) -> String {
    let has_zones = stores.iter().any(|store| !store.zone.is_empty());
    let has_versions = stores.iter().any(|store| store.version.is_some());
    let mut header = vec!["store", "name", "peers", "clients", "state", "alive", "leaders>", "replicas>"];
    header.extend(has_zones.then_some("zone"));
    header.extend(has_versions.then_some("version"));
    let rows = stores.iter().map(|store| {
        let mut row = vec![
            store.store.to_string(),
            store.name.clone(),
            store.address.clone(),
            if store.client.is_empty() { "-".to_owned() } else { store.client.clone() },
            match (store.state, store.alive) {
                ("member", true) if store.draining => "draining",
                ("member", true) => "up",
                ("member", false) => "DOWN",
                (state, _) => state,
            }
            .to_owned(),
            if store.alive { "yes" } else { "no" }.to_owned(),
            store.leaders.to_string(),
            store.replicas.to_string(),
        ];
        row.extend(has_zones.then(|| store.zone.clone()));
        let build =
            BuildInfo { version: store.version.as_deref().unwrap_or("-"), commit: store.commit.as_deref() };
        row.extend(has_versions.then(|| build.to_string()));
        row
    });
    let mut text = table(&header, rows);
    let sizes = stores.iter().filter_map(|store| Some(format!("\nstate on {}: {}", store.name, store.size?)));
    let sizes: String = sizes.collect();
    if !sizes.is_empty() {
        text = format!("{text}\n{sizes}");
    }
    for store in stores {
        if let Some(why) = &store.fenced {
            text.push_str(&format!("\n\nstore {} is fenced: {why}", store.name));
        }
    }
    text
}

impl ClusterDocument {
    fn name_of(&self, id: Hex) -> String {
        let store = self.stores.iter().find(|store| store.store == id);
        store.map_or_else(|| id.to_string(), |store| store.name.clone())
    }
}

fn cluster_table(status: &ClusterDocument) -> String {
    let name_of = |id| status.name_of(id);
    let groups = groups::table_of(status);
    let connections = connection_table(&status.connections, name_of);
    let flow = status.flow.as_ref().map_or_else(String::new, |flow| format!("\n\n{}", flow.table(name_of)));
    let leftovers = match status.leftovers {
        None | Some(0) => String::new(),
        Some(n) => format!("\n\nreplicas that are being destroyed on the contacted store: {n}"),
    };
    let troubles: String = status.troubles.iter().map(|trouble| format!("\n\nTROUBLE: {trouble}")).collect();
    format!(
        "cluster {}\n\n{}\n\n{groups}\n\n{connections}{flow}{leftovers}{troubles}",
        status.cluster,
        store_table(&status.stores)
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_cluster_json_keeps_its_stable_fields() {
        let (connection, connection_json) = connection::example();
        let status = ClusterStatus {
            cluster: 0xc,
            stores: vec![StoreSummary {
                store: 1,
                name: "n1".into(),
                address: "h:1".into(),
                client: "h:2".into(),
                state: StoreState::Member.into(),
                leaders: 2,
                replicas: 3,
                alive: true,
                ..StoreSummary::default()
            }],
            groups: vec![GroupSummary {
                group: "default".into(),
                group_id: 1,
                kind: GroupKind::Kv.into(),
                leader: Some(1),
                term: 3,
                replicas: vec![1],
                applied: Some(9),
            }],
            connections: vec![connection],
            flow: Some(flow::example().0),
            leftovers: Some(7),
            troubles: vec!["the replica of a differs".into()],
        };
        let problem = Problem {
            name: "store-down",
            severity: Severity::Risk,
            what: "n2 does not answer".into(),
            evidence: vec!["refused".into()],
            next: "start n2".into(),
            stores: vec!["n2".into()],
            groups: Vec::new(),
        };
        let mut verdict = Verdict::default();
        verdict.cluster.push(problem);
        let document =
            ClusterDocument::new(status, VerdictDocument::new(&verdict, &verdict, Evidence::default()));
        let text = cluster_table(&document);
        assert!(
            text.contains("connection refused by h:2")
                && text.contains("destroyed on the contacted store: 7")
                && text.contains("TROUBLE: the replica of a differs")
        );
        let json = serde_json::to_value(&document).expect("plain");
        let expected = serde_json::json!({
            "cluster": "000000000000000c",
            "stores": [{
                "store": "0000000000000001", "name": "n1", "address": "h:1", "client": "h:2",
                "state": "member", "leaders": 2, "replicas": 3, "alive": true, "fenced": null
            }],
            "groups": [{
                "group": "default", "group_id": 1, "kind": "kv", "leader": "0000000000000001", "term": 3,
                "replicas": ["0000000000000001"]
            }],
            "connections": [connection_json],
            "flow": flow::example().1,
            "leftovers": 7,
            "troubles": ["the replica of a differs"],
            "healthy": false,
            "cluster_healthy": false,
            "troubled_keyspaces": [],
            "cluster_version": "", "tenants": [], "unavailable": 0, "under_replicated": 0,
            "evidence": {"answered": [], "unanswered": [], "served_ms_ago": null, "checked": [], "gaps": []},
            "problems": [{
                "name": "store-down", "severity": "risk", "what": "n2 does not answer", "evidence": ["refused"],
                "next": "start n2", "stores": ["n2"], "groups": [], "scope": "cluster"
            }]
        });
        assert_eq!(json, expected);
    }
}
