//! Migration from and to etcd, both live and with files that a real etcd wrote. A Pontoon store stands in for the running etcd,
//! because it serves the same API.

use std::path::Path;
use std::process::{Child, Stdio};

use pontoon_etcd_file::EtcdFile;
use pontoon_harness::{Cluster, KEEP_HISTORY, Open, etcdctl, latest_hash, pontoon, retry};
use pontoon_proto::etcdserverpb::auth_client::AuthClient;
use pontoon_proto::etcdserverpb::lease_client::LeaseClient;
use pontoon_proto::etcdserverpb::{
    AuthEnableRequest, AuthRoleAddRequest, AuthUserAddRequest, AuthUserGrantRoleRequest, DeleteRangeRequest,
    LeaseGrantRequest, LeaseLeasesRequest, LeaseRevokeRequest, LeaseTimeToLiveRequest, PutRequest,
};
use pontoon_tls::ClientTls;
use pontoon_tls::testing::Authority;
use tonic::Request;
use tonic::transport::{Channel, Endpoint};

#[tokio::test(flavor = "multi_thread")]
async fn files_of_etcd_come_in_and_go_out_with_the_same_hash() {
    let cluster = Cluster::start(1, &[KEEP_HISTORY]);
    cluster.leader(&[0]).await;
    let files = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../crates/etcd-file/tests/files");
    // The hashes are those that `etcdctl endpoint hashkv` reported on the source.
    for (version, hash) in [("3.4.23", 1_474_311_519_u32), ("3.5.30", 2_568_311_964)] {
        let name = format!("from-{}", version.replace('.', "-"));
        let from = files.join(format!("etcd-{version}.snapshot"));
        let from = from.to_str().expect("a printable path");
        let out = cluster.cli(0).run(&["keyspace", "restore", &name, "--from", from]);
        assert!(out.contains("revision 49") && out.contains(&hash.to_string()), "{out}");
        let to = cluster.beside(&name);
        let path = to.to_str().expect("a printable path");
        let out = cluster.cli(0).run(&["keyspace", "save", &name, "--format", "etcd", "--to", path]);
        assert!(out.contains("revision 49") && out.contains(&hash.to_string()), "{out}");
        let (was, is) = (EtcdFile::open(Path::new(from)), EtcdFile::open(&to));
        let (was, is) = (was.expect("a snapshot"), is.expect("a snapshot"));
        assert_eq!(was.compact_revision(), is.compact_revision());
        assert_eq!(was.auth().expect("users"), is.auth().expect("users"));
        let leases =
            |file: &EtcdFile| file.leases().expect("leases").map(|l| l.expect("a lease")).collect::<Vec<_>>();
        assert_eq!(leases(&was), leases(&is));
    }

    // etcdctl can also save a keyspace in etcd's snapshot format, and etcd's own tools can read the file.
    if !etcdctl::available() {
        return;
    }
    cluster.put(0, "a", "1").await;
    let file = cluster.beside("by-client");
    let file = file.to_str().expect("a printable path");
    let etcdctl = |args: &[&str]| {
        let output = cluster.admin(0).etcdctl().args(args).output().expect("runs");
        assert!(output.status.success(), "{args:?}: {}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8_lossy(&output.stdout).into_owned()
    };
    etcdctl(&["snapshot", "save", file]);
    let status = etcdctl(&["snapshot", "status", file, "-w", "json"]);
    assert!(status.contains("\"revision\":2"), "{status}");
    let data = cluster.beside("data");
    etcdctl(&["snapshot", "restore", file, "--data-dir", data.to_str().expect("a printable path")]);
    let out =
        cluster.cli(0).run(&["keyspace", "restore", "a-member", "--from", data.to_str().expect("printable")]);
    assert!(out.contains("revision 2"), "{out}");
}

/// Starts an import that never cuts over, because its prompt for the cut-over is never answered.
fn begin_import(to: &Cluster, from: &str) -> Child {
    to.command()
        .args(["keyspace", "import", "copy", "--from", from, "--endpoints", &to.endpoint(0)])
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .expect("runs")
}

#[tokio::test(flavor = "multi_thread")]
async fn a_running_etcd_is_followed_until_the_cut_over() {
    let (etcd, cluster) = (Cluster::start_open(Open::LikeEtcd, 1, &[]), Cluster::start(3, &[KEEP_HISTORY]));
    etcd.leader(&[0]).await;
    cluster.leader(&[0, 1, 2]).await;
    let mut leases = LeaseClient::new(etcd.channel(0).await);
    for id in [7, 8, 9] {
        leases.lease_grant(LeaseGrantRequest { id, ttl: 600 }).await.expect("a lease");
    }
    let with_lease = async |key: &str, lease| {
        let put =
            PutRequest { key: key.to_owned().into(), value: "v".into(), lease, ..PutRequest::default() };
        etcd.kv(0).await.put(put).await.expect("written");
    };
    for n in 0..50 {
        etcd.put(0, &format!("k{}", n % 7), &format!("{n}")).await;
    }
    with_lease("of-7", 7).await;
    with_lease("of-8", 8).await;
    let from = format!("http://{}", etcd.endpoint(0));

    let mut killed = begin_import(&cluster, &from);
    let follows = async |revision: i64| {
        retry("it follows", || async {
            let (_, out, _) = pontoon(&cluster, &["keyspace", "describe", "copy"]);
            let there =
                out.lines().any(|l| l.starts_with("revision") && l.ends_with(&format!(" {revision}")));
            if out.contains("follows an etcd") && there { Ok(()) } else { Err(out) }
        })
        .await;
    };
    follows(53).await;
    // While the import is following the source etcd, change the source: write new values, delete a range, and
    // grant, reassign and revoke leases.
    etcd.put(0, "k1", "later").await;
    let range =
        DeleteRangeRequest { key: "k2".into(), range_end: "k5".into(), ..DeleteRangeRequest::default() };
    etcd.kv(0).await.delete_range(range).await.expect("deleted");
    leases.lease_grant(LeaseGrantRequest { id: 10, ttl: 600 }).await.expect("a lease");
    with_lease("of-8", 10).await;
    follows(56).await;
    killed.kill().expect("kills");
    killed.wait().expect("ends");
    // Change the source etcd while no import is running.
    leases.lease_revoke(LeaseRevokeRequest { id: 7 }).await.expect("ended");
    etcd.put(0, "k9", "last").await;
    let (code, _, err) = pontoon(&cluster, &["keyspace", "restore", "copy", "--from", "/dev/null"]);
    assert_eq!(code, Some(1), "{err}");

    let out = cluster.cli(0).run(&[
        "keyspace",
        "import",
        "copy",
        "--from",
        &from,
        "--cut-over",
        "--quiet-for=0s",
        "--watch-for=0s",
    ]);
    assert!(out.contains("takes over at revision 58"), "{out}");
    assert_eq!(latest_hash(&cluster, 0, "copy").await, latest_hash(&etcd, 0, "default").await);
    let mut client = LeaseClient::new(cluster.channel(0).await);
    let mut request = Request::new(LeaseLeasesRequest {});
    request.metadata_mut().insert("pontoon-keyspace", "copy".parse().expect("ASCII"));
    let there = client.lease_leases(request).await.expect("leases").into_inner().leases;
    assert_eq!(there.iter().map(|lease| lease.id).collect::<Vec<_>>(), [8, 9, 10]);
    let (code, _, err) = pontoon(&cluster, &["keyspace", "import", "copy", "--from", &from, "--cut-over"]);
    assert!(code == Some(1) && err.contains("exists already"), "{err}");
}

/// Connects to the first store over TLS.
async fn encrypted(cluster: &Cluster, authority: &Path) -> Channel {
    let tls = ClientTls::load(authority.to_owned(), None).expect("usable files");
    let at = Endpoint::from_shared(format!("http://{}", cluster.endpoint(0))).expect("an address");
    let connector = || pontoon_tls::connector(Some(tls.clone()));
    retry("connect", || async { at.connect_with_connector(connector()).await.map_err(|e| e.to_string()) })
        .await
}

async fn seconds_left(mut leases: LeaseClient<Channel>, keyspace: &str) -> i64 {
    let mut request = Request::new(LeaseTimeToLiveRequest { id: 7, keys: false });
    request.metadata_mut().insert("pontoon-keyspace", keyspace.parse().expect("ASCII"));
    leases.lease_time_to_live(request).await.expect("a lease").into_inner().ttl
}

#[tokio::test(flavor = "multi_thread")]
async fn an_import_keeps_lease_ttls_and_authenticates_to_etcd() {
    let directory = tempfile::tempdir().expect("a directory");
    let at = |name: &str| {
        let at = directory.path().join(name);
        std::fs::create_dir(&at).expect("a directory");
        at
    };
    let (ours, theirs) = (Authority::new("ours"), Authority::new("theirs"));
    let (ca, foreign) = (ours.write(&at("ours")), theirs.write(&at("theirs")));
    let own = ours.issue(directory.path(), "store", &[]);
    let shown = |path: &Path| path.to_str().expect("a printable path").to_owned();
    let files = [&own.chain, &own.key, &ca].map(|path| shown(path));
    let flags = ["--tls-cert", &files[0], "--tls-key", &files[1], "--tls-ca", &files[2]];
    let (etcd, cluster) = (Cluster::start_open(Open::LikeEtcd, 1, &flags), Cluster::start(1, &[]));
    cluster.leader(&[0]).await;
    let channel = encrypted(&etcd, &ca).await;
    let leases = LeaseClient::new(channel.clone());
    retry("a lease", || {
        let mut leases = leases.clone();
        async move {
            let granted = leases.lease_grant(LeaseGrantRequest { id: 7, ttl: 600 }).await;
            granted.map_err(|status| status.to_string())
        }
    })
    .await;
    // Let part of the lease's TTL elapse.
    let before = retry("the lease gets older", || async {
        let left = seconds_left(leases.clone(), "default").await;
        if left < 597 { Ok(left) } else { Err(format!("{left} s")) }
    })
    .await;
    let mut auth = AuthClient::new(channel);
    let root = AuthUserAddRequest { name: "root".into(), password: "secret".into(), ..Default::default() };
    auth.user_add(root).await.expect("added");
    auth.role_add(AuthRoleAddRequest { name: "root".into() }).await.expect("added");
    let grant = AuthUserGrantRoleRequest { user: "root".into(), role: "root".into() };
    auth.user_grant_role(grant).await.expect("granted");
    auth.auth_enable(AuthEnableRequest {}).await.expect("enabled");

    let from = format!("https://{}", etcd.endpoint(0));
    let import = |more: &[&str]| {
        let args = [
            "keyspace",
            "import",
            "copy",
            "--cut-over",
            "--quiet-for=0s",
            "--watch-for=0s",
            "--without-users",
            "--from",
            &from,
        ];
        pontoon(&cluster, &[&args[..], more].concat())
    };
    let (ca, foreign) = (shown(&ca), shown(&foreign));
    for (more, code, why) in [
        (&[][..], 2, "an https URL needs --etcd-cacert"),
        (&["--etcd-cacert", &foreign], 1, "UnknownIssuer"),
        (&["--etcd-cacert", &ca], 1, "log in by --etcd-user root:PASSWORD"),
        (&["--etcd-cacert", &ca, "--etcd-user", "root:wrong"], 1, "authentication failed"),
    ] {
        let (found, _, err) = import(more);
        assert!(found == Some(code) && err.contains(why), "{more:?}: {found:?} {err}");
    }
    let (_, out, _) = pontoon(&cluster, &["keyspace", "list"]);
    assert!(!out.contains("copy"), "{out}");
    let (code, out, err) = import(&["--etcd-cacert", &ca, "--etcd-user", "root:secret"]);
    assert_eq!(code, Some(0), "{out}{err}");
    // Allow one second of rounding, because the TTL is reported in whole seconds.
    let after = seconds_left(LeaseClient::new(cluster.channel(0).await), "copy").await;
    assert!(after <= before + 1, "{before} s were left, and now {after} s are");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_etcd_is_kept_up_to_date() {
    let etcd = Cluster::start_open(Open::LikeEtcd, 1, &[]);
    let cluster = Cluster::new(1, &[KEEP_HISTORY]).without_users().started();
    etcd.leader(&[0]).await;
    cluster.leader(&[0]).await;
    let mut leases = LeaseClient::new(cluster.channel(0).await);
    leases.lease_grant(LeaseGrantRequest { id: 7, ttl: 600 }).await.expect("a lease");
    let to = etcd.endpoint(0);
    let export = ["keyspace", "export", "default", "--once", "--to", to.as_str()];
    for round in 0..2 {
        for n in 0..200 {
            cluster.put(0, &format!("k{n:03}"), &format!("{n} in {round}")).await;
        }
        let put = PutRequest { key: "leased".into(), lease: 7, ..PutRequest::default() };
        cluster.kv(0).await.put(put).await.expect("written");
        // Delete more keys in one range than a transaction may have operations.
        let range =
            DeleteRangeRequest { key: "k".into(), range_end: "k18".into(), ..DeleteRangeRequest::default() };
        cluster.kv(0).await.delete_range(range).await.expect("deleted");
        cluster.cli(0).run(&export);
        assert_eq!(latest_hash(&etcd, 0, "default").await, latest_hash(&cluster, 0, "default").await);
    }
    // If another client has written to the target etcd, the export fails.
    etcd.put(0, "k000", "mine").await;
    cluster.put(0, "k000", "yours").await;
    let (code, _, err) = pontoon(&cluster, &export);
    assert!(code == Some(1) && err.contains("other changes than the keyspace"), "{err}");
}
