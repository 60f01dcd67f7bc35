//! Saves a keyspace to a file, and restores a new keyspace from it.

use pontoon_harness::{Cluster, KEEP_HISTORY, latest_hash, pontoon, retry};
use pontoon_proto::etcdserverpb::watch_client::WatchClient;
use pontoon_proto::etcdserverpb::watch_request::RequestUnion;
use pontoon_proto::etcdserverpb::{
    PutRequest, RangeRequest, WatchCreateRequest, WatchRequest, WatchResponse,
};
use tokio_stream::StreamExt as _;
use tonic::Request;

async fn at_revision(cluster: &Cluster, keyspace: &str, revision: i64) -> Vec<(String, i64)> {
    cluster.catch_up(2, keyspace).await;
    let range = RangeRequest { key: "k".into(), range_end: "l".into(), revision, ..RangeRequest::default() };
    let mut request = Request::new(range);
    request.metadata_mut().insert("pontoon-keyspace", keyspace.parse().expect("ASCII"));
    let found = cluster.kv(2).await.range(request).await.expect("reads").into_inner();
    found.kvs.iter().map(|kv| (String::from_utf8_lossy(&kv.value).into_owned(), kv.mod_revision)).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_saved_keyspace_can_be_restored_into_a_new_one() {
    let mut cluster = Cluster::start(3, &[KEEP_HISTORY]);
    cluster.leader(&[0, 1, 2]).await;
    for n in 0..60 {
        cluster.put(n % 3, &format!("k{}", n % 7), &format!("{n} {}", "x".repeat(n * 500))).await;
    }
    let file = cluster.beside("saved");
    let file = file.to_str().expect("a printable path");
    // As in etcd, a snapshot has only what its store has applied.
    cluster.catch_up(0, "default").await;
    let (code, out, err) = pontoon(&cluster, &["keyspace", "save", "default", "--to", file]);
    assert_eq!(code, Some(0), "{out}{err}");
    let (code, _, err) = pontoon(&cluster, &["keyspace", "save", "default", "--to", file]);
    assert_eq!(code, Some(1));
    assert!(err.contains("exists already") && err.lines().count() == 1, "{err}");

    let (code, out, err) = pontoon(&cluster, &["keyspace", "restore", "copy", "--from", file]);
    assert_eq!(code, Some(0), "{out}{err}");
    assert!(out.contains("copy") && out.contains("revision 61"), "{out}");
    let saved = latest_hash(&cluster, 0, "default").await;
    assert_eq!(saved.1, 61);
    // The restored copy is indistinguishable from the original, also after a restart of all stores.
    for _ in 0..2 {
        for i in 0..3 {
            retry("the same state on every store", || async {
                let copy = latest_hash(&cluster, i, "copy").await;
                if copy == saved { Ok(()) } else { Err(format!("{copy:?}, expected {saved:?}")) }
            })
            .await;
        }
        for revision in [10, 30, 0] {
            let copy = at_revision(&cluster, "copy", revision).await;
            assert_eq!(copy, at_revision(&cluster, "default", revision).await, "at {revision}");
        }
        for i in 0..3 {
            cluster.kill(i);
        }
        cluster.restart_all();
        cluster.leader(&[0, 1, 2]).await;
        cluster.range(2, "k", false).await;
        retry("the copy is open", || async {
            let (code, out, _) = pontoon(&cluster, &["keyspace", "describe", "copy"]);
            if code == Some(0) && out.contains("61") { Ok(()) } else { Err(out) }
        })
        .await;
    }

    // Restoring a corrupt file creates no keyspace, and neither does restoring a file in another format.
    let bytes = std::fs::read(file).expect("the file");
    let damaged = cluster.beside("damaged");
    for (what, change) in [("checksum is wrong", bytes.len() / 2), ("checksum is wrong", bytes.len() - 1)] {
        let mut bytes = bytes.clone();
        bytes[change] ^= 4;
        std::fs::write(&damaged, bytes).expect("written");
        let damaged = damaged.to_str().expect("a printable path");
        let (code, _, err) = pontoon(&cluster, &["keyspace", "restore", "broken", "--from", damaged]);
        assert_eq!(code, Some(1));
        assert!(err.contains(what) && err.lines().count() == 1, "{err}");
    }
    std::fs::write(&damaged, &bytes[..bytes.len() - 100]).expect("written");
    let short = damaged.to_str().expect("a printable path");
    let (code, _, err) = pontoon(&cluster, &["keyspace", "restore", "broken", "--from", short]);
    assert!(code == Some(1) && err.contains("truncated"), "{err}");
    let (_, out, _) = pontoon(&cluster, &["keyspace", "list"]);
    assert!(out.contains("copy") && !out.contains("broken"), "{out}");
    // A restore under the name of an existing keyspace fails, and leaves that keyspace unchanged.
    let (code, _, err) = pontoon(&cluster, &["keyspace", "restore", "copy", "--from", file]);
    assert_eq!(code, Some(1), "{err}");
    assert_eq!(latest_hash(&cluster, 0, "copy").await, saved);
}

/// Returns the next response of a watch that resumes after `revision`.
async fn next_of_a_watch(cluster: &Cluster, keyspace: &str, revision: i64) -> WatchResponse {
    cluster.catch_up(1, keyspace).await;
    let create = WatchCreateRequest {
        key: "k".into(),
        range_end: "l".into(),
        start_revision: revision + 1,
        ..WatchCreateRequest::default()
    };
    let create = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let mut request = Request::new(tokio_stream::once(create).chain(tokio_stream::pending()));
    request.metadata_mut().insert("pontoon-keyspace", keyspace.parse().expect("ASCII"));
    let mut watch =
        WatchClient::new(cluster.channel(1).await).watch(request).await.expect("watches").into_inner();
    loop {
        let answer = watch.message().await.expect("open").expect("an answer");
        if !answer.created || answer.canceled {
            return answer;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watcher_ahead_of_a_restored_copy_gets_a_compaction_error() {
    let cluster = Cluster::start(3, &[KEEP_HISTORY]);
    cluster.leader(&[0, 1, 2]).await;
    cluster.put(0, "k", "saved").await;
    let file = cluster.beside("saved");
    let file = file.to_str().expect("a printable path");
    let (code, out, err) = pontoon(&cluster, &["keyspace", "save", "default", "--to", file]);
    assert_eq!(code, Some(0), "{out}{err}");
    for n in 0..20 {
        cluster.put(0, "k", &format!("lost {n}")).await;
    }
    let seen = latest_hash(&cluster, 0, "default").await.1;
    assert_eq!(seen, 22);

    let aged = ["keyspace", "restore", "aged", "--from", file, "--bump-revision", "1000", "--mark-compacted"];
    let (code, out, err) = pontoon(&cluster, &aged);
    assert_eq!(code, Some(0), "{out}{err}");
    assert!(out.contains("revision 1002"), "{out}");
    assert_eq!(at_revision(&cluster, "aged", 0).await, [("saved".to_owned(), 2)]);
    // As with etcd, the client gets a compaction error and has to list again.
    let told = next_of_a_watch(&cluster, "aged", seen).await;
    assert!(told.canceled && told.compact_revision == 1002, "{told:?}");

    // Without `--mark-compacted` the watch resumes and receives later events.
    let bumped = ["keyspace", "restore", "bumped", "--from", file, "--bump-revision", "1000"];
    let (code, out, err) = pontoon(&cluster, &bumped);
    assert_eq!(code, Some(0), "{out}{err}");
    let put = async {
        let mut put =
            Request::new(PutRequest { key: "k".into(), value: "new".into(), ..PutRequest::default() });
        put.metadata_mut().insert("pontoon-keyspace", "bumped".parse().expect("ASCII"));
        cluster.kv(0).await.put(put).await.expect("writes");
    };
    let (told, ()) = tokio::join!(next_of_a_watch(&cluster, "bumped", seen), put);
    let told: Vec<_> =
        told.events.iter().filter_map(|event| event.kv.as_ref()).map(|kv| kv.mod_revision).collect();
    assert_eq!(told, [1003]);
}
