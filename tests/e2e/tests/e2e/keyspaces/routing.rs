//! Keyspaces through every store: forwarded calls, new and unknown keyspaces, and the bulk commands.

use std::time::Duration;

use pontoon_harness::{Cluster, Open, addressed, case, pontoon, pontoon_at, retry};
use pontoon_proto::etcdserverpb::{PutRequest, RangeRequest};
use pontoon_proto::v1::CreateKeyspaceRequest;
use pontoon_proto::v1::admin_client::AdminClient;

/// A forwarding store may not know yet that a replica has moved. The store that has just lost the replica forwards the call
/// once more, but the call is not forwarded a third time.
#[tokio::test(flavor = "multi_thread")]
async fn a_call_is_forwarded_at_most_twice() {
    // The test poses as a forwarding store, which a private keyspace would not believe.
    let cluster = Cluster::start_open(Open::OwnSecurity, 3, &[]);
    let (code, out, err) =
        pontoon(&cluster, &["keyspace", "create", "far", "--replicas", "1", "--output", "json"]);
    assert_eq!(code, Some(0), "{err}");
    let created: serde_json::Value = serde_json::from_str(&out).expect("JSON");
    for i in 0..3 {
        let (_, sid, _) = pontoon_at(&cluster, i, &["sid"]);
        let is_there = created["replicas"][0] == *sid.trim();
        for (passed_on, is_served) in [("0", true), ("1", true), ("2", is_there)] {
            let mut kv = cluster.kv(i).await;
            let mut request =
                tonic::Request::new(RangeRequest { key: "k".into(), ..RangeRequest::default() });
            request.metadata_mut().insert("pontoon-keyspace", "far".parse().expect("ASCII"));
            request.metadata_mut().insert("pontoon-forwarded", passed_on.parse().expect("ASCII"));
            let answer = kv.range(request).await;
            assert_eq!(
                answer.is_ok(),
                is_served,
                "passed on {passed_on} times, there: {is_there}: {answer:?}"
            );
            if let Err(status) = answer {
                assert!(status.message().contains("is not open on this store"), "{status}");
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_keyspace_on_one_store_is_served_by_all_and_can_be_deleted() {
    let mut cluster = Cluster::start(3, &[]);
    cluster.leader(&[0, 1, 2]).await;
    let (code, out, err) = pontoon(&cluster, &["keyspace", "create", "solo", "--replicas", "1"]);
    assert_eq!(code, Some(0), "{out}{err}");
    for i in 0..3 {
        let kv = cluster.kv(i).await;
        let key = format!("k{i}");
        retry("put through a store without a replica", || {
            let (mut kv, key) = (kv.clone(), key.clone());
            async move {
                let put = PutRequest { key: key.into(), value: "v".into(), ..PutRequest::default() };
                let mut request = tonic::Request::new(put);
                request.metadata_mut().insert("pontoon-keyspace", "solo".parse().expect("ASCII"));
                kv.put(request).await.map_err(|e| e.to_string())
            }
        })
        .await;
    }
    let mut kv = cluster.kv(0).await;
    let range = RangeRequest { key: "k".into(), range_end: "l".into(), ..RangeRequest::default() };
    let mut request = tonic::Request::new(range);
    request.metadata_mut().insert("pontoon-keyspace", "solo".parse().expect("ASCII"));
    assert_eq!(kv.range(request).await.expect("reads").into_inner().count, 3);

    let (code, out, err) = pontoon(&cluster, &["keyspace", "list", "--output", "json"]);
    assert_eq!(code, Some(0), "{err}");
    let id = format!("{:016x}", 3);
    assert!(out.contains(&id), "the first keyspace after `default` and the audit log: {out}");
    let (code, _, err) = pontoon(&cluster, &["keyspace", "delete", "solo", "--id", "00000000000000ff"]);
    assert_eq!(code, Some(1), "{err}");
    let (code, _, err) = pontoon(&cluster, &["keyspace", "delete", "solo", "--id", &id, "--grace", "0"]);
    assert_eq!(code, Some(0), "{err}");
    // The keyspace stays deleted after a full restart. Its store has destroyed the replica, but its on-disk registry may
    // predate the deletion. The store must not treat that as an error.
    retry("the store that had it forgets it", || async {
        let says = |i| cluster.log(i).contains("destroying a deleted group");
        if (0..3).any(says) { Ok(()) } else { Err("no log says so".to_owned()) }
    })
    .await;
    tokio::time::sleep(Duration::from_millis(100)).await;
    for i in 0..3 {
        cluster.kill(i);
    }
    cluster.restart_all();
    cluster.leader(&[0, 1, 2]).await;
    let (_, out, _) = pontoon(&cluster, &["keyspace", "list", "--output", "json"]);
    assert!(!out.contains("solo") && out.contains("default"), "{out}");
    for i in 0..3 {
        assert!(!cluster.log(i).contains(" ERROR "), "{}", cluster.log(i));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn every_store_knows_which_keyspaces_exist() {
    let cluster = Cluster::start(3, &[]);
    case!(many_requests_for_unknown_keyspaces_are_rejected(&cluster).await);
    case!(bulk_commands_create_describe_and_delete_keyspaces_idempotently(&cluster).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_keyspace_is_found_through_every_store_at_once() {
    let cluster = Cluster::start(3, &[]);
    cluster.leader(&[0, 1, 2]).await;
    let mut admin = AdminClient::new(cluster.channel(0).await);
    let kvs = [cluster.kv(0).await, cluster.kv(1).await, cluster.kv(2).await];
    for n in 0..40 {
        let name = format!("new{n}");
        // Every third keyspace has a single replica.
        let replicas = if n % 3 == 0 { 1 } else { 0 };
        let create = CreateKeyspaceRequest { name: name.clone(), replicas };
        admin.create_keyspace(create).await.expect("creates");
        // Send one concurrent put to each store, without retries: once the creation has returned, no client
        // should need one.
        let puts = kvs.iter().enumerate().map(|(i, kv)| {
            let (mut kv, name) = (kv.clone(), name.clone());
            tokio::spawn(async move {
                let put = PutRequest { key: format!("{i}").into(), ..PutRequest::default() };
                kv.put(addressed(put, &name)).await
            })
        });
        for (i, put) in puts.collect::<Vec<_>>().into_iter().enumerate() {
            put.await.expect("no panic").unwrap_or_else(|status| panic!("{name} at store {i}: {status:?}"));
        }
    }
    // A store that missed a keyspace's creation checks the cluster's registry before it reports the keyspace
    // as unknown.
    for n in 0..3 {
        cluster.signal(2, "STOP");
        let name = format!("unheard{n}");
        let create = CreateKeyspaceRequest { name: name.clone(), replicas: 0 };
        let created = retry("a keyspace by the two others", || {
            let (mut admin, create) = (admin.clone(), create.clone());
            async move {
                match admin.create_keyspace(create).await {
                    Err(status) if status.code() != tonic::Code::AlreadyExists => Err(status.to_string()),
                    _ => Ok(()),
                }
            }
        });
        created.await;
        cluster.signal(2, "CONT");
        retry("the store that slept", || {
            let (mut kv, name) = (kvs[2].clone(), name.clone());
            async move {
                let range = RangeRequest { key: "k".into(), ..RangeRequest::default() };
                match kv.range(addressed(range, &name)).await {
                    Ok(_) => Ok(()),
                    Err(status) => {
                        assert_ne!(status.code(), tonic::Code::NotFound, "{status:?}");
                        Err(status.to_string())
                    }
                }
            }
        })
        .await;
    }
}

async fn many_requests_for_unknown_keyspaces_are_rejected(cluster: &Cluster) {
    const ASKED: usize = 3_000;
    cluster.leader(&[0, 1, 2]).await;
    let kv = cluster.kv(1).await;
    let quiet = cluster.log(1).len();
    let asked: Vec<_> = (0..ASKED)
        .map(|n| {
            let kv = kv.clone();
            tokio::spawn(async move {
                retry("a refusal", || async {
                    let range = RangeRequest { key: "k".into(), ..RangeRequest::default() };
                    let request = addressed(range, &format!("nothing-{n}"));
                    let status = kv.clone().range(request).await.expect_err("there is none");
                    // On a slow machine, the store's lookup in the registry can time out.
                    if status.code() == tonic::Code::Unavailable {
                        Err(status.to_string())
                    } else {
                        Ok(status)
                    }
                })
                .await
            })
        })
        .collect();
    // Requests to existing keyspaces still succeed during the flood of requests to nonexistent ones.
    for n in 0..20 {
        cluster.put(1, &format!("k{n}"), "v").await;
    }
    let mut denied = 0;
    for status in asked {
        let status = status.await.expect("no panic");
        match status.code() {
            tonic::Code::NotFound => denied += 1,
            // The store may reject a request because its limit on waiting requests was exceeded.
            tonic::Code::ResourceExhausted => {}
            _ => panic!("{status:?}"),
        }
    }
    assert!(denied >= 1024, "{denied}");
    // Rejected requests are not logged as failures of the store.
    let log = cluster.log(1).split_off(quiet);
    assert!(!log.contains(" ERROR "), "{log}");
}

async fn bulk_commands_create_describe_and_delete_keyspaces_idempotently(cluster: &Cluster) {
    const KEYSPACES: usize = 60;
    cluster.leader(&[0, 1, 2]).await;
    let directory = tempfile::tempdir().expect("a directory");
    let path = directory.path().join("tenants.txt");
    let file = path.to_str().expect("UTF-8");
    let mut lines =
        "# tenants\r\n\r\n{\"name\": \"one\", \"replicas\": 1, \"limits\": {\"watches\": 10}}\r\n".to_owned();
    lines.extend((0..KEYSPACES).map(|n| format!("t{n}\r\n")));
    // The file may be in UTF-16, as a Windows editor saves it.
    let utf16: Vec<u8> =
        std::iter::once(0xfeff).chain(lines.encode_utf16()).flat_map(u16::to_le_bytes).collect();
    std::fs::write(&path, utf16).expect("writes");

    let run = |args: &[&str]| {
        let (code, out, err) = pontoon(cluster, &[args, &["--output", "json"]].concat());
        (code, serde_json::from_str::<serde_json::Value>(&out).unwrap_or_default(), err)
    };
    for (changed, unchanged) in [(KEYSPACES + 1, 0), (0, KEYSPACES + 1)] {
        let (code, made, err) = run(&["keyspace", "create", "--from", file]);
        assert_eq!(code, Some(0), "{err}");
        assert_eq!((&made["changed"], &made["unchanged"]), (&changed.into(), &unchanged.into()), "{made}");
    }
    // Each keyspace accepts writes through any store.
    for (i, name) in ["t0", "t30", "t59", "one"].into_iter().enumerate() {
        let put = PutRequest { key: "k".into(), value: "v".into(), ..PutRequest::default() };
        retry("put", || async {
            let mut request = tonic::Request::new(put.clone());
            request.metadata_mut().insert("pontoon-keyspace", name.parse().expect("ASCII"));
            cluster.kv(i % 3).await.put(request).await.map_err(|e| e.to_string())
        })
        .await;
    }
    let (code, described, err) = run(&["keyspace", "describe", "--from", file]);
    assert_eq!(code, Some(0), "{err}");
    assert_eq!(described["keyspaces"].as_array().map(Vec::len), Some(KEYSPACES + 1));
    let one = &described["keyspaces"][0];
    assert_eq!((&one["name"], &one["limits"]["watches"]), (&"one".into(), &10.into()), "{one}");
    // The output of `describe` is valid input for `create`, which reports every keyspace in it as unchanged.
    let again = directory.path().join("again.json");
    std::fs::write(&again, described.to_string()).expect("writes");
    let (code, made, err) = run(&["keyspace", "create", "--from", again.to_str().expect("UTF-8")]);
    assert_eq!((code, &made["unchanged"]), (Some(0), &(KEYSPACES + 1).into()), "{err}");

    std::fs::write(&again, "one\n{\"name\": \"t1\", \"replicas\": 2}\nnew\n").expect("writes");
    let (code, made, err) = run(&["keyspace", "create", "--from", again.to_str().expect("UTF-8")]);
    assert_eq!(
        (code, &made["changed"], &made["failed"][0]["name"]),
        (Some(1), &1.into(), &"t1".into()),
        "{err}"
    );
    let (code, _, err) = run(&["keyspace", "delete", "--from", file]);
    assert!(code == Some(2) && err.contains("--yes"), "{code:?} {err}");
    for (changed, unchanged) in [(KEYSPACES + 1, 0), (0, KEYSPACES + 1)] {
        let (code, gone, err) = run(&["keyspace", "delete", "--from", file, "--yes", "--grace", "0"]);
        assert_eq!(code, Some(0), "{err}");
        assert_eq!((&gone["changed"], &gone["unchanged"]), (&changed.into(), &unchanged.into()), "{gone}");
    }
    let (_, left, _) = run(&["keyspace", "list"]);
    let names: Vec<_> = left["keyspaces"].as_array().expect("a list").iter().map(|k| &k["name"]).collect();
    assert_eq!(names, ["default", "new", "pontoon-audit"]);
}
