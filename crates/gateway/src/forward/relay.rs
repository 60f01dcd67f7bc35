//! Calls of the admin API and the console to other stores.

use std::sync::Arc;

use pontoon_kv::FastPathResponse;
use pontoon_kv::internal::Authorization;
use pontoon_node::Node;
use pontoon_proto::metadata::FORWARDED;
use pontoon_raft_core::types::StoreId;
use pontoon_registry::{OperatorRole, Registry};
use tokio::sync::watch;
use tonic::body::Body;
use tonic::metadata::MetadataValue;
use tonic::{Request, Status};

use crate::access::callers::{Caller, hops};
use crate::access::forwarded_identity::ForwardedIdentity;
use crate::admission::Account;
use crate::forward::channels::{Channels, StoreChannel, Traffic};
use crate::forward::request::ForwardedRequest;
use crate::forward::tunnel;
use crate::forward::upstream::{Call, Dispatcher, Upstream};
use crate::protocol::deadline::TIMEOUT;
use crate::protocol::methods;
use crate::tls::StoreDialer;

/// Sends admin API calls to other stores, on behalf of a caller or of this store. Clones share their connections.
#[derive(Clone, Debug)]
pub struct Relay(Channels);

fn attach<T>(caller: Option<&Caller>, request: &mut Request<T>) {
    let access_revision = Authorization::of(request.extensions()).revision();
    let identity = ForwardedIdentity {
        operator: caller.map(Into::into),
        access_revision,
        ..ForwardedIdentity::default()
    };
    request.extensions_mut().insert(identity);
}

impl From<Channels> for Relay {
    fn from(channels: Channels) -> Self {
        Self(channels)
    }
}

impl Relay {
    /// Creates a relay for the stores in the registry.
    #[must_use]
    pub fn new(registry: watch::Receiver<Arc<Registry>>) -> Self {
        Self(Channels::new(registry, StoreDialer::default()))
    }

    /// Returns a channel to `store`, which carries the identity from [`Self::pass_on`] or [`Self::own`].
    ///
    /// # Errors
    /// The dialer has no [tunnels](StoreDialer::through).
    pub fn channel(&self, dialer: &StoreDialer, store: StoreId) -> Result<StoreChannel, Status> {
        self.0.dialling(dialer).to(store, Traffic::Urgent)
    }

    /// Like [`Self::channel`], for a large transfer. It uses another connection, so that it delays no status query.
    ///
    /// # Errors
    /// The dialer has no [tunnels](StoreDialer::through).
    pub fn bulk_channel(&self, dialer: &StoreDialer, store: StoreId) -> Result<StoreChannel, Status> {
        self.0.dialling(dialer).to(store, Traffic::Bulk)
    }

    /// Returns a channel for a client's call to the log `name`. Like a call to a keyspace, it goes to one of the `stores` after
    /// another while that is safe, and its response is charged to the running request.
    pub fn log_channel(
        &self,
        dialer: &StoreDialer,
        node: &Node,
        name: &str,
        stores: Vec<StoreId>,
    ) -> StoreChannel {
        let (channels, pools) = (self.0.dialling(dialer), Arc::clone(&Account::current().pools));
        let dispatcher = Dispatcher { node: node.clone(), channels, pools };
        let route = Arc::new((dispatcher, Upstream { name: name.to_owned(), stores }));
        StoreChannel::new(tower::service_fn(move |mut request: http::Request<Body>| {
            let is_unary = methods::attach(&mut request).is_unary();
            let (route, (mut head, body)) = (Arc::clone(&route), request.into_parts());
            let (timeout, path) = (head.headers.remove(TIMEOUT), head.uri.path());
            let identity = head.extensions.remove().unwrap_or_default();
            let encoded = tunnel::encode(path, std::mem::take(&mut head.headers), &identity);
            let request = ForwardedRequest::new(body, is_unary);
            async move {
                let ((dispatcher, upstream), head) = (&*route, http::Request::from_parts(head, ()));
                let call = Call { head: &head, own_headers: &[], timeout, request };
                let response = upstream.try_each(dispatcher, &call, &encoded, None).await;
                Ok(response.map_or_else(Status::into_http, FastPathResponse::into_http))
            }
        }))
    }

    /// Returns the number of times that a call was forwarded.
    pub fn hops<T>(request: &Request<T>) -> u8 {
        hops(request.metadata().as_ref())
    }

    /// Increments the hop count of a call that is being forwarded, and attaches its caller's identity.
    pub fn pass_on<T>(&self, request: &mut Request<T>) {
        let hops = Self::hops(request).saturating_add(1);
        request.metadata_mut().insert(FORWARDED, MetadataValue::from(u16::from(hops)));
        attach(request.extensions().get::<Caller>().cloned().as_ref(), request);
    }

    /// Creates a request that this store sends on its own behalf, with the role of a viewer.
    pub fn own<T>(&self, message: T) -> Request<T> {
        let (mut request, mut store) = (Request::new(message), Caller::anonymous_admin());
        store.role = OperatorRole::Viewer;
        attach(Some(&store), &mut request);
        request.extensions_mut().insert(store);
        request
    }
}
