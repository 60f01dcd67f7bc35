//! A seeded random history under bucket faults and store kills, restored at random points and compared with a model.
//!
//! The history has keys, leases, roles, limits, access, owners, a log, an import and a deletion.
//! `PONTOON_SEED=N cargo test -p pontoon-e2e backups::model` chooses another history.

use std::collections::{BTreeMap, BTreeSet};

use pontoon_bucket::testing::Fault;
use pontoon_harness::{Cli, Cluster, Open, Random, Stage, retry};
use pontoon_proto::etcdserverpb::auth_client::AuthClient;
use pontoon_proto::etcdserverpb::lease_client::LeaseClient;
use pontoon_proto::etcdserverpb::{
    AuthRoleAddRequest, AuthRoleListRequest, DeleteRangeRequest, LeaseGrantRequest, LeaseLeasesRequest,
    LeaseRevokeRequest, PutRequest, RangeRequest,
};
use serde_json::Value;
use tonic::Status;

use super::migration::{AT_ONCE, Import};
use super::now;

const NAMES: [&str; 2] = ["a", "b"];
const ROUNDS: usize = 10;
const STEPS_PER_ROUND: usize = 8;

/// The value and the lease of each key.
type Keys = BTreeMap<String, (String, i64)>;

#[derive(Default)]
struct Model {
    keys: Keys,
    leases: BTreeSet<i64>,
    roles: BTreeSet<String>,
    /// The keys at each acknowledged revision.
    history: BTreeMap<i64, Keys>,
}

impl Model {
    fn revision(&self) -> i64 {
        self.history.last_key_value().map_or(1, |(revision, _)| *revision)
    }

    /// Returns the keys at a revision. A write that was retried may have created two revisions, which have
    /// the same keys.
    fn at(&self, revision: i64) -> &Keys {
        self.history.range(revision..).next().expect("a revision of the history").1
    }
}

/// Treats the error `refusal` as success, because the retry of a request that was already executed gets that
/// error.
fn or_done<T>(result: Result<T, Status>, refusal: &str) -> Result<(), String> {
    match result {
        Err(status) if !status.message().contains(refusal) => Err(status.to_string()),
        _ => Ok(()),
    }
}

/// Returns a keyspace's revision and keys.
async fn read(cluster: &Cluster, cli: &Cli, name: &str) -> (i64, Keys) {
    let all = RangeRequest { key: "k".into(), range_end: "l".into(), ..RangeRequest::default() };
    let range = || async {
        cluster.kv(0).await.range(cli.request(all.clone(), name)).await.map_err(|e| e.to_string())
    };
    let found = retry("a read", range).await.into_inner();
    let string = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let keys = found.kvs.iter().map(|kv| (string(&kv.key), (string(&kv.value), kv.lease))).collect();
    (found.header.expect("a header").revision, keys)
}

async fn leases(cluster: &Cluster, cli: &Cli, name: &str) -> BTreeSet<i64> {
    let listed = LeaseClient::new(cluster.channel(0).await)
        .lease_leases(cli.request(LeaseLeasesRequest {}, name))
        .await;
    listed.expect("leases").into_inner().leases.iter().map(|lease| lease.id).collect()
}

/// Applies one random, idempotent operation to the cluster and the model.
async fn step(cluster: &Cluster, cli: &Cli, name: &str, model: &mut Model, random: &mut Random) {
    let (channel, key, id) = (cluster.channel(0).await, format!("k{}", random.below(8)), 1 + random.below(3));
    let lessor = || LeaseClient::new(channel.clone());
    match random.below(10) {
        0 => {
            let delete =
                DeleteRangeRequest { key: key.clone().into(), range_end: "k6".into(), ..Default::default() };
            let call = || async { cluster.kv(0).await.delete_range(cli.request(delete.clone(), name)).await };
            retry("a deletion", || async { call().await.map_err(|e| e.to_string()) }).await;
            model.keys.retain(|other, _| *other < key || other.as_str() >= "k6");
        }
        1 | 2 if model.leases.insert(id) => {
            let grant = || cli.request(LeaseGrantRequest { id, ttl: 6000 }, name);
            retry("a grant", || async { or_done(lessor().lease_grant(grant()).await, "already exists") })
                .await;
        }
        1 | 2 => {
            let revoke = || cli.request(LeaseRevokeRequest { id }, name);
            retry("a revocation", || async {
                or_done(lessor().lease_revoke(revoke()).await, "lease not found")
            })
            .await;
            model.leases.remove(&id);
            model.keys.retain(|_, (_, lease)| *lease != id);
        }
        3 => {
            let add = || cli.request(AuthRoleAddRequest { name: key.clone() }, name);
            let auth = || AuthClient::new(channel.clone());
            retry("a role", || async { or_done(auth().role_add(add()).await, "already exists") }).await;
            model.roles.insert(key);
        }
        _ => {
            let (value, lease) =
                (random.below(1 << 30).to_string(), if model.leases.contains(&id) { id } else { 0 });
            let put = PutRequest {
                key: key.clone().into(),
                value: value.clone().into(),
                lease,
                ..Default::default()
            };
            let call = || async { cluster.kv(0).await.put(cli.request(put.clone(), name)).await };
            retry("a put", || async { call().await.map_err(|e| e.to_string()) }).await;
            model.keys.insert(key, (value, lease));
        }
    }
    let (revision, keys) = read(cluster, cli, name).await;
    assert_eq!(keys, model.keys);
    model.history.insert(revision, keys);
}

/// Repeats an idempotent command until a quorum is back.
async fn until_done(cli: &Cli, args: &[&str]) {
    retry("a command", || async {
        let (code, _, error) = cli.try_json(args);
        if code == Some(0) { Ok(()) } else { Err(error) }
    })
    .await;
}

/// Returns the data of a log's entries.
fn entries(cli: &Cli, log: &str) -> Vec<Value> {
    let read = cli.done(&["log", "read", log]);
    read["entries"].as_array().expect("entries").iter().map(|entry| entry["data"].clone()).collect()
}

/// Waits until `backup list` shows a keyspace or a log at a revision.
async fn until_listed(cli: &Cli, url: &str, name: &str, revision: i64) {
    retry("the upload", || async {
        let (_, listed, error) = cli.try_json(&["backup", "list", url]);
        let has = |group: &Value| {
            group["name"] == name && group["ranges"][0]["last_revision"].as_i64() >= Some(revision)
        };
        let is_there = listed["groups"].as_array().is_some_and(|groups| groups.iter().any(has));
        if is_there { Ok(()) } else { Err(format!("{name} at {revision}: {listed} {error}")) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn random_histories_restore_whatever_the_bucket_does() {
    let seed = std::env::var("PONTOON_SEED").map_or(1, |seed| seed.parse().expect("a number"));
    eprintln!("repeat with: PONTOON_SEED={seed} cargo test -p pontoon-e2e backups::model");
    let (mut random, stage) = (Random(seed), Stage::new());
    let (proxy, url) = (stage.server.proxy().await, stage.server.url("b"));
    let mut cluster = stage.cluster(3, &["--backup-to", &proxy.url("b"), "--backup-interval=300ms"]);
    cluster.restart_all();
    let cli = cluster.cli(0).add_operator(&cluster, "ann", &["--role=admin"]);
    let mut models = NAMES.map(|_| Model { history: [(1, Keys::new())].into(), ..Model::default() });
    for name in NAMES {
        cli.done(&["keyspace", "create", name]);
        until_listed(&cli, &url, name, 1).await;
    }
    let owned = NAMES[random.below(NAMES.len())];
    let owner = cli.add_operator(&cluster, "tess", &["--role=owner", "--owns", owned]);
    cli.done(&["log", "create", "orders"]);
    let (mut doomed, etcd) = (Model::default(), Cluster::start_open(Open::LikeEtcd, 1, &[]));
    cli.done(&["keyspace", "create", "doomed"]);
    while doomed.keys.is_empty() {
        step(&cluster, &cli, "doomed", &mut doomed, &mut random).await;
    }
    until_listed(&cli, &url, "doomed", doomed.revision()).await;
    let (before_deletion, deleted_in, imported_in) =
        (now(), 1 + random.below(ROUNDS - 1), random.below(ROUNDS));
    // The import stays unfinished for some rounds, which must not block restores of the other keyspaces.
    Import::start(&cli, "imported", &etcd.endpoint(0), &[]).until_it_says("follows from");
    // Each restore point is a time and, for each keyspace, the revision that was uploaded by then and the
    // revision that was committed by then.
    let (mut points, mut uploaded) = (Vec::new(), [1; NAMES.len()]);
    let faults = [
        Fault::None,
        Fault::LostResponse,
        Fault::LostResponse,
        Fault::Refused,
        Fault::Down,
        Fault::Throttled,
    ];
    for round in 0..ROUNDS {
        let fault = faults[random.below(faults.len())];
        proxy.set(fault);
        for _ in 0..STEPS_PER_ROUND {
            let n = random.below(NAMES.len());
            step(&cluster, &cli, NAMES[n], &mut models[n], &mut random).await;
        }
        for _ in 0..random.below(3) {
            until_done(&cli, &["log", "append", "orders", &format!("order {round}")]).await;
        }
        if round <= imported_in {
            etcd.put(0, &format!("k{}", random.below(8)), &round.to_string()).await;
        }
        if round == imported_in {
            // An import waits until the backup has its keyspace.
            proxy.set(Fault::None);
            cli.done(
                &[&["keyspace", "import", "imported", "--from", &etcd.endpoint(0)][..], &AT_ONCE].concat(),
            );
            proxy.set(fault);
        }
        if round == deleted_in {
            cli.done(&[
                "keyspace",
                "delete",
                "doomed",
                "--yes",
                ["--grace=0s", "--grace=1h"][random.below(2)],
            ]);
        }
        let (name, watches) =
            (NAMES[random.below(NAMES.len())], format!("--watches={}", 10 + random.below(90)));
        match random.below(3) {
            0 => until_done(&cli, &["keyspace", "set", name, &watches]).await,
            1 => {
                until_done(&cli, &["keyspace", "set", name, ["--closed", "--closed=false"][random.below(2)]])
                    .await;
            }
            _ => {}
        }
        if matches!(fault, Fault::None | Fault::LostResponse) {
            for (n, name) in NAMES.iter().enumerate() {
                uploaded[n] = models[n].revision();
                until_listed(&cli, &url, name, uploaded[n]).await;
            }
        } else {
            retry("the fault hits", || async {
                (proxy.injected() > 2).then_some(()).ok_or_else(String::new)
            })
            .await;
        }
        points.push((now(), uploaded, models.each_ref().map(Model::revision)));
        if random.below(3) == 0 {
            let store = random.below(3);
            cluster.kill(store);
            cluster.restart(store);
        }
    }
    proxy.set(Fault::None);
    // Write one last key to each keyspace, and create one last keyspace. Once those are in the bucket, so are
    // all earlier leases, roles and keyspace settings.
    let mut definitions = Vec::new();
    for (name, model) in NAMES.iter().zip(&mut models) {
        let put = || cli.request(PutRequest { key: "last".into(), ..PutRequest::default() }, name);
        retry("a put", || async { cluster.kv(0).await.put(put()).await.map_err(|e| e.to_string()) }).await;
        model.history.insert(read(&cluster, &cli, name).await.0, model.keys.clone());
        until_listed(&cli, &url, name, model.revision()).await;
        definitions.push(cli.definition(name));
    }
    let (orders, imported) = (entries(&cli, "orders"), read(&etcd, &etcd.cli(0), "default").await);
    let last = cli.done(&["log", "describe", "orders"])["last"].as_i64().expect("an index");
    until_listed(&cli, &url, "orders", last).await;
    until_listed(&cli, &url, "imported", imported.0).await;
    cli.done(&["keyspace", "create", "last"]);
    until_listed(&cli, &url, "last", 1).await;
    drop(cluster);
    cli.done(&["backup", "verify", &url]);

    let mut other = stage.cluster(1, &[]);
    other.restart_all();
    let cli = other.cli(0).with_token(&cli.token);
    cli.done(&["restore", &url, "--bump-revision=0"]);
    let listed = cli.done(&["backup", "list", &url]);
    for ((name, model), definition) in NAMES.iter().zip(&models).zip(definitions) {
        assert_eq!(read(&other, &cli, name).await, (model.revision(), model.keys.clone()), "{name}");
        assert_eq!(leases(&other, &cli, name).await, model.leases, "{name}");
        let roles = AuthClient::new(other.channel(0).await)
            .role_list(cli.request(AuthRoleListRequest {}, name))
            .await;
        assert_eq!(BTreeSet::from_iter(roles.expect("roles").into_inner().roles), model.roles, "{name}");
        // The backup records whether the keyspace was closed, and a cluster with an admin closes it in any case.
        let [was_closed, replicas, limits] = definition;
        let saved = listed["groups"].as_array().into_iter().flatten().find(|group| group["name"] == *name);
        assert_eq!(saved.expect("listed")["closed"] == true, was_closed == true, "{name}");
        assert_eq!(cli.definition(name), [true.into(), replicas, limits], "{name}");
    }
    assert!(orders.iter().all(|data| !data.is_null()) && entries(&cli, "orders") == orders, "{orders:?}");
    assert_eq!(read(&other, &cli, "imported").await, imported);
    assert!(!cli.done(&["keyspace", "list"]).to_string().contains("doomed"));
    cli.done(&["restore", &url, "--keyspace=doomed", "--at", &before_deletion]);
    assert_eq!(read(&other, &cli, "doomed").await.1, doomed.keys);
    let last = doomed.revision().to_string();
    cli.done(&["restore", &url, "--keyspace=doomed", "--as=by-revision", "--at", &last]);
    assert_eq!(read(&other, &cli, "by-revision").await.1, doomed.keys);
    let owner = cli.clone().with_token(&owner.token);
    for name in NAMES {
        assert_eq!(
            owner.try_json(&["keyspace", "describe", name]).0 == Some(0),
            name == owned,
            "the owner and {name}"
        );
    }
    for (round, (time, uploaded, committed)) in points.iter().enumerate() {
        let n = random.below(NAMES.len());
        let revision = 1 + random.below(models[n].revision() as usize) as i64;
        let wanted =
            [(time.clone(), uploaded[n]..=committed[n]), (revision.to_string(), revision..=revision)];
        for (kind, (at, expected)) in wanted.into_iter().enumerate() {
            let copy = format!("copy-{round}-{kind}");
            let restored = cli.done(&["restore", &url, "--keyspace", NAMES[n], "--as", &copy, "--at", &at]);
            let (revision, keys) = read(&other, &cli, &copy).await;
            assert!(
                expected.contains(&revision) && restored["groups"][0]["revision"] == revision,
                "{at}: {restored}"
            );
            assert_eq!(&keys, models[n].at(revision), "{} at {at}", NAMES[n]);
            let leases = leases(&other, &cli, &copy).await;
            assert!(
                keys.values().all(|(_, lease)| *lease == 0 || leases.contains(lease)),
                "{at}: {keys:?} {leases:?}"
            );
        }
    }
}
