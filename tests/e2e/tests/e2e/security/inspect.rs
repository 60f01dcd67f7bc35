//! `pontoon history` and `pontoon keyspace usage`: the identities that are recorded, and the callers that may read them.

use std::time::{SystemTime, UNIX_EPOCH};

use pontoon_harness::{Cli, Cluster, Open, free_ports, retry};
use pontoon_proto::authpb::Permission;
use pontoon_proto::authpb::permission::Type;
use pontoon_proto::etcdserverpb::auth_client::AuthClient;
use pontoon_proto::etcdserverpb::kv_client::KvClient;
use pontoon_proto::etcdserverpb::lease_client::LeaseClient;
use pontoon_proto::etcdserverpb::{
    AuthEnableRequest, AuthRoleAddRequest, AuthRoleGrantPermissionRequest, AuthUserAddRequest,
    AuthUserGrantRoleRequest, LeaseGrantRequest, PutRequest,
};
use pontoon_proto::keyspace::v1::HistoryRequest;
use pontoon_proto::keyspace::v1::inspect_client::InspectClient;
use serde_json::{Value, json};

use super::Ca;
use crate::operations::console::ask;

/// Returns the recorded author of each key version, oldest first: its etcd user, admin API user (operator)
/// and certificate. `null` for a version without an author.
fn authors(history: &Value) -> Value {
    let versions =
        history["versions"].as_array().expect("versions").iter().rev().map(|version| &version["author"]);
    versions
        .map(|a| if a.is_null() { Value::Null } else { json!([a["user"], a["operator"], a["certificate"]]) })
        .collect()
}

fn put(key: &'static str, lease: i64) -> PutRequest {
    PutRequest { key: key.into(), value: "v".into(), lease, ..PutRequest::default() }
}

fn now_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).expect("after 1970").as_millis() as u64
}

#[tokio::test(flavor = "multi_thread")]
async fn the_author_is_the_verified_client_through_any_store() {
    let ca = Ca::new("ours");
    let mut cluster = Cluster::new_open(Open::OwnSecurity, 2, &["--tls-client-auth"]);
    cluster.extra_mut().extend(ca.flags("tls"));
    cluster.restart_all();
    let at = |i: usize, login: &Cli| ca.cli(&cluster.endpoint(i)).with_token(&login.token);
    let nobody = ca.cli(&cluster.endpoint(0));
    let (app, ports) =
        (ca.issue("app", &["pontoon://keyspace/shop"]), [0, 1].map(|i| cluster.stores[i].client));

    // In a cluster without admin API users, puts with a certificate share one authorization.
    nobody.run(&["keyspace", "create", "open", "--record-authors"]);
    let mut kv = KvClient::new(ca.channel(ports[0], &ca.issue("fast", &[])));
    kv.put(nobody.request(put("k", 0), "open")).await.expect("written");
    assert_eq!(authors(&nobody.json(&["history", "k", "--keyspace=open"])), json!([[null, null, "fast"]]));

    // One of the two stores has no replica of the keyspace, and forwards its requests.
    let admin = nobody.add_admin();
    admin.run(&[
        "keyspace",
        "create",
        "shop",
        "--closed",
        "--replicas=1",
        "--requests=1k/s",
        "--record-authors",
    ]);
    let owner = admin.login(&["operator", "add", "olga", "--role=owner", "--owns=shop"]);
    let viewer = admin.login(&["operator", "add", "vic", "--role=viewer"]);
    let (began, mut expected) = (now_ms(), Vec::new());
    for (i, port) in ports.into_iter().enumerate() {
        at(i, &owner).run(&["put", "a/k", "1", "--keyspace=shop"]);
        at(i, &admin).run(&["del", "a/k", "--keyspace=shop"]);
        expected.extend([json!([null, "olga", "store"]), json!([null, "ann", "store"])]);
        // No request header changes or hides the identity that is recorded as a write's author.
        let claimed = format!("616e6e0a.{}.{}", now_ms() / 1000 + 100, "0".repeat(64));
        for (name, value) in [
            ("user-agent", "plain"),
            ("pontoon-identity", claimed.as_str()),
            ("pontoon-forwarded", "1"),
            ("grpcgateway-accept", "*/*"),
            ("token", "junk"),
        ] {
            let mut request = nobody.request(put("a/k", 0), "shop");
            request.metadata_mut().insert(name, value.parse().expect("ASCII"));
            KvClient::new(ca.channel(port, &app)).put(request).await.expect(name);
            expected.push(json!([null, null, "app"]));
        }
    }
    for (i, port) in ports.into_iter().enumerate() {
        assert_eq!(authors(&at(i, &owner).json(&["history", "a/k", "--keyspace=shop"])), json!(expected));
        let usage = at(i, &admin).json(&["keyspace", "usage", "shop"]);
        assert_eq!(
            (&usage["prefixes"][1]["prefix"], &usage["hot_keys"][0]["key"]),
            (&"a/".into(), &"a/k".into())
        );
        for stranger in [at(i, &viewer), at(i, &nobody)] {
            assert!(stranger.fail(&["keyspace", "usage", "shop"]).contains("there is no keyspace"));
            assert!(stranger.fail(&["history", "a/k", "--keyspace=shop"]).contains("there is no keyspace"));
        }
        let request =
            nobody.request(HistoryRequest { key: "a/k".into(), ..HistoryRequest::default() }, "shop");
        let found =
            InspectClient::new(ca.channel(port, &app)).history(request).await.expect("the tenant reads");
        let time_ms = found.get_ref().versions[0].author.as_ref().expect("an author").time_ms;
        assert!((began..=now_ms()).contains(&time_ms));
    }
    admin.record("Usage", "shop", "Allowed").await;
    viewer.run(&["history", "k", "--keyspace=open"]);
    admin.record("History", "open", "Allowed").await;

    // A cloned keyspace still records authors and keeps the recorded ones, but marks those as restored and so
    // unverified.
    admin.run(&["keyspace", "clone", "shop", "copy"]);
    let copy = admin.json(&["history", "a/k", "--keyspace=copy"]);
    assert_eq!(authors(&copy), json!(expected));
    assert!(copy["records_authors"] == true && copy["versions"][0]["author"]["restored"] == true, "{copy}");
}

#[tokio::test(flavor = "multi_thread")]
async fn etcd_users_are_recorded_and_see_only_what_their_roles_may_read() {
    let port = free_ports(1)[0];
    let cluster =
        Cluster::start_open(Open::OwnSecurity, 1, &["--metrics-listen", &format!("127.0.0.1:{port}")]);
    let (cli, channel) = (Cli::at(&cluster.endpoint(0)), cluster.channel(0).await);
    let switch = async |on: bool| {
        cli.run(&["keyspace", "set", "default", &format!("--record-authors={on}")]);
        retry("the switch", || async {
            let (_, found) = ask(port, "history?keyspace=default&key=aw==", "");
            if found["records_authors"] == on { Ok(()) } else { Err(found.to_string()) }
        })
        .await;
    };
    for on in [false, true, false] {
        switch(on).await;
        cluster.put(0, "app/k", "v").await;
    }
    switch(true).await;
    let lease = LeaseClient::new(channel.clone()).lease_grant(LeaseGrantRequest { ttl: 3, id: 0 }).await;
    cluster.kv(0).await.put(put("secret/k", lease.expect("granted").get_ref().id)).await.expect("written");
    retry("the expiry", || async {
        let table = cli.run(&["history", "secret/k"]);
        if table.contains("lease expiry") && table.contains("anonymous") { Ok(()) } else { Err(table) }
    })
    .await;
    let (_, shown) = ask(port, "usage?keyspace=default&prefix=YXBwLw==", "");
    assert_eq!(
        (&shown["prefixes"][0]["live"], &shown["prefixes"][0]["history"]),
        (&6.into(), &12.into()),
        "{shown}"
    );
    assert_eq!(cli.output(&["history", "never"]).status.code(), Some(1));
    assert!(cli.fail(&["keyspace", "usage", "default", "--separator=::"]).contains("single byte"));

    let mut auth = AuthClient::new(channel);
    for (name, role) in [("root", "root"), ("bob", "app")] {
        let user = AuthUserAddRequest { name: name.into(), password: "pw".into(), ..Default::default() };
        auth.user_add(user).await.expect("added");
        auth.role_add(AuthRoleAddRequest { name: role.into() }).await.expect("added");
        auth.user_grant_role(AuthUserGrantRoleRequest { user: name.into(), role: role.into() })
            .await
            .expect("granted");
    }
    let perm =
        Some(Permission { perm_type: Type::Readwrite.into(), key: "app/".into(), range_end: "app0".into() });
    auth.role_grant_permission(AuthRoleGrantPermissionRequest { name: "app".into(), perm })
        .await
        .expect("granted");
    auth.auth_enable(AuthEnableRequest {}).await.expect("enabled");

    let bob = "--user=bob:pw";
    cli.run(&["del", "app/k", bob]);
    let expected = json!([null, [null, null, null], null, ["bob", null, null]]);
    assert_eq!(authors(&cli.json(&["history", "app/k", bob])), expected);
    assert!(!cli.run(&["keyspace", "usage", "default", "app/", bob]).contains("secret"));
    assert!(cli.run(&["keyspace", "usage", "default", "--user=root:pw"]).contains("secret/"));
    for args in [
        &["keyspace", "usage", "default"][..],
        &["keyspace", "usage", "default", "app"],
        &["history", "secret/k"],
    ] {
        assert!(cli.fail(&[args, &[bob]].concat()).contains("permission denied"), "{args:?}");
        assert!(cli.fail(args).contains("user name is empty"), "{args:?}");
    }
    for page in ["usage?keyspace=default", "history?keyspace=default&key=aw=="] {
        assert_eq!(ask(port, page, "").1, json!({ "login": true }));
    }
}
