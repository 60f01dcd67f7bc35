//! Crashes the process that drives a multi-step cluster change, right before and right after each step. The
//! change must end up completed or rolled back, and leave nothing behind.
//!
//! [`play_of`] maps each step to the scenario that reaches it. A new step does not compile without a
//! scenario, and a scenario in which no process crashes fails. The short variants crash at only some of the steps.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use pontoon_harness::{ALLOWED, Cli, Cluster, KEEP_HISTORY, PATIENCE, copy_directory, pontoon, retry};
use pontoon_kv::{Engine, EngineOptions};
use pontoon_node::internal::{CrashPoint, DriverStep};
use pontoon_proto::etcdserverpb::cluster_client::ClusterClient;
use pontoon_proto::etcdserverpb::{MemberAddRequest, MemberPromoteRequest, MemberUpdateRequest};
use pontoon_testing::variant;
use serde_json::Value;

use crate::backups::killed_restore::kill_a_restore;

/// A scenario that executes some of the steps at which a process can be crashed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Play {
    /// A store joins a running cluster.
    Join,
    /// A store leaves.
    Leave,
    /// A store is removed with `pontoon kick`.
    Kick,
    /// A member is added through etcd's API, starts, and is promoted.
    Reserve,
    /// A keyspace or a log is created.
    Create,
    /// A keyspace or a log is deleted.
    Delete,
    /// A keyspace is deleted and undeleted.
    Undelete,
    /// A store restarts at another address.
    Move,
    /// Two of four stores are lost, and the remaining ones are recovered without them.
    Recover,
    /// A keyspace is restored from a file.
    Restore,
    /// The remains of an interrupted restore are removed.
    RestoreAgain,
    /// A cluster is backed up and restored into another. Tested in `backups/backup.rs`.
    Backup,
}

fn play_of(step: DriverStep) -> Option<Play> {
    use DriverStep as S;
    Some(match step {
        S::AddStore
        | S::PlaceReplica
        | S::ReplicaPlaced
        | S::AskToAdd
        | S::LearnerEntry
        | S::VoterEntry
        | S::NoteJoin
        | S::NoteGranted
        | S::Establish
        | S::ForgetJoin => Play::Join,
        S::LeaveStore
        | S::RemoveReplica
        | S::ReplicaRemoved
        | S::AskToRemove
        | S::RemovalEntry
        | S::HandOver
        | S::ForgetStore => Play::Leave,
        S::KickStore | S::NoteGone => Play::Kick,
        S::ReserveStore | S::ReaddressStore | S::PromoteStore | S::PromoteReplica => Play::Reserve,
        S::CreateGroup | S::OpenReplica => Play::Create,
        S::DeleteGroup | S::DestroyLog | S::DestroyState => Play::Delete,
        S::RetireGroup | S::UndeleteGroup => Play::Undelete,
        S::AnnounceStore => Play::Move,
        S::GiveUpStores | S::RecoverGroups | S::RecoverRegistry | S::NoteRecovery => Play::Recover,
        S::ClaimKeyspace | S::FillKeyspace => Play::Restore,
        S::GiveUpRestore | S::DeleteUnfinished => Play::RestoreAgain,
        S::SaveGroup | S::WriteManifest | S::RestoreGroup => Play::Backup,
        // These steps have no crash scenario. `recover apply` writes the first in the same atomic batch as the step
        // `RecoverRegistry`, so no crash can fall between the two. Only earlier releases take the second.
        S::RecordRecovery | S::ReplaceVouchSecret => return None,
    })
}

pub(crate) fn points(play: Play) -> Vec<CrashPoint> {
    CrashPoint::all().filter(|point| play_of(point.step) == Some(play)).collect()
}

/// Returns the points of a slow scenario. The short variant has the last one, and every fifth before it.
fn sampled_points(play: Play) -> Vec<CrashPoint> {
    points(play).into_iter().rev().step_by(variant(5, 1)).rev().collect()
}

/// A cluster that restarts its stores when they die at the armed crash point.
struct Stage {
    cluster: Cluster,
    point: Option<CrashPoint>,
    /// The stores that should be running.
    wanted: Vec<usize>,
    /// A store that is being removed, and its expected exit code. It may also exit with the code of a store
    /// that was removed by force (`kick`).
    going: Option<(usize, i32)>,
    deaths: usize,
}

impl Stage {
    const FLAGS: &[&str] = &["--election-timeout", "500ms", ALLOWED[0]];

    fn new(n: usize) -> Self {
        let cluster = Cluster::new(n, Self::FLAGS).in_separate_zones().started();
        Self { cluster, point: None, wanted: (0..n).collect(), going: None, deaths: 0 }
    }

    /// Arms the crash point, so that any store that reaches it dies.
    async fn arm(&mut self, point: CrashPoint) {
        self.point = Some(point);
        self.deaths = 0;
        for i in self.wanted.clone() {
            // Retry arming the crash point, because the store may still be starting.
            let name = point.to_string();
            self.until("it can be told", |stage| stage.try_at(i, &["failure-test", &name]).is_ok()).await;
        }
    }

    /// Waits until at least one store has died, and disarms the crash point.
    async fn disarm(&mut self) {
        // Wait for the crash: the effect of the step at the crash point may be visible before the process has
        // exited.
        self.until("somebody has died", |stage| stage.deaths > 0).await;
        // Disarm every store, because some may not have reached the crash point yet. If one dies in the
        // meantime, it restarts with the crash point disarmed.
        for i in self.wanted.clone() {
            self.until("it is told", |stage| stage.try_at(i, &["failure-test", "clear"]).is_ok()).await;
        }
        self.point = None;
    }

    /// Restarts the stores that died at the crash point.
    fn revive(&mut self) {
        for i in self.wanted.clone() {
            if self.cluster.runs(i) {
                continue;
            }
            let code = self.cluster.wait_exit(i);
            if self
                .going
                .is_some_and(|(going, wished)| i == going && (code == Some(wished) || code == Some(2)))
            {
                self.wanted.retain(|s| *s != i);
                continue;
            }
            let log = self.cluster.log(i);
            let said =
                self.point.is_some_and(|p| log.contains(&format!("test={p}")) && log.contains("dies here"));
            assert!(code.is_none() && said, "store {i} ended with {code:?}; its log:\n{log}");
            self.deaths += 1;
            if i < 3 { self.cluster.spawn(i) } else { self.cluster.spawn_joining(i, &[0, 1, 2]) }
        }
    }

    /// Waits until `holds` returns true.
    async fn until(&mut self, what: &str, mut holds: impl FnMut(&mut Self) -> bool) {
        let start = Instant::now();
        while !holds(self) {
            self.revive();
            assert!(start.elapsed() < 2 * PATIENCE, "{:?}: waited too long until {what}", self.point);
            tokio::time::sleep(Duration::from_millis(150)).await;
        }
    }

    fn try_at(&self, asked: usize, args: &[&str]) -> Result<Value, String> {
        self.try_with(&self.cluster.endpoint(asked), args)
    }

    /// Runs a command against any store that responds.
    fn try_any(&self, args: &[&str]) -> Result<Value, String> {
        let all: Vec<_> = self.wanted.iter().map(|i| self.cluster.endpoint(*i)).collect();
        self.try_with(&all.join(","), args)
    }

    fn try_with(&self, endpoints: &str, args: &[&str]) -> Result<Value, String> {
        let (code, document, error) = self.cluster.offline_cli().with_endpoints(endpoints).try_json(args);
        if code == Some(0) { Ok(document) } else { Err(error) }
    }

    /// Whether the registry shows no replica moves in progress, and exactly these stores as members.
    fn is_at_rest(&self, members: &[usize]) -> bool {
        let Ok(list) = self.try_any(&["store", "list"]) else { return false };
        let Ok(moves) = self.try_any(&["moves"]) else { return false };
        let mut found: Vec<_> = rows(&list, "stores")
            .iter()
            .filter(|s| s["state"] == "member")
            .map(|s| s["name"].as_str().unwrap_or_default().to_owned())
            .collect();
        found.sort();
        let mut wished: Vec<_> = members.iter().map(|i| self.cluster.stores[*i].name.clone()).collect();
        wished.sort();
        rows(&list, "stores").len() == members.len() && found == wished && rows(&moves, "moves").is_empty()
    }

    /// Whether each keyspace has `replicas` replicas.
    fn is_replicated(&self, replicas: usize) -> bool {
        let Ok(list) = self.try_any(&["keyspace", "list"]) else { return false };
        rows(&list, "keyspaces").iter().all(|k| rows(k, "replicas").len() == replicas)
    }

    async fn join(&mut self, point: CrashPoint) -> usize {
        let i = self.cluster.stores.len();
        self.cluster.add(i);
        self.arm(point).await;
        self.cluster.extra_mut().extend(["--failure-test".to_owned(), point.to_string()]);
        self.cluster.spawn_joining(i, &[0, 1, 2]);
        self.cluster.extra_mut().truncate(3);
        self.wanted.push(i);
        let members = self.wanted.clone();
        self.until("it has joined", |stage| stage.is_at_rest(&members)).await;
        self.until("default is on all", |stage| stage.is_replicated(4) && stage.is_at_rest(&members)).await;
        self.until("all run", |stage| members.iter().all(|i| stage.cluster.runs(*i))).await;
        self.disarm().await;
        i
    }

    /// Removes store `i` with `command`. `code` is its expected exit code.
    async fn go(&mut self, i: usize, command: &[&str], code: i32, point: CrashPoint) {
        self.until("it leads", |stage| stage.try_at(i, &["take-leadership", "default"]).is_ok()).await;
        self.arm(point).await;
        self.going = Some((i, code));
        let stay: Vec<_> = self.wanted.iter().copied().filter(|s| *s != i).collect();
        // Repeat the removal command, because the store that serves it may die before or after executing it.
        self.until("it is to go", |stage| {
            let asked = if command[0] == "leave" { stage.try_at(i, command) } else { stage.try_any(command) };
            // A store that has just started may have an incomplete store list, so all stores must confirm the removal.
            let is_gone_for = |asked: &usize| {
                stage.try_at(*asked, &["store", "list"]).is_ok_and(|l| {
                    let name = &stage.cluster.stores[i].name;
                    let stores = rows(&l, "stores");
                    stores.len() >= 3 && stores.iter().all(|s| s["name"] != **name || s["state"] != "member")
                })
            };
            asked.is_ok() || stay.iter().all(is_gone_for)
        })
        .await;
        self.until("it is gone", |stage| !stage.wanted.contains(&i) && stage.is_at_rest(&stay)).await;
        self.going = None;
        self.until("all run", |stage| stay.iter().all(|i| stage.cluster.runs(*i))).await;
        self.disarm().await;
        self.cluster.spawn_prepared(i);
        assert_eq!(self.cluster.wait_exit(i), Some(2), "it never comes back: {}", self.cluster.log(i));
    }

    /// Kills all stores. Checks that the remaining members hold exactly the groups that the registry assigns to them, and that
    /// they kept Raft's safety properties.
    async fn end(mut self, groups: &[u64]) {
        self.cluster.equal_hashes_of(&self.wanted).await;
        let dirs: Vec<PathBuf> = self.wanted.iter().map(|i| self.cluster.data_dir(*i).to_owned()).collect();
        for i in self.wanted.clone() {
            self.cluster.kill(i);
        }
        for dir in &dirs {
            nothing_left(dir, groups);
        }
        self.cluster.kill_and_check_of(&self.wanted);
    }
}

fn rows<'a>(value: &'a Value, field: &str) -> &'a [Value] {
    value[field].as_array().map_or(&[], Vec::as_slice)
}

/// Asserts that a stopped store has logs and states only for `groups`.
fn nothing_left(dir: &Path, groups: &[u64]) {
    let output = Cli::default().output(&["inspect", "--output", "json", &dir.display().to_string()]);
    let inspected: Value = serde_json::from_slice(&output.stdout).expect("JSON");
    let logs: Vec<_> = rows(&inspected, "groups").iter().filter_map(|g| g["group_id"].as_u64()).collect();
    assert_eq!(logs, groups, "{}: {inspected}", dir.display());
    assert!(!dir.join("JOIN").exists(), "{}", dir.display());
    let engine = Engine::open(&dir.join("kv"), &EngineOptions::default()).expect("opens");
    let mut states: Vec<_> = engine.groups().expect("lists").into_iter().map(|g| g.0).collect();
    states.sort_unstable();
    // A group's state may be missing from the engine if it was not synced, because the store rebuilds it from
    // the Raft log.
    assert!(states.iter().all(|g| groups.contains(g)), "{}: {states:?}", dir.display());
}

/// Crashes stores during membership changes. Joins and removals alternate, so that each round restores the
/// cluster's size. The rounds are split into `of` parts, and this call runs part number `share`.
async fn rounds_of_membership(share: usize, of: usize) {
    let mut stage = Stage::new(3);
    stage.cluster.put(0, "w/first", "1").await;
    let joins = points(Play::Join);
    let goes: Vec<_> = points(Play::Leave).into_iter().chain(points(Play::Kick)).collect();
    for round in (0..joins.len().max(goes.len())).filter(|round| round % of == share).step_by(variant(6, 1)) {
        let (join, go) = (joins[round % joins.len()], goes[round % goes.len()]);
        eprintln!("round {round}: {join}, {go}");
        let i = stage.join(join).await;
        stage.cluster.put(i, &format!("w/{round}"), "1").await;
        let name = stage.cluster.stores[i].name.clone();
        if play_of(go.step) == Some(Play::Leave) {
            stage.go(i, &["leave", "--detach"], 0, go).await;
        } else {
            stage.go(i, &["kick", &name, "--detach"], 2, go).await;
        }
        let found = stage.cluster.range(0, &format!("w/{round}"), false).await;
        assert_eq!(found.kvs.len(), 1, "{join}, {go}");
    }
    stage.end(&[0, 1, 2]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn joins_and_leaves_survive_a_crash_at_each_step_first_third() {
    rounds_of_membership(0, 3).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn joins_and_leaves_survive_a_crash_at_each_step_second_third() {
    rounds_of_membership(1, 3).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn joins_and_leaves_survive_a_crash_at_each_step_last_third() {
    rounds_of_membership(2, 3).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn group_creation_and_deletion_survive_a_crash_at_each_step() {
    let mut stage = Stage::new(3);
    for (n, point) in sampled_points(Play::Create).into_iter().chain(sampled_points(Play::Delete)).enumerate()
    {
        let creates = play_of(point.step) == Some(Play::Create);
        let (kind, name) = (["keyspace", "log"][n % 2], format!("g{n}"));
        if creates {
            stage.arm(point).await;
        }
        stage
            .until("it is made", |stage| match stage.try_any(&[kind, "create", &name]) {
                Ok(_) => true,
                Err(error) => error.contains("exists already"),
            })
            .await;
        let mut id = String::new();
        stage
            .until("it is described", |stage| {
                let described = stage.try_any(&[kind, "describe", &name]).unwrap_or_default();
                id = described["id"].as_str().unwrap_or_default().to_owned();
                !id.is_empty()
            })
            .await;
        if creates {
            // Each store eventually opens its replica of the new group, so one of them reaches the crash
            // point.
            stage.until("somebody has died", |stage| stage.deaths > 0).await;
            stage.until("it is led", |stage| stage.try_any(&["take-leadership", &name]).is_ok()).await;
            stage.disarm().await;
        } else {
            stage.arm(point).await;
        }
        let delete = [kind, "delete", &name, "--id", &id, "--grace", "0"];
        stage
            .until("it is deleted", |stage| match stage.try_any(&delete) {
                Ok(_) => true,
                Err(error) => error.contains("there is no"),
            })
            .await;
        if !creates {
            stage.until("somebody has died", |stage| stage.deaths > 0).await;
            stage.until("all run", |stage| (0..3).all(|i| stage.try_at(i, &["sid"]).is_ok())).await;
            stage.disarm().await;
        }
    }
    // Deleted groups leave the cluster's metadata (the registry) before every store has destroyed their logs
    // and states, so also wait until no store reports leftovers.
    stage
        .until("everything is gone", |stage| {
            (0..3).all(|i| {
                let status = stage.try_at(i, &["status"]).unwrap_or_default();
                rows(&status, "groups").len() == 3 && status["leftovers"] == 0
            })
        })
        .await;
    stage.end(&[0, 1, 2]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn delete_and_undelete_survive_a_crash_at_each_step() {
    let mut stage = Stage::new(3);
    stage.until("it is made", |stage| stage.try_any(&["keyspace", "create", "a"]).is_ok()).await;
    for point in sampled_points(Play::Undelete) {
        stage.arm(point).await;
        let deleted = |stage: &mut Stage| {
            let list = stage.try_any(&["keyspace", "list", "--deleted"]).unwrap_or_default();
            rows(&list, "deleted").len() == 1
        };
        stage
            .until("it is deleted", |stage| {
                let _ = stage.try_any(&["keyspace", "delete", "a", "--yes"]);
                deleted(stage)
            })
            .await;
        stage
            .until("it is back", |stage| {
                let _ = stage.try_any(&["keyspace", "undelete", "a"]);
                stage.try_any(&["keyspace", "describe", "a"]).is_ok() && !deleted(stage)
            })
            .await;
        stage.until("somebody has died", |stage| stage.deaths > 0).await;
        stage.disarm().await;
        stage.until("it is led", |stage| stage.try_any(&["take-leadership", "a"]).is_ok()).await;
    }
    stage.end(&[0, 1, 2, 3]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn etcd_member_calls_survive_a_crash_at_each_step() {
    let mut stage = Stage::new(3);
    for point in sampled_points(Play::Reserve) {
        let i = stage.cluster.stores.len();
        stage.cluster.add(i);
        let (name, peer) = (stage.cluster.stores[i].name.clone(), stage.cluster.stores[i].peer);
        let url = format!("https://127.0.0.1:{peer}");
        // Stores crash and restart during the membership calls below, so each call is repeated until the member
        // list shows its effect.
        stage.arm(point).await;
        let mut id = 0;
        let add = MemberAddRequest { peer_ur_ls: vec!["https://127.0.0.1:9".to_owned()], is_learner: true };
        stage
            .call(
                async |mut client: ClusterClient<_>| client.member_add(add.clone()).await.map(drop),
                |found| {
                    let place = found.iter().find(|m| m.peer_ur_ls == ["https://127.0.0.1:9"]);
                    id = place.map_or(0, |m| m.id);
                    id != 0
                },
            )
            .await;
        let update = MemberUpdateRequest { id, peer_ur_ls: vec![url.clone()] };
        stage
            .call(
                async |mut client: ClusterClient<_>| client.member_update(update.clone()).await.map(drop),
                |found| found.iter().any(|m| m.id == id && m.peer_ur_ls == [url.clone()]),
            )
            .await;
        stage.cluster.spawn_existing(i);
        stage.wanted.push(i);
        stage
            .until("it has come", |stage| {
                let list = stage.try_any(&["store", "list"]).unwrap_or_default();
                rows(&list, "stores").iter().any(|s| s["name"] == *name && s["state"] == "member")
            })
            .await;
        let promote = MemberPromoteRequest { id };
        stage
            .call(
                async |mut client: ClusterClient<_>| client.member_promote(promote).await.map(drop),
                |found| found.iter().any(|m| m.id == id && !m.is_learner),
            )
            .await;
        let members = stage.wanted.clone();
        stage.until("it is one of them", |stage| stage.is_at_rest(&members)).await;
        stage.until("default is on all", |stage| stage.is_replicated(4) && stage.is_at_rest(&members)).await;
        stage.disarm().await;
        stage.go(i, &["kick", &name, "--detach"], 2, DriverStep::KickStore.after()).await;
    }
    stage.end(&[0, 1, 2]).await;
}

impl Stage {
    /// Repeats a call of etcd's Cluster service at each store until the member list is as expected.
    async fn call<F>(
        &mut self,
        call: impl Fn(ClusterClient<tonic::transport::Channel>) -> F,
        mut done: impl FnMut(&[pontoon_proto::etcdserverpb::Member]) -> bool,
    ) where
        F: Future<Output = Result<(), tonic::Status>>,
    {
        let start = Instant::now();
        loop {
            for i in 0..3 {
                self.revive();
                let Ok(channel) = self.cluster.admin(i).try_channel().await else { continue };
                let mut client = ClusterClient::new(channel);
                let request = pontoon_proto::etcdserverpb::MemberListRequest { linearizable: true };
                let found = client.member_list(request).await;
                if found.is_ok_and(|found| done(&found.into_inner().members)) {
                    return;
                }
                // Ignore the result: the store may be dead, or may report that the membership change was
                // already made.
                let _ = tokio::time::timeout(Duration::from_secs(5), call(client)).await;
            }
            assert!(start.elapsed() < PATIENCE, "{:?}", self.point);
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_address_change_survives_a_crash_during_its_announcement() {
    let mut stage = Stage::new(3);
    for point in points(Play::Move) {
        stage.cluster.kill(2);
        stage.cluster.move_elsewhere(2);
        stage.point = Some(point);
        stage.cluster.extra_mut().extend(["--failure-test".to_owned(), point.to_string()]);
        stage.cluster.spawn_prepared(2);
        stage.cluster.extra_mut().truncate(3);
        let port = format!("127.0.0.1:{}", stage.cluster.stores[2].peer);
        stage.until("it has died", |stage| stage.deaths > 0).await;
        stage
            .until("the others know", |stage| {
                let list = stage.try_at(0, &["store", "list"]).unwrap_or_default();
                rows(&list, "stores").iter().any(|s| s["address"] == *port)
            })
            .await;
        stage.disarm().await;
        stage.deaths = 0;
    }
    stage.end(&[0, 1, 2]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_recovery_that_dies_at_each_step_is_done_by_the_next_one() {
    let mut cluster = Cluster::new(4, &["--election-timeout", "500ms"]).in_separate_zones().started();
    for n in 0..4 {
        let name = format!("k{n}");
        let (code, out, err) = pontoon(&cluster, &["keyspace", "create", &name, "--replicas", "3"]);
        assert_eq!(code, Some(0), "{out}{err}");
    }
    cluster.put(0, "w/a", "1").await;
    cluster.equal_hashes().await;
    for i in 0..4 {
        cluster.kill(i);
    }
    let survivors = [0, 1].map(|i| cluster.data_dir(i).to_owned());
    let kept = [0, 1].map(|i| cluster.beside(&format!("kept{i}")));
    for (from, to) in survivors.iter().zip(&kept) {
        copy_directory(from, to);
    }
    let recover = |args: &[&str]| {
        let dirs = survivors.each_ref().map(|dir| dir.display().to_string());
        Cli::default().try_json(&[&["recover"], args, &dirs.each_ref().map(String::as_str)].concat())
    };
    let words = || recover(&["plan"]).1["confirm"].as_str().map(str::to_owned);
    for point in sampled_points(Play::Recover) {
        for (from, to) in kept.iter().zip(&survivors) {
            std::fs::remove_dir_all(to).expect("removed");
            copy_directory(from, to);
        }
        let confirm = words().expect("there is something to do");
        let (code, _, err) = recover(&["apply", "--confirm", &confirm, "--failure-test", &point.to_string()]);
        assert!(code.is_none() && err.contains("dies here"), "{point}: {code:?} {err}");
        if let Some(confirm) = words() {
            let (code, _, err) = recover(&["apply", "--confirm", &confirm]);
            assert_eq!(code, Some(0), "{point}: {err}");
        }
        for i in 0..2 {
            cluster.spawn(i);
        }
        for i in 0..2 {
            cluster.wait_ready(i);
        }
        assert_eq!(cluster.range(1, "w/", false).await.kvs.len(), 1, "{point}");
        cluster.put(0, "w/b", "2").await;
        for n in 0..4 {
            // After the recovery, this store must either be able to take the keyspace's leadership, or report
            // that it has no replica of the keyspace. The latter lasts until the keyspace's replicas are placed
            // again.
            let name = format!("k{n}");
            retry("it serves", || async {
                let (code, out, err) = pontoon(&cluster, &["take-leadership", &name]);
                let there =
                    code == Some(0) || err.contains("is not on this store") || err.contains("no replica");
                if there { Ok(()) } else { Err(format!("{point}: {name}: {out}{err}")) }
            })
            .await;
        }
        retry("the lost are gone", || async {
            let (_, out, err) = pontoon(&cluster, &["store", "list", "--output", "json"]);
            let list: Value = serde_json::from_str(&out).unwrap_or_default();
            if rows(&list, "stores").len() == 2 { Ok(()) } else { Err(format!("{point}: {out}{err}")) }
        })
        .await;
        for i in 0..2 {
            cluster.kill(i);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_that_dies_at_each_step_is_done_by_the_next_one() {
    let cluster = Cluster::start(3, &[KEEP_HISTORY]);
    let value = "x".repeat(160_000);
    for n in 0..100 {
        cluster.put(n % 3, &format!("k{n}"), &format!("{n} {value}")).await;
    }
    let file = cluster.beside("saved");
    let file = file.to_str().expect("a printable path");
    let (code, out, err) = pontoon(&cluster, &["keyspace", "save", "default", "--to", file]);
    assert_eq!(code, Some(0), "{out}{err}");
    let dies_at = |name: &str, point: CrashPoint| {
        let point = point.to_string();
        let args = ["keyspace", "restore", name, "--from", file, "--failure-test", &point];
        let (code, out, err) = pontoon(&cluster, &args);
        assert!(code.is_none() && err.contains("dies here"), "{point}: {code:?} {out}{err}");
    };
    let again = |name: &str| pontoon(&cluster, &["keyspace", "restore", name, "--from", file]);
    let whole = |name: &str| {
        let (_, out, err) = pontoon(&cluster, &["keyspace", "describe", name]);
        assert!(out.lines().any(|l| l.starts_with("revision") && l.ends_with(" 101")), "{name}: {out}{err}");
        assert!(!out.contains("restore"), "{out}");
    };
    for (n, point) in sampled_points(Play::Restore).into_iter().enumerate() {
        let name = format!("copy{n}");
        dies_at(&name, point);
        let (code, out, err) = again(&name);
        // If the first restore had completed, the second one reports that the keyspace exists.
        let done = point == DriverStep::FillKeyspace.after();
        assert!(code == Some(if done { 1 } else { 0 }), "{point}: {out}{err}");
        assert!(!done || err.contains("exists already"), "{point}: {err}");
        whole(&name);
    }
    // A restore of the same file would be continued, and not replaced.
    cluster.put(0, "later", "").await;
    let other = format!("{file}-later");
    let (code, out, err) = pontoon(&cluster, &["keyspace", "save", "default", "--to", &other]);
    assert_eq!(code, Some(0), "{out}{err}");
    kill_a_restore(&cluster, "copy", &other, |out| out.contains("chunks received"));
    for point in points(Play::RestoreAgain) {
        dies_at("copy", point);
    }
    let (code, out, err) = again("copy");
    assert_eq!(code, Some(0), "{out}{err}");
    whole("copy");
}
