//! Reads the state of the keyspace `default` on which access to the cluster depends: its etcd users, and whether it is in use.
//!
//! Not every store has a replica of it, so the others ask a voter.

use std::sync::Arc;
use std::time::Duration;

use http::{HeaderValue, Request};
use pontoon_cluster::StoreHandle;
use pontoon_kv::{CertificateUser, Keyspace, outcome};
use pontoon_node::internal::Need;
use pontoon_proto::etcdserverpb::auth_client::AuthClient;
use pontoon_proto::etcdserverpb::{AuthStatusRequest, AuthUserListRequest};
use pontoon_proto::metadata::{FORWARDED, KEYSPACE};
use pontoon_raft_core::types::StoreId;
use pontoon_registry::{DEFAULT_GROUP, DEFAULT_NAME};
use tokio::time::timeout;
use tonic::Status;

use crate::access::callers::TOKEN_METADATA;
use crate::access::forwarded_identity::ForwardedIdentity;
use crate::forward::relay::Relay;
use crate::tls::StoreDialer;

/// The longest wait for a read barrier. The local replica is then used as it is, so that an operator can recover from a
/// quorum loss.
const BARRIER_TIMEOUT: Duration = Duration::from_secs(1);
/// The longest wait for one other store.
const VOTER_TIMEOUT: Duration = Duration::from_millis(1500);
/// The longest wait for any replica.
const TIMEOUT: Duration = Duration::from_secs(4);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A store's view of the keyspace `default`.
#[derive(Clone, Debug)]
pub struct DefaultKeyspace {
    store: StoreHandle,
    relay: Relay,
    dialer: StoreDialer,
}

/// The state of the keyspace, for one caller.
#[derive(Clone, Copy, Debug)]
pub(crate) struct State {
    revision: i64,
    /// Whether etcd's authentication is enabled.
    pub(crate) has_users: bool,
    /// Whether it is enabled, and the caller is a user with the role `root`.
    pub(crate) is_root: bool,
}

impl DefaultKeyspace {
    /// Creates the view. `dialer` needs [tunnels](StoreDialer::through) if this store may lack a replica.
    #[must_use]
    pub fn new(store: StoreHandle, dialer: StoreDialer) -> Self {
        Self { relay: Relay::new(store.registry.clone()), store, dialer }
    }

    /// Returns whether no key was ever written, and etcd's authentication is disabled. Closing the keyspace then locks no
    /// client out of its data.
    ///
    /// # Errors
    /// No replica responds.
    pub async fn is_unused(&self) -> Result<bool, Status> {
        let state = self.current(&Request::new(())).await?;
        Ok(state.revision <= 1 && !state.has_users)
    }

    /// Like [`Self::state`], and includes every acknowledged change if the keyspace has a quorum.
    pub(crate) async fn current(&self, caller: &Request<()>) -> Result<State, Status> {
        if self.local().is_some() {
            let _ = timeout(BARRIER_TIMEOUT, self.store.node.read_barrier(DEFAULT_GROUP)).await;
        }
        self.state(caller).await
    }

    /// Returns the state of the local replica, or else that of another store.
    pub(crate) async fn state(&self, caller: &Request<()>) -> Result<State, Status> {
        let found = async {
            loop {
                if let Some(keyspace) = self.local() {
                    return State {
                        revision: keyspace.revision(),
                        has_users: keyspace.is_auth_enabled(),
                        is_root: keyspace.is_root(caller.headers(), caller.extensions()),
                    };
                }
                self.store.node.wake(DEFAULT_GROUP, Need::Now);
                let is_up = |store: &StoreId| {
                    *store != self.store.node.store() && self.store.node.transport().is_linked(*store)
                };
                for store in self.voters().into_iter().filter(is_up) {
                    if let Ok(Ok(state)) = timeout(VOTER_TIMEOUT, Box::pin(self.ask(store, caller))).await {
                        return state;
                    }
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        timeout(TIMEOUT, found).await.map_err(|_elapsed| {
            let status = Status::unavailable(
                "pontoon: this cluster has no admin, so the call depends on the keyspace default, and no replica of it responds; \
                 try again, or use a store's Unix socket (--listen-admin unix:PATH)",
            );
            outcome::mark(status, outcome::NOT_EXECUTED)
        })
    }

    fn voters(&self) -> Vec<StoreId> {
        let registry = self.store.registry.borrow();
        registry.group(DEFAULT_GROUP).iter().flat_map(|it| it.voters()).map(|it| StoreId(it.store)).collect()
    }

    /// Returns the local replica if it is a voter. A learner may not have received any state yet.
    fn local(&self) -> Option<Arc<Keyspace>> {
        self.store
            .directory
            .keyspace(DEFAULT_GROUP)
            .filter(|_| self.voters().contains(&self.store.node.store()))
    }

    async fn ask(&self, store: StoreId, caller: &Request<()>) -> Result<State, Status> {
        let mut client = AuthClient::new(self.relay.channel(&self.dialer, store)?);
        let status =
            client.auth_status(forwarded(AuthStatusRequest {}, &Request::new(()))).await?.into_inner();
        // Only `root` may list the users.
        let is_root = status.enabled
            && match client.user_list(forwarded(AuthUserListRequest {}, caller)).await {
                Err(status) if status.code() == tonic::Code::Unavailable => return Err(status),
                listed => listed.is_ok(),
            };
        Ok(State { revision: status.header.map_or(0, |it| it.revision), has_users: status.enabled, is_root })
    }
}

/// Builds a call to `default` at another store, with the etcd credentials of `caller`.
fn forwarded<T>(message: T, caller: &Request<()>) -> tonic::Request<T> {
    let mut request = Request::new(message);
    let headers = request.headers_mut();
    headers.insert(KEYSPACE, HeaderValue::from_static(DEFAULT_NAME));
    headers.insert(FORWARDED, HeaderValue::from_static("1"));
    for name in TOKEN_METADATA {
        if let Some(token) = caller.headers().get(name) {
            headers.insert(name, token.clone());
        }
    }
    request.extensions_mut().insert(ForwardedIdentity {
        user: caller.extensions().get().map(|CertificateUser(name)| name.to_string()),
        admitted: Some(DEFAULT_NAME.to_owned()),
        ..ForwardedIdentity::default()
    });
    tonic::Request::from_http(request)
}
