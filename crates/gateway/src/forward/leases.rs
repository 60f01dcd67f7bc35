//! Forwards lease calls to the store that leads the keyspace.

use futures_util::StreamExt as _;
use pontoon_cluster::StoreHandle;
use pontoon_kv::CertificateUser;
use pontoon_kv::consensus::LeasesElsewhere;
use pontoon_kv::internal::Authorization;
use pontoon_kv::outcome;
use pontoon_proto::etcdserverpb::lease_client::LeaseClient;
use pontoon_proto::etcdserverpb::{
    LeaseKeepAliveRequest, LeaseKeepAliveResponse, LeaseTimeToLiveRequest, LeaseTimeToLiveResponse,
};
use pontoon_proto::metadata::{AS_LEADER, FORWARDED, KEYSPACE};
use pontoon_raft_core::types::{GroupId, StoreId};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::metadata::MetadataValue;
use tonic::{Request, Status, Streaming};

use crate::access::forwarded_identity::ForwardedIdentity;
use crate::forward::HOPS_MAX;
use crate::forward::channels::{Channels, Traffic};
use crate::forward::tunnel::TunnelChannel;

/// The client for lease calls to a leader on another store.
#[derive(Debug)]
pub(crate) struct LeaderLeases {
    pub(crate) channels: Channels,
    pub(crate) store: StoreHandle,
}

impl LeaderLeases {
    /// Marks a request as for the leader only: any other store rejects it. The leader authorizes the original caller: a
    /// token is forwarded unchanged, and this store vouches for the user of a certificate.
    fn for_leader<T>(&self, group: GroupId, mut request: Request<T>) -> Result<Request<T>, Status> {
        let name = self.store.registry.borrow().group(group).map(|record| record.name.clone());
        let name =
            name.ok_or_else(|| Status::unavailable("pontoon: the keyspace is gone from the registry"))?;
        let value = MetadataValue::try_from(name.as_str());
        let value = value
            .map_err(|_| outcome::internal("pontoon: the keyspace's name is not a valid header value"))?;
        request.metadata_mut().insert(KEYSPACE, value);
        let user = request.extensions_mut().remove().map(|CertificateUser(user)| user.to_string());
        // This store has already authorized the request for a private keyspace.
        let admitted = self.store.registry.borrow().is_closed(group).then_some(name);
        let access_revision = Authorization::of(request.extensions()).revision();
        request.extensions_mut().insert(ForwardedIdentity {
            user,
            admitted,
            access_revision,
            ..ForwardedIdentity::default()
        });
        request.metadata_mut().insert(AS_LEADER, MetadataValue::from_static("1"));
        // A hop count above the maximum keeps a store without a replica from forwarding the request.
        request.metadata_mut().insert(FORWARDED, MetadataValue::from(u16::from(HOPS_MAX) + 1));
        Ok(request)
    }
}

#[tonic::async_trait]
impl LeasesElsewhere for LeaderLeases {
    async fn keep_alives(
        &self,
        leader: StoreId,
        group: GroupId,
        requests: Request<mpsc::Receiver<LeaseKeepAliveRequest>>,
    ) -> Result<Streaming<LeaseKeepAliveResponse>, Status> {
        let (connection, slot) = self.channels.reserve(leader, Traffic::Urgent)?;
        // The request stream lives as long as the call, so it holds the slot that counts the call towards its
        // connection's stream limit.
        let requests = requests.map(|requests| {
            ReceiverStream::new(requests).inspect(move |_| {
                let _held = &slot;
            })
        });
        let request = self.for_leader(group, requests)?;
        let mut client = LeaseClient::new(TunnelChannel(connection));
        client.lease_keep_alive(request).await.map(tonic::Response::into_inner)
    }

    async fn time_to_live(
        &self,
        leader: StoreId,
        group: GroupId,
        request: Request<LeaseTimeToLiveRequest>,
    ) -> Result<LeaseTimeToLiveResponse, Status> {
        let request = self.for_leader(group, request)?;
        let (connection, _slot) = self.channels.reserve(leader, Traffic::Urgent)?;
        let mut client = LeaseClient::new(TunnelChannel(connection));
        client.lease_time_to_live(request).await.map(tonic::Response::into_inner)
    }
}
