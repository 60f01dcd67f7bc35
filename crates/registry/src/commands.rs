//! The commands that change the registry (the cluster's metadata), as encoded in the log of its Raft group,
//! and their replies.

use prost::Message as _;

use super::operators::OperatorRecord;
use super::records::{RecoveryRecord, Retirement, StoreRecord, VouchSecret};

/// A command that changes the registry.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct MetaCommand {
    /// The change to apply.
    #[prost(
        oneof = "meta_command::Change",
        tags = "1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 14, 20, 21, 22, 23, 30, 31, 32, 33, 34, 35, 36, 37, 38, 50, 51, 52, 53"
    )]
    pub change: Option<meta_command::Change>,
}

/// The variants of `MetaCommand`.
pub mod meta_command {
    /// One change to the registry. Every change is safe to retry.
    #[derive(Clone, PartialEq, Eq, prost::Oneof)]
    pub enum Change {
        /// Announces a store's name and addresses.
        #[prost(message, tag = "1")]
        AnnounceStore(super::StoreRecord),
        /// Creates a group.
        #[prost(message, tag = "2")]
        CreateGroup(CreateGroup),
        /// Deletes a group. Name and id must both match, so that a later group with the same name is not deleted.
        #[prost(message, tag = "3")]
        DeleteGroup(DeleteGroup),
        /// Admits a new store. The id in the record is only a suggestion: the reply has the assigned id.
        #[prost(message, tag = "4")]
        AddStore(super::StoreRecord),
        /// Starts removing a store, which either leaves voluntarily or is forcibly removed (kicked).
        #[prost(message, tag = "5")]
        RemoveStore(RemoveStore),
        /// Completes the removal of a departing store that has no replicas left.
        #[prost(message, tag = "6")]
        ForgetStore(ForgetStore),
        /// Reserves a membership for a store that will join with this peer address.
        #[prost(message, tag = "7")]
        ReserveStore(super::StoreRecord),
        /// Makes a store that joined as a learner eligible to vote.
        #[prost(message, tag = "8")]
        PromoteStore(PromoteStore),
        /// Performs one step of adding, promoting or removing a replica.
        #[prost(message, tag = "9")]
        MoveReplica(MoveReplica),
        /// Changes the peer address of a stopped store.
        #[prost(message, tag = "10")]
        ReaddressStore(ReaddressStore),
        /// Records a completed recovery from quorum loss.
        #[prost(message, tag = "11")]
        RecordRecovery(super::RecoveryRecord),
        /// Sets the secret with which earlier releases signed a client's identity in a forwarded request. It
        /// always replaces the current secret. A store that skipped an earlier such command, because its
        /// release did not know it, thus converges with the others.
        #[prost(message, tag = "14")]
        ReplaceVouchSecret(super::VouchSecret),
        /// Soft-deletes a group.
        #[prost(message, tag = "20")]
        RetireGroup(RetireGroup),
        /// Restores a soft-deleted group.
        #[prost(message, tag = "21")]
        UndeleteGroup(UndeleteGroup),
        /// Changes a group's limits.
        #[prost(message, tag = "22")]
        LimitGroup(LimitGroup),
        /// Creates a group with initial quotas and rate limits.
        #[prost(message, tag = "23")]
        CreateGroupWithin(CreateGroupWithin),
        /// Adds or changes an operator (a user of the admin API). The commands on operators and their tokens
        /// are proposed only if every store supports them.
        #[prost(message, tag = "30")]
        PutOperator(PutOperator),
        /// Removes an operator (a user of the admin API) and all of its tokens.
        #[prost(message, tag = "31")]
        RemoveOperator(RemoveOperator),
        /// Adds a login token for an operator (a user of the admin API).
        #[prost(message, tag = "32")]
        AddToken(AddToken),
        /// Revokes a token.
        #[prost(message, tag = "33")]
        RevokeToken(RevokeToken),
        /// Creates a group that is closed (visible only to authorized clients) from the start. This command
        /// and `CloseGroup` require every store to support access control for the admin API.
        #[prost(message, tag = "34")]
        CreateClosedGroup(CreateGroup),
        /// Makes a group closed (private) or open (public).
        #[prost(message, tag = "35")]
        CloseGroup(CloseGroup),
        /// Adds or revokes certificates of a keyspace.
        #[prost(message, tag = "36")]
        PutCertificates(super::super::PutCertificates),
        /// Adds a token that lets one store join. Its `operator` is the admin that created it.
        #[prost(message, tag = "37")]
        AddJoinToken(AddToken),
        /// Marks a single-use join token as used by one joining store.
        #[prost(message, tag = "38")]
        UseJoinToken(super::super::UseJoinToken),
        /// Records a store's zone, free space and load, which guide replica placement.
        #[prost(message, tag = "50")]
        ReportSite(ReportSite),
        /// Starts or ends the drain of a store.
        #[prost(message, tag = "51")]
        DrainStore(DrainStore),
        /// Changes a keyspace's replica count or settings.
        #[prost(message, tag = "52")]
        ConfigureGroup(ConfigureGroup),
        /// Creates a group on live stores in different zones.
        #[prost(message, tag = "53")]
        CreatePlaced(CreatePlaced),
    }

    impl Change {
        /// Returns the group that this command creates. [`Change::CreatePlaced`] wraps such a command and returns `None`.
        #[must_use]
        pub fn creates(&self) -> Option<&CreateGroup> {
            match self {
                Self::CreateGroup(create) | Self::CreateClosedGroup(create) => Some(create),
                Self::CreateGroupWithin(within) => Some(&within.create),
                _ => None,
            }
        }
    }

    /// A store reports its zone, free space and load, from which replicas are placed.
    #[derive(Clone, PartialEq, Eq, prost::Message)]
    pub struct ReportSite {
        /// The id of the reporting store.
        #[prost(fixed64, tag = "1")]
        pub store: u64,
        /// The store's zone, free space and load. They replace its last report.
        #[prost(message, required, tag = "2")]
        pub site: super::super::Site,
    }

    /// Starts or ends the drain of a store.
    #[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
    pub struct DrainStore {
        /// The id of the store whose drain starts or ends.
        #[prost(fixed64, tag = "1")]
        pub store: u64,
        /// Ends the store's drain (moving its replicas and leaderships away) instead of starting it.
        #[prost(bool, tag = "2")]
        pub undo: bool,
    }

    /// Changes a keyspace's replica count or settings.
    #[derive(Clone, PartialEq, Eq, prost::Message)]
    pub struct ConfigureGroup {
        /// The keyspace's id.
        #[prost(uint64, tag = "1")]
        pub group: u64,
        /// The change to the keyspace's replica count or settings. Its `name` field is ignored.
        #[prost(message, required, tag = "2")]
        pub change: pontoon_proto::v1::SetKeyspaceRequest,
        /// The settings are being restored from a saved keyspace definition. Aliases that are already taken
        /// are then skipped, and a leader zone that has no store is accepted.
        #[prost(bool, tag = "3")]
        pub restores: bool,
    }

    /// Creates a group on live stores in different zones.
    #[derive(Clone, PartialEq, Eq, prost::Message)]
    pub struct CreatePlaced {
        /// An encoded [`MetaCommand`](super::MetaCommand) that creates a group.
        #[prost(bytes = "vec", tag = "1")]
        pub command: Vec<u8>,
        /// The stores that the proposing store could not reach. The command carries this list so that every
        /// replica that applies it picks the same stores.
        #[prost(fixed64, repeated, tag = "2")]
        pub unreachable: Vec<u64>,
    }

    /// Makes a group closed (private) or open (public).
    #[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
    pub struct CloseGroup {
        /// The group.
        #[prost(uint64, tag = "1")]
        pub group: u64,
        /// Makes the group open (public) instead of closed (private).
        #[prost(bool, tag = "2")]
        pub open: bool,
    }

    /// Adds or changes an operator (a user of the admin API).
    #[derive(Clone, PartialEq, Eq, prost::Message)]
    pub struct PutOperator {
        /// The operator's new record.
        #[prost(message, optional, tag = "1")]
        pub operator: Option<super::OperatorRecord>,
        /// A token to add to this operator. The token's own `operator` field is ignored.
        #[prost(message, optional, tag = "2")]
        pub token: Option<AddToken>,
        /// Whether an existing operator of this name may be replaced. It keeps its tokens.
        #[prost(bool, tag = "3")]
        pub replace: bool,
        /// Allows the change even if no admin can log in afterwards.
        #[prost(bool, tag = "4")]
        pub locks_out: bool,
        /// The time of the request, in milliseconds since 1970.
        #[prost(uint64, tag = "5")]
        pub at_ms: u64,
    }

    /// Removes an operator (a user of the admin API).
    #[derive(Clone, PartialEq, Eq, prost::Message)]
    pub struct RemoveOperator {
        /// The operator's name.
        #[prost(string, tag = "1")]
        pub name: String,
        /// Allows removing the operator even if no admin can log in afterwards.
        #[prost(bool, tag = "2")]
        pub locks_out: bool,
        /// The time of the request, in milliseconds since 1970.
        #[prost(uint64, tag = "3")]
        pub at_ms: u64,
    }

    /// Adds a token.
    #[derive(Clone, PartialEq, Eq, prost::Message)]
    pub struct AddToken {
        /// The name of the operator that the token belongs to.
        #[prost(string, tag = "1")]
        pub operator: String,
        /// The token's id; never 0.
        #[prost(fixed64, tag = "2")]
        pub id: u64,
        /// The SHA-256 of the token's text.
        #[prost(bytes = "vec", tag = "3")]
        pub sha256: Vec<u8>,
        /// The expiry time, in milliseconds since 1970; 0 means never.
        #[prost(uint64, tag = "4")]
        pub ends_ms: u64,
        /// The time of the request, in milliseconds since 1970.
        #[prost(uint64, tag = "5")]
        pub at_ms: u64,
    }

    /// Revokes a token.
    #[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
    pub struct RevokeToken {
        /// The token's id.
        #[prost(fixed64, tag = "1")]
        pub id: u64,
        /// Allows revoking the token even if no admin can log in afterwards.
        #[prost(bool, tag = "2")]
        pub locks_out: bool,
        /// The time of the request, in milliseconds since 1970.
        #[prost(uint64, tag = "3")]
        pub at_ms: u64,
    }

    /// Creates a group.
    #[derive(Clone, PartialEq, Eq, prost::Message)]
    pub struct CreateGroup {
        /// The group's name.
        #[prost(string, tag = "1")]
        pub name: String,
        /// The kind of state that the group replicates.
        #[prost(enumeration = "super::super::GroupKind", tag = "2")]
        pub kind: i32,
        /// The exact number of voters of the new group. If it is 0, the target count in `wished` applies
        /// instead.
        #[prost(uint32, tag = "3")]
        pub replicas: u32,
        /// The target number of voters, reached once there are enough stores; 0 means as many as there are
        /// eligible stores now.
        #[prost(uint32, tag = "4")]
        pub wished: u32,
    }

    impl CreateGroup {
        /// Returns the number of voters requested for the new group; `usize::MAX` means one on every store.
        pub(crate) fn voters(&self) -> usize {
            match (self.replicas, self.wished) {
                (0, 0) => usize::MAX,
                (0, voters) | (voters, _) => voters as usize,
            }
        }
    }

    /// Deletes a group.
    #[derive(Clone, PartialEq, Eq, prost::Message)]
    pub struct DeleteGroup {
        /// The group's name.
        #[prost(string, tag = "1")]
        pub name: String,
        /// The group's id.
        #[prost(uint64, tag = "2")]
        pub group: u64,
    }

    /// Soft-deletes a group, or changes the end of its grace period, during which it can be undeleted.
    #[derive(Clone, PartialEq, Eq, prost::Message)]
    pub struct RetireGroup {
        /// The group's name.
        #[prost(string, tag = "1")]
        pub name: String,
        /// The group's id.
        #[prost(uint64, tag = "2")]
        pub group: u64,
        /// The time of the request and the end of the grace period.
        #[prost(message, required, tag = "3")]
        pub retirement: super::Retirement,
    }

    /// Changes a group's limits.
    #[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
    pub struct LimitGroup {
        /// The group's id.
        #[prost(uint64, tag = "1")]
        pub group: u64,
        /// The limits to change. An unset limit stays as it is, and 0 removes a limit.
        #[prost(message, required, tag = "2")]
        pub change: pontoon_proto::v1::KeyspaceLimits,
    }

    /// Creates a group with limits.
    #[derive(Clone, PartialEq, Eq, prost::Message)]
    pub struct CreateGroupWithin {
        /// The name, kind and voter count of the group to create.
        #[prost(message, required, tag = "1")]
        pub create: CreateGroup,
        /// The new group's initial quotas and rate limits.
        #[prost(message, required, tag = "2")]
        pub limits: pontoon_proto::v1::KeyspaceLimits,
    }

    /// Restores a soft-deleted group.
    #[derive(Clone, PartialEq, Eq, prost::Message)]
    pub struct UndeleteGroup {
        /// The group's id.
        #[prost(uint64, tag = "1")]
        pub group: u64,
        /// The name to restore the group under.
        #[prost(string, tag = "2")]
        pub name: String,
    }

    /// Starts removing a store, which either leaves voluntarily or is forcibly removed (kicked).
    #[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
    pub struct RemoveStore {
        /// The id of the store to remove.
        #[prost(fixed64, tag = "1")]
        pub store: u64,
        /// Whether the store is forcibly removed (kicked) rather than leaving voluntarily.
        #[prost(bool, tag = "2")]
        pub kick: bool,
    }

    /// Completes the removal of a store.
    #[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
    pub struct ForgetStore {
        /// The id of the store whose removal is completed.
        #[prost(fixed64, tag = "1")]
        pub store: u64,
    }

    /// Makes a learner store eligible to vote.
    #[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
    pub struct PromoteStore {
        /// The id of the learner store to promote.
        #[prost(fixed64, tag = "1")]
        pub store: u64,
    }

    /// Changes a store's peer address.
    #[derive(Clone, PartialEq, Eq, prost::Message)]
    pub struct ReaddressStore {
        /// The id of the store whose address changes.
        #[prost(fixed64, tag = "1")]
        pub store: u64,
        /// The new address at which other stores reach the store.
        #[prost(string, tag = "2")]
        pub peer_address: String,
    }

    /// Performs one step of adding, promoting or removing a replica.
    #[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
    pub struct MoveReplica {
        /// The group.
        #[prost(uint64, tag = "1")]
        pub group: u64,
        /// The replica's store.
        #[prost(fixed64, tag = "2")]
        pub store: u64,
        /// The replica's number. For a new replica it must be the group's next number, so a repeated or late request adds
        /// nothing.
        #[prost(uint64, tag = "3")]
        pub number: u64,
        /// The step to perform.
        #[prost(enumeration = "Step", tag = "4")]
        pub step: i32,
        /// For `Place`, `Remove`, `Promote` and `Demote`: the version of the group's record that the step was planned against. This
        /// check keeps concurrent or stale plans from together removing more replicas than either would alone.
        #[prost(uint64, tag = "5")]
        pub version: u64,
        /// For a new replica: the store whose replica is removed once the new one is a voter; 0 lets the
        /// placement planner choose.
        #[prost(fixed64, tag = "6")]
        pub replaces: u64,
        /// For a new replica: the reason for the move. It is recorded from the cluster version 0.5 on.
        #[prost(enumeration = "super::super::MovePriority", tag = "200")]
        pub priority: i32,
    }

    /// The steps by which a replica is added to a group, promoted, demoted or removed.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, prost::Enumeration)]
    #[repr(i32)]
    pub enum Step {
        /// A step of a replica change that only a newer release knows.
        Unknown = 0,
        /// Requests a new replica, which will become a voter.
        Place = 1,
        /// Reports that the group's leader has committed a configuration with the replica in its target role.
        Placed = 2,
        /// Requests the removal of the replica.
        Remove = 3,
        /// Reports that the group's leader has committed a configuration without the replica.
        Removed = 4,
        /// Requests the promotion of a learner to voter.
        Promote = 5,
        /// Requests that a voter of the meta group, which replicates the cluster's metadata, becomes a
        /// learner.
        Demote = 6,
    }
}

impl MetaCommand {
    /// Encodes the command for the log.
    #[must_use]
    pub fn to_bytes(&self) -> bytes::Bytes {
        self.encode_to_vec().into()
    }
}

/// The result of a registry command.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct MetaReply {
    /// Empty on success; otherwise the problem, the violated rule and the remedy.
    #[prost(string, tag = "1")]
    pub error: String,
    /// The group that was created or deleted, or that conflicts with the command.
    #[prost(uint64, tag = "2")]
    pub group: u64,
    /// Whether the command failed because a name or an address already exists.
    #[prost(bool, tag = "3")]
    pub exists: bool,
    /// Whether the command failed because a name or a store does not exist.
    #[prost(bool, tag = "4")]
    pub missing: bool,
    /// The store that was admitted, or for which a membership is reserved.
    #[prost(fixed64, tag = "5")]
    pub store: u64,
    /// The replica number of the admitted store in the meta group, which replicates the cluster's metadata.
    #[prost(uint64, tag = "6")]
    pub number: u64,
    /// Whether the command failed because the store was permanently removed from the cluster.
    #[prost(bool, tag = "7")]
    pub removed: bool,
}

impl MetaReply {
    pub(super) fn refused(error: impl Into<String>) -> Self {
        Self { error: error.into(), ..Self::default() }
    }

    pub(super) fn missing(error: impl Into<String>) -> Self {
        Self { missing: true, ..Self::refused(error) }
    }

    pub(super) fn exists(error: impl Into<String>) -> Self {
        Self { exists: true, ..Self::refused(error) }
    }

    /// Returns whether the command succeeded.
    #[must_use]
    pub fn is_done(&self) -> bool {
        self.error.is_empty()
    }
}
