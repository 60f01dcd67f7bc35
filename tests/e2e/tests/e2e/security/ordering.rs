//! Changes of access and of names while a store is paused. Right after each success, the former rights are used at that store.

use std::time::Duration;

use futures_util::future::{BoxFuture, join_all};
use futures_util::{FutureExt as _, StreamExt as _};
use pontoon_harness::{Cli, Cluster, Open, PATIENCE, addressed, get_request, put_request, retry, voters};
use pontoon_proto::etcdserverpb::kv_client::KvClient;
use pontoon_proto::etcdserverpb::lease_client::LeaseClient;
use pontoon_proto::etcdserverpb::{LeaseGrantRequest, LeaseKeepAliveRequest, RangeRequest};
use pontoon_proto::v1::admin_client::AdminClient;
use pontoon_proto::v1::{
    AppendLogRequest, CreateKeyspaceRequest, ListKeyspacesRequest, ReadLogRequest, TailLogRequest,
};
use pontoon_tls::Certificate;
use tonic::Status;
use tonic::transport::Channel;

use super::Ca;
use super::revocation::{end, watch};

/// The store that the tests pause.
const PAUSED: usize = 2;

type Call = BoxFuture<'static, Result<(), Status>>;

fn call<T>(call: impl Future<Output = Result<T, Status>> + Send + 'static) -> Call {
    call.map(|result| result.map(drop)).boxed()
}

/// Three stores with mutual TLS, and an admin.
struct Scene {
    cluster: Cluster,
    ca: Ca,
    /// Calls the first store.
    admin: Cli,
}

impl Scene {
    fn start() -> Self {
        let (ca, mut cluster) =
            (Ca::new("ca"), Cluster::new_open(Open::OwnSecurity, 3, &["--tls-client-auth"]));
        cluster.extra_mut().extend(ca.flags("tls"));
        cluster.restart_all();
        let anonymous = ca.cli(&cluster.endpoint(0));
        retry_command(&anonymous, &["upgrade", "finalize"]);
        Self { admin: anonymous.add_admin(), cluster, ca }
    }

    fn channel(&self, store: usize, certificate: &Certificate) -> Channel {
        let port = self.cluster.endpoint(store).rsplit(':').next().and_then(|port| port.parse().ok());
        self.ca.channel(port.expect("a port"), certificate)
    }

    fn kv(&self, store: usize) -> KvClient<Channel> {
        KvClient::new(self.channel(store, &self.ca.store))
    }

    /// Creates a closed keyspace with one replica, and returns the index of its store.
    fn create_alone(&self, name: &str) -> usize {
        self.admin.run(&["keyspace", "create", "--closed", "--replicas=1", name]);
        let status = self.admin.json(&["status", "--group", name]);
        let host = status["servers"][0]["name"].as_str().and_then(|name| name[1..].parse::<usize>().ok());
        host.unwrap_or_else(|| panic!("no store such as n1 in {status}")) - 1
    }

    /// Creates keyspaces with one replica until one is on a store that `is_wanted`, and returns its name.
    fn create_on(&self, prefix: &str, is_wanted: impl Fn(usize) -> bool) -> String {
        (0..9)
            .map(|n| format!("{prefix}{n}"))
            .find(|name| is_wanted(self.create_alone(name)))
            .expect("a keyspace")
    }

    async fn put(&self, store: usize, keyspace: &str, key: &str) {
        retry("put", || async {
            let put = self.admin.request(put_request(key, "v"), keyspace);
            self.kv(store).put(put).await.map(drop).map_err(|status| status.to_string())
        })
        .await;
    }

    async fn keys(&self, store: usize, keyspace: &str) -> Vec<String> {
        let all = || RangeRequest { range_end: "\0".into(), ..get_request("\0") };
        let read = || async {
            self.kv(store).range(self.admin.request(all(), keyspace)).await.map_err(|it| it.to_string())
        };
        retry("list", read).await.into_inner().kvs.iter().map(|kv| pontoon_harness::text(&kv.key)).collect()
    }
}

fn retry_command(cli: &Cli, args: &[&str]) {
    let began = std::time::Instant::now();
    while let (code, _, error) = cli.try_run(args)
        && code != Some(0)
    {
        assert!(began.elapsed() < PATIENCE, "{args:?}: {error}");
        std::thread::sleep(Duration::from_millis(100));
    }
}

/// Sends the calls to the paused store, resumes it, and returns the results.
async fn resume_with<T: Send + 'static>(cluster: &Cluster, calls: Vec<BoxFuture<'static, T>>) -> Vec<T> {
    let calls = tokio::spawn(join_all(calls));
    // Let the requests reach the store's socket. A later one tests less, but must fail too.
    tokio::time::sleep(Duration::from_millis(300)).await;
    cluster.signal(PAUSED, "CONT");
    tokio::time::timeout(PATIENCE, calls).await.expect("responses").expect("no panic")
}

fn assert_none_served(results: &[Result<(), Status>]) {
    let served: Vec<_> = results.iter().enumerate().filter(|(_, it)| it.is_ok()).map(|(at, _)| at).collect();
    assert_eq!(served, [0; 0], "these calls were served");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_resumed_store_does_not_serve_a_revoked_certificate() {
    let scene = Scene::start();
    let Scene { cluster, ca, admin } = &scene;
    admin.run(&["keyspace", "create", "--closed", "near"]);
    // The paused store has a replica of the first keyspace, and forwards the calls of the second.
    let names = ["near".to_owned(), scene.create_on("far", |store| store != PAUSED)];
    let (nobody, mut tenants) = (Cli::default(), Vec::new());
    for name in &names {
        let uri = format!("pontoon://keyspace/{name}");
        let [revoked, kept] = ["revoked", "kept"].map(|it| ca.issue(&format!("{name}-{it}"), &[&uri]));
        let [channel, kept] = [&revoked, &kept].map(|certificate| scene.channel(PAUSED, certificate));
        let grant = addressed(LeaseGrantRequest { ttl: 3600, id: 1 }, name);
        LeaseClient::new(channel.clone()).lease_grant(grant).await.expect("a lease");
        let watches = [watch(channel.clone(), &nobody, name).await, watch(kept.clone(), &nobody, name).await];
        tenants.push((name, revoked, channel, kept, watches));
    }
    cluster.signal(PAUSED, "STOP");
    let (mut refused, mut served) = (Vec::new(), Vec::new());
    for (name, revoked, channel, kept, _) in &tenants {
        admin.run(&[
            "keyspace",
            "certificates",
            "revoke",
            name,
            "--pem",
            revoked.chain.to_str().expect("UTF-8"),
        ]);
        scene.put(0, name, "k").await;
        for _ in 0..10 {
            let (mut kv, put) =
                (KvClient::new(channel.clone()), addressed(put_request("revoked", "v"), name));
            refused.push(call(async move { kv.put(put).await }));
            let (mut kv, get) = (KvClient::new(channel.clone()), addressed(get_request("k"), name));
            refused.push(call(async move { kv.range(get).await }));
        }
        let renewal = addressed(tokio_stream::once(LeaseKeepAliveRequest { id: 1 }), name);
        let mut leases = LeaseClient::new(channel.clone());
        refused.push(call(async move {
            leases
                .lease_keep_alive(renewal)
                .await?
                .into_inner()
                .message()
                .await?
                .ok_or_else(|| Status::unknown("it has ended"))
        }));
        let (mut kv, get) = (KvClient::new(kept.clone()), addressed(get_request("k"), name));
        served.push(call(async move { kv.range(get).await }));
    }
    let count = refused.len();
    let results = resume_with(cluster, refused.into_iter().chain(served).collect()).await;
    assert_none_served(&results[..count]);
    assert!(results[count..].iter().all(Result::is_ok), "another certificate: {:?}", &results[count..]);
    for (name, .., [revoked, mut kept]) in tenants {
        end(revoked).await;
        let event =
            tokio::time::timeout(PATIENCE, kept.message()).await.expect("an event").expect("no error");
        assert_eq!(event.map(|response| response.events.len()), Some(1));
        assert_eq!(scene.keys(PAUSED, name).await, ["k"]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_resumed_store_does_not_serve_a_removed_operator() {
    let scene = Scene::start();
    let Scene { cluster, ca, admin } = &scene;
    admin.run(&["keyspace", "create", "--closed", "tenant"]);
    admin.run(&["log", "create", "orders"]);
    let callers = [
        admin.login(&["operator", "add", "bob", "--role=admin"]),
        admin.login(&["operator", "add", "tess", "--role=owner", "--owns=tenant,orders"]),
    ];
    let channel = scene.channel(PAUSED, &ca.store);
    let (api, mut tails) = (AdminClient::new(channel.clone()), Vec::new());
    for caller in &callers {
        let tail = caller.request(TailLogRequest { name: "orders".into(), from: None }, "");
        let mut tail = api.clone().tail_log(tail).await.expect("a tail").into_inner();
        tail.message().await.expect("its position");
        tails.push(tail);
    }
    cluster.signal(PAUSED, "STOP");
    admin.run(&["operator", "remove", "bob"]);
    admin.run(&["operator", "token", "revoke", &callers[1].token[4..20]]);
    let append = |data: &'static str| AppendLogRequest {
        name: "orders".into(),
        data: data.into(),
        ..Default::default()
    };
    let mut first = AdminClient::new(scene.channel(0, &ca.store));
    first.append_log(admin.request(append("secret"), "")).await.expect("an append");
    let read = || ReadLogRequest { name: "orders".into(), ..Default::default() };
    let mut calls = Vec::new();
    for caller in callers.iter().cycle().take(10) {
        let (mut kv, put) =
            (KvClient::new(channel.clone()), caller.request(put_request("late", "v"), "tenant"));
        calls.push(call(async move { kv.put(put).await }));
        let (mut client, request) = (api.clone(), caller.request(append("late"), ""));
        calls.push(call(async move { client.append_log(request).await }));
        let (mut client, request) = (api.clone(), caller.request(read(), ""));
        calls.push(call(async move { client.read_log(request).await }));
    }
    let (mut client, create) = (api.clone(), CreateKeyspaceRequest { name: "late".into(), replicas: 1 });
    let request = callers[0].request(create, "");
    calls.push(call(async move { client.create_keyspace(request).await }));
    calls.extend(tails.into_iter().map(|mut tail| call(async move { tail.message().await })));
    assert_none_served(&resume_with(cluster, calls).await);
    assert_eq!(scene.keys(PAUSED, "tenant").await, [""; 0]);
    let entries = first.read_log(admin.request(read(), "")).await.expect("a page").into_inner().entries;
    assert_eq!(entries.iter().map(|entry| &entry.data[..]).collect::<Vec<_>>(), [b"secret"]);
    let listed = first.list_keyspaces(admin.request(ListKeyspacesRequest {}, "")).await.expect("a list");
    assert!(listed.into_inner().keyspaces.iter().all(|keyspace| keyspace.name != "late"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_resumed_store_does_not_serve_the_former_keyspace_of_a_name() {
    let cluster = Cluster::start_open(Open::Plaintext, 3, &[]);
    let (cli, channel) = (cluster.cli(0).with_default_timeout(), cluster.channel(PAUSED).await);
    retry_command(&cli, &["upgrade", "finalize"]);
    for (name, grace, leader) in [("a", "1h", "n1"), ("b", "1h", "n3"), ("c", "0s", "n3")] {
        cli.run(&["keyspace", "create", name]);
        assert_eq!(voters(&cluster, 0, name).len(), 3);
        cluster.keys(PAUSED, name).put("k", "former").await;
        // The store that is paused leads the keyspace in two of the cases.
        retry_command(&cli, &["transfer-leadership", name, leader]);
        cluster.signal(PAUSED, "STOP");
        let patient = cluster.cli(0);
        patient.run(&["keyspace", "delete", name, "--yes", "--grace", grace]);
        patient.run(&["keyspace", "create", name]);
        let calls = (0..20).map(|n| {
            let (mut kv, key) = (KvClient::new(channel.clone()), format!("late/{n}"));
            async move {
                if n % 2 == 0 {
                    return kv.put(addressed(put_request(&key, "v"), name)).await.ok().map(|_| key);
                }
                let found = kv.range(addressed(get_request("k"), name)).await.map(|it| it.into_inner().kvs);
                assert_eq!(found.unwrap_or_default(), [], "a read of {name} has returned the former data");
                None
            }
            .boxed()
        });
        for key in resume_with(&cluster, calls.collect()).await.into_iter().flatten() {
            assert!(
                cluster.keys(0, name).get(&key).await.is_some(),
                "{key} was acknowledged by the former {name}"
            );
        }
        assert_eq!(cluster.keys(PAUSED, name).get("k").await, None);
        if grace != "0s" {
            let former = format!("former-{name}");
            cli.run(&["keyspace", "undelete", name, "--as", &former]);
            let all = RangeRequest { range_end: "\0".into(), ..get_request("\0") };
            let kept = cluster
                .kv(PAUSED)
                .await
                .range(addressed(all, &former))
                .await
                .expect("it serves at every store");
            assert_eq!(kept.into_inner().count, 1, "the former {name} has executed a put");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_change_is_pending_while_the_quorum_of_its_keyspace_is_unreachable() {
    let scene = Scene::start();
    let Scene { cluster, ca, admin } = &scene;
    let [revoked, deleted, purged, abandoned] =
        ["a", "b", "c", "d"].map(|prefix| scene.create_on(prefix, |store| store == PAUSED));
    admin.run(&["keyspace", "create", "--closed", "other"]);
    admin.run(&["operator", "add", "tess", "--role=owner", "--owns", &revoked]);
    let certificate = ca.issue("tenant", &[&format!("pontoon://keyspace/{revoked}")]);
    let commands = [
        &[
            "keyspace",
            "certificates",
            "revoke",
            &revoked,
            "--pem",
            certificate.chain.to_str().expect("UTF-8"),
        ][..],
        &["keyspace", "delete", &deleted, "--yes"],
        &["keyspace", "delete", &purged, "--yes", "--grace=0s"],
        &["operator", "remove", "tess"],
    ];
    cluster.signal(PAUSED, "STOP");
    // This waits for the elections, and shows that a stuck change is the only kind that fails.
    admin.run(&["keyspace", "delete", "other", "--yes"]);
    let impatient = admin.clone().with_default_timeout();
    let fails_as_pending = |args: &[&str]| {
        let error = impatient.fail(args);
        assert!(error.contains("still pending: n3 may still serve"), "{args:?}: {error}");
    };
    std::thread::scope(|scope| {
        for args in commands {
            scope.spawn(move || fails_as_pending(args));
        }
        fails_as_pending(&["keyspace", "delete", &abandoned, "--yes"]);
    });
    std::thread::scope(|scope| {
        scope.spawn(|| fails_as_pending(&["keyspace", "create", &purged]));
        scope.spawn(|| fails_as_pending(commands[2]));
        admin.run(&["keyspace", "undelete", "other"]);
        admin.run(&["keyspace", "delete", "other", "--yes"]);
    });
    cluster.signal(PAUSED, "CONT");
    // The stores complete a deletion by themselves, which frees its name.
    admin.run(&["keyspace", "create", &abandoned]);
    for args in commands {
        admin.run(args);
    }
    for args in &commands[1..] {
        assert!(admin.fail(args).contains("there is no"), "{args:?} has been reported as done");
    }
    let put = addressed(put_request("k", "v"), &revoked);
    assert!(KvClient::new(scene.channel(PAUSED, &certificate)).put(put).await.is_err());
    admin.run(&["keyspace", "create", &purged]);
}

#[tokio::test(flavor = "multi_thread")]
async fn changes_of_other_credentials_do_not_disturb_a_tenant() {
    let scene = Scene::start();
    let (name, admin) = (scene.create_on("a", |_| true), &scene.admin);
    let owner = admin.login(&["operator", "add", "tess", "--role=owner", "--owns", &name]);
    let channels = [0, 1, 2].map(|store| scene.channel(store, &scene.ca.store));
    let watches = join_all(channels.iter().map(|channel| watch(channel.clone(), &owner, &name))).await;
    let remover = admin.clone();
    let changes = tokio::task::spawn_blocking(move || {
        for _ in 0..8 {
            remover.run(&["operator", "add", "bob", "--role=admin"]);
            remover.run(&["operator", "remove", "bob"]);
        }
    });
    let write = async |channel: &Channel| {
        let (mut kv, mut count) = (KvClient::new(channel.clone()), 0);
        while !changes.is_finished() && count < 5_000 {
            kv.put(owner.request(put_request("k", "v"), &name)).await.expect("no put fails");
            kv.range(owner.request(get_request("k"), &name)).await.expect("no read fails");
            count += 1;
        }
        count
    };
    let puts: i64 = join_all(channels.iter().map(write)).await.into_iter().sum();
    changes.await.expect("no panic");
    for watch in watches {
        let events =
            watch.flat_map(|response| tokio_stream::iter(response.expect("the watch goes on").events));
        let versions =
            events.map(|event| event.kv.expect("a key").version).take(puts as usize).collect::<Vec<_>>();
        let versions = tokio::time::timeout(PATIENCE, versions).await.expect("all events");
        assert!(versions.into_iter().eq(1..=puts), "each put is executed and delivered once");
    }
    let key = scene.kv(0).range(owner.request(get_request("k"), &name)).await.expect("a read").into_inner();
    assert_eq!(key.kvs[0].version, puts);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_tenant_is_served_after_a_barrier_while_the_registry_has_no_quorum() {
    let scene = Scene::start();
    let Scene { cluster, admin, .. } = &scene;
    let name = scene.create_on("a", |store| store == 0);
    let owner = admin.login(&["operator", "add", "tess", "--role=owner", "--owns", &name]);
    let mut kv = scene.kv(0);
    // A change that finds a write in flight puts a barrier into the keyspace's log.
    let remover = admin.clone();
    let changes = tokio::task::spawn_blocking(move || {
        for _ in 0..3 {
            remover.run(&["operator", "add", "bob", "--role=admin"]);
            remover.run(&["operator", "remove", "bob"]);
        }
    });
    while !changes.is_finished() {
        kv.put(owner.request(put_request("k", "before"), &name)).await.expect("a put");
    }
    changes.await.expect("no panic");
    cluster.signal(1, "STOP");
    cluster.signal(PAUSED, "STOP");
    let mut events = watch(scene.channel(0, &scene.ca.store), &owner, &name).await;
    kv.put(owner.request(put_request("k", "after"), &name)).await.expect("a put");
    let found = kv.range(owner.request(get_request("k"), &name)).await.expect("a read").into_inner();
    let event = tokio::time::timeout(PATIENCE, events.message()).await.expect("an event").expect("no error");
    assert_eq!(event.and_then(|response| response.events[0].kv.clone()).as_ref(), found.kvs.first());
    assert_eq!(found.kvs[0].value, "after");
}
