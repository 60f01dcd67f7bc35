//! The etcd API client of imports and exports. It connects to either an etcd or a keyspace.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use anyhow::anyhow;
use futures_util::{StreamExt as _, stream};
use pontoon_client::internal::Failover;
use pontoon_kv::archive::change_hash;
use pontoon_proto::etcdserverpb::alarm_request::AlarmAction;
use pontoon_proto::etcdserverpb::auth_client::AuthClient;
use pontoon_proto::etcdserverpb::kv_client::KvClient;
use pontoon_proto::etcdserverpb::lease_client::LeaseClient;
use pontoon_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use pontoon_proto::etcdserverpb::{
    AlarmRequest, AlarmType, AuthRoleGetRequest, AuthRoleListRequest, AuthStatusRequest, AuthUserGetRequest,
    AuthUserListRequest, LeaseLeasesRequest, LeaseTimeToLiveRequest, RangeRequest, ResponseHeader,
};
use prost::Message as _;
use tonic::{Code, Response};

use crate::session::{Client, Connector, Session, Store, is_unavailable};

/// The maximum number of concurrent lease queries.
const CONCURRENT_QUERIES_MAX: usize = 64;

/// The etcd that is the source of an import or the target of an export.
#[derive(Clone)]
pub struct EtcdCluster {
    members: Arc<dyn Connector>,
    user: Option<String>,
}

impl EtcdCluster {
    /// `members` has one endpoint for each member. `user` is `NAME:PASSWORD` of a user with the role `root`, if the etcd has
    /// authentication enabled.
    pub fn new(members: impl Connector + 'static, user: Option<String>) -> Self {
        Self { members: Arc::new(members), user }
    }
}

impl fmt::Debug for EtcdCluster {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("EtcdCluster").finish_non_exhaustive()
    }
}

/// A lease's granted and remaining TTL.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct LeaseTtl {
    /// The granted TTL.
    pub(super) ttl_seconds: i64,
    /// The remaining TTL, rounded up.
    pub(super) left_seconds: i64,
}

/// The members of an etcd or the stores of a keyspace, and the settings for calling them.
#[derive(Clone)]
struct Servers {
    session: Session,
    user: Option<String>,
    keyspace: Option<String>,
    /// If set, the client uses only servers of the cluster with this id.
    cluster: Option<u64>,
}

/// An etcd API connection to one of an etcd's members or of a keyspace's stores, which can fail over to the
/// others.
#[derive(Clone)]
pub(super) struct Etcd {
    servers: Servers,
    client: Client,
}

impl Deref for Etcd {
    type Target = Client;

    fn deref(&self) -> &Client {
        &self.client
    }
}

impl Etcd {
    /// Connects to the first member that responds.
    pub(super) async fn connect(etcd: &EtcdCluster, timeout: Duration) -> anyhow::Result<Self> {
        let session = Session::sharing(Arc::clone(&etcd.members)).timeout(timeout);
        Self::open(&Servers { session, user: etcd.user.clone(), keyspace: None, cluster: None }, 0).await
    }

    /// Connects to a keyspace through the first store that responds.
    pub(super) async fn keyspace(
        name: &str,
        user: Option<String>,
        session: &Session,
    ) -> anyhow::Result<Self> {
        let (session, keyspace) = (session.clone(), Some(name.to_owned()));
        Self::open(&Servers { session, user, keyspace, cluster: None }, 0).await
    }

    /// Tries each server once, beginning with the index `first`.
    async fn open(servers: &Servers, first: usize) -> anyhow::Result<Self> {
        let Servers { session, user, keyspace, cluster } = servers;
        let mut pass = Failover::new(session.connector.endpoints(), first);
        while let Some((at, channel)) = pass.connect(|at| session.connector.connect(at)).await {
            // Probe the member with a request, because a hung member still accepts connections.
            let probed = async {
                let client =
                    Client::log_in(Store::new(session, at, channel), keyspace.as_deref(), user.as_deref());
                let etcd = Self { servers: servers.clone(), client: client.await? };
                anyhow::Ok((etcd.header().await?, etcd))
            };
            match probed.await {
                Ok((header, etcd)) if cluster.is_none_or(|id| id == header.cluster_id) => return Ok(etcd),
                Ok((_, etcd)) => {
                    pass.failed(format!("{} is a member of another etcd cluster", etcd.address()));
                }
                Err(error) if is_unavailable(&error) => pass.failed(error.to_string()),
                Err(error) => return Err(error),
            }
        }
        Err(anyhow!("no server responds ({})", pass.reasons()))
    }

    /// Reconnects, to the next server that responds, and logs in again.
    pub(super) async fn reconnect(&mut self) -> anyhow::Result<()> {
        *self = Self::open(&self.servers, self.store.endpoint + 1).await?;
        Ok(())
    }

    /// The number of etcd members or stores that this client can connect to.
    pub(super) fn server_count(&self) -> usize {
        self.servers.session.connector.endpoints()
    }

    /// Restricts reconnects to members of the current cluster, and returns its id.
    pub(super) async fn pin_cluster(&mut self) -> anyhow::Result<u64> {
        let id = self.header().await?.cluster_id;
        Ok(*self.servers.cluster.insert(id))
    }

    /// The request timeout.
    pub(super) fn timeout(&self) -> Duration {
        self.servers.session.timeout
    }

    /// Whether the server has passwords whose changes [`Self::users_hash`] misses.
    pub(super) async fn hides_password_changes(&self) -> anyhow::Result<bool> {
        let mut client = AuthClient::new(self.channel());
        let status = self.in_time(client.auth_status(self.request(AuthStatusRequest {})?)).await?;
        Ok(status.is_err_and(|status| status.code() == Code::Unimplemented) && self.is_auth_enabled().await?)
    }

    /// Returns a hash that changes with the users, the roles and `auth enable`. On etcd 3.4, a changed
    /// password does not change the hash.
    pub(super) async fn users_hash(&self) -> anyhow::Result<u64> {
        let mut client = AuthClient::new(self.channel());
        match self
            .in_time(client.auth_status(self.request(AuthStatusRequest {})?))
            .await?
            .map(Response::into_inner)
        {
            Ok(status) => return Ok(change_hash(&status.auth_revision.to_le_bytes(), b"", status.enabled)),
            Err(status) if status.code() == Code::Unimplemented => {}
            Err(status) => return Err(self.refusal(&status)),
        }
        let mut hash = u64::from(self.is_auth_enabled().await?);
        for name in self.call(client.user_list(self.request(AuthUserListRequest {})?)).await?.users {
            let mut user =
                self.call(client.user_get(self.request(AuthUserGetRequest { name: name.clone() })?)).await?;
            user.header = None;
            hash ^= change_hash(name.as_bytes(), &user.encode_to_vec(), false);
        }
        for name in self.call(client.role_list(self.request(AuthRoleListRequest {})?)).await?.roles {
            let mut role =
                self.call(client.role_get(self.request(AuthRoleGetRequest { role: name.clone() })?)).await?;
            role.header = None;
            hash ^= change_hash(name.as_bytes(), &role.encode_to_vec(), true);
        }
        Ok(hash)
    }

    /// The address of the current server.
    pub(super) fn address(&self) -> String {
        self.store.address()
    }

    /// Makes a linearizable read and returns its response header, which has the cluster id and the current
    /// revision.
    pub(super) async fn header(&self) -> anyhow::Result<ResponseHeader> {
        let any = RangeRequest { key: "\0".into(), count_only: true, ..RangeRequest::default() };
        let response = self.call(KvClient::new(self.channel()).range(self.request(any)?)).await?;
        Ok(response.header.unwrap_or_default())
    }

    /// Raises or clears a member's NOSPACE alarm. While one is raised, all members refuse puts and new leases, and serve reads.
    pub(super) async fn alarm(&self, action: AlarmAction, member_id: u64) -> anyhow::Result<()> {
        let request = AlarmRequest { action: action.into(), member_id, alarm: AlarmType::Nospace.into() };
        self.call(MaintenanceClient::new(self.channel()).alarm(self.request(request)?)).await.map(drop)
    }

    /// Whether a member has the NOSPACE alarm.
    pub(super) async fn is_fenced(&self) -> anyhow::Result<bool> {
        let request = AlarmRequest { action: AlarmAction::Get.into(), ..AlarmRequest::default() };
        let response =
            self.call(MaintenanceClient::new(self.channel()).alarm(self.request(request)?)).await?;
        Ok(response.alarms.iter().any(|it| it.alarm() == AlarmType::Nospace))
    }

    /// The revision that includes every acknowledged write.
    pub(super) async fn revision(&self) -> anyhow::Result<i64> {
        Ok(self.header().await?.revision)
    }

    /// Returns the granted TTL of every lease in seconds, by lease id. The TTLs of the leases in `known` are
    /// taken from there instead of being queried.
    pub(super) async fn leases(&self, known: &BTreeMap<i64, i64>) -> anyhow::Result<BTreeMap<i64, i64>> {
        self.leases_where(known, |_| true).await
    }

    /// Like [`Self::leases`], returns leases with their TTLs, but only those whose ids `is_wanted` selects.
    pub(super) async fn leases_where(
        &self,
        known: &BTreeMap<i64, i64>,
        is_wanted: impl Fn(i64) -> bool,
    ) -> anyhow::Result<BTreeMap<i64, i64>> {
        let mut client = LeaseClient::new(self.channel());
        let list = self.call(client.lease_leases(self.request(LeaseLeasesRequest {})?)).await?;
        let (mut found, mut new) = (BTreeMap::new(), Vec::new());
        for lease in list.leases.iter().filter(|lease| is_wanted(lease.id)) {
            match known.get(&lease.id) {
                Some(ttl) => _ = found.insert(lease.id, *ttl),
                None => new.push(lease.id),
            }
        }
        let mut responses =
            stream::iter(new).map(|id| self.lease_ttl(id)).buffer_unordered(CONCURRENT_QUERIES_MAX);
        while let Some(response) = responses.next().await {
            // Skip a lease that has ended since it was listed.
            if let (id, Some(lease_ttl)) = response? {
                found.insert(id, lease_ttl.ttl_seconds);
            }
        }
        Ok(found)
    }

    /// Queries the TTLs of these leases for at most the duration `within`. A lease that has ended maps to
    /// `None`, and one that was not queried in time is absent.
    pub(super) async fn lease_ttls(
        &self,
        leases: Vec<i64>,
        within: Duration,
    ) -> anyhow::Result<BTreeMap<i64, Option<LeaseTtl>>> {
        let mut lease_ttls = BTreeMap::new();
        let mut responses =
            stream::iter(leases).map(|id| self.lease_ttl(id)).buffer_unordered(CONCURRENT_QUERIES_MAX);
        let ends = tokio::time::sleep(within);
        tokio::pin!(ends);
        loop {
            tokio::select! {
                response = responses.next() => match response {
                    Some(response) => lease_ttls.extend([response?]),
                    None => return Ok(lease_ttls),
                },
                () = &mut ends => return Ok(lease_ttls),
            }
        }
    }

    /// Queries a lease's TTLs; `None` if the lease no longer exists.
    pub(super) async fn lease_ttl(&self, id: i64) -> anyhow::Result<(i64, Option<LeaseTtl>)> {
        let request = self.request(LeaseTimeToLiveRequest { id, keys: false })?;
        let mut client = LeaseClient::new(self.channel());
        let response = self.call(client.lease_time_to_live(request)).await?;
        // etcd rounds the remaining TTL down to whole seconds, so add one. The TTL is negative while an expired lease waits for its
        // revocation. That lease still has its keys, so it counts as alive.
        let lease_ttl = LeaseTtl {
            ttl_seconds: response.granted_ttl,
            left_seconds: (response.ttl + 1).min(response.granted_ttl).max(1),
        };
        Ok((id, (response.granted_ttl > 0).then_some(lease_ttl)))
    }
}
