//! `Keyspaces.Save` and `Changes`: read a keyspace for a backup or a move through the admin API, so the limits and logins of
//! the keyspace's own clients do not apply.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use pontoon_gateway::{Caller, StoreChannel};
use pontoon_kv::archive::{Cut, KeyspaceMark};
use pontoon_kv::internal::{Departure, Ownership};
use pontoon_kv::{Keyspace, outcome};
use pontoon_measure::works::Work;
use pontoon_node::internal::is_outdone;
use pontoon_platform::task::spawn_blocking;
use pontoon_proto::metadata::FORWARDED;
use pontoon_proto::v1::keyspaces_client::KeyspacesClient;
use pontoon_proto::v1::{ChangesRequest, ChangesResponse, ChangesSummary, SaveRequest, SaveResponse};
use pontoon_raft_core::types::StoreId;
use pontoon_registry::{GroupKind, GroupRecord, OperatorRole};
use pontoon_tls::ConnectionInfo;
use prost::Message as _;
use tokio::sync::Semaphore;
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tonic::{Request, Status};

use crate::bulk::Answers;
use crate::{AdminService, LEADER_TIMEOUT};

/// A client that reads nothing of a keyspace's backup stream for this long is disconnected, which releases
/// the engine's snapshot.
const STALL_MAX: Duration = Duration::from_secs(60);
/// How often a replica that is still opening is polled.
const POLL: Duration = Duration::from_millis(20);
const CHUNK_BYTES: usize = 256 * 1024;

/// The caller name under which a request from the store's own Unix user is forwarded to another store.
const OWN_USER: &str = "unix-socket";

/// The result of [`AdminService::locate`].
enum Located {
    /// A snapshot of the local replica, and a permit to save it.
    Here(Box<Cut>, Arc<Keyspace>, Option<OwnedSemaphorePermit>),
    /// A store with a replica. The request is marked as forwarded.
    Elsewhere(KeyspacesClient<StoreChannel>),
}

/// Returns whether the caller is a logged-in admin, and names the store's own user.
fn is_admin<T>(request: &mut Request<T>) -> bool {
    let is_own_user = request.extensions().get::<ConnectionInfo>().is_some_and(|info| info.is_own_user);
    if let Some(caller) = request.extensions_mut().get_mut::<Caller>().filter(|_| is_own_user) {
        caller.name = OWN_USER.into();
    }
    role(request) == Some(OperatorRole::Admin)
}

/// Returns the role of a caller that has a name. Until the first admin exists, anonymous callers have the admin role, but must
/// not count as admins here.
fn role<T>(request: &Request<T>) -> Option<OperatorRole> {
    request.extensions().get::<Caller>().filter(|caller| !caller.name.is_empty()).map(|caller| caller.role)
}

/// Streams the messages that `read` returns until it returns `None` or fails. `read` runs on a blocking thread.
fn stream_of<M: Send + 'static>(
    permit: Option<OwnedSemaphorePermit>,
    mut read: impl FnMut() -> io::Result<Option<M>> + Send + 'static,
) -> Answers<M> {
    let (sender, mut receiver) = mpsc::channel(2);
    tokio::spawn(async move {
        let _permit = permit;
        loop {
            let step = spawn_blocking(move || (read(), read)).await;
            let Ok((message, reader)) = step else {
                return drop(sender.try_send(Err(unreadable("the read was aborted"))));
            };
            read = reader;
            let Some(message) = message.map_err(unreadable).transpose() else { return };
            let is_error = message.is_err();
            if sender.send_timeout(message, STALL_MAX).await.is_err() || is_error {
                return;
            }
        }
    });
    stream::poll_fn(move |cx| receiver.poll_recv(cx)).boxed()
}

/// The permits for the keyspaces that a store saves concurrently. Further calls wait.
#[derive(Clone, Debug)]
pub struct SavePermits(Arc<Semaphore>);

impl Default for SavePermits {
    fn default() -> Self {
        /// Each stream holds a snapshot of the key-value engine.
        const SAVES_MAX: usize = 4;
        Self(Arc::new(Semaphore::new(SAVES_MAX)))
    }
}

impl AdminService {
    pub(super) async fn save_stream(
        &self,
        mut request: Request<SaveRequest>,
    ) -> Result<Answers<SaveResponse>, Status> {
        let SaveRequest { name, operators } = request.get_ref().clone();
        if operators {
            return self.save_operators(is_admin(&mut request)).await;
        }
        let (mut saved, keyspace, permit) = match self.locate(&mut request, &name).await? {
            Located::Here(cut, keyspace, permit) => (cut.saved(), keyspace, permit),
            Located::Elsewhere(mut client) => return Ok(client.save(request).await?.into_inner().boxed()),
        };
        let (work, total_bytes, mut sent) = (self.begin_save(&keyspace), keyspace.size_bytes(), 0);
        Ok(stream_of(permit, move || {
            let data = saved.read()?;
            sent += data.as_ref().map_or(0, |data| data.len() as u64);
            work.at(sent, total_bytes.max(sent), "bytes");
            Ok(data.map(|data| SaveResponse { data, total_bytes }))
        }))
    }

    pub(super) async fn changes_stream(
        &self,
        mut request: Request<ChangesRequest>,
    ) -> Result<Answers<ChangesResponse>, Status> {
        let ChangesRequest { name, id, after_revision, hash } = request.get_ref().clone();
        let (cut, keyspace, permit) = match self.locate(&mut request, &name).await? {
            Located::Here(cut, keyspace, permit) => (*cut, keyspace, permit),
            Located::Elsewhere(client) => {
                let response = client.max_decoding_message_size(usize::MAX).changes(request).await?;
                return Ok(response.into_inner().boxed());
            }
        };
        if keyspace.group().0 != id {
            return Err(Status::aborted(format!("another keyspace has taken the name {name:?}")));
        }
        let known = KeyspaceMark { revision: after_revision, others: None, ..cut.mark() };
        let mut shipment =
            cut.since(&known, None).filter(|_| after_revision > 0).unwrap_or_else(|| cut.full());
        let summary = ChangesSummary {
            full: shipment.is_whole,
            revision: shipment.mark.revision,
            term: shipment.mark.moment.term,
            fence: cut.fence().unwrap_or(0),
            size_bytes: keyspace.size_bytes(),
        };
        let (work, mut sent, mut to_hash) = (self.begin_save(&keyspace), 0, hash.then_some(cut));
        let rest = stream_of(permit, move || {
            if let Some(data) = shipment.read()? {
                sent += data.len() as u64;
                work.at(sent, if summary.full { summary.size_bytes.max(sent) } else { 0 }, "bytes");
                return Ok(Some(ChangesResponse { data, ..ChangesResponse::default() }));
            }
            let hash = to_hash.take().map(Cut::hash).transpose().map_err(io::Error::other)?;
            Ok(hash.map(|hash| ChangesResponse { hash: Some(hash), ..ChangesResponse::default() }))
        });
        let first = ChangesResponse { summary: Some(summary), ..ChangesResponse::default() };
        Ok(stream::iter([Ok(first)]).chain(rest).boxed())
    }

    fn begin_save(&self, keyspace: &Keyspace) -> Work {
        self.store.works().begin("save", keyspace.group().0, "")
    }

    /// Checks that the caller may read all of a keyspace, and takes a snapshot with every acknowledged write. If this store
    /// has no replica, returns a store that has one.
    async fn locate<R: Send + Sync>(&self, request: &mut Request<R>, name: &str) -> Result<Located, Status> {
        let is_admin = is_admin(request);
        let record = self.group_of(request.extensions(), GroupKind::Kv, name).await?;
        if role(request).is_none() && self.registry().operators.ask_for_login() {
            return Err(Status::unauthenticated(
                "the cluster's first admin was added during this call; log in",
            ));
        }
        if record.voters().all(|voter| voter.store != self.store.node.store().0) {
            if request.metadata().contains_key(FORWARDED) {
                return Err(Status::unavailable(format!("the keyspace {name:?} is moving; try again")));
            }
            let channel = self.relay.bulk_channel(&self.dialer, self.voter(&record)?)?;
            self.relay.pass_on(request);
            return Ok(Located::Elsewhere(KeyspacesClient::new(channel)));
        }
        let keyspace = self.up_to_date(&record).await?;
        // A fenced keyspace's clients wait for this stream, so it does not queue behind backups.
        let ownership = || keyspace.ownership(|| self.registry().restore_source(record.group).is_some());
        let permit = match ownership() {
            Ownership::Left(Departure::Moving) => None,
            _ => Some(
                Arc::clone(&self.saves.0)
                    .acquire_owned()
                    .await
                    .map_err(|error| outcome::internal(error.to_string()))?,
            ),
        };
        let check = || {
            if keyspace.is_auth_enabled() && !is_admin {
                return Err(Status::permission_denied(format!(
                    "the keyspace {name:?} has authentication enabled; only an admin may read it without its root password"
                )));
            }
            if ownership().is_incoming() {
                return Err(Status::failed_precondition(format!("the keyspace {name:?} is being restored")));
            }
            Ok(())
        };
        // Check before and after taking the snapshot, because authentication may be enabled or disabled, and
        // a restore may begin or end, concurrently.
        check()?;
        let cut = keyspace.cut().map_err(unreadable)?;
        check()?;
        Ok(Located::Here(Box::new(cut), keyspace, permit))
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
        let (own, best) = (self.store.node.store(), self.ranked_voters(record).first().map(|it| it.store));
        let votes = record.voters().any(|voter| voter.store == own.0);
        let store = if votes && !is_outdone(&self.store.node, record, own) { Some(own) } else { best };
        store.ok_or_else(|| Status::unavailable(format!("{:?} has no voter yet; try again", record.name)))
    }

    /// Opens the local replica, and waits until it has applied every acknowledged write.
    async fn up_to_date(&self, record: &GroupRecord) -> Result<Arc<Keyspace>, Status> {
        let ready = async {
            loop {
                self.awake(record.id()).await;
                if self.store.node.read_barrier(record.id()).await.is_ok()
                    && let Some(keyspace) = self.store.directory.keyspace(record.id())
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
