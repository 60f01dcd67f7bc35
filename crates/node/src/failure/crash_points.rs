//! Named steps of the multi-step operations that are driven from outside a group: adding and removing stores,
//! creating and deleting groups, moving replicas, recoveries and restores. The process that drives such an
//! operation may crash at any step. To test that, it can be armed to abort right before or right after a
//! step.
//!
//! Many steps are changes to the registry, the Raft group that holds the cluster's metadata.
//! [`DriverStep::of`] matches exhaustively, so a new registry change must be given a step. Local steps are
//! wrapped in `Failures::around` where they run.

use std::fmt;
use std::str::FromStr;

use crate::meta::meta_command::{Change, MoveReplica, RemoveStore, Step};

macro_rules! steps {
    ($($(#[$doc:meta])* $variant:ident = $name:literal,)*) => {
        /// A step of a multi-step operation.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum DriverStep {
            $($(#[$doc])* $variant,)*
        }

        impl DriverStep {
            /// All steps at which a test can crash the process.
            pub const ALL: &[Self] = &[$(Self::$variant,)*];

            /// Returns the step's name, as used in `crash-before-STEP` and `crash-after-STEP`.
            #[must_use]
            pub const fn name(self) -> &'static str {
                match self {
                    $(Self::$variant => $name,)*
                }
            }
        }
    };
}

steps! {
    /// The registry records the addresses that a store announces.
    AnnounceStore = "announce-store",
    /// The registry admits a new store to the cluster.
    AddStore = "add-store",
    /// The registry reserves an id for a future store (etcd's `MemberAdd`).
    ReserveStore = "reserve-store",
    /// The registry allows a non-voting store to vote (etcd's `MemberPromote`).
    PromoteStore = "promote-store",
    /// The registry changes the address of a stopped store (etcd's `MemberUpdate`).
    ReaddressStore = "readdress-store",
    /// The registry records a store's request to leave the cluster.
    LeaveStore = "leave-store",
    /// The registry records that an administrator forcibly removes (kicks) a store.
    KickStore = "kick-store",
    /// The registry deletes the record of a departing store that has no replicas left.
    ForgetStore = "forget-store",
    /// The registry records the creation of a group.
    CreateGroup = "create-group",
    /// The registry records the deletion of a group.
    DeleteGroup = "delete-group",
    /// The registry marks a group as soft-deleted.
    RetireGroup = "retire-group",
    /// The registry restores a soft-deleted group.
    UndeleteGroup = "undelete-group",
    /// The registry records a request to add a replica to a group.
    PlaceReplica = "place-replica",
    /// The registry records that a requested replica has been added to its group.
    ReplicaPlaced = "replica-placed",
    /// The registry records a request to promote a learner.
    PromoteReplica = "promote-replica",
    /// The registry records a request to remove a replica.
    RemoveReplica = "remove-replica",
    /// The registry records that a replica has been removed from its group.
    ReplicaRemoved = "replica-removed",
    /// The registry records a completed recovery from quorum loss.
    RecordRecovery = "record-recovery",
    /// The registry rotates the secret with which release 0.2 signed forwarded identities. No store takes this step.
    ReplaceVouchSecret = "replace-vouch-secret",
    /// A group's leader is asked to add a replica.
    AskToAdd = "ask-to-add",
    /// A group's leader is asked to remove a replica.
    AskToRemove = "ask-to-remove",
    /// A leaving store transfers a group's leadership, or a move to another cluster fences its keyspace.
    HandOver = "hand-over",
    /// A leader appends the configuration entry that adds a learner. A crash "after" this step happens once
    /// the entry has committed.
    LearnerEntry = "learner-entry",
    /// A leader appends the configuration entry that promotes a learner. A crash "after" this step happens
    /// once the entry has committed.
    VoterEntry = "voter-entry",
    /// A leader appends the configuration entry that removes a replica. A crash "after" this step happens
    /// once the entry has committed.
    RemovalEntry = "removal-entry",
    /// A store opens a replica, and creates its log and state.
    OpenReplica = "open-replica",
    /// A store destroys a replica's log.
    DestroyLog = "destroy-log",
    /// A store destroys a replica's state-machine data, after it has destroyed the replica's log.
    DestroyState = "destroy-state",
    /// A joining store writes its identity to its `JOIN` file, before contacting the cluster.
    NoteJoin = "note-join",
    /// A joining store records that it was admitted.
    NoteGranted = "note-granted",
    /// A joining store initializes its data directory.
    Establish = "establish",
    /// A store that has become a member deletes its `JOIN` file.
    ForgetJoin = "forget-join",
    /// A store that was removed from the cluster records that in its data directory.
    NoteGone = "note-gone",
    /// Recovery from quorum loss: a surviving store records which stores are lost.
    GiveUpStores = "give-up-stores",
    /// Recovery from quorum loss: the groups on a surviving store get their new configurations.
    RecoverGroups = "recover-groups",
    /// Recovery from quorum loss: the store with the most up-to-date copy of the cluster's metadata (the
    /// registry) writes its groups' new configurations, and the record of the recovery.
    RecoverRegistry = "recover-registry",
    /// Recovery from quorum loss: the recovery is written to a surviving store's audit log.
    NoteRecovery = "note-recovery",
    /// A restore from a backup creates or takes over its target keyspace, before sending data.
    ClaimKeyspace = "claim-keyspace",
    /// A restore writes the backup's data into its keyspace. A crash "after" this step happens once the
    /// keyspace serves requests.
    FillKeyspace = "fill-keyspace",
    /// A backup saves one group. A crash "after" this step happens once the backup has recorded that group as
    /// saved.
    SaveGroup = "save-group",
    /// A backup writes the manifest that completes it.
    WriteManifest = "write-manifest",
    /// A cluster restore creates and fills a group, or a move to another cluster opens its copy.
    RestoreGroup = "restore-group",
    /// A restore from a backup aborts an earlier restore that was interrupted.
    GiveUpRestore = "give-up-restore",
    /// A restore deletes the data that an earlier, interrupted restore left behind.
    DeleteUnfinished = "delete-unfinished",
}

impl DriverStep {
    /// Returns the step that a registry change represents, if it is part of a multi-step operation.
    #[must_use]
    pub fn of(change: &Change) -> Option<Self> {
        Some(match change {
            Change::AnnounceStore(_) => Self::AnnounceStore,
            Change::CreateGroup(_)
            | Change::CreateClosedGroup(_)
            | Change::CreateGroupWithin(_)
            | Change::CreatePlaced(_) => Self::CreateGroup,
            Change::DeleteGroup(_) => Self::DeleteGroup,
            Change::AddStore(_) => Self::AddStore,
            Change::RemoveStore(RemoveStore { kick: true, .. }) => Self::KickStore,
            Change::RemoveStore(RemoveStore { kick: false, .. }) => Self::LeaveStore,
            Change::ForgetStore(_) => Self::ForgetStore,
            Change::ReserveStore(_) => Self::ReserveStore,
            Change::PromoteStore(_) => Self::PromoteStore,
            Change::ReaddressStore(_) => Self::ReaddressStore,
            Change::RecordRecovery(_) => Self::RecordRecovery,
            Change::ReplaceVouchSecret(_) => Self::ReplaceVouchSecret,
            Change::RetireGroup(_) => Self::RetireGroup,
            Change::UndeleteGroup(_) => Self::UndeleteGroup,
            // These operations consist of a single registry change, so they have no intermediate step to
            // crash at.
            Change::PutOperator(_)
            | Change::RemoveOperator(_)
            | Change::AddToken(_)
            | Change::RevokeToken(_)
            | Change::PutCertificates(_)
            | Change::AddJoinToken(_)
            | Change::UseJoinToken(_)
            | Change::CloseGroup(_)
            | Change::ReportSite(_)
            | Change::DrainStore(_)
            | Change::ConfigureGroup(_)
            | Change::LimitGroup(_) => return None,
            Change::MoveReplica(step) => return Self::of_replica(*step),
        })
    }

    fn of_replica(change: MoveReplica) -> Option<Self> {
        match change.step() {
            Step::Unknown | Step::Demote => None,
            Step::Place => Some(Self::PlaceReplica),
            Step::Placed => Some(Self::ReplicaPlaced),
            Step::Remove => Some(Self::RemoveReplica),
            Step::Removed => Some(Self::ReplicaRemoved),
            Step::Promote => Some(Self::PromoteReplica),
        }
    }

    /// Returns the crash point right before this step.
    #[must_use]
    pub const fn before(self) -> CrashPoint {
        CrashPoint { step: self, after: false }
    }

    /// Returns the crash point right after this step.
    #[must_use]
    pub const fn after(self) -> CrashPoint {
        CrashPoint { step: self, after: true }
    }
}

/// A point at which a test can make the process abort: right before or after one step of an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CrashPoint {
    /// The step of a multi-step operation at which the process aborts.
    pub step: DriverStep,
    /// `true` to abort right after the step, `false` to abort right before it.
    pub after: bool,
}

impl CrashPoint {
    /// Returns all crash points.
    pub fn all() -> impl Iterator<Item = Self> {
        DriverStep::ALL.iter().flat_map(|step| [step.before(), step.after()])
    }
}

impl fmt::Display for CrashPoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "crash-{}-{}", if self.after { "after" } else { "before" }, self.step.name())
    }
}

/// The error for a string that names no crash point.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct UnknownCrashPoint;

impl FromStr for CrashPoint {
    type Err = UnknownCrashPoint;
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        Self::all().find(|point| point.to_string() == text).ok_or(UnknownCrashPoint)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::failure::FailureTest;

    #[test]
    fn each_step_has_two_points_with_names_of_their_own() {
        let mut names: Vec<_> = CrashPoint::all().map(|point| point.to_string()).collect();
        for (point, name) in CrashPoint::all().zip(&names) {
            assert_eq!(name.parse(), Ok(point));
        }
        names.extend(FailureTest::ALL.iter().map(|test| test.name().to_owned()));
        let all = names.len();
        names.sort();
        names.dedup();
        assert_eq!(names.len(), all);
        assert_eq!("crash-during-add-store".parse::<CrashPoint>(), Err(UnknownCrashPoint));
    }
}
