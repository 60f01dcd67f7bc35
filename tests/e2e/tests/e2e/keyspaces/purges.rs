//! A permanent deletion removes a tenant's bytes from every file of every store.

use std::path::{Path, PathBuf};

use pontoon_harness::{Cluster, files, json, pontoon, until, voters};
use pontoon_proto::v1::ListPurgesRequest;
use pontoon_proto::v1::purges_client::PurgesClient;
use pontoon_proto::v1::store_purges::State;
use serde_json::Value;

/// Both are in the tenant's keys and values. The second is in a file only after decompression, unless the file is the log's.
const SECRETS: [&str; 2] = ["qzjxkvw", "wvkxjzq-wvkxjzq-wvkxjzq-wvkxjzq-wvkxjzq"];

fn contains(bytes: &[u8], text: &str) -> bool {
    // Most of a journal is zeros, which a debug build would take long to search.
    const BLOCK: usize = 4096;
    (0..bytes.len()).step_by(BLOCK).any(|at| {
        let part = &bytes[at..bytes.len().min(at + BLOCK + text.len())];
        ![0; 2 * BLOCK].starts_with(part) && String::from_utf8_lossy(part).contains(text)
    })
}

/// Decompresses whatever looks like a compressed page of the engine: the byte 1, the page's length, and an LZ4 block.
fn decompressed(file: &[u8]) -> Vec<u8> {
    let (mut all, mut page) = (Vec::new(), Vec::new());
    for at in (0..file.len().saturating_sub(5)).filter(|at| file[*at] == 1) {
        let len = u32::from_le_bytes(file[at + 1..at + 5].try_into().expect("four bytes")) as usize;
        if (16..1 << 17).contains(&len) {
            page.clear();
            page.resize(len, 0);
            // The block's end is unknown, so this fails at the bytes that follow it.
            let _ = lz4_flex::block::decompress_into(&file[at + 5..], &mut page);
            all.extend_from_slice(&page);
        }
    }
    all
}

/// Returns the files that hold `text`, as it is or compressed.
fn files_with(dir: &Path, text: &str) -> Vec<PathBuf> {
    let holds = |path: &PathBuf| {
        let is_of_engine = path.starts_with(dir.join("kv/segments"));
        std::fs::read(path)
            .is_ok_and(|it| contains(&it, text) || (is_of_engine && contains(&decompressed(&it), text)))
    };
    files(dir, "").into_iter().filter(holds).collect()
}

fn has_secrets_in(cluster: &Cluster, store: usize, part: &str) -> bool {
    let dir = cluster.data_dir(store);
    SECRETS.iter().all(|secret| files_with(dir, secret).iter().any(|file| file.starts_with(dir.join(part))))
}

fn assert_has_no_secret(cluster: &Cluster, store: usize) {
    for secret in SECRETS {
        assert_eq!(files_with(cluster.data_dir(store), secret), Vec::<PathBuf>::new(), "store {store}");
    }
}

/// Returns the stores' states, in the order of their names.
fn states(answer: &Value) -> Vec<&str> {
    answer.as_array().expect("a list").iter().map(|store| store["state"].as_str().expect("a state")).collect()
}

async fn until_states(cluster: &Cluster, expected: &[&str]) {
    until("the purges have ended", || {
        let (code, answer, _) = cluster.cli(0).try_json(&["store", "purges"]);
        let is_expected = answer["stores"].is_array() && states(&answer["stores"]) == expected;
        assert!(!is_expected || (code == Some(0)) == expected.iter().all(|state| *state == "clean"));
        is_expected
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_purged_tenant_leaves_every_file_despite_a_move_a_stopped_store_and_kills() {
    let mut cluster = Cluster::start(3, &[]);
    cluster.leader(&[0, 1, 2]).await;
    for name in ["gone", "gone-events", "kept"] {
        json(&cluster, &["keyspace", "create", name]);
    }
    json(&cluster, &["keyspace", "set", "gone-events", "--shard-of", "gone"]);
    json(&cluster, &["keyspace", "create", "moved", "--replicas", "1"]);
    json(&cluster, &["log", "create", "orders"]);
    let secret = SECRETS.join("/");
    json(&cluster, &["log", "append", "orders", &secret]);
    // Enough keys for separators, in files that the other tenant keeps alive.
    for n in 0..60 {
        for name in ["gone", "gone-events", "moved"] {
            cluster.keys(0, name).put(&format!("/{secret}/{n}"), &secret).await;
        }
        cluster.keys(0, "kept").put(&format!("k{n}"), pontoon_harness::noise(20_000)).await;
    }
    let kept = cluster.keys(0, "kept").get("k7").await;
    let names = Vec::from_iter(pontoon_harness::states(&cluster, 0).into_keys());
    // The replica ends on the first store, and has been on the second.
    for to in [&names[1], &names[0]] {
        let (code, _, error) = pontoon(&cluster, &["keyspace", "move", "moved", "--to", to]);
        assert!(code == Some(0) || error.contains("already"), "{error}");
    }
    assert_eq!(voters(&cluster, 0, "moved"), names[..1]);
    for store in 0..3 {
        until("the engine has a checkpoint", || has_secrets_in(&cluster, store, "kv")).await;
        assert!(has_secrets_in(&cluster, store, "log"));
    }

    // A group in its grace period is not purged.
    let id = json(&cluster, &["keyspace", "delete", "gone", "--yes"])["id"].clone();
    let id = id.as_str().expect("an id");
    let request = ListPurgesRequest { groups: vec![u64::from_str_radix(id, 16).expect("hex"), 1 << 40] };
    let answer = PurgesClient::new(cluster.admin(1).channel().await).list_purges(request.clone()).await;
    let stores = answer.expect("answers").into_inner().stores;
    assert!(
        stores.len() == 3
            && stores.iter().all(|it| it.state() == State::Pending && it.pending == request.groups)
    );

    cluster.kill(2);
    let deleted = json(&cluster, &["keyspace", "delete", "gone", "--id", id, "--grace", "0"]);
    assert_eq!(states(&deleted["purges"]), ["pending", "pending", "unanswered"]);
    let log = json(&cluster, &["log", "describe", "orders"])["id"].clone();
    let said = cluster.cli(0).run(&[
        "log",
        "delete",
        "orders",
        "--id",
        log.as_str().expect("an id"),
        "--grace",
        "0",
    ]);
    assert!(said.contains("removed within 10 minutes") && said.contains("when it returns"), "{said}");

    // Kill a store when its pass has replaced the cold tier, a second before it reaches the journal.
    until("a pass has begun", || !cluster.data_dir(1).join("log/cold").exists()).await;
    cluster.kill(1);
    cluster.restart(1);
    until_states(&cluster, &["clean", "clean", "unanswered"]).await;

    // The second store has destroyed its replica of this keyspace long ago.
    let deleted = json(&cluster, &["keyspace", "delete", "moved", "--yes", "--grace", "0"]);
    assert_eq!(states(&deleted["purges"]), ["pending", "pending", "unanswered"]);
    until_states(&cluster, &["clean", "clean", "unanswered"]).await;
    (0..2).for_each(|store| assert_has_no_secret(&cluster, store));
    assert!(has_secrets_in(&cluster, 2, "log"));
    cluster.restart(2);
    until_states(&cluster, &["clean"; 3]).await;
    assert_has_no_secret(&cluster, 2);

    // The stores remember that they are clean.
    (0..3).for_each(|store| cluster.kill(store));
    cluster.restart_all();
    cluster.leader(&[0, 1, 2]).await;
    assert_eq!(states(&json(&cluster, &["store", "purges"])["stores"]), ["clean"; 3]);
    for store in 0..3 {
        assert_eq!(cluster.keys(store, "kept").get("k7").await, kept);
        assert_has_no_secret(&cluster, store);
    }
    cluster.kill_and_check();
}
