//! Errors that clients receive.

pub(crate) mod texts;

pub use pontoon_btree::StoreError;
use pontoon_proto::metadata::{FENCED, NOT_SERVED};
use tonic::metadata::MetadataValue;
use tonic::{Code, Status};

use pontoon_proto::FailureCause;

/// The values of the metadata `pontoon-outcome`, which says what a failed attempt did. Clients use it to decide whether
/// to retry.
pub mod outcome {
    use tonic::Status;
    use tonic::metadata::MetadataValue;

    use pontoon_proto::FailureCause;

    pub use pontoon_proto::metadata::{OUTCOME as METADATA, RETRY_AFTER};

    /// This attempt had no effect and will have none; another one may succeed.
    pub const NOT_EXECUTED: &str = "not-executed";
    /// This attempt was not executed, because the write's idempotency key (`pontoon-eid`) is older than the
    /// keyspace's deduplication window. Earlier attempts with that key may have been executed. If there were
    /// none, retry with a new key.
    pub const EXPIRED: &str = "expired";
    /// The keyspace rejected the write, and no attempt with this idempotency key (`pontoon-eid`) had any
    /// other outcome.
    pub const REFUSED: &str = "refused";
    /// An attempt with this idempotency key (`pontoon-eid`) was executed, but its response is not available.
    pub const EXECUTED: &str = "executed";

    /// Adds the metadata `pontoon-outcome`, which says what the failed attempt did, to a status.
    #[must_use]
    pub fn mark(mut status: Status, outcome: &'static str) -> Status {
        status.metadata_mut().insert(METADATA, MetadataValue::from_static(outcome));
        status
    }

    /// The error for overload: RESOURCE_EXHAUSTED with etcd's message. It suggests a retry after half a
    /// second, which is about the time that the causes of overload take to change.
    #[must_use]
    pub fn too_many_requests() -> Status {
        let mut status = Status::resource_exhausted("etcdserver: too many requests");
        status.metadata_mut().insert(RETRY_AFTER, MetadataValue::from_static("500"));
        status
    }

    /// etcd's error for a keyspace without a leader.
    #[must_use]
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) fn no_leader() -> Status {
        FailureCause::NoLeader.mark(Status::unavailable("etcdserver: no leader"))
    }

    pub(crate) fn leader_changed() -> Status {
        FailureCause::NoLeader.mark(Status::unavailable("etcdserver: leader changed"))
    }

    /// The error for an open call whose replica has been closed.
    pub(crate) fn replica_ended() -> Status {
        Status::unavailable("pontoon: this store no longer serves the keyspace; continue at another store")
    }

    pub(crate) fn timed_out() -> Status {
        FailureCause::Timeout.mark(Status::unavailable("etcdserver: request timed out"))
    }

    /// The error for a fault of the store, which the store logs.
    #[must_use]
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) fn internal(message: impl Into<String>) -> Status {
        FailureCause::Internal.mark(Status::internal(message))
    }
}

/// A request's error, with the code and the message that etcd's clients match on.
///
/// The number of each variant is part of the reply format (`command.rs`): never reuse one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum EtcdError {
    /// The request's key is empty.
    EmptyKey = 1,
    /// `ignore_value` or `ignore_lease` for a missing key, or an empty operation in a transaction.
    KeyNotFound = 2,
    /// A put sets `ignore_value` and also provides a value.
    ValueProvided = 3,
    /// A put sets `ignore_lease` and also provides a lease.
    LeaseProvided = 4,
    /// More operations in a transaction than the limit.
    TooManyOps = 5,
    /// A transaction writes one key twice.
    DuplicateKey = 6,
    /// Reads or compacts at a revision that is already compacted.
    Compacted = 7,
    /// Reads or compacts at a revision that does not exist yet.
    FutureRevision = 8,
    /// A put names a lease that does not exist.
    LeaseNotFound = 9,
    /// The request, or one of its keys, exceeds its size limit.
    RequestTooLarge = 10,
    /// A sort order or target that does not exist.
    InvalidSortOption = 11,
    /// A command of a kind or version that this build does not know.
    UnknownCommand = 12,
    /// A member id that does not exist.
    MemberNotFound = 13,
    /// Only the leader serves this call.
    NotLeader = 14,
    /// The target of a leadership transfer cannot become the leader.
    BadLeaderTransferee = 15,
    /// A lease with this id exists.
    LeaseExists = 16,
    /// A TTL above etcd's limit.
    LeaseTtlTooLarge = 17,
    /// The keyspace is over its quota, or has the NOSPACE alarm.
    NoSpace = 18,
    /// The keyspace has the CORRUPT alarm.
    Corrupt = 19,
    /// The keyspace is at its limit of leases.
    TooManyLeases = 20,
    /// The keyspace is at its limit of alarms.
    TooManyAlarms = 21,
    /// The idempotency key (`pontoon-eid`) is older than the deduplication window. This attempt was not executed;
    /// whether an earlier one was is unknown.
    WriteIdExpired = 32,
    /// The idempotency key contains a log position that the keyspace has not reached.
    WriteIdAhead = 33,
    /// An earlier attempt was executed, and its response was too large to be stored.
    AnswerNotKept = 34,
    /// The command was executed, and its response exceeded the store's memory budget.
    AnswerTooLarge = 35,
    /// Authentication cannot be enabled, because there is no user `root`.
    RootUserNotExist = 40,
    /// Authentication cannot be enabled, because the user `root` lacks the role `root`.
    RootRoleNotExist = 41,
    /// A user of that name exists.
    UserAlreadyExists = 42,
    /// No user is named, or a request that needs one came without a token.
    UserEmpty = 43,
    /// There is no user of that name.
    UserNotFound = 44,
    /// A role of that name exists.
    RoleAlreadyExists = 45,
    /// There is no role of that name.
    RoleNotFound = 46,
    /// A role needs a name.
    RoleEmpty = 47,
    /// Wrong name or password.
    AuthFailed = 48,
    /// A request to grant a permission to a role does not specify the permission.
    PermissionNotGiven = 49,
    /// The user lacks the permission for this request.
    PermissionDenied = 50,
    /// The role to revoke is not granted to the user.
    RoleNotGranted = 51,
    /// The permission to revoke is not granted to the role.
    PermissionNotGranted = 52,
    /// A login while authentication is disabled.
    AuthNotEnabled = 53,
    /// The token is malformed or no longer valid.
    InvalidAuthToken = 54,
    /// The user or role `root` cannot be removed while authentication is enabled.
    InvalidAuthManagement = 55,
    /// Users or roles changed while the request was in flight.
    AuthOldRevision = 56,
    /// Users and roles would exceed their size limit.
    AuthTooLarge = 57,
    /// The password exceeds bcrypt's limit.
    PasswordTooLong = 58,
    /// A password hash that is malformed or too expensive to verify.
    BadPasswordHash = 59,
    /// The keyspace rejects the request, because a restore into it is not finished.
    Restoring = 60,
    /// A restore into a keyspace that has been written to.
    NotEmpty = 61,
    /// A step of a restore is invalid, missing or out of order.
    RestorePiece = 62,
    /// A restore cannot be aborted, because it has finished or progressed since the caller checked.
    RestoreGoesOn = 63,
    /// A restore step was rejected, because its restore has been aborted.
    RestoreGivenUp = 64,
    /// The keyspace rejects the request, because another cluster has taken it over.
    Fenced = 65,
}

impl EtcdError {
    const ALL: [Self; 51] = [
        Self::EmptyKey,
        Self::KeyNotFound,
        Self::ValueProvided,
        Self::LeaseProvided,
        Self::TooManyOps,
        Self::DuplicateKey,
        Self::Compacted,
        Self::FutureRevision,
        Self::LeaseNotFound,
        Self::RequestTooLarge,
        Self::InvalidSortOption,
        Self::UnknownCommand,
        Self::MemberNotFound,
        Self::NotLeader,
        Self::BadLeaderTransferee,
        Self::LeaseExists,
        Self::LeaseTtlTooLarge,
        Self::WriteIdExpired,
        Self::WriteIdAhead,
        Self::AnswerNotKept,
        Self::AnswerTooLarge,
        Self::NoSpace,
        Self::Corrupt,
        Self::TooManyLeases,
        Self::TooManyAlarms,
        Self::RootUserNotExist,
        Self::RootRoleNotExist,
        Self::UserAlreadyExists,
        Self::UserEmpty,
        Self::UserNotFound,
        Self::RoleAlreadyExists,
        Self::RoleNotFound,
        Self::RoleEmpty,
        Self::AuthFailed,
        Self::PermissionNotGiven,
        Self::PermissionDenied,
        Self::RoleNotGranted,
        Self::PermissionNotGranted,
        Self::AuthNotEnabled,
        Self::InvalidAuthToken,
        Self::InvalidAuthManagement,
        Self::AuthOldRevision,
        Self::AuthTooLarge,
        Self::PasswordTooLong,
        Self::BadPasswordHash,
        Self::Restoring,
        Self::NotEmpty,
        Self::RestorePiece,
        Self::RestoreGoesOn,
        Self::RestoreGivenUp,
        Self::Fenced,
    ];

    /// The gRPC status code that etcd uses for this error.
    #[must_use]
    pub fn code(self) -> Code {
        match self {
            Self::Compacted | Self::FutureRevision | Self::LeaseTtlTooLarge => Code::OutOfRange,
            Self::WriteIdExpired | Self::WriteIdAhead => Code::OutOfRange,
            Self::AnswerNotKept => Code::AlreadyExists,
            Self::LeaseNotFound | Self::MemberNotFound => Code::NotFound,
            Self::NotLeader | Self::BadLeaderTransferee | Self::LeaseExists => Code::FailedPrecondition,
            Self::UnknownCommand => Code::Unimplemented,
            Self::AnswerTooLarge
            | Self::NoSpace
            | Self::TooManyLeases
            | Self::TooManyAlarms
            | Self::AuthTooLarge => Code::ResourceExhausted,
            Self::Corrupt => Code::DataLoss,
            Self::Fenced => Code::Unavailable,
            Self::RootUserNotExist
            | Self::RootRoleNotExist
            | Self::UserAlreadyExists
            | Self::UserNotFound
            | Self::RoleAlreadyExists
            | Self::RoleNotFound
            | Self::RoleNotGranted
            | Self::PermissionNotGranted
            | Self::AuthNotEnabled
            | Self::Restoring
            | Self::NotEmpty
            | Self::RestorePiece
            | Self::RestoreGoesOn
            | Self::RestoreGivenUp => Code::FailedPrecondition,
            Self::PermissionDenied => Code::PermissionDenied,
            Self::InvalidAuthToken => Code::Unauthenticated,
            _ => Code::InvalidArgument,
        }
    }

    /// The error's message. Clients match on its exact text.
    #[must_use]
    pub fn message(self) -> &'static str {
        match self {
            Self::EmptyKey => "etcdserver: key is not provided",
            Self::KeyNotFound => "etcdserver: key not found",
            Self::ValueProvided => "etcdserver: value is provided",
            Self::LeaseProvided => "etcdserver: lease is provided",
            Self::TooManyOps => "etcdserver: too many operations in txn request",
            Self::DuplicateKey => "etcdserver: duplicate key given in txn request",
            Self::Compacted => "etcdserver: mvcc: required revision has been compacted",
            Self::FutureRevision => "etcdserver: mvcc: required revision is a future revision",
            Self::LeaseNotFound => "etcdserver: requested lease not found",
            Self::RequestTooLarge => "etcdserver: request is too large",
            Self::InvalidSortOption => "etcdserver: invalid sort option",
            Self::UnknownCommand => {
                "pontoon: this version does not support the command; upgrade every store first"
            }
            Self::MemberNotFound => "etcdserver: member not found",
            Self::NotLeader => "etcdserver: not leader",
            Self::BadLeaderTransferee => "etcdserver: bad leader transferee",
            Self::LeaseExists => "etcdserver: lease already exists",
            Self::LeaseTtlTooLarge => "etcdserver: too large lease TTL",
            Self::WriteIdExpired => {
                "pontoon: the write's pontoon-eid is older than the keyspace's deduplication window; this \
                 attempt was not executed, but an earlier one may have been"
            }
            Self::WriteIdAhead => {
                "pontoon: the position in the write's pontoon-eid is ahead of the keyspace; use the position \
                 from pontoon-position"
            }
            Self::NoSpace => "etcdserver: mvcc: database space exceeded",
            Self::Corrupt => "etcdserver: corrupt cluster",
            Self::TooManyLeases => {
                "pontoon: the keyspace has reached its limit of 262144 leases; revoke some, or let them expire"
            }
            Self::TooManyAlarms => "pontoon: the keyspace has reached its limit of alarms; disarm some",
            Self::RootUserNotExist => "etcdserver: root user does not exist",
            Self::RootRoleNotExist => "etcdserver: root user does not have root role",
            Self::UserAlreadyExists => "etcdserver: user name already exists",
            Self::UserEmpty => "etcdserver: user name is empty",
            Self::UserNotFound => "etcdserver: user name not found",
            Self::RoleAlreadyExists => "etcdserver: role name already exists",
            Self::RoleNotFound => "etcdserver: role name not found",
            Self::RoleEmpty => "etcdserver: role name is empty",
            Self::AuthFailed => "etcdserver: authentication failed, invalid user ID or password",
            Self::PermissionNotGiven => "etcdserver: permission not given",
            Self::PermissionDenied => "etcdserver: permission denied",
            Self::RoleNotGranted => "etcdserver: role is not granted to the user",
            Self::PermissionNotGranted => "etcdserver: permission is not granted to the role",
            Self::AuthNotEnabled => "etcdserver: authentication is not enabled",
            Self::InvalidAuthToken => "etcdserver: invalid auth token",
            Self::InvalidAuthManagement => "etcdserver: invalid auth management",
            Self::AuthOldRevision => "etcdserver: revision of auth store is old",
            Self::AuthTooLarge => {
                "pontoon: a keyspace's users and roles are limited to 8 MiB, and a name to 1024 bytes"
            }
            Self::PasswordTooLong => "pontoon: a password is limited to 72 bytes",
            Self::BadPasswordHash => {
                "pontoon: a hashed password must be a bcrypt hash with a cost from 4 to 14"
            }
            Self::Restoring => {
                "pontoon: the keyspace is being restored and is unavailable until that finishes; if the restore \
                 was interrupted, run `pontoon keyspace restore` again, or `pontoon keyspace import` if the \
                 source is a running etcd; a copy is served after `pontoon standby promote` or `pontoon keyspace move`"
            }
            Self::NotEmpty => {
                "pontoon: only a new keyspace can be restored into, and this one has been written to; choose another name"
            }
            Self::RestorePiece => {
                "pontoon: a chunk of the restore is missing or out of order; run `pontoon keyspace restore` again"
            }
            Self::RestoreGoesOn => {
                "pontoon: the restore cannot be aborted, because it has finished or made progress; check its state again"
            }
            Self::RestoreGivenUp => {
                "pontoon: the restore was aborted by another restore into the same keyspace; check the result of that one"
            }
            Self::Fenced => {
                "pontoon: the keyspace is fenced, because another cluster has taken it over; connect to that cluster"
            }
            Self::AnswerNotKept => {
                "pontoon: the write was executed by an earlier attempt, whose response was too large to be stored"
            }
            Self::AnswerTooLarge => {
                "pontoon: the request was executed, but its response exceeds the store's response memory \
                 (--answers-bytes-max); do not repeat it; read the data in smaller ranges instead"
            }
        }
    }

    pub(crate) fn number(self) -> u8 {
        self as u8
    }

    pub(crate) fn from_number(number: u8) -> Option<Self> {
        Self::ALL.into_iter().find(|e| e.number() == number)
    }

    /// Returns the cause under which the error counts as a failure; `None` for an error that clients expect.
    pub(crate) fn cause(self) -> Option<FailureCause> {
        Some(match self {
            Self::NoSpace => FailureCause::Quota,
            Self::RequestTooLarge | Self::TooManyOps | Self::AnswerTooLarge => FailureCause::TooLarge,
            Self::TooManyLeases | Self::TooManyAlarms | Self::AuthTooLarge => FailureCause::KeyspaceLimit,
            Self::AuthFailed | Self::UserEmpty | Self::InvalidAuthToken => FailureCause::Login,
            Self::PermissionDenied => FailureCause::Denied,
            Self::Restoring | Self::Fenced => FailureCause::Unavailable,
            Self::Corrupt => FailureCause::Internal,
            _ => return None,
        })
    }

    /// The status that a client gets.
    #[must_use]
    pub fn status(self) -> Status {
        let mut status = Status::new(self.code(), self.message());
        if let Some(cause) = self.cause() {
            status = cause.mark(status);
        }
        if self == Self::Restoring {
            status.metadata_mut().insert(NOT_SERVED, MetadataValue::from_static("true"));
        }
        if self != Self::Fenced {
            return status;
        }
        // Without the outcome, a client must assume that a write that failed as unavailable may have been executed.
        let mut status = outcome::mark(status, outcome::NOT_EXECUTED);
        status.metadata_mut().insert(FENCED, MetadataValue::from_static("true"));
        status
    }

    /// The status for a write with an idempotency key, which includes its outcome.
    pub(crate) fn status_with_outcome(self) -> Status {
        let outcome = match self {
            Self::WriteIdExpired | Self::WriteIdAhead => outcome::EXPIRED,
            Self::AnswerNotKept | Self::AnswerTooLarge => outcome::EXECUTED,
            _ => outcome::REFUSED,
        };
        outcome::mark(self.status(), outcome)
    }
}

/// The reason why a response was not built.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ResponseError {
    /// The response would exceed the store's whole memory budget for responses.
    TooLarge { bytes_max: usize },
    /// The response would exceed its keyspace's limit on response size.
    OverLimit { bytes_max: usize },
    /// The memory budget for responses is exhausted for now. A retry should first wait until `wanted` bytes
    /// are free.
    Full { wanted: usize },
}

impl ResponseError {
    pub(crate) fn status(self) -> Status {
        match self {
            Self::TooLarge { bytes_max } => FailureCause::TooLarge.mark(Status::resource_exhausted(format!(
                "pontoon: the response would exceed this store's response memory of {} MiB \
                 (--answers-bytes-max); paginate with a limit, or use keys_only, count_only or RangeStream",
                bytes_max >> 20
            ))),
            Self::OverLimit { bytes_max } => FailureCause::KeyspaceLimit.mark(Status::resource_exhausted(format!(
                "pontoon: the response would exceed {bytes_max} bytes, the limit of this keyspace; paginate \
                 with a limit, or use keys_only or count_only"
            ))),
            // Use etcd's error message, because clients recognize it.
            Self::Full { .. } => Status::resource_exhausted("etcdserver: too many requests"),
        }
    }
}

/// The failure of a read or a command, by its cause.
#[derive(Debug)]
pub(crate) enum Fault {
    /// The request is invalid, and the client gets this error.
    Request(EtcdError),
    /// The response exceeds a limit on the size or memory of responses.
    Answer(ResponseError),
    /// The storage engine failed, or cannot serve this replica's state.
    Store(StoreError),
}

impl From<EtcdError> for Fault {
    fn from(e: EtcdError) -> Self {
        Self::Request(e)
    }
}

impl From<ResponseError> for Fault {
    fn from(fault: ResponseError) -> Self {
        Self::Answer(fault)
    }
}

impl From<StoreError> for Fault {
    fn from(e: StoreError) -> Self {
        Self::Store(e)
    }
}

impl Fault {
    pub(crate) fn status(&self) -> Status {
        match self {
            Self::Request(e) => e.status(),
            Self::Answer(fault) => fault.status(),
            Self::Store(e) => match e.as_withheld() {
                Some(reason) => outcome::mark(Status::unavailable(reason.to_string()), outcome::NOT_EXECUTED),
                None if e.is_damage() => FailureCause::Internal.mark(Status::unavailable(format!(
                    "pontoon: this store's copy of the data is damaged; try another store, and see `pontoon status`: {e}"
                ))),
                None => Status::unavailable(format!("etcdserver: server stopped: {e}")),
            },
        }
    }
}

#[cfg(test)]
mod cause_tests {
    use crate::{EtcdError, keyspace, outcome};
    use pontoon_proto::FailureCause::{self, *};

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
            assert_eq!(FailureCause::of(&error.status()), cause, "{error:?}");
        }
        assert_eq!(FailureCause::of(&outcome::too_many_requests()), Some(Overload));
        assert_eq!(FailureCause::of(&tonic::Status::internal("Missing request message.")), None);
    }

    #[test]
    fn a_cause_survives_forwarding_and_ignores_the_message() {
        let sent = keyspace::unknown("no space on the file system").into_http::<()>();
        let received = tonic::Status::from_header_map(sent.headers()).expect("a status");
        assert_eq!(FailureCause::of(&received), Some(Denied));
        assert!(FailureCause::ALL.iter().all(|cause| FailureCause::named(cause.name()) == *cause));
    }
}
