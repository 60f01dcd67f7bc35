//! Deleting and undeleting keyspaces from the command line, interactively and from scripts.

use pontoon_harness::{Cluster, PATIENCE, addressed, json, pontoon, pontoon_at, retry, until};
use pontoon_proto::etcdserverpb::watch_client::WatchClient;
use pontoon_proto::etcdserverpb::watch_request::RequestUnion;
use pontoon_proto::etcdserverpb::{RangeRequest, WatchCreateRequest, WatchRequest};
use serde_json::Value;

fn refused(cluster: &Cluster, args: &[&str], expected: i32) -> String {
    let (code, out, err) = pontoon(cluster, args);
    assert_eq!(code, Some(expected), "{args:?}: {out}{err}");
    err
}

async fn has(cluster: &Cluster, i: usize, keyspace: &str, key: &str) -> Result<bool, tonic::Status> {
    let range = RangeRequest { key: key.to_owned().into(), ..RangeRequest::default() };
    let answer = cluster.kv(i).await.range(addressed(range, keyspace)).await?;
    Ok(answer.into_inner().count == 1)
}

fn deleted(cluster: &Cluster) -> Vec<Value> {
    json(cluster, &["keyspace", "list", "--deleted"])["deleted"].as_array().cloned().expect("a list")
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deleted_keyspace_serves_no_client_and_is_undeleted_unchanged() {
    let mut cluster = Cluster::start(3, &[]);
    cluster.leader(&[0, 1, 2]).await;
    json(&cluster, &["keyspace", "create", "prod"]);
    cluster.keys(0, "prod").put("k", "v").await;

    // Without a terminal, a deletion needs explicit confirmation.
    let error = refused(&cluster, &["keyspace", "delete", "prod"], 2);
    assert!(error.contains("--yes") && error.contains("name twice"), "{error}");
    let error = refused(&cluster, &["keyspace", "delete", "prod", "prof"], 2);
    assert!(error.contains("nothing is deleted"), "{error}");
    let error = refused(&cluster, &["keyspace", "delete", "prod", "--id", "ff"], 1);
    assert!(error.contains("not the one that was meant"), "{error}");
    assert!(has(&cluster, 1, "prod", "k").await.expect("it serves"));

    // The deletion ends an open stream.
    let create = WatchCreateRequest { key: "k".into(), ..WatchCreateRequest::default() };
    let create = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let requests = tokio_stream::StreamExt::chain(tokio_stream::iter([create]), tokio_stream::pending());
    let mut watch = WatchClient::new(cluster.channel(0).await);
    let mut events = watch.watch(addressed(requests, "prod")).await.expect("watches").into_inner();
    assert!(events.message().await.expect("goes on").is_some_and(|event| event.created));

    let answer = json(&cluster, &["keyspace", "delete", "prod", "prod"]);
    assert!(answer["deleted"] == true && answer["until"].is_string(), "{answer}");
    let ended = async { while let Ok(Some(_)) = events.message().await {} };
    tokio::time::timeout(PATIENCE, ended).await.expect("the watch ends");
    for i in 0..3 {
        until("nobody is served", || {
            let (code, _, _) = pontoon_at(&cluster, i, &["keyspace", "describe", "prod"]);
            code == Some(1)
        })
        .await;
        let status = retry("a refusal", || async {
            match has(&cluster, i, "prod", "k").await {
                Err(status) if status.code() == tonic::Code::NotFound => Ok(status),
                other => Err(format!("{other:?}")),
            }
        })
        .await;
        assert!(status.message().contains("there is no keyspace"), "{status}");
    }
    let (_, list, _) = pontoon(&cluster, &["keyspace", "list"]);
    assert!(!list.contains("prod"), "{list}");

    // The name can be reused, and two deleted keyspaces can share it.
    json(&cluster, &["keyspace", "create", "prod"]);
    assert!(!has(&cluster, 2, "prod", "k").await.expect("it serves"), "it is a new one");
    let error = refused(&cluster, &["keyspace", "undelete", "prod"], 1);
    assert!(error.contains("under another name"), "{error}");
    json(&cluster, &["keyspace", "delete", "prod", "--yes", "--grace", "2h"]);
    let both = deleted(&cluster);
    assert_eq!(both.len(), 2, "{both:?}");
    let error = refused(&cluster, &["keyspace", "undelete", "prod"], 1);
    assert!(both.iter().all(|one| error.contains(one["id"].as_str().expect("an id"))), "{error}");

    // Deleted keyspaces survive a restart.
    for i in 0..3 {
        cluster.kill(i);
    }
    cluster.restart_all();
    cluster.leader(&[0, 1, 2]).await;
    let id = answer["id"].as_str().expect("an id");
    json(&cluster, &["keyspace", "undelete", "prod", "--id", id, "--as", "back"]);
    assert!(has(&cluster, 0, "back", "k").await.expect("it serves"));
    cluster.keys(0, "back").put("more", "v").await;
    json(&cluster, &["keyspace", "undelete", "prod"]);
    assert!(!has(&cluster, 1, "prod", "k").await.expect("it serves"));
    assert_eq!(deleted(&cluster), [Value::Null; 0]);

    // After the grace period the keyspace is purged, together with its data.
    json(&cluster, &["keyspace", "delete", "prod", "prod", "--grace", "1s"]);
    until("its time is over", || deleted(&cluster).is_empty()).await;
    let error = refused(&cluster, &["keyspace", "undelete", "prod"], 1);
    assert!(error.contains("--deleted"), "{error}");
    json(&cluster, &["keyspace", "delete", "back", "back"]);
    json(&cluster, &["keyspace", "delete", "back", "--id", id, "--grace", "0"]);
    assert_eq!(deleted(&cluster), [Value::Null; 0], "somebody needs the room");
    for i in 0..3 {
        until("nothing is left", || {
            let (_, status, _) = pontoon_at(&cluster, i, &["status", "--output", "json"]);
            serde_json::from_str::<Value>(&status).is_ok_and(|status| status["leftovers"] == 0)
        })
        .await;
    }
}
