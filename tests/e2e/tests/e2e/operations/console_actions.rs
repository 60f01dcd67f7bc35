//! Changes through the web console: permissions, confirmations, CSRF protection and the audit log. Also its folder listing.

use std::path::Path;

use pontoon_archive::{RewindOptions, Session, Until, rewind};
use pontoon_harness::{Cli, Cluster, Open, Stage, addressed, free_ports, retry};
use pontoon_proto::etcdserverpb::auth_client::AuthClient;
use pontoon_proto::etcdserverpb::{
    AuthEnableRequest, AuthUserAddRequest, AuthUserGrantRoleRequest, CompactionRequest, PutRequest,
    RequestOp, TxnRequest, request_op,
};
use pontoon_tls::testing::Authority;
use pontoon_tls::{Certificate, ClientTls};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::console::{ask, cluster, pontoon, send};

const OWN_PAGE: &str = "x-pontoon-console: 1\r\n";

fn post(port: u16, path: &str, token: &str, body: &Value) -> (u16, Value) {
    send(port, &format!("POST /console/api/{path}"), token, OWN_PAGE, &body.to_string())
}

#[track_caller]
fn expect(status: u16, (found, body): (u16, Value)) -> Value {
    assert_eq!(found, status, "{body}");
    body
}

/// Adds an admin API user (operator), and returns its token.
fn operator(cluster: &Cluster, name: &str, flags: &[&str]) -> String {
    let shown = pontoon(cluster, "", &[&["operator", "add", name][..], flags].concat());
    shown.lines().last().expect("a token").to_owned()
}

#[tokio::test(flavor = "multi_thread")]
async fn changes_are_authorized_confirmed_and_audited() {
    let (cluster, port) = cluster();
    let viewer = operator(&cluster, "vic", &["--role=viewer"]);
    let olga = operator(&cluster, "olga", &["--role=operator"]);
    let admin = operator(&cluster, "ann", &["--role=admin"]);
    for (token, role, read_only) in
        [(&viewer, "viewer", true), (&olga, "operator", false), (&admin, "admin", false)]
    {
        let session = expect(200, ask(port, "session", token));
        assert_eq!((&session["role"], &session["read_only"]), (&json!(role), &json!(read_only)));
    }

    let create = json!({"name": "shop", "closed": true, "limits": {"storage_bytes": 8 << 20, "watches": 5}});
    expect(401, post(port, "keyspace/create", "", &create));
    expect(403, post(port, "keyspace/create", &viewer, &create));
    for headers in [String::new(), format!("{OWN_PAGE}origin: http://other.example\r\n")] {
        expect(403, send(port, "POST /console/api/keyspace/create", &olga, &headers, &create.to_string()));
    }
    expect(400, post(port, "keyspace/create", &olga, &json!({"name": "Bad Name"})));
    expect(200, post(port, "keyspace/create", &olga, &create));
    expect(409, post(port, "keyspace/create", &olga, &create));
    expect(200, post(port, "keyspace/create", &olga, &json!({"name": "shared", "closed": false})));
    let list = pontoon(&cluster, &olga, &["keyspace", "list"]);
    let access = |name: &str| {
        list.lines().find(|line| line.starts_with(name)).and_then(|line| line.split(' ').next_back())
    };
    assert_eq!((access("shop "), access("shared ")), (Some("closed"), Some("open")), "{list}");
    assert_eq!(
        expect(200, ask(port, "keyspaces?state=closed&search=shop", &olga))["rows"][0]["closed"],
        true
    );

    let limits = json!({"name": "shop", "limits": {"watches": 0, "class": "gold"}});
    expect(200, post(port, "keyspace/limits", &olga, &limits));
    expect(404, post(port, "keyspace/limits", &olga, &json!({"name": "missing", "limits": {}})));
    let shop = retry("the keyspace's page", || async {
        let (_, shop) = ask(port, "keyspace?keyspace=shop", &olga);
        if shop["closed"] == true { Ok(shop) } else { Err(shop.to_string()) }
    })
    .await;
    let configured = &shop["limits"]["configured"];
    assert_eq!(
        [&configured["storage_bytes"], &configured["watches"], &configured["class"]],
        [&json!(8 << 20), &Value::Null, &json!("gold")]
    );

    let put = json!({"key": "aw==", "value": "dg==", "mod_revision": 0});
    expect(200, post(port, "put?keyspace=shop", &olga, &put));
    expect(409, post(port, "put?keyspace=shop", &olga, &put));
    expect(404, post(port, "put?keyspace=shop", &viewer, &put));

    expect(400, post(port, "keyspace/access", &olga, &json!({"name": "shop", "closed": false})));
    expect(
        200,
        post(port, "keyspace/access", &olga, &json!({"name": "shop", "closed": false, "confirm": "shop"})),
    );
    assert_eq!(pontoon(&cluster, "", &["get", "k", "--keyspace", "shop"]), "v\n");

    let id = &shop["id"];
    let delete =
        |id: &Value, confirm: &str| json!({"name": "shop", "id": id, "grace_ms": 60_000, "confirm": confirm});
    let purge = json!({"name": "shop", "id": id, "confirm": "shop"});
    expect(400, post(port, "keyspace/delete", &olga, &delete(id, "")));
    expect(409, post(port, "keyspace/delete", &olga, &delete(&json!("00000000000000ff"), "shop")));
    expect(200, post(port, "keyspace/delete", &olga, &delete(id, "shop")));
    assert_eq!(&expect(200, ask(port, "deleted", &viewer))["rows"][0]["id"], id);
    expect(200, post(port, "keyspace/undelete", &olga, &json!({"name": "shop", "id": id})));
    expect(409, post(port, "keyspace/purge", &olga, &purge));
    expect(200, post(port, "keyspace/delete", &olga, &delete(id, "shop")));
    expect(200, post(port, "keyspace/purge", &olga, &purge));
    assert_eq!(expect(200, ask(port, "deleted", &viewer))["total"], 0);

    expect(403, ask(port, "audit", &viewer));
    let calls = retry("the audit records", || async {
        let (_, page) = ask(port, "audit?search=OLGA", &admin);
        let records = page["records"].as_array().cloned().unwrap_or_default();
        let done = records
            .iter()
            .filter(|record| record["outcome"] == "Ok" && record["request"].to_string().contains("shop"));
        let calls: Vec<_> =
            done.filter_map(|record| Some(record["call"].as_str()?.rsplit('/').next()?.to_owned())).collect();
        if calls.len() >= 8 { Ok(calls) } else { Err(page.to_string()) }
    })
    .await;
    assert_eq!(
        calls[..7],
        ["Retire", "Retire", "Undelete", "Retire", "UpdateKeyspace", "UpdateKeyspace", "CreateMany"]
    );

    expect(403, ask(port, "operators", &olga));
    let operators = expect(200, ask(port, "operators", &admin));
    assert_eq!(operators["operators"][2]["name"], "vic");
    let revoke = json!({"id": operators["operators"][2]["tokens"][0]["id"]});
    expect(403, post(port, "token/revoke", &olga, &revoke));
    expect(200, post(port, "token/revoke", &admin, &revoke));
    expect(401, ask(port, "overview", &viewer));
}

#[test]
fn a_drain_needs_an_operator_and_the_name_of_the_store() {
    let (cluster, port) = cluster();
    let viewer = operator(&cluster, "vic", &["--role=viewer"]);
    let admin = operator(&cluster, "ann", &["--role=admin"]);
    let store = || expect(200, ask(port, "overview", &viewer))["stores"][0].clone();
    let (id, name) = (store()["id"].clone(), store()["name"].clone());
    let drain = json!({"store": id, "draining": true, "confirm": name});
    expect(403, post(port, "store/drain", &viewer, &drain));
    expect(400, post(port, "store/drain", &admin, &json!({"store": id, "draining": true})));
    assert_eq!(store()["draining"], false);
    expect(200, post(port, "store/drain", &admin, &drain));
    assert_eq!(store()["draining"], true);
    let progress =
        expect(200, ask(port, &format!("store/drain?store={}", id.as_str().expect("an id")), &viewer));
    assert!(progress["would_fail"].as_u64() > Some(0), "it is the only store: {progress}");
    expect(200, post(port, "store/drain", &admin, &json!({"store": id, "draining": false})));
    assert_eq!(store()["draining"], false);
}

/// Starts a job and waits for it. Returns the status, and the error or the result with the job's id in `job`.
async fn run_job(port: u16, path: &str, token: &str, body: &Value) -> (u16, Value) {
    let (status, started) = post(port, path, token, body);
    let Some(job) = started["job"].as_str() else { return (status, started) };
    retry("the end of the job", || async {
        match ask(port, &format!("job?id={job}"), token) {
            (200, found) if found["running"] == true => Err(found.to_string()),
            (200, mut found) => {
                found["result"]["job"] = job.into();
                Ok((200, found["result"].take()))
            }
            failed => Ok(failed),
        }
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn restores_and_rewinds_use_the_own_backup_and_the_callers_role() {
    let stage = Stage::new();
    let (port, backup) = (free_ports(1)[0], stage.server.url("console"));
    let flags =
        ["--metrics-listen", &format!("127.0.0.1:{port}"), "--backup-to", &backup, "--backup-interval=100ms"];
    let mut cluster = stage.cluster(1, &flags);
    cluster.restart_all();
    for name in ["shop", "other"] {
        pontoon(&cluster, "", &["keyspace", "create", name]);
    }
    let viewer = operator(&cluster, "vic", &["--role=viewer"]);
    let owner = operator(&cluster, "tess", &["--role=owner", "--owns=shop"]);
    let olga = operator(&cluster, "olga", &["--role=operator"]);
    let admin = operator(&cluster, "ann", &["--role=admin"]);
    pontoon(&cluster, &admin, &["keyspace", "set", "shop", "--closed"]);
    let shop = |words: &[&str]| pontoon(&cluster, &admin, &[words, &["--keyspace=shop"]].concat());
    let id_of =
        |name: &str| expect(200, ask(port, &format!("keyspace?keyspace={name}"), &admin))["id"].clone();
    // These puts create revisions 2 to 5 of the keyspace `shop`.
    for (key, value) in [("a", "good"), ("b", "good"), ("a", "bad"), ("b", "bad")] {
        shop(&["put", key, value]);
    }

    let restore = json!({"from": "shop", "name": "copy", "at": {"revision": 3}});
    for token in [&viewer, &owner] {
        expect(403, post(port, "keyspace/restore", token, &restore));
    }
    expect(
        400,
        post(port, "keyspace/restore", &olga, &json!({"from": "shop", "name": "copy", "backup": backup})),
    );
    retry("the restore", || async {
        let (status, result) = run_job(port, "keyspace/restore", &olga, &restore).await;
        if status == 200 { Ok(()) } else { Err(result.to_string()) }
    })
    .await;
    assert_eq!(pontoon(&cluster, &admin, &["get", "a", "--keyspace=copy"]), "good\n");
    assert_eq!(expect(200, ask(port, "keyspace?keyspace=copy", &admin))["closed"], true);
    expect(409, post(port, "keyspace/restore", &olga, &restore));
    // The backup records the keyspace `cafe` as open. Its copies are closed, also after `cafe` is deleted and recreated.
    pontoon(&cluster, &admin, &["keyspace", "create", "cafe", "--closed=false"]);
    pontoon(&cluster, &admin, &["put", "a", "old", "--keyspace=cafe"]);
    let restore = json!({"from": "cafe", "name": "cafe-open", "at": {"revision": 2}});
    retry("the restore", || async {
        let (status, result) = run_job(port, "keyspace/restore", &olga, &restore).await;
        if status == 200 { Ok(()) } else { Err(result.to_string()) }
    })
    .await;
    let before = json!({"time_ms": pontoon_common::now_ms()});
    pontoon(&cluster, &admin, &["keyspace", "delete", "cafe", "--yes", "--grace=0s"]);
    pontoon(&cluster, &admin, &["keyspace", "create", "cafe", "--closed"]);
    let restore = json!({"from": "cafe", "name": "cafe-closed", "at": before});
    expect(200, run_job(port, "keyspace/restore", &olga, &restore).await);
    for name in ["cafe-open", "cafe-closed"] {
        assert_eq!(expect(200, ask(port, &format!("keyspace?keyspace={name}"), &admin))["closed"], true);
    }

    let (plan, apply) = ("keyspace/rewind/plan?keyspace=shop", "keyspace/rewind/apply");
    let to_3 = json!({"id": id_of("shop"), "to": {"revision": 3}});
    expect(403, post(port, plan, &viewer, &to_3));
    expect(403, post(port, plan, &owner, &json!({"id": id_of("shop"), "to": {"ago_ms": 1}})));
    expect(
        404,
        post(
            port,
            "keyspace/rewind/plan?keyspace=other",
            &owner,
            &json!({"id": id_of("other"), "to": {"revision": 1}}),
        ),
    );
    expect(409, post(port, plan, &olga, &json!({"id": id_of("other"), "to": {"revision": 3}})));
    let dry_run = expect(200, run_job(port, plan, &owner, &to_3).await);
    assert_eq!((&dry_run["put"]["keys"], shop(&["get", "a"])), (&json!(["a", "b"]), "bad\n".to_owned()));
    let confirmed = json!({"dry_run": dry_run["job"], "confirm": "shop"});
    expect(404, post(port, apply, &olga, &confirmed));
    expect(400, post(port, apply, &owner, &json!({"dry_run": dry_run["job"]})));
    // These writes come after the rewind's dry run, so applying the rewind must not undo them.
    shop(&["put", "b", "newer"]);
    shop(&["put", "c", "newer"]);
    let done = expect(200, run_job(port, apply, &owner, &confirmed).await);
    assert_eq!(done["conflicts"]["keys"], json!(["b"]));
    assert_eq!(["a", "b", "c"].map(|key| shop(&["get", key])), ["good\n", "newer\n", "newer\n"]);
    expect(400, post(port, apply, &owner, &json!({"dry_run": done["job"], "confirm": "shop"})));

    let mut compact = addressed(CompactionRequest { revision: 6, physical: true }, "shop");
    compact.metadata_mut().insert("authorization", format!("Bearer {admin}").parse().expect("ASCII"));
    cluster.kv(0).await.compact(compact).await.expect("compacted");
    expect(403, post(port, plan, &owner, &to_3));
    let dry_run = expect(200, run_job(port, plan, &olga, &to_3).await);
    let done = expect(
        200,
        run_job(port, apply, &olga, &json!({"dry_run": dry_run["job"], "confirm": "shop"})).await,
    );
    assert_eq!((&done["deleted"]["keys"], shop(&["get", "b"])), (&json!(["c"]), "good\n".to_owned()));

    // Test the memory limit that the console puts on a rewind. Call the rewind directly, with a limit that is
    // small enough for a test to reach.
    let session = Session::new(cluster.channel(0).await);
    pontoon(&cluster, &admin, &["keyspace", "set", "shop", "--closed=false"]);
    let options = RewindOptions {
        to: Until::Revision(7),
        dry_run: true,
        memory_bytes_max: Some(100),
        ..RewindOptions::default()
    };
    let error = rewind(&session, "shop", &options).await.expect_err("too large");
    assert!(error.to_string().contains("give a longer prefix"), "{error}");
}

#[test]
fn the_metrics_listener_accepts_no_changes_that_the_admin_listener_would_not() {
    let create = json!({"name": "shop"});
    let (_cluster, port) = cluster();
    let proxied = format!("{OWN_PAGE}x-forwarded-for: 192.0.2.1\r\n");
    let refused =
        expect(403, send(port, "POST /console/api/keyspace/create", "", &proxied, &create.to_string()));
    assert!(refused["error"].to_string().contains("no admin"), "{refused}");
    expect(200, post(port, "keyspace/create", "", &create));

    let ports = free_ports(2);
    let [metrics, admin] = [ports[0], ports[1]].map(|port| format!("127.0.0.1:{port}"));
    let _apart = Cluster::start_open(
        Open::Plaintext,
        1,
        &["--metrics-listen", &metrics, "--listen-admin", &admin, "--cluster-name", "prod-eu"],
    );
    let token = Cli::at(&admin).with_timeout("30s").add_admin().token;
    let session = expect(200, ask(ports[0], "session", &token));
    assert_eq!((&session["read_only"], &session["store"]["cluster_name"]), (&json!(true), &json!("prod-eu")));
    let refused = expect(403, post(ports[0], "keyspace/create", &token, &create));
    assert!(refused["error"].to_string().contains("--listen-admin"), "{refused}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_user_of_a_closed_keyspace_can_log_in() {
    let (cluster, port) = cluster();
    pontoon(&cluster, "", &["keyspace", "create", "shop"]);
    let mut auth = AuthClient::new(cluster.channel(0).await);
    let root = AuthUserAddRequest { name: "root".into(), password: "secret".into(), ..Default::default() };
    auth.user_add(addressed(root, "shop")).await.expect("a user");
    let grant = AuthUserGrantRoleRequest { user: "root".into(), role: "root".into() };
    auth.user_grant_role(addressed(grant, "shop")).await.expect("a role");
    auth.auth_enable(addressed(AuthEnableRequest {}, "shop")).await.expect("enabled");
    let admin = operator(&cluster, "ann", &["--role=admin"]);
    pontoon(&cluster, &admin, &["keyspace", "set", "shop", "--closed"]);

    let login = expect(
        200,
        post(port, "login?keyspace=shop", &admin, &json!({"name": "root", "password": "secret"})),
    );
    let headers = format!("{OWN_PAGE}x-pontoon-user: {}\r\n", login["token"].as_str().expect("a token"));
    let keys = expect(200, send(port, "GET /console/api/keys?keyspace=shop", &admin, &headers, ""));
    assert_eq!(keys["login"], false);
}

#[tokio::test(flavor = "multi_thread")]
async fn keys_fold_into_counted_folders_across_batches_and_pages() {
    let (cluster, port) = cluster();
    let mut keys: Vec<_> =
        (0..450).map(|n| format!("/b/{n}")).chain((0..250).map(|n| format!("/d/x/{n}"))).collect();
    keys.extend(["/a/1", "/a/2", "/b", "/c"].map(str::to_owned));
    let mut kv = cluster.kv(0).await;
    for keys in keys.chunks(100) {
        let put = |key: &String| RequestOp {
            request: Some(request_op::Request::RequestPut(PutRequest {
                key: key.clone().into(),
                ..PutRequest::default()
            })),
        };
        kv.txn(TxnRequest { success: keys.iter().map(put).collect(), ..TxnRequest::default() })
            .await
            .expect("written");
    }
    // The expected listing, with a key count for each folder. The names are `/a/`, `/b`, `/b/`, `/c` and `/d/`
    // in base64.
    let expected =
        [("L2Ev", Some(2)), ("L2I=", None), ("L2Iv", Some(450)), ("L2M=", None), ("L2Qv", Some(250))];
    let expected =
        expected.map(|(key, count)| json!({"key": key, "folder": count.is_some(), "count": count}));
    for limit in [100, 3, 1] {
        let (mut entries, mut from) = (Vec::new(), Some(String::new()));
        while let Some(cursor) = from {
            let page = expect(
                200,
                ask(port, &format!("keys?keyspace=default&folders=1&limit={limit}&from={cursor}"), ""),
            );
            entries.extend(page["keys"].as_array().expect("a list").clone());
            from = page["next"].as_str().map(|next| next.replace('+', "%2B"));
        }
        assert_eq!(entries, expected, "limit {limit}");
    }
    let inside = expect(200, ask(port, "keys?keyspace=default&folders=1&prefix=L2Qv", ""));
    assert_eq!(inside["keys"], json!([{"key": "L2QveC8=", "folder": true, "count": 250}]));
    let flat = expect(200, ask(port, "keys?keyspace=default&limit=3", ""));
    assert_eq!(
        (&flat["keys"][2]["key"], &flat["count"], &flat["more"]),
        (&json!("L2I="), &json!(704), &json!(true))
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn operators_with_client_certificates_keep_their_own_roles_and_lists() {
    let (directory, authority) = (tempfile::tempdir().expect("a directory"), Authority::new("console"));
    let ca = authority.write(directory.path());
    let [store, ann, tess] =
        ["store", "ann", "tess"].map(|name| authority.issue(directory.path(), name, &[]));
    let address = format!("127.0.0.1:{}", free_ports(1)[0]);
    let flag = |name: &str, file: &Path| format!("--{name}={}", file.display());
    let tls = [flag("tls-cert", &store.chain), flag("tls-key", &store.key), flag("tls-ca", &ca)];
    let cluster = Cluster::start_open(
        Open::Plaintext,
        1,
        &[&tls[0], &tls[1], &tls[2], "--tls-client-auth", "--listen-console", &address],
    );
    let tls = [flag("cert", &ann.chain), flag("key", &ann.key), flag("cacert", &ca)];
    for args in [
        &["keyspace", "create", "shop"][..],
        &["operator", "add", "tess", "--role=owner", "--owns=shop", "--certificate=tess"],
        &["operator", "add", "ann", "--role=admin", "--certificate=ann"],
    ] {
        pontoon(&cluster, "", &[args, &tls.each_ref().map(String::as_str)].concat());
    }
    let call = async |certificate: &Certificate, target: String, body: &str| {
        let tls = ClientTls::load(ca.clone(), Some(certificate.clone())).expect("usable files");
        let mut stream = pontoon_tls::dial(&address, Some(&tls)).await.expect("connects");
        let request = format!(
            "{target} HTTP/1.0\r\nhost: {address}\r\ncontent-length: {}\r\n{OWN_PAGE}\r\n{body}",
            body.len()
        );
        stream.write_all(request.as_bytes()).await.expect("writes");
        let mut response = Vec::new();
        // The store may close without a TLS close_notify.
        let _ = stream.read_to_end(&mut response).await;
        let response = String::from_utf8_lossy(&response).into_owned();
        let body = response.split_once("\r\n\r\n").map_or("", |(_, body)| body);
        serde_json::from_str::<Value>(body).unwrap_or_else(|_| panic!("{response}"))
    };
    let get = async |certificate: &Certificate, path: &str| {
        call(certificate, format!("GET /console/api/{path}"), "").await
    };
    let post = async |certificate: &Certificate, path: &str, body: &Value| {
        call(certificate, format!("POST /console/api/{path}"), &body.to_string()).await
    };
    let session = get(&ann, "session").await;
    assert_eq!((&session["login"], &session["role"]), (&json!("given"), &json!("admin")));
    assert_eq!(get(&ann, "audit").await["enabled"], true);
    assert!(get(&ann, "keyspaces").await["total"].as_u64() > Some(1));
    assert_eq!(get(&tess, "keyspaces").await["total"], 1, "the owner must not get the admin's cached list");

    let id = get(&ann, "keyspace?keyspace=shop").await["id"].clone();
    let issue =
        |id: &Value, days: u32| json!({"name": "shop", "id": id, "common_name": "app", "valid_days": days});
    for (caller, request) in
        [(&tess, issue(&id, 1)), (&ann, issue(&id, 0)), (&ann, issue(&json!("00000000000000ff"), 1))]
    {
        let refused = post(caller, "keyspace/credentials", &request).await;
        assert!(refused["error"].is_string() && refused["key"].is_null(), "{refused}");
    }
    let issued = post(&ann, "keyspace/credentials", &issue(&id, 1)).await;
    let files = [("cacert", "ca"), ("cert", "certificate"), ("key", "key")].map(|(name, field)| {
        let file = directory.path().join(format!("issued-{field}"));
        std::fs::write(&file, issued[field].as_str().unwrap_or_else(|| panic!("{issued}"))).expect("written");
        flag(name, &file)
    });
    pontoon(&cluster, "", &["put", "k", "v", &files[0], &files[1], &files[2]]);
    assert_eq!(pontoon(&cluster, "", &["get", "k", "--keyspace=shop", &tls[0], &tls[1], &tls[2]]), "v\n");
    let revoke = json!({"name": "shop", "certificate": issued["id"], "confirm": "shop"});
    assert!(post(&tess, "keyspace/revoke", &revoke).await["error"].is_string());
    assert_eq!(post(&ann, "keyspace/revoke", &revoke).await, json!({}));
    let listed = get(&ann, "keyspace?keyspace=shop").await["certificates"].clone();
    assert_eq!((listed.as_array().map(Vec::len), &listed[0]["revoked"]), (Some(1), &json!(true)), "{listed}");
}
