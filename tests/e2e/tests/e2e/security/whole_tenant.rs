//! Commands that take a keyspace together with its shards, on secure clusters.

use std::path::{Path, PathBuf};

use pontoon_harness::{Background, Cli, golden_directory, retry, text, three_ports};
use pontoon_node::internal::RegistryMachine;
use pontoon_proto::etcdserverpb::kv_client::KvClient;
use pontoon_proto::etcdserverpb::{PutRequest, RangeRequest};
use pontoon_proto::v1::credentials_client::CredentialsClient;
use pontoon_proto::v1::{AddCertificatesRequest, KeyspaceCertificate};
use pontoon_registry::Registry;
use pontoon_registry::internal::Tenants;
use pontoon_tls::{Certificate, ClientTls, Summary};
use serde_json::{Value, json};
use tonic::Code;
use tonic::transport::{Channel, Endpoint};

/// A cluster from `pontoon init`.
struct Site {
    dir: PathBuf,
    port: u16,
    admin: Cli,
    _stores: Vec<Background>,
}

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

impl Site {
    fn start(dir: PathBuf, stores: usize) -> Self {
        let ports: Vec<_> = (0..stores).map(|_| three_ports()).collect();
        let list: Vec<_> =
            ports.iter().enumerate().map(|(n, port)| format!("n{n}=127.0.0.1:{port}")).collect();
        let init = format!("init {} --domain db.localhost --out-dir {}", list.join(" "), dir.display());
        Cli::default().run(&words(&init));
        let serve = |n| {
            Background::start(&words(&format!("serve --config {}/stores/n{n}/pontoon.toml", dir.display())))
        };
        let mut stores: Vec<_> = (0..stores).map(serve).collect();
        stores.iter_mut().for_each(Background::wait_ready);
        Self {
            admin: Cli::from_config(&dir.join("admin/pontoon.toml")),
            dir,
            port: ports[0],
            _stores: stores,
        }
    }

    #[track_caller]
    fn run(&self, line: &str) -> Value {
        serde_json::from_str(&self.admin.run(&words(&format!("{line} --output json")))).expect("JSON")
    }

    #[track_caller]
    fn fail(&self, line: &str, why: &str) {
        let error = self.admin.fail(&words(line));
        assert!(error.contains(why), "{line}: {error}");
    }

    fn credentials(&self, name: &str, flags: &str, out: &str) -> String {
        let out = self.dir.join(out);
        format!("keyspace credentials {name} --domain db.localhost --out-dir {} {flags}", out.display())
    }

    /// Issues a certificate, and returns its directory.
    #[track_caller]
    fn issue(&self, name: &str, flags: &str, out: &str) -> PathBuf {
        self.run(&self.credentials(name, flags, out));
        self.dir.join(out)
    }

    fn move_to(&self, name: &str, target: &Self) -> String {
        format!("keyspace move {name} --to {}/admin/pontoon.toml", target.dir.display())
    }

    fn channel(&self, host: &str, chain: PathBuf, key: PathBuf) -> Channel {
        let tls = ClientTls::load(self.dir.join("admin/ca.pem"), Some(Certificate { chain, key }));
        let endpoint = Endpoint::from_shared(format!("http://{host}:{}", self.port)).expect("an address");
        pontoon_tls::lazy_channel(&endpoint, Some(tls.expect("usable files")))
    }

    fn kv(&self, keyspace: &str, credentials: &Path) -> KvClient<Channel> {
        let host = format!("{keyspace}.db.localhost");
        KvClient::new(self.channel(&host, credentials.join("client.pem"), credentials.join("client.key")))
    }

    async fn put(&self, keyspace: &str, credentials: &Path, value: &str) {
        let put = PutRequest { key: "k".into(), value: value.to_owned().into(), ..PutRequest::default() };
        retry("a put", || async {
            self.kv(keyspace, credentials).put(put.clone()).await.map_err(|it| it.to_string())
        })
        .await;
    }

    async fn try_get(&self, keyspace: &str, credentials: &Path) -> Result<String, String> {
        let found = self
            .kv(keyspace, credentials)
            .range(RangeRequest { key: "k".into(), ..Default::default() })
            .await;
        let kvs = found.map_err(|status| status.to_string())?.into_inner().kvs;
        Ok(kvs.first().map(|kv| text(&kv.value)).unwrap_or_default())
    }

    async fn get(&self, keyspace: &str, credentials: &Path) -> String {
        retry("a get", || self.try_get(keyspace, credentials)).await
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reused_name_reaches_no_shard_of_another_tenant() {
    let home = tempfile::tempdir().expect("a directory");
    // With four stores, some keyspaces have no replica on the store that gets the commands.
    let site = Site::start(home.path().join("a"), 4);
    let old = site.issue("dev", "--create --shard events,leases", "old");
    site.put("dev-events", &old, "old").await;
    assert_eq!(site.run("keyspace delete dev --yes")["shards"], json!(["dev-events", "dev-leases"]));
    let new = site.issue("dev", "--create --shard events,leases", "new");
    assert_eq!(site.get("dev-events", &new).await, "");
    site.put("dev-leases", &new, "new").await;
    site.try_get("dev-leases", &old).await.expect_err("the old tenant is deleted");
    site.run("keyspace undelete dev --as earlier");
    assert_eq!(site.get("earlier-events", &old).await, "old");
    site.try_get("dev-leases", &old).await.expect_err("it is another tenant's");

    // Neither the command nor the call that release 0.3 makes opens another tenant's keyspace.
    let shop = site.issue("shop", "--create", "shop");
    let (summary, _) =
        Summary::read_pem(&std::fs::read(shop.join("client.pem")).expect("reads")).expect("PEM").remove(0);
    let certificate = KeyspaceCertificate {
        key_sha256: summary.key.to_vec().into(),
        common_name: summary.common_name,
        ends_ms: summary.ends_ms,
        ..Default::default()
    };
    let admin = site.channel("127.0.0.1", site.dir.join("admin/admin.pem"), site.dir.join("admin/admin.key"));
    let claim = async |name: &str| {
        let (name, certificates) = (name.to_owned(), vec![certificate.clone()]);
        let request = AddCertificatesRequest { name, certificates, from_backup: true, ..Default::default() };
        CredentialsClient::new(admin.clone()).add_certificates(request).await
    };
    for resource in ["a", "b", "c", "d"] {
        let name = format!("shop-{resource}");
        site.run(&format!("keyspace create {name} --closed --replicas 1"));
        site.run(&format!("put k theirs --keyspace {name}"));
        site.fail(
            &site.credentials("shop", &format!("--create --shard /{resource}"), "stolen"),
            "not a shard",
        );
        assert_eq!(claim(&name).await.expect_err("it has data").code(), Code::FailedPrecondition);
    }
    site.run("keyspace create shop-leases --closed");
    claim("shop-leases").await.expect("an unused keyspace becomes a shard");
    site.run("keyspace set shop-a --shard-of shop");
    assert_eq!(site.get("shop-a", &site.issue("shop", "--renew", "shop")).await, "theirs");
    assert_eq!(site.run("keyspace describe shop")["shards"], json!(["shop-a", "shop-leases"]));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_tenant_is_cloned_restored_explained_and_moved_with_its_shards() {
    let home = tempfile::tempdir().expect("a directory");
    let [source, target] = ["a", "b"].map(|name| Site::start(home.path().join(name), 1));
    let own = source.issue("dev", "--create --shard events,/pods", "dev");
    for name in ["dev", "dev-events", "dev-pods"] {
        source.put(name, &own, name).await;
    }
    let backup = home.path().join("backup").display().to_string();
    source.run(&format!("backup {backup}"));
    source.run("keyspace clone dev one");
    source.run(&format!("keyspace restore two --from {backup} --saved-name dev --at 2"));
    source.run(&format!("restore {backup} --keyspace dev --as three"));
    for name in ["one", "two", "three"] {
        let shard = format!("{name}-pods");
        assert_eq!(source.get(&shard, &source.issue(name, "--create", name)).await, "dev-pods");
        source.try_get(&shard, &own).await.expect_err("a copy has its own certificates");
    }
    source.fail("keyspace clone one two", "exists already");
    source.run("keyspace clone dev alone --without-shards");
    source.fail("keyspace describe alone-events", "no keyspace");

    source.run("keyspace set one-events --storage 2MiB");
    let value = "x".repeat(900_000);
    for _ in 0..2 {
        source.put("one-events", &source.dir.join("one"), &value).await;
    }
    retry("the diagnosis", || async {
        let explained = source.admin.run(&["explain", "one"]);
        if explained.contains("Its shard one-events") { Ok(()) } else { Err(explained) }
    })
    .await;

    source.fail(&source.move_to("dev-events", &target), "is a shard of dev");
    let moving = source.move_to("dev", &target);
    source.fail(
        &format!("{moving} --failure-test {}", pontoon_node::internal::DriverStep::HandOver.after()),
        "dies here",
    );
    source.run(&format!("{moving} --cancel"));
    assert_eq!(source.get("dev-events", &own).await, "dev-events");
    target.fail("keyspace describe dev-pods", "no keyspace");
    source.fail(
        &format!("{moving} --failure-test {}", pontoon_node::internal::DriverStep::RestoreGroup.after()),
        "dies here",
    );
    source.run(&moving);
    for name in ["dev", "dev-events", "dev-pods"] {
        assert_eq!(target.get(name, &own).await, name);
        source.try_get(name, &own).await.expect_err("it has moved");
    }
    target.run(&target.move_to("dev", &source));
    assert_eq!(source.get("dev-pods", &own).await, "dev-pods");
    assert_eq!(source.run("keyspace describe dev")["shards"], json!(["dev-events", "dev-pods"]));
}

#[tokio::test(flavor = "multi_thread")]
async fn moving_or_restoring_one_tenant_does_not_lock_out_another() {
    let home = tempfile::tempdir().expect("a directory");
    let [source, target] = ["a", "b"].map(|name| Site::start(home.path().join(name), 1));
    let [a, ..] = ["a", "b", "c"].map(|name| source.issue(name, "--create", name));
    source.put("a", &a, "kept").await;
    source.run(&source.move_to("a", &target));
    source.run(&format!("keyspace certificates revoke a --pem {}/client.pem", a.display()));
    source.run("keyspace delete a --yes");
    source.run(&source.move_to("b", &target));
    let backup = home.path().join("backup").display().to_string();
    source.run(&format!("backup {backup}"));
    target.run(&format!("restore {backup} --keyspace c"));
    assert_eq!(target.run("keyspace certificates list a")["certificates"][0]["state"], "valid");
    assert_eq!(target.get("a", &a).await, "kept");
    target.fail(&target.move_to("a", &source), "it has revoked the certificate");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_load_does_not_join_the_keyspaces_of_two_tenants() {
    let home = tempfile::tempdir().expect("a directory");
    let [site, other] = ["a", "b"].map(|name| Site::start(home.path().join(name), 1));
    let dev = site.issue("dev", "--create --shard events", "dev");
    site.put("dev-events", &dev, "secret").await;
    let [backup, file] = ["backup", "file"].map(|name| home.path().join(name).display().to_string());
    site.run(&format!("backup {backup}"));

    // Another tenant has the name of the copy's shard, and has not written yet.
    let blank = site.issue("shop-events", "--create", "blank");
    for line in [
        "keyspace clone dev shop".to_owned(),
        format!("keyspace restore shop --from {backup} --saved-name dev"),
        format!("restore {backup} --keyspace dev --as shop"),
    ] {
        site.fail(&line, "is not a shard of shop");
        site.fail("keyspace describe shop", "no keyspace");
    }
    assert_eq!(site.get("shop-events", &blank).await, "");
    let blank = other.issue("dev-events", "--create", "blank");
    other.fail(&format!("restore {backup} --without-operators"), "cannot become a shard");
    assert_eq!(other.get("dev-events", &blank).await, "");

    // Another tenant has the parent's name.
    other.run("keyspace delete dev-events --yes");
    other.run("keyspace delete dev --yes");
    other.put("dev", &other.issue("dev", "--create", "dev"), "theirs").await;
    other.fail(&format!("restore {backup} --keyspace dev-events"), "may be another tenant");

    // An interrupted clone has left a shard.
    let point = pontoon_node::internal::DriverStep::FillKeyspace.after();
    site.fail(&format!("keyspace clone dev web --failure-test {point}"), "dies here");
    site.issue("plain", "--create", "plain");
    site.run(&format!("keyspace save plain --to {file}"));
    other.issue("web", "--create", "web");
    let why = "web-events is a shard of an earlier keyspace web";
    site.fail("keyspace clone plain web", why);
    site.fail(&format!("keyspace restore web --from {file}"), why);
    other.fail(&other.move_to("web", &site), why);
    assert_eq!(site.run("keyspace clone dev web")["shards"], json!(["web-events"]));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_move_names_a_keyspace_that_may_be_a_shard() {
    let home = tempfile::tempdir().expect("a directory");
    let [source, target] = ["a", "b"].map(|name| Site::start(home.path().join(name), 1));
    source.issue("dev", "--create", "dev");
    let file = home.path().join("file").display().to_string();
    source.run(&format!("keyspace save dev --to {file}"));
    source.run(&format!("keyspace restore dev-pods --from {file} --with-credentials"));
    let (code, _, notes) = source.admin.try_run(&words(&source.move_to("dev", &target)));
    assert!(code == Some(0) && notes.contains("dev-pods is not moved with dev"), "{notes}");
}

/// The fixture holds a registry in format 6. Its keyspace `a` has the shard `a-events`, which only the setting identifies.
#[test]
fn a_registry_of_version_6_keeps_the_parent_of_a_shard() {
    let golden = golden_directory("registry-6-shards");
    assert_eq!(std::fs::read(golden.join("registry")).expect("reads")[..8], *b"PNTNREG\x06");
    let registry = RegistryMachine::open(&golden, Registry::default()).expect("opens").1.borrow().clone();
    assert_eq!(Tenants(&registry).shard_names(registry.group_named("a").expect("exists")), ["a-events"]);
}
