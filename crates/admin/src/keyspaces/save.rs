//! `Keyspaces.Save`: reads a keyspace for a backup through the admin API, so the limits and logins of the
//! keyspace's own clients do not apply.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use pontoon_gateway::Caller;
use pontoon_kv::Keyspace;
use pontoon_kv::outcome;
use pontoon_node::meta::{GroupKind, GroupRecord, OperatorRole};
use pontoon_proto::metadata::FORWARDED;
use pontoon_proto::v1::keyspaces_client::KeyspacesClient;
use pontoon_proto::v1::{SaveRequest, SaveResponse};
use pontoon_raft_core::types::StoreId;
use pontoon_tls::ConnectionInfo;
use prost::Message as _;
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, mpsc};
use tonic::{Request, Status};

use crate::bulk::Answers;
use crate::{AdminService, LEADER_TIMEOUT};

/// Limits the keyspaces that are saved concurrently: each stream holds a thread and a snapshot of the
/// key-value engine. Further calls wait.
static STREAMS: Semaphore = Semaphore::const_new(4);
/// A client that reads nothing of a keyspace's backup stream for this long is disconnected, which releases
/// the engine's snapshot.
const STALL_MAX: Duration = Duration::from_secs(60);
/// How often a replica that is still opening is polled.
const POLL: Duration = Duration::from_millis(20);
const CHUNK_BYTES: usize = 256 * 1024;

/// The caller name under which a request from the store's own Unix user is forwarded to another store.
const OWN_USER: &str = "unix-socket";

impl AdminService {
    pub(super) async fn save_stream(
        &self,
        mut request: Request<SaveRequest>,
    ) -> Result<Answers<SaveResponse>, Status> {
        let is_own_user = request.extensions().get::<ConnectionInfo>().is_some_and(|info| info.is_own_user);
        if let Some(caller) = request.extensions_mut().get_mut::<Caller>().filter(|_| is_own_user) {
            caller.name = OWN_USER.into();
        }
        // Ignore the role of a caller without a name. Until the first admin exists, anonymous callers have
        // the admin role, but must not count as admins here.
        let role =
            request.extensions().get::<Caller>().filter(|c| !c.name.is_empty()).map(|caller| caller.role);
        let is_admin = role == Some(OperatorRole::Admin);
        let SaveRequest { name, operators } = request.get_ref().clone();
        if operators {
            return self.save_operators(is_admin).await;
        }
        let record = self.group_of(request.extensions(), GroupKind::Kv, &name).await?;
        if role.is_none() && self.registry().operators.ask_for_login() {
            return Err(Status::unauthenticated(
                "the cluster's first admin was added during this call; log in",
            ));
        }
        if record.voters().all(|voter| voter.store != self.node.store().0) {
            if request.metadata().contains_key(FORWARDED) {
                return Err(Status::unavailable(format!("the keyspace {name:?} is moving; try again")));
            }
            let mut client =
                KeyspacesClient::new(self.relay.bulk_channel(&self.dialer, self.voter(&record)?)?);
            self.relay.pass_on(&mut request).await;
            return Ok(client.save(request).await?.into_inner().boxed());
        }
        let keyspace = self.up_to_date(&record).await?;
        let permit = STREAMS.acquire().await.map_err(|error| outcome::internal(error.to_string()))?;
        let check = || {
            if keyspace.is_auth_enabled() && !is_admin {
                return Err(Status::permission_denied(format!(
                    "the keyspace {name:?} has authentication enabled; only an admin may read it without its root password"
                )));
            }
            let awaits_restore =
                self.registry().restore_source(record.group).is_some() && keyspace.is_blank();
            if awaits_restore || keyspace.unfinished_restore().is_some() {
                return Err(Status::failed_precondition(format!("the keyspace {name:?} is being restored")));
            }
            Ok(())
        };
        // Check before and after taking the snapshot, because authentication may be enabled or disabled, and
        // a restore may begin or end, concurrently.
        check()?;
        let mut saved = keyspace.saved().map_err(unreadable)?;
        check()?;
        let (sender, mut receiver) = mpsc::channel(2);
        let work = self.engine.works().begin("save", record.group, "");
        let (runtime, total_bytes) = (Handle::current(), keyspace.size_bytes());
        tokio::task::spawn_blocking(move || {
            let (_permit, mut sent) = (permit, 0);
            while let Some(read) = saved.read().transpose() {
                sent += read.as_ref().map_or(0, |data| data.len() as u64);
                work.at(sent, total_bytes.max(sent), "bytes");
                let response = read.map(|data| SaveResponse { data, total_bytes }).map_err(unreadable);
                let is_error = response.is_err();
                if runtime.block_on(sender.send_timeout(response, STALL_MAX)).is_err() || is_error {
                    break;
                }
            }
        });
        Ok(stream::poll_fn(move |cx| receiver.poll_recv(cx)).boxed())
    }

    async fn save_operators(&self, is_admin: bool) -> Result<Answers<SaveResponse>, Status> {
        if !is_admin {
            return Err(Status::permission_denied("only an admin may list the operators"));
        }
        self.catch_up().await;
        let encoded = self.registry().operators.encode_to_vec();
        let total_bytes = encoded.len() as u64;
        let chunk = |data| SaveResponse { data: Bytes::copy_from_slice(data), total_bytes };
        let chunks: Vec<_> = encoded.chunks(CHUNK_BYTES).map(chunk).collect();
        Ok(stream::iter(chunks).map(Ok).boxed())
    }

    /// Returns a store with a voter of the group, preferably one that is reachable.
    fn voter(&self, record: &GroupRecord) -> Result<StoreId, Status> {
        let stores = record.voters().map(|voter| StoreId(voter.store));
        let store = stores.min_by_key(|store| !self.node.transport().is_linked(*store));
        store.ok_or_else(|| Status::unavailable(format!("{:?} has no voter yet; try again", record.name)))
    }

    /// Opens the local replica, and waits until it has applied every acknowledged write.
    async fn up_to_date(&self, record: &GroupRecord) -> Result<Arc<Keyspace>, Status> {
        let ready = async {
            loop {
                self.awake(record.id()).await;
                if self.node.read_barrier(record.id()).await.is_ok()
                    && let Some(keyspace) = self.directory.keyspace(record.id())
                {
                    return keyspace;
                }
                tokio::time::sleep(POLL).await;
            }
        };
        tokio::time::timeout(LEADER_TIMEOUT, ready).await.map_err(|_elapsed| {
            Status::unavailable(format!(
                "the keyspace {:?} has no quorum or is not open yet; try again",
                record.name
            ))
        })
    }
}

fn unreadable(error: impl std::fmt::Display) -> Status {
    Status::unavailable(format!("pontoon: the state cannot be read: {error}"))
}
