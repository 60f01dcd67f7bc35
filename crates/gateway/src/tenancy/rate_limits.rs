//! Enforces the rate limits of keyspaces and logs.

use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use futures_util::future::Either;
use http::Request;
use pontoon_flow::Class;
use pontoon_kv::{FastPathResponse, Keyspace, Limited, Tenant};
use pontoon_proto::metadata::AS_LEADER;
use pontoon_registry::OperatorRole;
use pontoon_tls::ConnectionInfo;
use tonic::Status;
use tonic::body::Body;

use crate::access::callers::Caller;
use crate::protocol::is_scrape;
use crate::protocol::methods::{self, Api, Trait};
use crate::tenancy::distributed_limits::DistributedLimiter;

/// Returns whether the request is an operator's restore, import or diagnosis. The tenant's limits do not apply
/// to such administrative work.
fn is_administrative<B>(request: &Request<B>) -> bool {
    let (caller, method) = (request.extensions().get::<Caller>(), methods::of(request));
    (method.api == Api::Restore || method.is_diagnosis())
        && caller.is_some_and(|caller| matches!(caller.role, OperatorRole::Operator | OperatorRole::Admin))
}

/// A request that its keyspace's limits have admitted. It counts the bytes of the request and its response.
#[derive(Debug, Default)]
pub(crate) struct Meter(Option<Arc<Limited>>);

impl Meter {
    /// Charges a request to its keyspace's limits, if it has any.
    ///
    /// # Errors
    /// The keyspace is over a limit. The request was not executed.
    pub(crate) fn admit<B>(
        keyspace: &Arc<Keyspace>,
        limiter: &DistributedLimiter,
        request: &Request<B>,
    ) -> Result<Self, Status> {
        // Metric scrapes are exempt from the limits, so that monitoring continues while the keyspace is at a limit.
        let Some(limited) = keyspace.limited().filter(|_| !is_administrative(request) && !is_scrape(request))
        else {
            return Ok(Self(None));
        };
        limiter.activate(keyspace, &limited);
        if methods::of(request).has(Trait::PassedToLeader) && request.headers().contains_key(AS_LEADER) {
            return Ok(Self(Some(limited)));
        }
        if limited.limits().connections.is_some()
            && let Some(connection) = request.extensions().get::<ConnectionInfo>()
        {
            connection.belongings.keep(keyspace.group().0, || keyspace.take_connection(&limited))?;
        }
        limited.admit(Instant::now())?;
        Ok(Self(Some(limited)))
    }

    /// Like [`Self::admit`], for a call that has no exemptions and holds no connection.
    pub(super) fn admit_tenant(
        tenant: &Arc<impl Tenant + 'static>,
        limiter: &DistributedLimiter,
    ) -> Result<Self, Status> {
        let Some(limited) = tenant.limited() else { return Ok(Self(None)) };
        limiter.activate(tenant, &limited);
        limited.admit(Instant::now())?;
        Ok(Self(Some(limited)))
    }

    /// Returns whether the keyspace's class makes its requests yield to all others.
    pub(crate) fn is_background(&self) -> bool {
        self.0.as_ref().is_some_and(|limited| limited.is_background())
    }

    /// Runs the request in the work class that its keyspace imposes, if any.
    pub(crate) fn in_class<F: Future>(&self, served: F) -> impl Future<Output = F::Output> + use<F> {
        match self.is_background() {
            true => Either::Left(pontoon_node::with_class(Class::Elastic, served)),
            false => Either::Right(served),
        }
    }

    fn counter(&self) -> Option<&Arc<Limited>> {
        self.0.as_ref().filter(|limited| limited.counts_bytes())
    }

    pub(super) fn count(&self, bytes: usize) {
        self.counter().inspect(|limited| limited.count(bytes));
    }

    /// Counts a complete message.
    pub(crate) fn counted_message(&self, message: Bytes) -> Bytes {
        self.count(message.len());
        message
    }

    /// Counts the bytes of a body as they pass.
    pub(crate) fn counted(&self, body: Body) -> Body {
        match self.counter().cloned() {
            Some(limited) => super::counted::counted(body, move |bytes| limited.count(bytes)),
            None => body,
        }
    }

    pub(crate) fn counted_response(&self, response: FastPathResponse) -> FastPathResponse {
        match response {
            FastPathResponse::Message(message) => FastPathResponse::Message(self.counted_message(message)),
            FastPathResponse::Response(mut response) => {
                *response.body_mut() = self.counted(std::mem::take(response.body_mut()));
                FastPathResponse::Response(response)
            }
        }
    }
}
