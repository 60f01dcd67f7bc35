//! A single store starts whenever its files together hold every acknowledged write, and otherwise names the loss. The offline
//! commands agree with it.

use std::fs;

use pontoon_harness::{Cluster, KEEP_HISTORY, problem, retry, until_repaired};
use pontoon_raft_core::types::GroupId;
use pontoon_storage::{LogStore, Options};

use super::bad_blocks::BadBlocks;
use super::damage::hang_checkpoints;
use super::log_repair::{put_values, remove, zero_in_journal};

const SEGMENT: &str = "log/journal-00000001.seg";
const FLAGS: &[&str] = &[KEEP_HISTORY, "--scrub-interval=off"];

pub(crate) fn stop(cluster: &mut Cluster, store: usize) {
    cluster.signal(store, "TERM");
    assert_eq!(cluster.wait_exit(store), Some(0));
}

/// Runs an offline command on a store's directory. Returns its exit code and all its output.
pub(crate) fn offline(cluster: &Cluster, store: usize, args: &[&str]) -> (Option<i32>, String) {
    let mut command = cluster.command();
    let output = command.envs(cluster.environment.clone()).args(args).arg(cluster.data_dir(store)).output();
    let output = output.expect("runs");
    (output.status.code(), String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned())
}

/// Runs `verify`, `salvage` of one keyspace, `inspect`, `check-cluster` and `recover plan`.
pub(crate) fn all_commands(cluster: &Cluster, store: usize, keyspace: &str) -> [(Option<i32>, String); 5] {
    let to = cluster.beside("salvaged");
    let salvage = ["salvage", "--only", keyspace, "--to", to.to_str().expect("UTF-8")];
    [&["verify"][..], &salvage, &["inspect"], &["check-cluster"], &["recover", "plan"]]
        .map(|args| offline(cluster, store, args))
}

#[track_caller]
pub(crate) fn assert_all_commands_succeed(cluster: &Cluster, store: usize, keyspace: &str) {
    for (code, text) in all_commands(cluster, store, keyspace) {
        assert_eq!(code, Some(0), "{text}");
    }
}

/// Returns whether the last export of a keyspace contains all `values`.
pub(crate) fn is_salvaged<'a>(
    cluster: &Cluster,
    keyspace: &str,
    mut values: impl Iterator<Item = &'a str>,
) -> bool {
    let file = fs::read(cluster.beside("salvaged").join(format!("{keyspace}.save"))).expect("an export");
    let file = String::from_utf8_lossy(&file);
    values.all(|value| file.contains(value))
}

fn start() -> Cluster {
    Cluster::start(1, FLAGS)
}

/// Starts the store, which must refuse, and returns its error.
fn refusal(cluster: &mut Cluster) -> String {
    cluster.spawn(0);
    assert_eq!(cluster.wait_exit(0), Some(2));
    cluster.log(0).lines().next_back().expect("a line").to_owned()
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unreadable_block_is_repaired_and_the_commands_read_the_result() {
    // A static binary loads no preloaded library.
    let mut cluster = Cluster::new(1, FLAGS).with_debug_server().started();
    let Some(bad_blocks) = BadBlocks::install(&mut cluster) else { return };
    put_values(&cluster).await;
    stop(&mut cluster, 0);
    let segment = cluster.data_dir(0).join(SEGMENT);
    let at = fs::read(&segment).expect("reads").windows(8).position(|bytes| bytes == b"value 20");
    bad_blocks.add(&segment, at.expect("the value"));
    bad_blocks.add(&cluster.data_dir(0).join("log/cold/db"), 0);
    assert_all_commands_succeed(&cluster, 0, "default");
    cluster.restart(0);
    assert!(!segment.exists(), "the store has not seen the read error");
    assert_eq!(cluster.range(0, "k/", false).await.kvs.len(), 40);
    until_repaired(&cluster).await;
    let pipe = hang_checkpoints(cluster.data_dir(0)).await;
    cluster.put(0, "late", "only in the log").await;
    cluster.kill(0);
    fs::remove_file(pipe).expect("removes");
    assert_all_commands_succeed(&cluster, 0, "default");
    assert!(is_salvaged(&cluster, "default", ["value 20", "only in the log"].into_iter()));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_newest_keyspace_outlives_its_log_entry_and_sled() {
    let mut cluster = start();
    cluster.run_until(0, &["keyspace", "create", "the-newest"], |it| it.is_some());
    stop(&mut cluster, 0);
    let segment = cluster.data_dir(0).join(SEGMENT);
    let mut bytes = fs::read(&segment).expect("reads");
    bytes[4096..1 << 20].fill(0);
    fs::write(segment, bytes).expect("writes");
    remove(cluster.data_dir(0), "log/cold");
    assert_all_commands_succeed(&cluster, 0, "the-newest");
    cluster.restart(0);
    cluster.catch_up(0, "the-newest").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lost_write_is_named_until_the_operator_accepts_the_loss() {
    let mut cluster = start();
    let pipe = hang_checkpoints(cluster.data_dir(0)).await;
    // The damaged block must hold no entry of another group.
    cluster.put(0, "k", &format!("{0}the middle{0}", "x".repeat(5000))).await;
    cluster.kill(0);
    fs::remove_file(pipe).expect("removes");
    zero_in_journal(cluster.data_dir(0), "the middle");
    let damaged = fs::read(cluster.data_dir(0).join(SEGMENT)).expect("reads");
    for command in ["verify", "inspect", "check-cluster"] {
        let (code, text) = offline(&cluster, 0, &[command]);
        assert!(code == Some(1) && text.contains("default lacks the writes of"), "{command}: {text}");
    }
    assert!(refusal(&mut cluster).contains("default lacks the writes of"));
    assert!(fs::read(cluster.data_dir(0).join(SEGMENT)).expect("reads") == damaged);
    fs::write(cluster.data_dir(0).join("ACCEPT_LOSS"), "").expect("writes");
    cluster.spawn(0);
    cluster.run_until(0, &["keyspace", "list"], |it| it.is_some());
    cluster.kill(0);
    assert!(refusal(&mut cluster).contains("default lacks the writes of"));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_end_of_the_journal_is_not_taken_from_the_outline_of_an_earlier_run() {
    let mut cluster = start();
    put_values(&cluster).await;
    stop(&mut cluster, 0);
    // Release 0.2.0 opens the log like this, and is killed.
    let dir = cluster.data_dir(0).join("log");
    let (log, _) = LogStore::open(&dir, Options::default()).expect("opens");
    let last = log.group(GroupId(1)).expect("the keyspace").last_index;
    log.put_note("a write", b"").expect("writes");
    let marker = fs::read(dir.join("MARKER")).expect("reads");
    log.close();
    fs::write(dir.join("MARKER"), marker).expect("writes");
    fs::File::create(cluster.data_dir(0).join(SEGMENT)).expect("truncates");
    let loss = format!("default lacks the writes of the Raft log's entries from {} on", last.next());
    for _ in 0..2 {
        let (code, text) = offline(&cluster, 0, &["verify"]);
        assert!(code == Some(1) && text.contains(&loss), "{text}");
        assert!(refusal(&mut cluster).contains(&loss));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn status_reports_an_outline_until_it_can_be_written() {
    let mut cluster = start();
    stop(&mut cluster, 0);
    let outline = cluster.data_dir(0).join("log/outline-00000001");
    fs::remove_file(&outline).and_then(|()| fs::create_dir(&outline)).expect("blocks the file");
    cluster.restart(0);
    let reported =
        retry("the problem", || async { problem(&cluster, "data-damaged").ok_or_else(String::new) }).await;
    assert!(reported.to_string().contains("outline-00000001: it cannot be written"), "{reported}");
    fs::remove_dir(&outline).expect("removes");
    until_repaired(&cluster).await;
    assert!(outline.is_file());
}
