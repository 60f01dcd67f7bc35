//! The role that each call needs once the cluster has operators. This covers the calls that affect more than the keyspace
//! that they are sent to.

use pontoon_node::meta::OperatorRole;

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
use Owners::{Addressed, No, Own};

/// The permission that a call requires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Right {
    pub(crate) min_role: MinRole,
    pub(crate) owners: Owners,
}

/// The path of the metrics page. It has an access rule because the metrics reveal the names of keyspaces.
pub(crate) const METRICS: &str = "/metrics";

/// The call that writes a rewind.
pub(crate) const REWRITE: &str = "/pontoon.v1.Restore/Rewrite";

const RIGHTS: &[(&str, MinRole, Owners)] = &[
    ("/etcdserverpb.Cluster/MemberAdd", OperatorWithQuorum, No),
    ("/etcdserverpb.Cluster/MemberPromote", OperatorWithQuorum, No),
    ("/etcdserverpb.Cluster/MemberRemove", OperatorWithQuorum, No),
    ("/etcdserverpb.Cluster/MemberUpdate", OperatorWithQuorum, No),
    ("/pontoon.v1.Admin/AppendLog", Operator, Own),
    ("/pontoon.v1.Admin/ChangeElectionTimer", Operator, No),
    ("/pontoon.v1.Admin/CreateKeyspace", OperatorWithQuorum, No),
    ("/pontoon.v1.Admin/CreateLog", OperatorWithQuorum, No),
    ("/pontoon.v1.Admin/DeleteKeyspace", OperatorWithQuorum, No),
    ("/pontoon.v1.Admin/DeleteLog", OperatorWithQuorum, No),
    ("/pontoon.v1.Admin/DescribeKeyspace", Viewer, Own),
    ("/pontoon.v1.Admin/DescribeLog", Viewer, Own),
    ("/pontoon.v1.Admin/FailureTest", Operator, No),
    ("/pontoon.v1.Admin/Health", Viewer, Own),
    ("/pontoon.v1.Admin/Identity", Viewer, Own),
    ("/pontoon.v1.Admin/KickStore", OperatorWithQuorum, No),
    ("/pontoon.v1.Admin/Leave", OperatorWithQuorum, No),
    ("/pontoon.v1.Admin/ListKeyspaces", Viewer, Own),
    ("/pontoon.v1.Admin/ListLogs", Viewer, Own),
    ("/pontoon.v1.Admin/ListMoves", Viewer, No),
    ("/pontoon.v1.Admin/ListRecoveries", Viewer, No),
    ("/pontoon.v1.Admin/ListStores", Viewer, Own),
    ("/pontoon.v1.Admin/Memory", Viewer, No),
    ("/pontoon.v1.Admin/ReadLog", Operator, Own),
    ("/pontoon.v1.Admin/SetBacklogThreshold", Operator, No),
    ("/pontoon.v1.Admin/SetFlowControl", Operator, No),
    ("/pontoon.v1.Admin/SetLogFilter", Operator, No),
    ("/pontoon.v1.Admin/Status", Viewer, Own),
    ("/pontoon.v1.Admin/TailLog", Operator, Own),
    ("/pontoon.v1.Admin/TakeLeadership", Operator, No),
    ("/pontoon.v1.Admin/TransferLeadership", Operator, No),
    ("/pontoon.v1.Connections/ShedConnections", Operator, No),
    ("/pontoon.v1.Console/Figures", Viewer, Own),
    ("/pontoon.v1.Console/Ongoing", Viewer, Own),
    ("/pontoon.v1.Console/Report", Operator, Own),
    ("/pontoon.v1.Console/Trends", Viewer, No),
    // The next two calls need the admin role. An added certificate can identify its holder as a keyspace's
    // user `root`, and a join token admits a new store, which can read all data.
    ("/pontoon.v1.Credentials/AddCertificates", Admin, No),
    ("/pontoon.v1.Credentials/AddJoinToken", Admin, No),
    ("/pontoon.v1.Credentials/RevokeCertificate", OperatorWithQuorum, No),
    ("/pontoon.v1.DisasterRecovery/AddRevocations", OperatorWithQuorum, No),
    ("/pontoon.v1.DisasterRecovery/CancelPromotion", OperatorWithQuorum, No),
    ("/pontoon.v1.DisasterRecovery/DescribePosition", Viewer, No),
    ("/pontoon.v1.DisasterRecovery/DescribeRecovery", Viewer, No),
    ("/pontoon.v1.DisasterRecovery/ExpectRestore", OperatorWithQuorum, No),
    ("/pontoon.v1.DisasterRecovery/ListRevocations", Viewer, No),
    ("/pontoon.v1.DisasterRecovery/Promote", OperatorWithQuorum, No),
    // An erasure also destroys the backups, which no operator's mistake may do.
    ("/pontoon.v1.Erasures/Erase", Admin, No),
    ("/pontoon.v1.Erasures/GetReceipt", Viewer, No),
    ("/pontoon.v1.Keyspaces/Changes", OperatorWithQuorum, No),
    ("/pontoon.v1.Keyspaces/CreateKeyspace", OperatorWithQuorum, No),
    ("/pontoon.v1.Keyspaces/CreateMany", OperatorWithQuorum, No),
    ("/pontoon.v1.Keyspaces/DescribeMany", Viewer, Own),
    ("/pontoon.v1.Keyspaces/ListRetired", Viewer, No),
    ("/pontoon.v1.Keyspaces/Move", OperatorWithQuorum, No),
    ("/pontoon.v1.Keyspaces/Retire", OperatorWithQuorum, No),
    ("/pontoon.v1.Keyspaces/RetireMany", OperatorWithQuorum, No),
    ("/pontoon.v1.Keyspaces/Save", OperatorWithQuorum, No),
    ("/pontoon.v1.Keyspaces/Undelete", OperatorWithQuorum, No),
    ("/pontoon.v1.Keyspaces/UpdateKeyspace", OperatorWithQuorum, No),
    ("/pontoon.v1.Limits/CreateWithin", OperatorWithQuorum, No),
    ("/pontoon.v1.Limits/GetLimits", Viewer, Own),
    ("/pontoon.v1.Limits/SetLimits", OperatorWithQuorum, No),
    ("/pontoon.v1.Logs/DefineLog", OperatorWithQuorum, No),
    ("/pontoon.v1.Logs/ListLogDefinitions", Viewer, Own),
    ("/pontoon.v1.Logs/ListRetiredLogs", Viewer, No),
    // `No` would copy each request into the audit log, with its entries. The service refuses owners.
    ("/pontoon.v1.Logs/LoadLog", Operator, Own),
    ("/pontoon.v1.Logs/ReadLogSnapshot", Operator, Own),
    ("/pontoon.v1.Logs/RestoreTrimmedLog", Operator, Own),
    ("/pontoon.v1.Logs/RetireLog", OperatorWithQuorum, No),
    ("/pontoon.v1.Logs/SaveLog", Operator, Own),
    ("/pontoon.v1.Logs/TrimLog", Operator, Own),
    ("/pontoon.v1.Logs/UndeleteLog", OperatorWithQuorum, No),
    ("/pontoon.v1.Operators/AddOperator", Admin, No),
    ("/pontoon.v1.Operators/AddToken", Admin, No),
    ("/pontoon.v1.Operators/CloseKeyspace", OperatorWithQuorum, No),
    ("/pontoon.v1.Operators/CreateClosedKeyspace", OperatorWithQuorum, No),
    ("/pontoon.v1.Operators/ListOperators", Admin, No),
    ("/pontoon.v1.Operators/RemoveOperator", Admin, No),
    ("/pontoon.v1.Operators/RevokeToken", Admin, No),
    ("/pontoon.v1.Placement/CheckStop", Viewer, No),
    ("/pontoon.v1.Placement/DrainStore", OperatorWithQuorum, No),
    ("/pontoon.v1.Placement/SetKeyspace", OperatorWithQuorum, No),
    ("/pontoon.v1.Purges/ListPurges", Viewer, No),
    // A recovery can lose the acknowledged writes of many tenants.
    ("/pontoon.v1.QuorumRecovery/ApplyRecovery", Admin, No),
    ("/pontoon.v1.QuorumRecovery/GetRecovery", Viewer, No),
    ("/pontoon.v1.QuorumRecovery/PlanRecovery", Viewer, No),
    ("/pontoon.v1.Restore/Fill", Operator, Addressed),
    ("/pontoon.v1.Restore/Follow", Operator, Addressed),
    ("/pontoon.v1.Restore/GiveUp", Operator, Addressed),
    ("/pontoon.v1.Restore/HandOver", OperatorWithQuorum, No),
    ("/pontoon.v1.Restore/HashCopy", Operator, Addressed),
    ("/pontoon.v1.Restore/Look", Operator, Addressed),
    ("/pontoon.v1.Restore/Open", Operator, Addressed),
    (REWRITE, Operator, Addressed),
    ("/pontoon.v1.Restore/Scan", Operator, Addressed),
    ("/pontoon.v1.StoreMaintenance/AcquirePermit", OperatorWithQuorum, No),
    ("/pontoon.v1.StoreMaintenance/FinalizeUpgrade", OperatorWithQuorum, No),
    ("/pontoon.v1.StoreMaintenance/ReleasePermit", OperatorWithQuorum, No),
    ("/pontoon.v1.Timeline/ListEvents", Viewer, Own),
];

impl Right {
    /// Returns whether the call changes cluster-wide state.
    pub(crate) fn changes(self, path: &str) -> bool {
        let is_read_only = path.rsplit('/').next().is_some_and(|call| call.starts_with("List"));
        self.min_role >= Operator && self.owners == No && !is_read_only
    }
}

/// Returns the permission that a call requires. Returns `None` if the call is public, or if the users and
/// roles of its keyspace authorize it.
pub(crate) fn of_call(path: &str) -> Option<Right> {
    if !path.starts_with("/pontoon.") && !path.starts_with("/etcdserverpb.Cluster/") {
        return None;
    }
    match RIGHTS.binary_search_by(|(call, ..)| (*call).cmp(path)) {
        Ok(at) => Some(Right { min_role: RIGHTS[at].1, owners: RIGHTS[at].2 }),
        // Fail closed: a call that is missing from the table needs the admin role.
        Err(_) if path.starts_with("/pontoon.v1.") => Some(Right { min_role: Admin, owners: No }),
        Err(_) => None,
    }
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

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use prost::Message as _;

    use super::*;

    // The subset of `google/protobuf/descriptor.proto` that lists the methods.
    #[derive(Clone, PartialEq, prost::Message)]
    struct FileSet {
        #[prost(message, repeated, tag = "1")]
        file: Vec<File>,
    }

    #[derive(Clone, PartialEq, prost::Message)]
    struct File {
        #[prost(string, tag = "2")]
        package: String,
        #[prost(message, repeated, tag = "6")]
        service: Vec<Service>,
    }

    #[derive(Clone, PartialEq, prost::Message)]
    struct Service {
        #[prost(string, tag = "1")]
        name: String,
        #[prost(message, repeated, tag = "2")]
        method: Vec<Method>,
    }

    #[derive(Clone, PartialEq, prost::Message)]
    struct Method {
        #[prost(string, tag = "1")]
        name: String,
    }

    #[test]
    fn every_call_of_the_proto_files_is_in_the_table() {
        let files = FileSet::decode(pontoon_proto::DESCRIPTORS).expect("readable").file;
        let calls: BTreeSet<_> = files
            .iter()
            .flat_map(|file| file.service.iter().map(|service| (&file.package, service)))
            .flat_map(|(package, service)| {
                service.method.iter().map(move |call| format!("/{package}.{}/{}", service.name, call.name))
            })
            .filter(|call| call.starts_with("/pontoon.v1.") || call.starts_with("/etcdserverpb.Cluster/"))
            .filter(|call| call != "/etcdserverpb.Cluster/MemberList")
            .collect();
        let listed: Vec<_> = RIGHTS.iter().map(|(call, ..)| (*call).to_owned()).collect();
        assert!(listed.is_sorted(), "the table is binary-searched");
        assert_eq!(listed.into_iter().collect::<BTreeSet<_>>(), calls);
    }

    #[test]
    fn each_role_allows_only_its_calls() {
        let of = |path: &str| of_call(path).expect("the call needs a role").min_role;
        assert_eq!(of_call("/etcdserverpb.KV/Put"), None);
        assert_eq!(of_call("/etcdserverpb.Cluster/MemberList"), None);
        assert_eq!(of("/pontoon.v1.Admin/OfTomorrow"), Admin);
        for (role, may) in [
            (OperatorRole::Viewer, [true, false, false]),
            (OperatorRole::Operator, [true, true, false]),
            (OperatorRole::Admin, [true, true, true]),
            (OperatorRole::Owner, [false, false, false]),
            (OperatorRole::Unknown, [false, false, false]),
        ] {
            let calls = ["Admin/Status", "Admin/KickStore", "Operators/AddToken"];
            let found = calls.map(|call| of(&format!("/pontoon.v1.{call}")).allows(role));
            assert_eq!(found, may, "{role:?}");
        }
    }
}
