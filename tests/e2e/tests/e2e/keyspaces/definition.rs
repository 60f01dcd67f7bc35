//! A keyspace's definition: every way to create or change one has the same result, and an invalid one changes nothing.

use pontoon_harness::{Cluster, Open, addressed, retry};
use pontoon_proto::etcdserverpb::PutRequest;
use pontoon_proto::v1::admin_client::AdminClient;
use pontoon_proto::v1::keyspaces_client::KeyspacesClient;
use pontoon_proto::v1::{
    HealthRequest, KeyspaceLimits, KeyspaceSettings, NewKeyspace, UpdateKeyspaceRequest,
};
use serde_json::{Value, json};
use tonic::Code;

/// A value for each setting except the alias, which no two keyspaces can share.
const SETTINGS: [(&str, &str); 15] = [
    ("replicas", "1"),
    ("closed", "true"),
    ("leader-zone", "z1"),
    ("auto-compaction", "5m"),
    ("record-authors", "true"),
    ("storage", "8MiB"),
    ("requests", "500/s"),
    ("requests-burst", "600"),
    ("traffic", "1MiB/s"),
    ("traffic-burst", "2MiB"),
    ("list", "64KiB"),
    ("watches", "7"),
    ("leases", "8"),
    ("connections", "9"),
    ("class", "gold"),
];

/// One store in the zone `z1`, with an admin, and the commands to it.
struct Scene {
    cluster: Cluster,
    endpoint: String,
    token: String,
}

impl Scene {
    async fn new() -> Self {
        let cluster = Cluster::start_open(Open::OwnSecurity, 1, &["--zone=z1"]);
        let mut scene = Self { endpoint: cluster.endpoint(0), cluster, token: String::new() };
        let file = scene.cluster.beside("token");
        scene.json(&format!("operator add ann --role=admin --valid-for=1d --save-token={}", file.display()));
        scene.token = std::fs::read_to_string(file).expect("a token").trim().to_owned();
        retry("the store's zone", || async { scene.run("keyspace set default --leader-zone=z1") }).await;
        scene
    }

    /// Returns a command's standard output, or its standard error if it fails.
    fn run(&self, line: &str) -> Result<String, String> {
        let args: Vec<_> = line.split_whitespace().collect();
        let (code, out, error) =
            self.cluster.cli(0).with_endpoints(&self.endpoint).with_token(&self.token).try_run(&args);
        if code == Some(0) { Ok(out) } else { Err(error) }
    }

    fn json(&self, line: &str) -> Value {
        let text = self.run(&format!("{line} -o json")).unwrap_or_else(|error| panic!("{line}: {error}"));
        serde_json::from_str(&text).expect("JSON")
    }

    fn create_from(&self, list: &str) -> Result<String, String> {
        let file = self.cluster.beside("list");
        std::fs::write(&file, list).expect("writes");
        self.run(&format!("keyspace create --from {}", file.display()))
    }

    fn as_admin<T>(&self, message: T) -> tonic::Request<T> {
        let mut request = tonic::Request::new(message);
        request
            .metadata_mut()
            .insert("authorization", format!("Bearer {}", self.token).parse().expect("ASCII"));
        request
    }

    /// Gives one keyspace each of [`SETTINGS`] by `create`, one by `set` and one by `--from`, and checks all three.
    fn define_in_every_way(&self) {
        let flags = SETTINGS.map(|(flag, value)| format!("--{flag}={value}")).join(" ");
        self.json(&format!("keyspace create created --alias=etcd.created.svc {flags}"));
        self.json("keyspace create changed");
        self.json(&format!("keyspace set changed --alias=etcd.changed.svc {flags}"));
        let [titles, values] =
            [SETTINGS.map(|it| it.0), SETTINGS.map(|it| it.1)].map(|cells| cells.join(";"));
        let list = format!("name;alias;{titles}\nlisted;etcd.listed.svc;{values}");
        assert!(self.create_from(&list).expect("valid").contains("1 keyspace created"));
        assert!(self.create_from(&list).expect("idempotent").contains("1 existed already"));
        for name in ["created", "changed", "listed"] {
            let found = self.json(&format!("keyspace describe {name}"));
            let expected = json!({
                "replicas_wanted": 1, "closed": true, "leader_zone": "z1", "auto_compaction": "5m", "record_authors": true,
                "aliases": [format!("etcd.{name}.svc")],
                "limits": {
                    "storage_bytes": 8 << 20, "requests_per_second": 500, "requests_burst": 600, "bytes_per_second": 1 << 20,
                    "bytes_burst": 2 << 20, "list_bytes": 64 << 10, "watches": 7, "leases": 8, "connections": 9,
                    "class": "gold",
                },
            });
            for (field, value) in expected.as_object().expect("an object") {
                assert_eq!(&found[field], value, "{field} of {name}");
            }
            assert!(
                self.create_from(&found.to_string()).expect("its own output").contains("1 existed already")
            );
        }
        let reset = self.json(
            "keyspace set changed --closed=false --record-authors=false --watches=none --leader-zone=none",
        );
        for field in ["/closed", "/record_authors", "/leader_zone", "/limits/watches"] {
            assert!(reset.pointer(field).is_none_or(Value::is_null), "{field}: {reset}");
        }
        assert_eq!((&reset["limits"]["leases"], &reset["auto_compaction"]), (&8.into(), &"5m".into()));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn create_set_and_lists_accept_the_same_settings_and_an_invalid_one_changes_nothing() {
    let scene = Scene::new().await;
    scene.define_in_every_way();
    let table = scene.run("keyspace describe created").expect("exists");
    let compacted = table.lines().find(|line| line.contains("compacted up to")).expect("a row");
    assert!(!compacted.contains("-1"), "{table}");

    for (line, why) in [
        ("keyspace create new --watches=1 --leader-zone=z2", "no store is in the zone"),
        ("keyspace create new --closed --alias=etcd.created.svc", "selects the keyspace created"),
        ("keyspace set changed --closed --watches=1 --leader-zone=z2", "no store is in the zone"),
        ("keyspace set changed --leader-zone=z1 --storage=1KiB", "2048KiB or more"),
    ] {
        assert!(scene.run(line).expect_err(line).contains(why), "{line}");
    }
    for (list, why) in [
        ("name,storage\nnew,1GiB\nnewer,8", "line 3: the limit for storage"),
        ("name,alias\nnew,etcd.created.svc", "selects the keyspace created"),
        ("name,compaction\nlisted,1h", "exists already, and has other settings"),
    ] {
        assert!(scene.create_from(list).expect_err(list).contains(why), "{list}");
    }
    assert!(scene.run("keyspace describe new").is_err());
    let kept = scene.json("keyspace describe changed");
    assert!(
        [&kept["closed"], &kept["leader_zone"], &kept["limits"]["watches"]].iter().all(|it| it.is_null()),
        "{kept}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn an_update_changes_exactly_its_fields_and_the_diagnosis_is_that_of_explain() {
    let scene = Scene::new().await;
    let channel = scene.cluster.channel(0).await;
    let limits = KeyspaceLimits {
        watches: Some(7),
        leases: Some(8),
        record_authors: Some(true),
        ..Default::default()
    };
    let older = NewKeyspace { name: "a".into(), limits: Some(limits), ..Default::default() };
    let created =
        KeyspacesClient::new(channel.clone()).create_keyspace(scene.as_admin(older)).await.expect("created");
    assert!(created.into_inner().keyspace.and_then(|it| it.settings).is_some_and(|it| it.record_authors));
    scene.json("keyspace set a --alias=old.svc --closed=false");

    let mut client = KeyspacesClient::new(channel.clone());
    let definition = NewKeyspace {
        name: "a".into(),
        closed: true,
        limits: Some(KeyspaceLimits { requests_per_second: Some(1), ..Default::default() }),
        settings: Some(KeyspaceSettings { aliases: vec!["new.svc".into()], ..Default::default() }),
        ..Default::default()
    };
    let update = |fields: &[&str]| {
        let fields = fields.iter().map(|field| (*field).to_owned()).collect();
        scene.as_admin(UpdateKeyspaceRequest {
            definition: Some(definition.clone()),
            fields,
            ..Default::default()
        })
    };
    for fields in [&["closed", "limits.watchers"][..], &[]] {
        assert_eq!(
            client.update_keyspace(update(fields)).await.expect_err("invalid").code(),
            Code::InvalidArgument
        );
    }
    let taken = client.create_keyspace(scene.as_admin(definition.clone())).await.expect_err("it exists");
    assert_eq!(taken.code(), Code::AlreadyExists);
    let fields = ["limits.watches", "limits.requests_per_second", "settings.aliases"];
    let updated = client.update_keyspace(update(&fields)).await.expect("valid").into_inner();
    assert_eq!(
        updated.limits,
        Some(KeyspaceLimits { watches: None, requests_per_second: Some(1), ..limits })
    );
    let keyspace = updated.keyspace.expect("described");
    assert_eq!(
        (keyspace.closed, keyspace.settings.expect("an alias").aliases),
        (false, vec!["new.svc".to_owned()])
    );

    retry("both name the rate limit", || async {
        let mut kv = scene.cluster.kv(0).await;
        for _ in 0..10 {
            let _ = kv.put(addressed(PutRequest { key: "k".into(), ..Default::default() }, "a")).await;
        }
        let request = scene.as_admin(HealthRequest { group: "a".into(), ..Default::default() });
        let health =
            AdminClient::new(channel.clone()).health(request).await.map_err(|status| status.to_string())?;
        let (found, explained) = (health.into_inner().diagnosis.unwrap_or_default(), scene.json("explain a"));
        let agree = found.problem == "rate-limited"
            && explained["cause"]["name"] == found.problem
            && explained["state"] == found.state
            && explained["requests"]["failures"] == json!(found.failures);
        agree.then_some(()).ok_or_else(|| format!("{found:?} and {explained}"))
    })
    .await;
}
