//! The roles that a call can need once the cluster has operators. `protocol/methods.rs` assigns them to the calls that affect more than
//! the keyspace that they are sent to.

use pontoon_registry::OperatorRole;

/// The minimum role for a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum MinRole {
    /// The viewer role: the call reads the cluster's state.
    Viewer,
    /// The operator role: the call changes something, or reads the contents of a log.
    Operator,
    /// The operator role, for a call that changes the cluster's metadata (the registry). Unlike `Operator`
    /// calls, it waits for an up-to-date registry and for its audit record to be stored. Both waits need a
    /// quorum, but so does the change itself, so they do not reduce the call's availability.
    OperatorWithQuorum,
    /// The admin role: the call manages operators.
    Admin,
}

/// Whether owners of keyspaces and logs may also make a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Owners {
    /// Owners may not make the call.
    No,
    /// Owners may make the call for their own groups. The service hides all other groups from them.
    Own,
    /// Owners may make the call if it addresses one of their keyspaces. The call selects its keyspace as an
    /// etcd call does, for example by metadata or host name.
    Addressed,
}

use MinRole::{Admin, Operator, OperatorWithQuorum, Viewer};

/// The permission that a call requires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Right {
    pub(crate) min_role: MinRole,
    pub(crate) owners: Owners,
}

impl MinRole {
    /// Returns whether `role` meets this minimum.
    pub(crate) fn allows(self, role: OperatorRole) -> bool {
        match role {
            OperatorRole::Admin => true,
            OperatorRole::Operator => self < Admin,
            OperatorRole::Viewer => self == Viewer,
            OperatorRole::Owner | OperatorRole::Unknown => false,
        }
    }

    /// Returns the role's name for error messages.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Viewer => "a viewer",
            Operator | OperatorWithQuorum => "an operator",
            Admin => "an admin",
        }
    }
}
