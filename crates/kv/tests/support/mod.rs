//! A test server on a loopback port: the etcd services over local state machines, without replication.
#![allow(dead_code, unreachable_pub, missing_docs, missing_debug_implementations)]

use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use pontoon_kv::consensus::{
    Consensus, MemberChange, MemberChangeError, MemberInfo, MoveLeaderError, ReplicaStatus,
};
use pontoon_kv::keyspace::{AuthorityLayer, MemoryDirectory};
use pontoon_kv::{Engine, EngineOptions, EtcdServices, KeyspaceMachine, Limits};
use pontoon_node::state_machine::{Committed, StateMachine};
use pontoon_node::{ProposeError, ReadError};
use pontoon_proto::etcdserverpb::watch_client::WatchClient;
use pontoon_proto::etcdserverpb::watch_request::RequestUnion;
use pontoon_proto::etcdserverpb::{WatchCreateRequest, WatchRequest, WatchResponse};
use pontoon_raft_core::types::{EntryId, GroupId, LogIndex, StoreId, Term};
use tokio::net::TcpListener;
use tokio_stream::StreamExt as _;
use tokio_stream::wrappers::TcpListenerStream;
use tonic::Streaming;
use tonic::transport::{Channel, Endpoint, Server};

pub const STORE: StoreId = StoreId(0x5701);
pub const CLUSTER: u64 = 0xc105;

pub struct State {
    machines: Vec<KeyspaceMachine>,
    /// If set, proposals fail with this error and are not applied.
    pub propose_error: Option<ProposeError>,
    pub read_error: Option<ReadError>,
    /// A command that is executed while a read waits for its read index.
    pub written_meanwhile: Option<Bytes>,
    /// The duration of each read barrier.
    pub barrier_delay: Duration,
    /// The number of read barriers so far.
    pub barriers: usize,
    pub leader: Option<StoreId>,
    term: Term,
    pub client_url: String,
}

impl State {
    /// Closes the replica of the keyspace `tenant`.
    pub fn close_tenant(&mut self) {
        self.machines.truncate(1);
    }

    /// Begins a new term with its empty entry.
    pub fn elect(&mut self, leader: StoreId) {
        (self.leader, self.term) = (Some(leader), Term(self.term.0 + 1));
        for machine in &mut self.machines {
            let index = machine.applied().next();
            let id = EntryId(u128::from(index.0));
            machine
                .apply(&[Committed { index, term: self.term, id, command: None, wants_reply: false }])
                .unwrap();
        }
    }
}

/// A `Consensus` without replication. Group n uses state machine n.
#[derive(Clone)]
pub struct Alone(pub Arc<Mutex<State>>);

impl Consensus for Alone {
    async fn propose(&self, group: GroupId, command: Bytes) -> Result<Bytes, ProposeError> {
        let mut state = self.0.lock().unwrap();
        if let Some(e) = &state.propose_error {
            return Err(e.clone());
        }
        let term = state.term;
        let machine = state.machines.get_mut(group.0 as usize).ok_or(ProposeError::NoReplica { group })?;
        let index = machine.applied().next();
        let id = EntryId(u128::from(index.0));
        let entry = Committed { index, term, id, command: Some(command), wants_reply: true };
        Ok(machine.apply(&[entry]).unwrap().remove(0))
    }

    async fn read_barrier(&self, group: GroupId) -> Result<LogIndex, ReadError> {
        let written = self.0.lock().unwrap().written_meanwhile.take();
        if let Some(command) = written {
            // Delay the read barrier, so that a read that wrongly skipped it would finish before the write
            // below.
            tokio::time::sleep(Duration::from_millis(100)).await;
            self.propose(group, command).await.unwrap();
        }
        let delay = self.0.lock().unwrap().barrier_delay;
        if !delay.is_zero() {
            tokio::time::sleep(delay).await;
        }
        let mut state = self.0.lock().unwrap();
        state.barriers += 1;
        match &state.read_error {
            Some(e) => Err(e.clone()),
            None => Ok(state.machines[group.0 as usize].applied()),
        }
    }

    async fn members_barrier(&self) -> Result<(), ReadError> {
        self.0.lock().unwrap().read_error.clone().map_or(Ok(()), Err)
    }

    fn status(&self, group: GroupId) -> Option<ReplicaStatus> {
        let state = self.0.lock().unwrap();
        let applied = state.machines.get(group.0 as usize)?.applied();
        Some(ReplicaStatus {
            leader: state.leader,
            term: state.term,
            commit_index: applied,
            applied_index: applied,
            is_learner: false,
        })
    }

    fn members(&self, _: GroupId) -> Vec<MemberInfo> {
        vec![MemberInfo {
            id: STORE,
            name: "alone".into(),
            peer_urls: vec!["http://127.0.0.1:1".into()],
            client_urls: vec![self.0.lock().unwrap().client_url.clone()],
            is_learner: false,
        }]
    }

    async fn change_members(
        &self,
        change: MemberChange,
        _: tokio::time::Instant,
    ) -> Result<StoreId, MemberChangeError> {
        match change {
            MemberChange::Remove(STORE) => Err(MemberChangeError::Last("it is alone".to_owned())),
            MemberChange::Promote(STORE) => Err(MemberChangeError::NotLearner),
            MemberChange::Add { peer_address, .. } if peer_address == "taken:1" => {
                Err(MemberChangeError::AddressExists)
            }
            MemberChange::Add { .. } => Ok(StoreId(0xadd)),
            _ => Err(MemberChangeError::NotFound),
        }
    }

    async fn move_leader(&self, _: GroupId, to: StoreId) -> Result<(), MoveLeaderError> {
        if to == STORE { Ok(()) } else { Err(MoveLeaderError::BadTarget) }
    }

    fn election_timeout(&self) -> Duration {
        Duration::from_secs(1)
    }

    fn cluster_id(&self) -> u64 {
        CLUSTER
    }

    fn store_id(&self) -> StoreId {
        STORE
    }
}

pub struct Running {
    pub address: SocketAddr,
    pub consensus: Alone,
    pub directory: Arc<MemoryDirectory>,
    pub services: EtcdServices<Alone>,
    _dir: tempfile::TempDir,
    server: tokio::task::JoinHandle<()>,
    leases: tokio::task::JoinHandle<()>,
}

impl Drop for Running {
    fn drop(&mut self) {
        self.server.abort();
        self.leases.abort();
    }
}

impl Running {
    /// Serves the keyspaces `default` and `tenant`.
    pub async fn start() -> Self {
        Self::start_with(Limits::default()).await
    }

    pub async fn start_with(limits: Limits) -> Self {
        Self::start_with_options(limits, &EngineOptions::default()).await
    }

    /// A keyspace's applied index.
    pub fn applied(&self, group: usize) -> LogIndex {
        self.consensus.0.lock().unwrap().machines[group].applied()
    }

    pub async fn start_with_options(limits: Limits, options: &EngineOptions) -> Self {
        Self::start_in(tempfile::tempdir().unwrap(), limits, options).await
    }

    pub async fn start_in(dir: tempfile::TempDir, limits: Limits, options: &EngineOptions) -> Self {
        let engine = Engine::open(dir.path(), options).unwrap();
        let directory = Arc::new(MemoryDirectory::default());
        let mut machines = Vec::new();
        for (n, name) in ["default", "tenant"].into_iter().enumerate() {
            let machine = engine.open_keyspace(GroupId(n as u64)).unwrap();
            directory.insert(name, machine.keyspace());
            machines.push(machine);
        }
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let consensus = Alone(Arc::new(Mutex::new(State {
            machines,
            term: Term(3),
            propose_error: None,
            read_error: None,
            written_meanwhile: None,
            barrier_delay: Duration::ZERO,
            barriers: 0,
            leader: Some(STORE),
            client_url: format!("http://{address}"),
        })));
        let services = EtcdServices::new(consensus.clone(), directory.clone(), limits);
        let router = Server::builder()
            .layer(AuthorityLayer)
            .add_service(services.kv_with_lists())
            .add_service(pontoon_kv::Streams::new(services.watch()))
            .add_service(services.lease())
            .add_service(services.lock())
            .add_service(pontoon_kv::Streams::new(services.election()))
            .add_service(services.cluster())
            .add_service(services.maintenance())
            .add_service(services.auth());
        let server = tokio::spawn(async move {
            router.serve_with_incoming(TcpListenerStream::new(listener)).await.unwrap();
        });
        let leases = tokio::spawn(pontoon_kv::expire_leases(engine, Arc::new(consensus.clone())));
        Self { address, consensus, directory, services, _dir: dir, server, leases }
    }

    pub async fn channel(&self) -> Channel {
        Endpoint::from_shared(format!("http://{}", self.address)).unwrap().connect().await.unwrap()
    }

    /// A channel to the server whose requests carry `host` as their authority.
    pub async fn channel_as(&self, host: &str) -> Channel {
        Endpoint::from_shared(format!("http://{}", self.address))
            .unwrap()
            .origin(format!("http://{host}").parse().unwrap())
            .connect()
            .await
            .unwrap()
    }
}

/// Creates `each` watchers of one key on each of `streams` streams, and waits for their confirmations.
pub async fn watch_many(channel: &Channel, streams: usize, each: usize) -> Vec<Streaming<WatchResponse>> {
    let mut open = Vec::with_capacity(streams);
    for _ in 0..streams {
        let create = WatchCreateRequest { key: WATCHED.into(), ..WatchCreateRequest::default() };
        let create = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        let requests = tokio_stream::iter(vec![create; each]).chain(tokio_stream::pending());
        let mut answers = WatchClient::new(channel.clone()).watch(requests).await.unwrap().into_inner();
        for _ in 0..each {
            assert!(answers.message().await.unwrap().unwrap().created);
        }
        open.push(answers);
    }
    open
}

/// The key that [`watch_many`] watches.
pub const WATCHED: &str = "watched";
