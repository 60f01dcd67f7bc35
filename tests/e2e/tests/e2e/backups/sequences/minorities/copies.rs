//! Commands after which an operator relies on other copies of the data: the removal of a store, a hand-over, and the report of a
//! restorable time.

use std::time::{Duration, SystemTime};

use pontoon_harness::{PATIENCE, retry, until};
use pontoon_proto::etcdserverpb::MemberRemoveRequest;
use pontoon_proto::etcdserverpb::cluster_client::ClusterClient;
use tonic::Code;

use super::Run;
use super::groups::{Group, Items};
use super::stores::{FAULT_LENGTH, Fault, MAIN, OTHER, STANDBY};

impl Run {
    /// Calls etcd's `MemberRemove` until it succeeds. The fault ends after the first failure.
    async fn remove_member(&mut self, id: u64) {
        self.stores.sites.note(format!("[{MAIN}] $ etcdctl member remove {id:x}"));
        let remove = |channel| async move {
            ClusterClient::new(channel).member_remove(MemberRemoveRequest { id }).await
        };
        if let Ok(Ok(_)) = tokio::time::timeout(FAULT_LENGTH, remove(self.stores.admin())).await {
            return;
        }
        self.stores.heal();
        retry("the member's removal", || async {
            match remove(self.stores.admin()).await {
                Err(status) if status.code() != Code::NotFound => Err(status.to_string()),
                _ => Ok(()),
            }
        })
        .await;
    }

    /// Removes a running store and destroys it. Every group must then survive the failure of another store.
    pub(super) async fn remove_store(&mut self, group: usize) {
        if !self.stores.has_spare() {
            return;
        }
        let mut replicas = self.describe(group).1;
        let store = replicas.swap_remove(self.random.below(replicas.len()));
        if self.random.below(2) == 0 {
            self.disturb(group, 1, Some(store));
        }
        // The calls go to the other stores, because the removed one may exit before it responds.
        let id = self.stores.members.remove(&store).expect("a member");
        if self.random.below(3) > 0 {
            self.remove_member(id).await;
        } else {
            self.stores.done(&format!("store remove {id:016x} --yes"));
        }
        self.stores.destroy(store);
        if self.stores.fault.minority.is_empty() {
            self.stores.begin(Fault { minority: vec![replicas[0]], is_pause: true });
        }
        self.write_and_check_all().await;
        self.stores.heal();
        self.stores.add_spare().await;
    }

    /// Moves a keyspace to the other cluster, writes to the old copy, and moves the keyspace back.
    pub(super) async fn move_away(&mut self, group: usize) {
        let (channels, line) = (self.connect(group, None).await, self.groups[group].command("move"));
        self.disturb(group, 2, None);
        self.stores.done(&format!("{line} --to={{{OTHER}}}"));
        self.assert_refused_everywhere(group, &channels, "its move").await;
        self.groups[group].check(&self.stores.sites.admin_channel(OTHER, 0)).await;
        let store = self.stores.majority()[0];
        let back = self.stores.sites.cluster(MAIN).endpoint(store);
        self.stores.succeed(OTHER, &format!("{line} --to={back}"), &[]);
    }

    /// Promotes the standby, and writes to the former primary.
    pub(super) async fn promote(&mut self) {
        let (group, channels) = (self.random.below(self.groups.len()), self.connect(0, None).await);
        let sites = &self.stores.sites;
        until("the standby follows", || sites.keyspaces(STANDBY).contains_key(&self.groups[0].name)).await;
        self.disturb(group, 2, None);
        self.stores.succeed(STANDBY, "standby promote", &[]);
        for group in (0..self.groups.len()).map(|n| (group + n) % self.groups.len()).collect::<Vec<_>>() {
            let (written, _) = self.use_everywhere(group, &channels).await;
            assert_eq!(written, Items::new(), "the former primary writes to {}", self.groups[group].name);
            self.groups[group].check(&self.stores.sites.admin_channel(STANDBY, 0)).await;
        }
    }

    /// Returns the time to which `status` says that the cluster can be restored.
    fn restorable_time(&mut self) -> Option<SystemTime> {
        let status = self.stores.attempt(MAIN, "status").document;
        Some(humantime::parse_rfc3339(status["backup"]["restorable_time"].as_str()?).expect("a time"))
    }

    /// Writes an item right before a fault. Once `status` reports a later time, a restore to that time must have the item.
    pub(super) async fn restore_to_reported_time(&mut self, group: usize) {
        let minority = self.describe(group).1.into_iter().take(1 + self.random.below(2)).collect();
        self.write(group).await;
        let written_at = SystemTime::now();
        self.stores.begin(Fault { minority, is_pause: true });
        let time = loop {
            if let Some(time) = self.restorable_time().filter(|time| *time > written_at) {
                break humantime::format_rfc3339(time);
            }
            let waited = written_at.elapsed().unwrap_or_default();
            assert!(waited < FAULT_LENGTH + PATIENCE, "the restorable time does not advance");
            if waited > FAULT_LENGTH {
                self.stores.heal();
            }
            tokio::time::sleep(Duration::from_millis(300)).await;
        };
        // The other cluster restores the copy, so the paused stores cannot complete the backup meanwhile.
        let (name, url) = (self.unique("copy"), self.stores.sites.backup_url(MAIN));
        let original = &self.groups[group];
        let line = format!("restore {url} --keyspace={} --as={name} --at={time} --yes", original.name);
        self.stores.sites.done(OTHER, &line);
        Group { name, header: None, ..original.clone() }
            .check(&self.stores.sites.admin_channel(OTHER, 0))
            .await;
        self.stores.heal();
    }
}
