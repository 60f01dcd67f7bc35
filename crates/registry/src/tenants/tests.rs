use std::collections::BTreeMap;

use pontoon_proto::peer::features;

use super::super::batch::Batch;
use super::super::commands::meta_command::{Change, CreateGroup};
use super::super::{
    CertificateRecord, ClusterVersion, ControlCommand, MetaCommand, MetaReply, PutCertificates,
    RestoreCommand, Retirement, StoreRecord,
};
use super::*;

const NOW_MS: u64 = 1000;

/// A registry, and the calls of the admin API that change tenants.
struct Cluster {
    registry: Registry,
    keys: u8,
    deletions: u64,
}

impl Cluster {
    fn new(is_finalized: bool) -> Self {
        let store = StoreRecord { store: 1, features: features::SUPPORTED, ..StoreRecord::default() };
        let mut cluster = Self { registry: Registry::bootstrap([store]), keys: 0, deletions: 0 };
        if is_finalized {
            cluster.finalize();
        }
        cluster
    }

    fn finalize(&mut self) {
        assert_eq!(self.registry.apply(&ControlCommand::finalize().to_bytes()).error, "");
    }

    fn tenants(&self) -> Tenants<'_> {
        Tenants(&self.registry)
    }

    fn named(&self, name: &str) -> &GroupRecord {
        self.registry.group_named(name).expect("the keyspace exists")
    }

    fn apply(&mut self, change: Change) -> MetaReply {
        self.registry.apply(&MetaCommand { change: Some(change) }.to_bytes())
    }

    fn run(&mut self, batch: &Batch) -> Result<(), String> {
        let mut atomic = self.registry.clone();
        let reply = atomic.apply(&batch.to_bytes());
        if !reply.is_done() {
            assert_eq!(atomic, self.registry, "a rejected batch changes nothing");
            return Err(reply.error);
        }
        for (change, _) in batch.changes() {
            let is_new = matches!(change, Change::ConfigureGroup(_));
            assert!(!is_new || self.registry.version() >= ClusterVersion::V0_4, "0.3 would diverge");
            self.apply(change.clone());
        }
        assert_eq!(Registry::decode(&atomic.encode_to_vec()).as_ref(), Ok(&self.registry));
        Ok(())
    }

    /// Creates a keyspace unless it exists. Returns whether it is new.
    fn create(&mut self, name: &str) -> Result<bool, String> {
        self.tenants().check_creation(&NewKeyspace { name: name.to_owned(), ..NewKeyspace::default() })?;
        let create =
            CreateGroup { name: name.to_owned(), kind: GroupKind::Kv as i32, replicas: 0, wished: 0 };
        Ok(self.apply(Change::CreateGroup(create)).is_done())
    }

    fn put(&self, name: &str, from_backup: bool) -> PutCertificates {
        let key_sha256 = vec![self.keys; 32].into();
        let certificate = KeyspaceCertificate { key_sha256, ends_ms: 2 * NOW_MS, ..Default::default() };
        let records = vec![CertificateRecord { certificate, ..CertificateRecord::default() }];
        PutCertificates { group: self.named(name).group, records, from_backup, at_ms: NOW_MS }
    }

    /// Acts like `keyspace credentials --create`. Keyspaces that exist have data.
    fn issue(&mut self, name: &str, shards: &[&str]) -> Result<(), String> {
        self.keys += 1;
        self.create(name)?;
        for shard in shards {
            let is_blank = self.create(shard)?;
            self.tenants().check_claim(self.named(name), self.named(shard), is_blank, NOW_MS)?;
        }
        let claimed: Vec<_> = shards.iter().map(|shard| self.named(shard)).collect();
        let batch = self.tenants().certification(self.named(name), &claimed, self.put(name, false))?;
        self.run(&batch)
    }

    /// Acts like that command in release 0.3, which checks nothing.
    fn issue_in_0_3(&mut self, names: &[&str]) {
        self.keys += 1;
        for name in names {
            self.create(name).expect("no shard is recorded");
            assert!(self.apply(Change::PutCertificates(self.put(name, true))).is_done());
        }
    }

    fn delete(&mut self, name: &str, with_shards: bool) {
        self.deletions += 1;
        let (record, retirement) = (self.named(name), Retirement { at_ms: self.deletions, until_ms: NOW_MS });
        let shards = if with_shards { self.tenants().shards(record) } else { Vec::new() };
        let batch = self.tenants().deletion(name, record.group, &shards, Some(retirement));
        self.run(&batch).expect("deletes");
    }

    fn undelete(&mut self, group: u64, name: &str) -> Result<(), String> {
        let batch = self.tenants().undeletion(&self.registry.groups[&group], name)?;
        self.run(&batch)
    }

    fn shards(&self, name: &str) -> Vec<String> {
        self.tenants().shard_names(self.named(name))
    }

    fn problems(&self) -> Vec<(String, ShardProblemKind)> {
        self.tenants().problems(NOW_MS, 9).into_iter().map(|it| (it.keyspace.clone(), it.kind())).collect()
    }
}

#[test]
fn a_tenant_is_renewed_deleted_and_undeleted_as_one() {
    for is_finalized in [false, true] {
        let mut cluster = Cluster::new(is_finalized);
        cluster.issue("dev", &["dev-events", "dev-leases"]).expect("issues");
        cluster.issue("dev", &[]).expect("renews");
        assert_eq!(cluster.registry.credentials.of_key(&[2; 32]).len(), 3);
        let again = cluster.tenants().certification(cluster.named("dev"), &[], cluster.put("dev", false));
        cluster.run(&again.expect("is planned")).expect("a request may be repeated");
        assert!(cluster.issue("dev-events", &[]).is_err_and(|error| error.contains("is a shard of dev")));

        let (old, old_events) = (cluster.named("dev").group, cluster.named("dev-events").group);
        cluster.delete("dev", true);
        assert_eq!(cluster.registry.names.len(), 1);
        cluster.issue("dev", &["dev-leases"]).expect("the name is free");
        assert!(cluster.undelete(old_events, "dev-events").is_err(), "its parent's name is taken");
        cluster.undelete(old, "old").expect("undeletes");
        assert_eq!(cluster.shards("old"), ["old-events", "old-leases"]);
        assert_eq!(cluster.shards("dev"), ["dev-leases"]);
        assert!(cluster.problems().is_empty());
    }
}

#[test]
fn a_name_alone_does_not_make_a_shard() {
    for is_finalized in [false, true] {
        let mut cluster = Cluster::new(is_finalized);
        cluster.issue("shop-events", &[]).expect("issues");
        cluster.create("shop").expect("creates");
        cluster.create("shop-leases").expect("creates");
        assert!(cluster.issue("shop", &["shop-events"]).is_err_and(|error| error.contains("another tenant")));
        assert!(cluster.issue("shop", &["shop-leases"]).is_err_and(|error| error.contains("not a shard")));
        cluster.delete("shop", true);
        assert_eq!(cluster.registry.names.len(), 3);
    }
}

#[test]
fn the_shards_of_release_0_3_are_adopted_only_if_that_is_safe() {
    let mut cluster = Cluster::new(false);
    cluster.issue_in_0_3(&["a", "a-events", "a-pods"]);
    cluster.issue_in_0_3(&["dev", "dev-events", "dev-leases"]);
    cluster.delete("dev", false);
    cluster.issue_in_0_3(&["dev", "dev-events"]);
    assert!(cluster.registry.apply(&RestoreCommand::expect("b-copy", 7).to_bytes()).is_done());
    cluster.issue_in_0_3(&["b", "b-copy"]);

    let expected = [
        ("dev-events", ShardProblemKind::Shared),
        ("b-copy", ShardProblemKind::Unconfirmed),
        ("dev-leases", ShardProblemKind::Orphaned),
    ];
    assert_eq!(cluster.problems(), expected.map(|(name, kind)| (name.to_owned(), kind)));
    assert_eq!(["a", "b", "dev"].map(|name| cluster.shards(name).len()), [2, 0, 0]);
    assert!(cluster.issue("dev", &["dev-leases"]).is_err());

    cluster.finalize();
    cluster.issue("a", &[]).expect("renews");
    assert_eq!(recorded_parent(cluster.named("a-pods")), Some("a"));
    cluster.delete("a", false);
    assert!(cluster.create("a").is_err_and(|error| error.contains("a-events is a shard of an earlier")));
}

#[test]
fn a_shard_of_release_0_3_is_reported_while_a_deleted_tenant_can_open_it() {
    let mut cluster = Cluster::new(false);
    // The second tenant has taken the first one's shard over, so its deletion leaves that shard behind.
    cluster.issue_in_0_3(&["dev", "dev-pods"]);
    let for_good = cluster.tenants().deletion("dev", cluster.named("dev").group, &[], None);
    cluster.run(&for_good).expect("deletes");
    cluster.issue_in_0_3(&["dev", "dev-pods"]);
    cluster.delete("dev", true);
    for name in ["gone-events", "gone-old"] {
        cluster.keys += 1;
        cluster.create(name).expect("creates");
        let mut put = cluster.put(name, false);
        put.records[0].certificate.common_name = "gone".to_owned();
        assert!(cluster.apply(Change::PutCertificates(put)).is_done());
    }
    let expected = ["dev-pods", "gone-events"].map(|name| (name.to_owned(), ShardProblemKind::Orphaned));
    assert_eq!(cluster.problems(), expected);
}

/// Runs random commands on a few names that collide. The model knows the tenant of each keyspace and of each key.
#[test]
fn no_sequence_of_commands_lets_a_key_open_another_tenant() {
    const NAMES: [&str; 5] = ["a", "b", "a-events", "a-leases", "b-events"];
    for seed in 0..300_u64 {
        let mut generator = pontoon_testing::Random(seed);
        let mut random = |bound: usize| generator.below(bound);
        let mut cluster = Cluster::new(false);
        let (mut tenant_of, mut tenant_of_key) = (BTreeMap::new(), BTreeMap::new());
        for step in 0..30 {
            let (name, before) = (NAMES[random(NAMES.len())], cluster.registry.clone());
            let deleted: Vec<_> = before.groups.retired().map(|record| record.group).collect();
            let mut subject = before.group_named(name).map(|record| record.group);
            match random(12) {
                0..=5 => {
                    let mut shards = NAMES.to_vec();
                    shards.retain(|shard| parent_name(shard) == Some(name) && random(2) == 0);
                    let _ = cluster.issue(name, &shards);
                    if let Some(parent) = cluster.registry.group_named(name).map(|record| record.group) {
                        let tenant = *tenant_of.entry(parent).or_insert(parent);
                        tenant_of_key.insert(cluster.keys, tenant);
                        for record in cluster.registry.groups.values() {
                            let is_certified =
                                cluster.registry.credentials.get(record.group, &[cluster.keys; 32]);
                            tenant_of
                                .entry(record.group)
                                .or_insert_with(|| is_certified.map_or(record.group, |_| tenant));
                        }
                    }
                }
                6..=8 if subject.is_some() => cluster.delete(name, random(4) > 0),
                9 | 10 if !deleted.is_empty() => {
                    let group = deleted[random(deleted.len())];
                    let name = if random(2) == 0 { name } else { &before.groups[&group].name };
                    subject = Some(group);
                    let _ = cluster.undelete(group, name);
                }
                11 => cluster.finalize(),
                _ => {}
            }
            let at = format!("seed {seed}, step {step}");
            for record in cluster.registry.credentials.certificates() {
                assert_eq!(
                    tenant_of_key[&record.certificate.key_sha256[0]], tenant_of[&record.group],
                    "{at}"
                );
            }
            for change in cluster.registry.groups.changes_since(&before.groups) {
                let tenant = subject.map(|group| tenant_of[&group]);
                assert!(change.before.is_none() || Some(tenant_of[&change.group]) == tenant, "{at}");
            }
        }
    }
}
