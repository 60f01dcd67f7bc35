//! Derives the cause of a failed request from the status that its client gets, so the error of a forwarded request counts like a
//! local one.

use pontoon_cluster::diagnosis::FailureCause::{self, *};
use tonic::{Code, Status};

/// gRPC reports a malformed request as INTERNAL. These are the beginnings of such messages from prost, tonic and `protocol.rs`.
const MALFORMED: [&str; 6] = [
    "failed to decode Protobuf message",
    "protocol error: received message with",
    "Unexpected EOF decoding stream",
    "Missing request message",
    "pontoon: a gRPC call needs",
    "pontoon: malformed grpc-timeout",
];

/// Phrases of error messages whose gRPC code does not identify the cause. The first match counts.
const PHRASES: [(&str, FailureCause); 24] = [
    ("the keyspace is over its limit of", RateLimit),
    ("and its limit is", KeyspaceLimit),
    ("the limit of this keyspace", KeyspaceLimit),
    ("the keyspace has reached its limit", KeyspaceLimit),
    ("database space exceeded", Quota),
    ("request is too large", TooLarge),
    ("too many operations in txn", TooLarge),
    ("message larger than max", TooLarge),
    ("response memory", TooLarge),
    ("authentication failed", Login),
    ("user name is empty", Login),
    ("invalid auth token", Login),
    ("permission denied", Denied),
    // Only a private keyspace that is hidden from the caller has counters and gets this error.
    ("there is no keyspace", Denied),
    ("certificate or its CA is revoked", Certificate),
    ("its share of this store's", Overload),
    ("this store has reached its limit", Overload),
    ("no space on the file system", DiskFull),
    ("etcdserver: no leader", NoLeader),
    ("etcdserver: leader changed", NoLeader),
    ("request timed out", Timeout),
    ("is being restored", Unavailable),
    ("are damaged", Internal),
    ("corrupt cluster", Internal),
];

/// Returns whether a status is a fault of the store, which belongs in the error log. Statuses that a client can cause do not, or
/// the client could fill the log: its own mistakes and deadlines, and rejections by limits. Neither does UNAVAILABLE, whose cause
/// (an election, a disk, a lost store) is logged where it occurs.
pub(crate) fn is_fault_of_store(status: &Status) -> bool {
    match status.code() {
        Code::Internal => !MALFORMED.iter().any(|start| status.message().starts_with(start)),
        Code::Unknown | Code::Aborted | Code::DataLoss => true,
        _ => false,
    }
}

/// Returns the cause that an error message names.
pub(crate) fn of_message(message: &str) -> Option<FailureCause> {
    PHRASES.iter().find(|(phrase, _)| message.contains(phrase)).map(|(_, cause)| *cause)
}

/// Returns the cause of a failure; `None` for success, and for an error that is part of etcd's API, such as a compacted revision.
pub(crate) fn of_status(status: &Status) -> Option<FailureCause> {
    let by_code = match status.code() {
        Code::Ok => return None,
        Code::ResourceExhausted => Some(Overload),
        Code::Unauthenticated => Some(Login),
        Code::PermissionDenied => Some(Denied),
        Code::DeadlineExceeded => Some(Timeout),
        Code::Unavailable => Some(Unavailable),
        _ => is_fault_of_store(status).then_some(Internal),
    };
    of_message(status.message()).or(by_code)
}

#[cfg(test)]
mod tests {
    use pontoon_kv::{EtcdError, outcome};

    use super::*;

    #[test]
    fn errors_have_their_causes_and_normal_ones_have_none() {
        for (error, cause) in [
            (EtcdError::NoSpace, Some(Quota)),
            (EtcdError::RequestTooLarge, Some(TooLarge)),
            (EtcdError::TooManyOps, Some(TooLarge)),
            (EtcdError::AnswerTooLarge, Some(TooLarge)),
            (EtcdError::TooManyLeases, Some(KeyspaceLimit)),
            (EtcdError::AuthFailed, Some(Login)),
            (EtcdError::UserEmpty, Some(Login)),
            (EtcdError::InvalidAuthToken, Some(Login)),
            (EtcdError::PermissionDenied, Some(Denied)),
            (EtcdError::Restoring, Some(Unavailable)),
            (EtcdError::Corrupt, Some(Internal)),
            (EtcdError::Compacted, None),
            (EtcdError::LeaseNotFound, None),
            (EtcdError::AuthNotEnabled, None),
        ] {
            assert_eq!(of_status(&error.status()), cause, "{error:?}");
        }
        assert_eq!(of_status(&outcome::too_many_requests()), Some(Overload));
        assert_eq!(of_status(&Status::internal("Missing request message.")), None);
    }
}
