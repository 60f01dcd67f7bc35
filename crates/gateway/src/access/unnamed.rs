//! Refuses a request that selects no keyspace, if its sender probably means another one than `default`.

use http::Request;
use pontoon_kv::keyspace::{DialledHost, HostMeaning, ambiguous, names_one};
use pontoon_registry::{GroupKind, OperatorRole};
use pontoon_tls::ConnectionInfo;
use tonic::Status;

use crate::access::policy::Policy;
use crate::protocol::methods;

/// Checks a request after its certificate or its login has had the chance to select a keyspace.
///
/// # Errors
/// The request would go to `default`, but its host name is ambiguous, or its sender owns or has owned keyspaces.
pub(crate) fn check(head: &Request<()>, policy: &Policy) -> Result<(), Status> {
    let extensions = head.extensions();
    // An owner's login selects a keyspace only for the calls that follow it.
    if names_one(head.headers(), extensions) || methods::of(head).is_login() {
        return Ok(());
    }
    if let Some(owner) = policy.caller(head).filter(|caller| caller.role == OperatorRole::Owner) {
        let registry = policy.registry();
        let is_log = |id| registry.groups.get(id).is_some_and(|group| group.kind() != GroupKind::Kv);
        if !owner.owned().iter().all(is_log) {
            return Err(ambiguous(&format!("{} owns several keyspaces, or a deleted one", owner.name), ""));
        }
    }
    // The host name of a request on a Unix socket is arbitrary.
    let is_dialled = extensions.get::<ConnectionInfo>().is_some_and(|connection| connection.remote.is_some());
    match (extensions.get(), extensions.get()) {
        (Some(HostMeaning::Ambiguous), Some(DialledHost(dialled))) if is_dialled => {
            let host = dialled.host();
            Err(ambiguous(
                &format!("the host name {host:?} may stand for a machine or for a keyspace"),
                &format!(
                    "; `pontoon keyspace set NAME --alias {host}` gives this name to a keyspace, also to default"
                ),
            ))
        }
        _ => Ok(()),
    }
}
