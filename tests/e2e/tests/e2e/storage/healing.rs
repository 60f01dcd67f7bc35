//! Stores that hit a fatal error and recover automatically.

use std::fs;
use std::path::Path;

use pontoon_harness::{Cluster, KEEP_HISTORY, copy_directory, metric, retry};
use pontoon_kv::{Command as KvCommand, Engine, EngineOptions};
use pontoon_node::state_machine::{Committed, StateMachine as _};
use pontoon_proto::etcdserverpb::PutRequest;
use pontoon_raft_core::types::{EntryId, GroupId};

const DEFAULT: GroupId = GroupId(1);

fn troubles(cluster: &Cluster, store: usize) -> String {
    cluster.cli(store).with_default_timeout().try_json(&["status"]).1["troubles"].to_string()
}

/// A failed engine must not leave the store's keyspaces stalled while `/livez` returns 200.
#[tokio::test(flavor = "multi_thread")]
async fn a_store_whose_engine_has_failed_restarts_until_it_works() {
    let mut cluster = Cluster::start(3, &[]);
    let failing = cluster.leader(&[0, 1, 2]).await;
    let others: Vec<_> = (0..3).filter(|i| *i != failing).collect();
    cluster.put(failing, "before", "value").await;
    let process = cluster.pid(failing);
    // Prevent the engine from creating files.
    let files = cluster.data_dir(failing).join("kv/segments");
    let away = cluster.beside("away");
    fs::rename(&files, &away).expect("renamed");
    fs::write(&files, b"in the way").expect("written");
    for n in 0..40 {
        cluster.put(others[0], &format!("k{n}"), &"x".repeat(400_000)).await;
    }
    retry("the failure", || async {
        let log = cluster.log(failing);
        if log.contains("restarting after a back-off") { Ok(()) } else { Err(log) }
    })
    .await;
    // Put the engine's files back, unless the restarted process has already quarantined the damaged directory.
    // In that case it fetches the keyspaces' states from its peers.
    if fs::remove_file(&files).is_ok() {
        fs::rename(&away, &files).expect("renamed");
    }
    let leader = cluster.leader(&others).await;
    cluster.put(leader, "meanwhile", "value").await;

    retry("the store is back", || async {
        let restarts = metric(&cluster, failing, "pontoon_restarts_total");
        if restarts >= Some(1.0) { Ok(()) } else { Err(format!("{restarts:?}")) }
    })
    .await;
    assert!(cluster.log(failing).contains("the key-value engine has failed"));
    cluster.put(failing, "after", "value").await;
    cluster.equal_hashes().await;
    assert!(cluster.runs(failing));
    assert_eq!(cluster.pid(failing), process);
    let troubles = troubles(&cluster, failing);
    // On a slow machine the store restarts several times before its files are back. The last cause is then that the engine
    // failed to open.
    let names_engine = troubles.contains("engine has failed") || troubles.contains("engine failed");
    assert!(troubles.contains("restarted itself") && names_engine, "{troubles}");
}

/// Starts a cluster in which a forged put leaves a lasting difference: it needs no user, and no compaction removes it.
fn start_for_forgery(stores: usize) -> Cluster {
    Cluster::new(stores, &[KEEP_HISTORY]).without_users().started()
}

/// Applies a forged put to the state machine in the directory `kv`, in place of the Raft log's next entry.
fn falsify(kv: &Path) {
    let engine = Engine::open(kv, &EngineOptions::default()).expect("opens");
    let mut machine = engine.open_keyspace(DEFAULT).expect("opens");
    let put = PutRequest { key: "a".into(), value: "wrong".into(), ..PutRequest::default() };
    let command = Some(KvCommand::encode_put(&put));
    let (index, term) = (machine.applied().next(), machine.keyspace().term());
    machine
        .apply(&[Committed { index, term, id: EntryId(1), command, wants_reply: false }])
        .expect("applies");
    machine.sync().expect("syncs");
}

/// Restarts a store with a state that has diverged from its peers', although its files are intact.
async fn come_back_wrong(cluster: &mut Cluster, store: usize) {
    let (kv, wrong) = (cluster.data_dir(store).join("kv"), cluster.beside(&format!("wrong{store}")));
    cluster.signal(store, "TERM");
    cluster.wait_exit(store);
    copy_directory(&kv, &wrong);
    falsify(&wrong);
    cluster.restart(store);
    // Write more entries. The falsified copy of the state has the forged put in place of the first of these, so
    // the store diverges once it restarts on that copy.
    for n in 0..5 {
        cluster.put(store, "a", &format!("right {n}")).await;
    }
    cluster.signal(store, "TERM");
    cluster.wait_exit(store);
    fs::remove_dir_all(&kv).expect("removed");
    fs::rename(&wrong, &kv).expect("renamed");
    cluster.restart(store);
}

/// A diverged replica must not keep serving its wrong state.
#[tokio::test(flavor = "multi_thread")]
async fn a_replica_that_differs_from_the_others_is_found_and_gets_their_state() {
    let mut cluster = start_for_forgery(3);
    cluster.put(0, "a", "first").await;
    for store in [2, 0] {
        come_back_wrong(&mut cluster, store).await;
        retry("a report", || async {
            let found = (0..3).any(|i| cluster.log(i).contains("differs from the majority"));
            if found { Ok(()) } else { Err("nobody has noticed".to_owned()) }
        })
        .await;
        cluster.equal_hashes().await;
        assert_eq!(cluster.range(store, "a", false).await.kvs[0].value, "right 4");
    }
    retry("nothing to report any more", || async {
        let differ: Vec<_> = (0..3).map(|i| metric(&cluster, i, "pontoon_replicas_differ")).collect();
        if differ == [Some(0.0); 3] { Ok(()) } else { Err(format!("{differ:?}")) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn without_a_majority_nothing_is_replaced_and_the_alarm_is_raised() {
    let mut cluster = start_for_forgery(2);
    cluster.put(0, "a", "first").await;
    come_back_wrong(&mut cluster, 1).await;
    for store in 0..2 {
        retry("the alarm", || async {
            let found = cluster.admin(store).page("/health")?;
            if found.1.contains("ALARM CORRUPT") { Ok(()) } else { Err(format!("{found:?}")) }
        })
        .await;
    }
    assert!((0..2).any(|i| troubles(&cluster, i).contains("no majority of them agrees")));
    assert!((0..2).all(|i| !cluster.log(i).contains("its state is being replaced")));
}
