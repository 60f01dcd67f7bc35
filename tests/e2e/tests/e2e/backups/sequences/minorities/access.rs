//! Commands that take access away, or give a name to new data.

use std::time::Duration;

use futures_util::future::join_all;
use futures_util::{StreamExt as _, stream};
use pontoon_harness::addressed;
use pontoon_proto::etcdserverpb::watch_client::WatchClient;
use pontoon_proto::etcdserverpb::watch_request::RequestUnion;
use pontoon_proto::etcdserverpb::{WatchCreateRequest, WatchRequest, WatchResponse};
use pontoon_tls::Certificate;
use tonic::Streaming;
use tonic::transport::Channel;

use super::super::clients::in_time;
use super::Run;
use super::stores::MAIN;

/// The time for which a watcher that has lost its rights waits for an event.
const SILENCE: Duration = Duration::from_secs(1);
/// The errors of a command whose subject is gone.
const GONE: &[&str] = &["there is no", "does not exist"];

async fn watch(channel: &Channel, keyspace: &str) -> Streaming<WatchResponse> {
    let all =
        WatchCreateRequest { key: "\0".into(), range_end: "\0".into(), ..WatchCreateRequest::default() };
    let create = WatchRequest { request_union: Some(RequestUnion::CreateRequest(all)) };
    let requests = addressed(stream::iter([create]).chain(stream::pending()), keyspace);
    let mut responses = in_time(WatchClient::new(channel.clone()).watch(requests)).await.expect("a stream");
    let created = responses.message().await.expect("a response").expect("a response");
    assert!(created.created && !created.canceled, "{created:?}");
    responses
}

async fn has_event(mut responses: Streaming<WatchResponse>) -> bool {
    let event = async {
        while let Ok(Some(response)) = responses.message().await {
            if !response.events.is_empty() {
                return true;
            }
        }
        false
    };
    tokio::time::timeout(SILENCE, event).await.unwrap_or(false)
}

impl Run {
    /// Runs a command that takes a certificate's access to a group away, and then uses the certificate at every store.
    async fn withdraw(&mut self, group: usize, certificate: &Certificate, line: &str) -> Vec<Channel> {
        let channels = self.connect(group, Some(certificate)).await;
        let watched = channels.iter().filter(|_| !self.groups[group].is_log);
        let watchers = join_all(watched.map(|channel| watch(channel, &self.groups[group].name))).await;
        self.disturb(group, 2, None);
        self.stores.succeed(MAIN, line, GONE);
        self.assert_refused_everywhere(group, &channels, line).await;
        self.write(group).await;
        let events = join_all(watchers.into_iter().map(has_event)).await;
        assert!(!events.contains(&true), "watchers get events after {line}: {events:?}");
        channels
    }

    pub(super) async fn revoke(&mut self, group: usize) {
        let (name, label) = (self.groups[group].name.clone(), self.unique("client"));
        let certificate = if self.random.below(2) == 0 {
            self.stores.sites.sign(&label, &name)
        } else {
            let directory = self.stores.sites.path(&label);
            self.stores.done(&format!("keyspace credentials {name} --out-dir={}", directory.display()));
            Certificate { chain: directory.join("client.pem"), key: directory.join("client.key") }
        };
        let line = format!("keyspace certificates revoke {name} --pem={}", certificate.chain.display());
        self.withdraw(group, &certificate, &line).await;
    }

    /// Removes an owner or an admin, and then restores a backup that has it.
    pub(super) async fn remove_operator(&mut self, group: usize) {
        let name = self.unique("operator");
        let role = match self.random.below(2) {
            0 => "admin".to_owned(),
            _ => format!("owner --owns={}", self.groups[group].name),
        };
        self.stores.done(&format!("operator add {name} --certificate={name} --role={role}"));
        let backup = self.stores.sites.path(&format!("backup-with-{name}")).display().to_string();
        self.stores.done(&format!("backup {backup}"));
        let certificate = self.stores.sites.sign_operator(&name);
        let channels = self.withdraw(group, &certificate, &format!("operator remove {name}")).await;
        // The restore may refuse the groups that have changed since. It must not bring the operator back either way.
        self.stores.attempt(MAIN, &format!("restore {backup} --yes"));
        self.assert_refused_everywhere(group, &channels, "a restore of the removed operator").await;
    }

    /// Deletes a group during a fault, which may outlast the command. Returns the admin's channels to every store.
    async fn delete_during_fault(&mut self, group: usize) -> Vec<Channel> {
        let (channels, (id, _)) = (self.connect(group, None).await, self.describe(group));
        self.disturb(group, 2, None);
        self.stores.succeed(MAIN, &format!("{} --id={id}", self.groups[group].command("delete")), GONE);
        self.groups[group].forget();
        channels
    }

    fn create(&mut self, group: usize) {
        self.stores.succeed(MAIN, &self.groups[group].command("create"), &["exists already"]);
    }

    pub(super) async fn delete(&mut self, group: usize) {
        let channels = self.delete_during_fault(group).await;
        self.assert_refused_everywhere(group, &channels, "its deletion").await;
        self.create(group);
        self.groups[group].check(&self.stores.admin()).await;
    }

    /// Checks that every store serves only the new group of a name.
    async fn assert_new_everywhere(&mut self, group: usize, channels: &[Channel]) {
        let (written, read) = self.use_everywhere(group, channels).await;
        read.iter().for_each(|found| self.groups[group].assert_current(found));
        self.groups[group].items.extend(written);
        self.groups[group].check(&self.stores.admin()).await;
    }

    pub(super) async fn reuse(&mut self, group: usize) {
        let channels = self.delete_during_fault(group).await;
        self.create(group);
        self.assert_new_everywhere(group, &channels).await;
    }

    /// Replaces a keyspace with a file that has an earlier revision.
    pub(super) async fn restore_under_name(&mut self, group: usize) {
        let (file, saved) = (self.unique("saved"), self.groups[group].clone());
        let file = self.stores.sites.path(&file).display().to_string();
        self.stores.done(&format!("{} --to={file}", saved.command("save")));
        self.write(group).await;
        self.groups[group].check(&self.stores.admin()).await;
        let channels = self.delete_during_fault(group).await;
        let line = format!("{} --from={file} --yes", saved.command("restore"));
        self.stores.succeed(MAIN, &line, &["exists already"]);
        self.groups[group].former_items.retain(|item| !saved.items.contains(item));
        self.groups[group].items = saved.items;
        self.assert_new_everywhere(group, &channels).await;
    }
}
