//! The part of a call that depends only on its headers. Calls of one kind on one connection share it.

use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

use http::Request;
use pontoon_flow::Class;
use pontoon_http2::EncodedHead;
use pontoon_kv::SmallCall;
use pontoon_kv::keyspace::{BoundKeyspace, note_authority};
use tonic::Status;
use tracing::Span;

use crate::access::guard::Decision;
use crate::admission::slots::Demand;
use crate::protocol::methods::GrpcMethod;
use crate::protocol::take_compression;
use crate::tenancy::work_class;

/// A request's headers, without those that differ from call to call, and all that follows from them.
pub(super) struct Head {
    pub(super) request: Request<()>,
    pub(super) method: &'static GrpcMethod,
    /// The span of the log lines of a call without a trace id.
    pub(super) span: Span,
    pub(super) is_compressed: bool,
    pub(super) demand: Demand,
    pub(super) class: Result<Class, Box<Status>>,
    /// The kind of call, if the KV service decodes it without tonic.
    pub(super) small: Option<SmallCall>,
    /// The guard's latest decision, if further calls may reuse it.
    authorized: Mutex<Option<Arc<Authorized>>>,
}

/// Headers that the guard has admitted.
pub(super) struct Authorized {
    pub(super) decision: Box<Decision>,
    /// The headers with which a call goes to another store.
    pub(super) forwarded: OnceLock<EncodedHead>,
}

impl Head {
    /// `bound` is the keyspace that the listener is bound to.
    pub(super) fn new(
        method: &'static GrpcMethod,
        mut request: Request<()>,
        bound: Option<&BoundKeyspace>,
    ) -> Self {
        note_authority(&mut request);
        if let Some(bound) = bound {
            request.extensions_mut().insert(bound.clone());
        }
        let is_compressed = take_compression(&mut request);
        let path = request.uri().path();
        Self {
            method,
            span: tracing::debug_span!("request", path),
            is_compressed,
            demand: Demand::of(&request),
            class: work_class::class(request.headers()).map_err(Box::new),
            small: SmallCall::of(&request),
            authorized: Mutex::default(),
            request,
        }
    }

    pub(super) fn authorized(&self) -> MutexGuard<'_, Option<Arc<Authorized>>> {
        self.authorized.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
