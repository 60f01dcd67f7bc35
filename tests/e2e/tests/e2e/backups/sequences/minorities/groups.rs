//! The expected keyspaces and logs, and their clients. An item is a key of a keyspace, or an entry of a log.

use std::collections::BTreeSet;

use pontoon_harness::{addressed, put_request, retry, text};
use pontoon_proto::etcdserverpb::kv_client::KvClient;
use pontoon_proto::etcdserverpb::{RangeRequest, ResponseHeader};
use pontoon_proto::v1::admin_client::AdminClient;
use pontoon_proto::v1::{AppendLogRequest, ReadLogRequest};
use tonic::transport::Channel;

use super::super::clients::in_time;
use super::Run;
use super::stores::Fault;

pub(super) type Items = BTreeSet<String>;

#[derive(Clone, Debug, Default)]
pub(super) struct Group {
    pub(super) name: String,
    pub(super) is_log: bool,
    /// The items whose writes were acknowledged.
    pub(super) items: Items,
    /// The items of earlier groups with this name.
    pub(super) former_items: Items,
    /// The last header that a client of this name has seen.
    pub(super) header: Option<ResponseHeader>,
}

impl Group {
    pub(super) fn all() -> [Self; 3] {
        [("shop", false), ("web", false), ("jobs", true)].map(|(name, is_log)| Self {
            name: name.to_owned(),
            is_log,
            ..Self::default()
        })
    }

    pub(super) fn command(&self, verb: &str) -> String {
        format!("{} {verb} {}", if self.is_log { "log" } else { "keyspace" }, self.name)
    }

    pub(super) async fn write(&self, channel: Channel, item: &str) -> Result<(), String> {
        if self.is_log {
            let (name, data) = (self.name.clone(), item.to_owned().into());
            let append = AppendLogRequest { name, data, ..AppendLogRequest::default() };
            in_time(AdminClient::new(channel).append_log(append)).await.map(drop)
        } else {
            in_time(KvClient::new(channel).put(addressed(put_request(item, ""), &self.name))).await.map(drop)
        }
    }

    /// Reads all items linearizably.
    pub(super) async fn read(&self, channel: Channel) -> Result<(Items, Option<ResponseHeader>), String> {
        if self.is_log {
            let read = ReadLogRequest { name: self.name.clone(), ..ReadLogRequest::default() };
            let found = in_time(AdminClient::new(channel).read_log(read)).await?;
            Ok((found.entries.iter().map(|entry| text(&entry.data)).collect(), None))
        } else {
            let all = RangeRequest { key: "\0".into(), range_end: "\0".into(), ..RangeRequest::default() };
            let found = in_time(KvClient::new(channel).range(addressed(all, &self.name))).await?;
            Ok((found.kvs.iter().map(|kv| text(&kv.key)).collect(), found.header))
        }
    }

    /// Writes `item` if there is one, and reads otherwise. Returns the items that a read has found.
    pub(super) async fn call(&self, channel: Channel, item: Option<&str>) -> Result<Items, String> {
        match item {
            Some(item) => self.write(channel, item).await.map(|()| Items::new()),
            None => Ok(self.read(channel).await?.0),
        }
    }

    /// Checks that a read has found all acknowledged items, and none of an earlier group.
    #[track_caller]
    pub(super) fn assert_current(&self, found: &Items) {
        let former: Vec<_> = self.former_items.intersection(found).collect();
        assert!(former.is_empty(), "{} shows the former tenant's {former:?}", self.name);
        let lost: Vec<_> = self.items.difference(found).collect();
        assert!(lost.is_empty(), "{} has lost the acknowledged {lost:?}", self.name);
    }

    /// Reads the group, and compares it with the model.
    pub(super) async fn check(&mut self, channel: &Channel) {
        let what = format!("{} is not served", self.name);
        let (found, header) = retry(&what, || self.read(channel.clone())).await;
        self.assert_current(&found);
        if let (Some(then), Some(now)) = (std::mem::replace(&mut self.header, header), header) {
            assert!(
                now.cluster_id != then.cluster_id
                    || (now.revision >= then.revision && now.raft_term >= then.raft_term),
                "{} goes back without a signal, from {then:?} to {now:?}",
                self.name
            );
        }
    }

    pub(super) fn forget(&mut self) {
        self.former_items.append(&mut self.items);
    }
}

impl Run {
    /// Writes a new item through a store of the majority, and returns it.
    pub(super) async fn write(&mut self, group: usize) -> String {
        let (item, channel) = (self.unique("item"), self.stores.admin());
        let group = &mut self.groups[group];
        retry(&format!("{} takes no writes", group.name), || group.write(channel.clone(), &item)).await;
        group.items.insert(item.clone());
        item
    }

    pub(super) async fn write_and_check_all(&mut self) {
        for group in 0..self.groups.len() {
            self.write(group).await;
            self.groups[group].check(&self.stores.admin()).await;
        }
    }

    /// Returns the id of a group, and the members that have its replicas.
    pub(super) fn describe(&mut self, group: usize) -> (String, Vec<usize>) {
        let described = self.stores.done(&self.groups[group].command("describe"));
        let replicas = described["replicas"].as_array().expect("a list");
        let members =
            self.stores.members.iter().filter(|(_, id)| replicas.contains(&format!("{id:016x}").into()));
        (described["id"].as_str().expect("an id").to_owned(), members.map(|(store, _)| *store).collect())
    }

    /// Pauses or cuts off up to `most` stores other than `spared`. Most faults hit the replicas of the group.
    pub(super) fn disturb(&mut self, group: usize, most: usize, spared: Option<usize>) {
        let mut options =
            if self.random.below(4) > 0 { self.describe(group).1 } else { self.stores.majority() };
        options.retain(|store| Some(*store) != spared);
        let size = (1 + self.random.below(most)).min(options.len());
        let minority = (0..size).map(|_| options.swap_remove(self.random.below(options.len()))).collect();
        self.stores.begin(Fault { minority, is_pause: self.random.below(2) == 0 });
    }

    /// Sends writes and reads of a group on each channel, and ends the fault meanwhile. Returns the acknowledged writes, and the results of
    /// the successful reads.
    pub(super) async fn use_everywhere(&mut self, group: usize, channels: &[Channel]) -> (Items, Vec<Items>) {
        let mut calls = Vec::new();
        for channel in channels {
            calls.extend((0..8).map(|n| (channel.clone(), (n % 2 == 0).then(|| self.unique("late")))));
        }
        let group = &self.groups[group];
        let started = calls.iter().map(|(channel, item)| group.call(channel.clone(), item.as_deref()));
        let (results, mut written, mut read) =
            (self.stores.across_healing(started).await, Items::new(), Vec::new());
        for ((_, item), result) in calls.into_iter().zip(results) {
            match (item, result) {
                (Some(item), Ok(_)) => _ = written.insert(item),
                (None, Ok(found)) => read.push(found),
                (_, Err(_)) => {}
            }
        }
        (written, read)
    }

    /// Checks that no store acknowledges a write to a group, or serves a linearizable read of it, on these channels.
    pub(super) async fn assert_refused_everywhere(
        &mut self,
        group: usize,
        channels: &[Channel],
        after: &str,
    ) {
        let (written, read) = self.use_everywhere(group, channels).await;
        assert!(
            written.is_empty() && read.is_empty(),
            "{} acknowledges {} writes and {} reads after {after}",
            self.groups[group].name,
            written.len(),
            read.len()
        );
    }

    /// Connects to every member, and reads the group there.
    pub(super) async fn connect(
        &self,
        group: usize,
        certificate: Option<&pontoon_tls::Certificate>,
    ) -> Vec<Channel> {
        let group = &self.groups[group];
        self.stores.connect(certificate, |channel| async { group.read(channel).await.map(drop) }).await
    }
}
