//! Checks a connection's certificate again for each request, because a connection outlives its handshake.

use http::Request;
use pontoon_kv::keyspace::with_name;
use pontoon_proto::FailureCause;
use pontoon_proto::metadata::NOT_SERVED;
use pontoon_registry::Registry;
use pontoon_tls::ConnectionInfo;
use tonic::Status;
use tonic::metadata::MetadataValue;

use crate::protocol::methods::{self, Api};

/// Checks that the certificate of a request's connection is not revoked, and that the request's keyspace still accepts it.
pub(crate) fn check<B>(registry: &Registry, request: &Request<B>) -> Result<(), Status> {
    let connection = request.extensions().get::<ConnectionInfo>();
    let Some(credential) = connection.and_then(ConnectionInfo::bound_credential) else { return Ok(()) };
    let credentials = &registry.credentials;
    let anchor = credential.accepted_by.as_ref().map(|accepted| &accepted.key);
    if credentials.is_revoked(&credential.key) || anchor.is_some_and(|key| credentials.is_revoked(key)) {
        return Err(FailureCause::Certificate.mark(Status::unauthenticated(
            "pontoon: the client certificate or its CA is revoked; `pontoon keyspace credentials NAME` issues a new one",
        )));
    }
    let Some(anchor) = anchor.filter(|_| methods::of(request).api != Api::Grpc) else { return Ok(()) };
    // Check the keyspace's id, because the name may have been reused for another tenant's keyspace.
    let accepts = |name: &str| {
        registry.group_named(name).is_some_and(|group| credentials.get(group.group, anchor).is_some())
    };
    if with_name(request.headers(), request.extensions(), accepts)? {
        return Ok(());
    }
    let mut status = Status::unauthenticated("pontoon: the keyspace of the client certificate was deleted");
    status.metadata_mut().insert(NOT_SERVED, MetadataValue::from_static("true"));
    Err(FailureCause::Certificate.mark(status))
}
