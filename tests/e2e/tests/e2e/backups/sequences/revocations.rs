//! A cluster revokes the certificates of a tenant that has left it. Random sequences reach these cases only rarely.

use pontoon_harness::retry;
use pontoon_tls::Certificate;

use super::clients::probe;
use super::sites::{Site, Sites};

/// Creates a tenant at cluster 0, and returns its own certificate and one of the shared CA.
fn create(sites: &mut Sites, name: &str, label: &str, flags: &str) -> [Certificate; 2] {
    let directory = sites.path(label);
    sites.done(0, &format!("keyspace credentials {name} --create --out-dir={}{flags}", directory.display()));
    [
        Certificate { chain: directory.join("client.pem"), key: directory.join("client.key") },
        sites.sign(label, name),
    ]
}

fn revoke_and_delete(sites: &mut Sites, name: &str, certificates: &[Certificate], flags: &str) {
    for certificate in certificates {
        sites.done(0, &format!("keyspace certificates revoke {name} --pem={}", certificate.chain.display()));
    }
    sites.done(0, &format!("keyspace delete {name} --yes{flags}"));
}

async fn assert_opened(sites: &Sites, site: Site, keyspace: &str, certificates: &[Certificate]) {
    for certificate in certificates {
        let what = format!("{} does not open {keyspace}", certificate.chain.display());
        retry(&what, || probe(sites.client(site, certificate), keyspace)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_revocation_travels_only_with_the_keyspaces_that_it_protects() {
    let mut sites = Sites::start(None, 1, true);
    let earlier = create(&mut sites, "b", "earlier", "");
    revoke_and_delete(&mut sites, "b", &earlier, " --grace=0s");
    let [a, b, resting] = ["a", "b", "resting"].map(|name| create(&mut sites, name, name, ""));
    for (name, certificates, flags) in [("a", &a, " --grace=0s"), ("resting", &resting, "")] {
        sites.done(0, &format!("keyspace move {name} --to={{1}}"));
        revoke_and_delete(&mut sites, name, certificates, flags);
    }
    sites.done(1, "keyspace delete resting --yes");

    let [file, backup] = ["b.snapshot", "backup"].map(|name| sites.path(name).display().to_string());
    sites.done(0, &format!("keyspace save b --to={file}"));
    sites.done(0, &format!("backup {backup}"));
    sites.done(0, "keyspace clone b cloned");
    sites.done(0, "keyspace move cloned --to={1}");
    sites.done(1, &format!("keyspace restore from-file --from={file}"));
    sites.done(1, &format!("restore {backup} --keyspace=b --as=from-backup"));
    sites.done(0, "keyspace move b --to={1}");
    sites.done(1, "keyspace undelete resting");
    for (name, certificates) in [("a", &a), ("b", &b), ("resting", &resting)] {
        assert_opened(&sites, 1, name, certificates).await;
    }
    probe(sites.client(1, &earlier[1]), "b").await.expect_err("the earlier tenant's certificate is revoked");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_refused_restore_revokes_no_certificate_of_the_tenant_that_has_the_name() {
    let mut sites = Sites::start(None, 1, true);
    let moved = create(&mut sites, "a", "moved", "");
    sites.done(0, "put k moved --keyspace=a");
    sites.done(0, "keyspace move a --to={1}");
    revoke_and_delete(&mut sites, "a", &moved, " --grace=0s");
    create(&mut sites, "a", "later", "");
    sites.done(0, "put k later --keyspace=a");
    let backup = sites.path("backup").display().to_string();
    sites.done(0, &format!("backup {backup}"));
    for line in [
        format!("restore {backup} --keyspace=a"),
        format!("keyspace restore a --from={backup}"),
        format!("restore {backup} --without-operators"),
    ] {
        let outcome = sites.run(1, &line, None);
        assert!(!outcome.is_ok() && outcome.stderr.contains("exists already"), "{line}: {}", outcome.stderr);
        assert_opened(&sites, 1, "a", &moved).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_saved_file_revokes_no_listed_certificate_of_another_tenant_before_the_upgrade() {
    let mut sites = Sites::start(None, 1, false);
    let [a, _] = ["a", "b"].map(|name| create(&mut sites, name, name, ""));
    let [first, second] = ["a.snapshot", "b.snapshot"].map(|name| sites.path(name).display().to_string());
    sites.done(0, &format!("keyspace save a --to={first}"));
    sites.done(1, &format!("keyspace restore a --from={first}"));
    revoke_and_delete(&mut sites, "a", &a[..1], " --grace=0s");
    sites.done(0, &format!("keyspace save b --to={second}"));
    sites.done(1, &format!("keyspace restore b --from={second}"));
    assert_opened(&sites, 1, "a", &a[..1]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_promotes_a_tenant_with_its_shards_and_keeps_its_certificates() {
    let mut sites = Sites::start(None, 1, true);
    let a = create(&mut sites, "a", "a", " --shard=events,leases --domain=db.test");
    let until_copied = async |sites: &Sites, name: &str| {
        retry(name, || async { sites.keyspaces(2).remove(name).ok_or_else(|| "no copy".to_owned()) }).await
    };
    until_copied(&sites, "a").await;
    assert_eq!(
        sites.done(2, "standby promote a")["promoted"],
        serde_json::json!(["a", "a-events", "a-leases"])
    );
    for name in ["a", "a-events", "a-leases"] {
        probe(sites.admin(0), name).await.expect_err("it is fenced");
    }
    revoke_and_delete(&mut sites, "a", &a, "");
    let earlier = create(&mut sites, "b", "earlier", "");
    revoke_and_delete(&mut sites, "b", &earlier, " --grace=0s");
    let b = create(&mut sites, "b", "b", "");

    sites.done(2, "standby promote");
    assert_opened(&sites, 2, "a", &a).await;
    assert_opened(&sites, 2, "a-leases", &a[..1]).await;
    assert_opened(&sites, 2, "b", &b).await;
    probe(sites.client(2, &earlier[1]), "b").await.expect_err("the earlier tenant's certificate is revoked");
}
