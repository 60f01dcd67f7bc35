//! The five stores, the faults of a minority, and the commands that run during a fault.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use pontoon_harness::{Cluster, Proxy, retry};
use pontoon_proto::v1::IdentityRequest;
use pontoon_proto::v1::admin_client::AdminClient;
use pontoon_tls::Certificate;
use serde_json::Value;
use tonic::transport::Channel;

use super::super::clients::in_time;
use super::super::sites::{Interruption, Outcome, Site, Sites};

/// The cluster of five stores.
pub(super) const MAIN: Site = 0;
/// The single store to which keyspaces move.
pub(super) const OTHER: Site = 1;
/// The single store that is the standby of [`MAIN`].
pub(super) const STANDBY: Site = 2;

const MEMBERS: usize = 5;
/// The number of stores that can replace removed ones.
const SPARES: usize = 3;
/// The time for which a command may wait for the minority.
pub(super) const FAULT_LENGTH: Duration = Duration::from_secs(12);
/// The number of runs in which a command must succeed once the fault has ended.
const ATTEMPTS_MAX: usize = 4;

#[derive(Clone, Debug, Default)]
pub(super) struct Fault {
    pub(super) minority: Vec<usize>,
    /// Whether the stores are paused. Otherwise they reach only each other, and their clients.
    pub(super) is_pause: bool,
}

pub(super) struct Stores {
    /// The index and the id of each member.
    pub(super) members: BTreeMap<usize, u64>,
    pub(super) fault: Fault,
    /// The stores that have not been started yet.
    spares: Vec<usize>,
    /// The link from one store to another.
    links: BTreeMap<(usize, usize), Proxy>,
    pub(super) sites: Sites,
}

impl Stores {
    pub(super) async fn start(seed: u64) -> Self {
        let (mut sites, mut links) = (Sites::without_clusters(Some(seed), 1, true), BTreeMap::new());
        let (cluster, all) = (sites.prepare(MAIN, MEMBERS, None), 0..MEMBERS + SPARES);
        (MEMBERS..all.end).for_each(|spare| cluster.add(spare));
        for (from, to) in all.clone().flat_map(|from| all.clone().map(move |to| (from, to))) {
            if from != to {
                let link = Proxy::start(vec![cluster.stores[to].peer_address()]).await;
                let flag = format!("--dial={}={}", cluster.stores[to].name, link.address);
                cluster.stores[from].flags.push(flag);
                links.insert((from, to), link);
            }
        }
        (0..MEMBERS).for_each(|store| cluster.spawn(store));
        let spares = (MEMBERS..all.end).rev().collect();
        let mut stores = Self { members: BTreeMap::new(), fault: Fault::default(), spares, links, sites };
        for store in 0..MEMBERS {
            stores.admit(store).await;
        }
        stores.done("upgrade finalize");
        stores.sites.add(OTHER, None);
        stores.sites.add(STANDBY, Some(MAIN));
        stores
    }

    fn cluster(&mut self) -> &mut Cluster {
        self.sites.cluster(MAIN)
    }

    async fn admit(&mut self, store: usize) {
        self.cluster().wait_ready(store);
        let client = AdminClient::new(self.sites.admin_channel(MAIN, store));
        let identity =
            retry("identity", || async { in_time(client.clone().identity(IdentityRequest {})).await });
        self.members.insert(store, identity.await.store);
    }

    pub(super) fn has_spare(&self) -> bool {
        !self.spares.is_empty()
    }

    pub(super) async fn add_spare(&mut self) {
        let (spare, majority) = (self.spares.pop().expect("a spare"), self.majority());
        self.sites.note(format!("[{MAIN}] store {spare} joins"));
        self.cluster().spawn_joining(spare, &majority);
        self.admit(spare).await;
    }

    /// Kills a store, which may have exited, and deletes its data.
    pub(super) fn destroy(&mut self, store: usize) {
        self.sites.kill(MAIN, store);
        self.members.remove(&store);
        std::fs::remove_dir_all(self.cluster().data_dir(store)).expect("the directory exists");
    }

    /// Returns the members that the fault does not affect.
    pub(super) fn majority(&self) -> Vec<usize> {
        self.members.keys().copied().filter(|store| !self.fault.minority.contains(store)).collect()
    }

    /// Returns the admin's channel to a store of the majority.
    pub(super) fn admin(&self) -> Channel {
        self.sites.admin_channel(MAIN, self.majority()[0])
    }

    pub(super) fn begin(&mut self, fault: Fault) {
        self.sites.note(format!("[{MAIN}] {fault:?}"));
        self.fault = fault;
        self.switch_fault(true);
    }

    pub(super) fn heal(&mut self) {
        if !self.fault.minority.is_empty() {
            self.switch_fault(false);
            self.sites.note(format!("[{MAIN}] the fault ends"));
            self.fault = Fault::default();
        }
    }

    fn switch_fault(&mut self, is_on: bool) {
        let Fault { minority, is_pause } = self.fault.clone();
        if is_pause {
            minority
                .iter()
                .for_each(|store| self.cluster().signal(*store, if is_on { "STOP" } else { "CONT" }));
        } else {
            for ((from, to), link) in &self.links {
                link.cut(is_on && minority.contains(from) != minority.contains(to));
            }
        }
    }

    /// Runs a command once, at the majority. `site` may also be the standby.
    pub(super) fn attempt(&mut self, site: Site, line: &str) -> Outcome {
        let mut line = line.to_owned();
        if site == MAIN {
            let endpoints: Vec<_> = self.majority().iter().map(|it| self.cluster().endpoint(*it)).collect();
            line += &format!(" --endpoints={}", endpoints.join(","));
        }
        let limit = (!self.fault.minority.is_empty()).then_some(Interruption::GiveUp(FAULT_LENGTH));
        self.sites.run(site, &line, limit)
    }

    /// Runs a command until it succeeds. If it waits for the minority or fails, the fault ends, and the command runs again.
    ///
    /// The stores may have completed an interrupted command. A later run may then fail with one of the texts in `found_done`.
    pub(super) fn succeed(&mut self, site: Site, line: &str, found_done: &[&str]) -> Value {
        for attempt in 0.. {
            let Outcome { code, document, stderr } = self.attempt(site, line);
            if code == Some(0) || (attempt > 0 && found_done.iter().any(|text| stderr.contains(text))) {
                return document;
            }
            assert!(matches!(code, None | Some(1)), "`{line}` cannot be retried: {stderr}");
            assert!(attempt < ATTEMPTS_MAX, "`{line}` keeps failing: {stderr}");
            self.heal();
            std::thread::sleep(Duration::from_secs(1));
        }
        unreachable!("the loop is endless")
    }

    /// Like [`Self::succeed`], for a command at the five stores that can always be repeated.
    pub(super) fn done(&mut self, line: &str) -> Value {
        self.succeed(MAIN, line, &[])
    }

    /// Connects to every member, as the admin or with this certificate. A paused store then reads its clients' requests together with
    /// its peers' messages.
    pub(super) async fn connect<F: Future<Output = Result<(), String>>>(
        &self,
        certificate: Option<&Certificate>,
        first_call: impl Fn(Channel) -> F,
    ) -> Vec<Channel> {
        let mut channels = Vec::new();
        for store in self.members.keys() {
            let channel = match certificate {
                Some(certificate) => self.sites.channel(MAIN, *store, certificate),
                None => self.sites.admin_channel(MAIN, *store),
            };
            retry(&format!("the first call at store {store}"), || first_call(channel.clone())).await;
            channels.push(channel);
        }
        channels
    }

    /// Starts the calls, ends the fault while some of them wait, and returns their results.
    pub(super) async fn across_healing<T>(
        &mut self,
        calls: impl IntoIterator<Item = impl Future<Output = T>>,
    ) -> Vec<T> {
        let heal = async {
            if !self.fault.minority.is_empty() {
                // A store that is cut off gets time to serve the calls with what it knows.
                tokio::time::sleep(Duration::from_millis(if self.fault.is_pause { 200 } else { 2000 })).await;
                self.heal();
            }
        };
        tokio::join!(join_all(calls), heal).0
    }
}
