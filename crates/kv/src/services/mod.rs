//! The gRPC services of the etcd v3 API, one file each.

mod auth;
mod cluster;
mod compat;
mod election;
mod fast_path;
mod inspect;
mod keep_alives;
mod kv;
mod leaders;
mod lease;
mod list_limit;
pub(crate) mod lists;
mod lock;
mod maintenance;
mod name_floor;
mod open_call;
mod past_quota;
mod range_stream;
mod read_check;
mod renewals;
mod restore;
pub(crate) mod resumable;
pub(crate) mod rewind_audit;
mod session;
mod snapshot;
mod streams;
mod wait_queue;
mod watch;

pub use fast_path::{FastPathKv, FastPathResponse, SmallCall};
pub use lists::Lists;
pub use session::CertificateUser;
pub use streams::Streams;

use std::fmt;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue};
use http_body::Frame;
use pontoon_flow::tenant_pool::Size;
use pontoon_proto::etcdserverpb::auth_server::AuthServer;
use pontoon_proto::etcdserverpb::cluster_server::ClusterServer;
use pontoon_proto::etcdserverpb::kv_server::KvServer;
use pontoon_proto::etcdserverpb::lease_server::LeaseServer;
use pontoon_proto::etcdserverpb::maintenance_server::MaintenanceServer;
use pontoon_proto::etcdserverpb::watch_server::WatchServer;
use pontoon_proto::etcdserverpb::{AlarmType, AuthDisableResponse, ResponseHeader};
use pontoon_proto::keyspace::v1::inspect_server::InspectServer;
use pontoon_proto::metadata::{ENTRY_ID, POSITION};
use pontoon_proto::v1::restore_server::RestoreServer;
use pontoon_proto::v3electionpb::election_server::ElectionServer;
use pontoon_proto::v3lockpb::lock_server::LockServer;
use prost::Message;
use session::Session;
use tokio::sync::{Semaphore, oneshot};
use tonic::metadata::{MetadataMap, MetadataValue};
use tonic::{Request, Response, Status};

use crate::access::Authorization;
use crate::check::Limits;
use crate::command::{Command, decode_reply};
use crate::consensus::{Consensus, LeasesElsewhere, propose_status, read_status};
use crate::db;
use crate::error::{EtcdError, Fault, ResponseError, outcome};
use crate::idempotency_key::IdempotencyKey;
use crate::keyspace::Directory;
use crate::limits::hashing::Hashing;
use crate::limits::responses::Meter;
use crate::limits::shares::of_keyspace;
use crate::limits::stats::{SNAPSHOTS, listed_pool};
use crate::mvcc::state::Keyspace;
use pontoon_platform::internal::sharing::pool::{Permit, Pool};

/// The etcd version whose behaviour Pontoon implements and reports. Clients check it: etcd's client library may
/// reject older servers from its release 3.7 on, kubeadm needs at least 3.5.24, and Kubernetes requests watch
/// progress only from certain etcd versions.
pub const ETCD_VERSION: &str = "3.6.14";

/// The margin by which a gRPC message may exceed the request size limit and still be decoded.
const MESSAGE_OVERHEAD_BYTES: usize = 512 * 1024;

/// The bytes that a lease counts against the quota, as in etcd.
const LEASE_COST_BYTES: usize = 64;

struct Inner<C> {
    consensus: C,
    directory: Arc<dyn Directory>,
    limits: Limits,
    /// Permits for snapshots that are streamed to or from clients.
    snapshots: Arc<Pool>,
    /// Permits for the watchers of all streams; see [`Limits::watchers_max`].
    watchers: Arc<Semaphore>,
    hashing: Hashing,
    leader_monitors: leaders::Monitors,
    idle_renewals: renewals::IdleStreams,
    /// The origin of the timers that send progress notifications.
    started: tokio::time::Instant,
    leases_elsewhere: OnceLock<Arc<dyn LeasesElsewhere>>,
}

/// All services of the etcd v3 API over one store. Clones share everything.
pub struct EtcdServices<C>(Arc<Inner<C>>);

impl<C> Clone for EtcdServices<C> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

impl<C> fmt::Debug for EtcdServices<C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("EtcdServices").field("limits", &self.0.limits).finish_non_exhaustive()
    }
}

impl<C: Consensus> EtcdServices<C> {
    /// The services of the keyspaces in `directory`.
    pub fn new(consensus: C, directory: Arc<dyn Directory>, limits: Limits) -> Self {
        let watchers = Arc::new(Semaphore::new(limits.watchers_max.min(Semaphore::MAX_PERMITS)));
        Self(Arc::new(Inner {
            consensus,
            directory,
            limits,
            snapshots: listed_pool(SNAPSHOTS, Size::for_tenant(snapshot::KEYSPACE_SNAPSHOTS_MAX)),
            watchers,
            hashing: Hashing::new(),
            leader_monitors: leaders::Monitors::default(),
            idle_renewals: renewals::IdleStreams::default(),
            started: tokio::time::Instant::now(),
            leases_elsewhere: OnceLock::new(),
        }))
    }

    /// Sets the client that forwards lease calls to the leader's store. Without it, those calls fail on followers with
    /// "not leader". Only the first call has an effect.
    #[must_use]
    pub fn with_leases_elsewhere(self, leases: Arc<dyn LeasesElsewhere>) -> Self {
        let _ = self.0.leases_elsewhere.set(leases);
        self
    }

    /// The largest message that the services accept.
    #[must_use]
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) fn message_bytes_max(&self) -> usize {
        self.0.limits.request_bytes_max + MESSAGE_OVERHEAD_BYTES
    }

    /// Returns the limit on the operations of one transaction.
    #[must_use]
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) fn txn_ops_max(&self) -> usize {
        self.0.limits.txn_ops_max
    }

    /// Returns the limit on the watchers of all streams.
    #[must_use]
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) fn watchers_max(&self) -> usize {
        self.0.limits.watchers_max
    }

    /// Returns the pools of password hashes and snapshots, for metrics.
    #[must_use]
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) fn pools(&self) -> [Arc<Pool>; 2] {
        [&self.0.hashing.running, &self.0.snapshots].map(Arc::clone)
    }

    /// `etcdserverpb.KV`.
    #[must_use]
    pub fn kv(&self) -> KvServer<Self> {
        KvServer::new(self.clone())
            .max_decoding_message_size(self.message_bytes_max())
            .max_encoding_message_size(usize::MAX)
    }

    /// `etcdserverpb.KV`, streaming long lists in less time and memory.
    #[must_use]
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) fn kv_with_lists(&self) -> Lists<KvServer<Self>> {
        Lists(self.kv())
    }

    /// As [`kv_with_lists`](Self::kv_with_lists), with a fast path for small calls.
    #[must_use]
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) fn kv_fast_path(&self) -> FastPathKv<C> {
        FastPathKv::new(self)
    }

    /// `etcdserverpb.Watch`.
    #[must_use]
    pub fn watch(&self) -> WatchServer<Self> {
        WatchServer::new(self.clone())
            .max_decoding_message_size(self.message_bytes_max())
            .max_encoding_message_size(usize::MAX)
    }

    /// `etcdserverpb.Lease`.
    #[must_use]
    pub fn lease(&self) -> LeaseServer<Self> {
        LeaseServer::new(self.clone()).max_encoding_message_size(usize::MAX)
    }

    /// `v3lockpb.Lock`.
    #[must_use]
    pub fn lock(&self) -> LockServer<Self> {
        LockServer::new(self.clone()).max_decoding_message_size(self.message_bytes_max())
    }

    /// `v3electionpb.Election`.
    #[must_use]
    pub fn election(&self) -> ElectionServer<Self> {
        ElectionServer::new(self.clone())
            .max_decoding_message_size(self.message_bytes_max())
            .max_encoding_message_size(usize::MAX)
    }

    /// `etcdserverpb.Cluster`.
    #[must_use]
    pub fn cluster(&self) -> ClusterServer<Self> {
        ClusterServer::new(self.clone())
    }

    /// `etcdserverpb.Maintenance`.
    #[must_use]
    pub fn maintenance(&self) -> MaintenanceServer<Self> {
        MaintenanceServer::new(self.clone())
    }

    /// `etcdserverpb.Auth`.
    #[must_use]
    pub fn auth(&self) -> AuthServer<Self> {
        AuthServer::new(self.clone())
    }

    fn consensus(&self) -> &C {
        &self.0.consensus
    }

    fn limits(&self) -> &Limits {
        &self.0.limits
    }

    /// `pontoon.v1.Restore`.
    #[must_use]
    pub fn restore(&self) -> RestoreServer<Self> {
        RestoreServer::new(self.clone())
    }

    /// `pontoon.keyspace.v1.Inspect`.
    #[must_use]
    pub fn inspect(&self) -> InspectServer<Self> {
        InspectServer::new(self.clone())
    }

    /// Finds the keyspace that a request addresses.
    fn keyspace<T>(&self, request: &Request<T>) -> Result<Arc<Keyspace>, Status> {
        self.find(request.metadata().as_ref(), request.extensions())
    }

    fn take_snapshot_permit(&self, keyspace: &Keyspace) -> Result<Permit, Status> {
        self.0.snapshots.try_acquire(of_keyspace(keyspace.group()), 1).ok_or_else(|| {
            self.0.snapshots.count_rejection();
            Status::resource_exhausted(format!(
                "pontoon: this store is already saving or restoring {} keyspaces, or this keyspace {} times, which is its \
                 limit; try again later",
                snapshot::SNAPSHOTS_MAX,
                snapshot::KEYSPACE_SNAPSHOTS_MAX
            ))
        })
    }

    /// Like [`Self::take_snapshot_permit`], but first queues for the permit.
    async fn await_snapshot_permit(&self, keyspace: &Keyspace) -> Result<Permit, Status> {
        let permit = self.0.snapshots.acquire(of_keyspace(keyspace.group()), 1);
        tokio::time::timeout(snapshot::QUEUED_MAX, permit)
            .await
            .or_else(|_| self.take_snapshot_permit(keyspace))
    }

    fn header(&self, keyspace: &Keyspace, revision: i64) -> Option<ResponseHeader> {
        Some(ResponseHeader {
            cluster_id: self.consensus().cluster_id(),
            member_id: self.consensus().store_id().0,
            revision,
            raft_term: keyspace.reported_term(keyspace.term()),
        })
    }

    /// Adds the cluster id, member id and Raft term to a response header. The state machine does not know
    /// them, and sets only the revision.
    fn complete(&self, keyspace: &Keyspace, header: &mut Option<ResponseHeader>) {
        let revision = header.as_ref().map_or(0, |h| h.revision);
        *header = self.header(keyspace, revision);
    }

    /// Replicates a command and waits for its reply.
    ///
    /// With an idempotency key the command is executed once, and every retry gets the first response.
    async fn propose<M: Message + Default>(
        &self,
        session: &Session,
        id: Option<IdempotencyKey>,
        command: Bytes,
    ) -> Result<M, Status> {
        self.limits().check_size(command.len()).map_err(EtcdError::status)?;
        let keyspace = &session.keyspace;
        let command = session.wrap(command);
        let Some(id) = id else {
            return self.execute_for(session, command).await?.map_err(EtcdError::status);
        };
        let reply = match keyspace.check_idempotency_key(id) {
            Ok(()) => self.execute_for(session, id.name(&command)).await,
            Err(e) => Ok(Err(e)),
        };
        let refusal = match reply {
            Ok(Ok(response)) => return Ok(response),
            Ok(Err(e)) => e.status_with_outcome(),
            Err(status) => status,
        };
        Err(with_position(keyspace, refusal))
    }

    /// Rejects a write that would exceed the quota, and raises the keyspace's alarm if it is nearly full.
    ///
    /// A write with an idempotency key still goes to the log, where the alarm stops it. An earlier attempt may have
    /// been executed while there was space, and only the state machine knows that.
    async fn check_quota(
        &self,
        session: &Session,
        id: Option<IdempotencyKey>,
        bytes: usize,
    ) -> Result<(), Status> {
        let limits = session.within(self.limits());
        let size = session.size_bytes();
        if limits.fits_quota(size, bytes as u64) {
            return Ok(());
        }
        if limits.is_full(size) && !session.control().has_alarm(AlarmType::Nospace) {
            let member = self.consensus().store_id().0;
            let raise = Command::Quota { over: true, member }.encode();
            let _: AuthDisableResponse =
                self.execute(&session.keyspace, raise).await?.map_err(EtcdError::status)?;
        }
        match id {
            Some(_) => Ok(()),
            None => Err(outcome::mark(EtcdError::NoSpace.status(), outcome::NOT_EXECUTED)),
        }
    }

    /// Proposes an encoded command as it is, and decodes its reply. The inner error is the state machine's
    /// rejection of the command.
    async fn execute<M: Message + Default>(
        &self,
        keyspace: &Keyspace,
        command: Bytes,
    ) -> Result<Result<M, EtcdError>, Status> {
        decode_reply(self.replicate(keyspace, command).await?).map_err(|e| outcome::internal(e.to_string()))
    }

    /// Like [`execute`](Self::execute), for a client's command. It takes effect only if the client still has access then.
    async fn execute_for<M: Message + Default>(
        &self,
        session: &Session,
        command: Bytes,
    ) -> Result<Result<M, EtcdError>, Status> {
        let replicate = |command| self.replicate(session, command);
        let reply = session.authorization.propose(session.gate(), command, replicate).await?;
        decode_reply(reply).map_err(|e| outcome::internal(e.to_string()))
    }

    async fn replicate(&self, keyspace: &Keyspace, command: Bytes) -> Result<Bytes, Status> {
        self.consensus().propose(keyspace.group(), command).await.map_err(|e| propose_status(&e))
    }

    /// Builds the response to a command. For an idempotent write it includes the current log position, from
    /// which the client builds its next idempotency key.
    async fn answer<M: Message>(
        &self,
        keyspace: &Keyspace,
        id: Option<IdempotencyKey>,
        message: M,
    ) -> Result<Response<M>, Status> {
        let mut response = keyspace
            .answers()
            .charged(message)
            .await
            .map_err(|_| outcome::mark(EtcdError::AnswerTooLarge.status(), outcome::EXECUTED))?;
        if id.is_some() {
            put_position(keyspace, response.metadata_mut());
        }
        Ok(response)
    }

    /// Makes a client's next read linearizable, and checks that the client still has access at that point.
    async fn read_barrier(&self, session: &Session) -> Result<(), Status> {
        self.catch_up(session).await?;
        session.confirm().await
    }

    /// Like [`read_barrier`](Self::read_barrier), for a call that needs no user of the keyspace.
    async fn read_barrier_for<T>(&self, request: &Request<T>, keyspace: &Keyspace) -> Result<(), Status> {
        self.catch_up(keyspace).await?;
        Authorization::of(request.extensions()).confirm(keyspace.gate()).await.map(drop)
    }

    /// Waits until this replica has applied everything that was acknowledged before the call.
    async fn catch_up(&self, keyspace: &Keyspace) -> Result<(), Status> {
        let barrier = self.consensus().read_barrier(keyspace.group()).await;
        barrier.map(|_| ()).map_err(|e| read_status(&e))
    }
}

/// The gRPC trailers of a successful response.
fn success() -> Frame<Bytes> {
    let status = (HeaderName::from_static("grpc-status"), HeaderValue::from_static("0"));
    Frame::trailers(HeaderMap::from_iter([status]))
}

fn put_position(keyspace: &Keyspace, metadata: &mut MetadataMap) {
    metadata.insert(POSITION, MetadataValue::from(keyspace.applied().0));
}

fn with_position(keyspace: &Keyspace, mut status: Status) -> Status {
    put_position(keyspace, status.metadata_mut());
    status
}

/// Parses a request's idempotency key, if it has one.
fn write_id(metadata: &HeaderMap) -> Result<Option<IdempotencyKey>, Status> {
    let mut values = metadata.get_all(ENTRY_ID).iter();
    let Some(value) = values.next() else { return Ok(None) };
    match IdempotencyKey::parse(value.as_bytes()) {
        Some(id) if values.next().is_none() => Ok(Some(id)),
        _ => Err(Status::invalid_argument(
            "pontoon: the metadata pontoon-eid must appear once and be 32 hexadecimal digits: 16 for the \
             position, and 16 that the client chooses",
        )),
    }
}

/// Runs a read that may do much disk I/O on a thread where it stalls no other request.
async fn blocking<T: Send + 'static>(
    keyspace: &Arc<Keyspace>,
    work: impl FnOnce(&Arc<Keyspace>) -> Result<T, Fault> + Send + 'static,
) -> Result<T, Status> {
    read_with(keyspace, Keyspace::run_long_read, work).await
}

/// Like [`blocking`], for watch events. They never wait for the keyspace's scans.
async fn read_events<T: Send + 'static>(
    keyspace: &Arc<Keyspace>,
    work: impl FnOnce(&Arc<Keyspace>) -> Result<T, Fault> + Send + 'static,
) -> Result<T, Status> {
    read_with(keyspace, Keyspace::run_event_read, work).await
}

async fn read_with<T: Send + 'static>(
    keyspace: &Arc<Keyspace>,
    run: fn(&Keyspace, Box<dyn FnOnce() + Send>),
    work: impl FnOnce(&Arc<Keyspace>) -> Result<T, Fault> + Send + 'static,
) -> Result<T, Status> {
    let (sender, receiver) = oneshot::channel();
    let reader = Arc::clone(keyspace);
    let read = move || {
        // Skip the read if the client disconnected while it waited for a thread.
        if !sender.is_closed() {
            let _ = sender.send(work(&reader));
        }
    };
    run(keyspace, Box::new(read));
    let done = receiver.await.map_err(|_| outcome::internal("pontoon: the read was aborted"))?;
    done.map_err(|fault| fault.status())
}

/// Runs `read` to build a possibly large response, and charges it to the memory budget for responses, waiting
/// if that is exhausted. If `is_short`, the first attempt runs on the calling task, and is abandoned if it
/// would wait for the disk.
async fn gather<T: Send + 'static>(
    keyspace: &Arc<Keyspace>,
    is_short: bool,
    read: impl Fn(&Arc<Keyspace>, &mut Meter) -> Result<T, Fault> + Send + Sync + 'static,
) -> Result<(T, Meter), Status> {
    let read = Arc::new(read);
    let (answers, bytes_max) = (keyspace.answers(), keyspace.list_bytes_max());
    let mut meter = answers.meter().within(bytes_max);
    let mut at_once = is_short;
    loop {
        let gathered = if std::mem::take(&mut at_once) {
            let Some(gathered) = db::if_in_memory(|| read(keyspace, &mut meter)) else {
                meter = answers.meter().within(bytes_max);
                continue;
            };
            gathered.map(|gathered| (gathered, meter))
        } else {
            let read = Arc::clone(&read);
            let work = move |keyspace: &_| Ok(read(keyspace, &mut meter).map(|gathered| (gathered, meter)));
            blocking(keyspace, work).await?
        };
        match gathered {
            Ok(done) => return Ok(done),
            // The partial response has been dropped and its charge released, so no task waits while holding memory.
            Err(Fault::Answer(ResponseError::Full { wanted })) => {
                let waited = answers.meter_with(wanted).await.map_err(ResponseError::status)?;
                meter = waited.within(bytes_max);
            }
            Err(fault) => return Err(fault.status()),
        }
    }
}
