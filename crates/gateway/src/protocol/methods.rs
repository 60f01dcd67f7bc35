//! The table of the gRPC methods that a store serves. A method's row has its role, queueing, repeatability, resumption and metric.
//!
//! No other module of the gateway matches the path of a call. `methods/row.rs` describes the columns.

mod row;

use std::collections::HashMap;
use std::sync::LazyLock;

use http::Request;

pub(crate) use self::row::{
    Api, CatchUp, GrpcMethod, METRICS, Metric, Queueing, Repeat, Resume, Shape, Trait,
};
use crate::access::rights::{MinRole, Owners};

/// The call that carries a scrape of a keyspace's metrics to a replica.
pub(crate) const SCRAPE_CALL: &str = "/etcdserverpb.Maintenance/Status";

/// Watches, lease renewals, locks and elections never queue, and neither do etcd's administrative calls. `tenancy/admitter.rs` queues
/// the calls to logs.
fn rows() -> Vec<GrpcMethod> {
    use CatchUp::{BestEffort, Required, Unneeded};
    use MinRole::{Admin, Operator, OperatorWithQuorum, Viewer};
    use Owners::{Addressed, No, Own};
    use Repeat::{Always, IfReadOnly};
    use Resume::{KeepAlive, Observe, Wait, Watch};
    use Shape::{Bidirectional, RequestStream, ResponseStream, Waiting};
    use Trait::{
        CarriesScrapes, Inline, LooksAtRestore, PassedToLeader, Probe, ReadsAuditLog, Rewinds, Snapshot,
    };

    let row = GrpcMethod::new;
    vec![
        row("/etcdserverpb.KV/Put").queued(Queueing::Write).timed(Metric::Write).with(Inline),
        row("/etcdserverpb.KV/Range")
            .queued(Queueing::Range)
            .repeat(Always)
            .timed(Metric::Read)
            .with(Inline)
            .with(ReadsAuditLog),
        row("/etcdserverpb.KV/Txn")
            .queued(Queueing::Txn)
            .repeat(IfReadOnly)
            .timed(Metric::Write)
            .with(Inline),
        row("/etcdserverpb.KV/DeleteRange").queued(Queueing::Write).timed(Metric::Write).with(Inline),
        row("/etcdserverpb.KV/Compact").queued(Queueing::Write).timed(Metric::Other),
        row("/etcdserverpb.KV/RangeStream").shape(ResponseStream).queued(Queueing::Scan),
        row("/etcdserverpb.Watch/Watch").shape(Bidirectional).resumed(Watch).with(ReadsAuditLog),
        row("/etcdserverpb.Lease/LeaseGrant").queued(Queueing::Write).timed(Metric::Other).with(Inline),
        row("/etcdserverpb.Lease/LeaseRevoke").queued(Queueing::Write).timed(Metric::Other).with(Inline),
        row("/etcdserverpb.Lease/LeaseKeepAlive")
            .shape(Bidirectional)
            .resumed(KeepAlive)
            .with(PassedToLeader),
        row("/etcdserverpb.Lease/LeaseTimeToLive").repeat(Always).timed(Metric::Other).with(PassedToLeader),
        row("/etcdserverpb.Lease/LeaseLeases").queued(Queueing::Scan).repeat(Always).timed(Metric::Other),
        row("/etcdserverpb.Auth/Authenticate").timed(Metric::Login),
        row("/etcdserverpb.Auth/AuthStatus").repeat(Always),
        row("/etcdserverpb.Auth/RoleGet").repeat(Always),
        row("/etcdserverpb.Auth/RoleList").repeat(Always),
        row("/etcdserverpb.Auth/UserGet").repeat(Always),
        row("/etcdserverpb.Auth/UserList").repeat(Always),
        row("/etcdserverpb.Auth/AuthDisable"),
        row("/etcdserverpb.Auth/AuthEnable"),
        row("/etcdserverpb.Auth/RoleAdd"),
        row("/etcdserverpb.Auth/RoleDelete"),
        row("/etcdserverpb.Auth/RoleGrantPermission"),
        row("/etcdserverpb.Auth/RoleRevokePermission"),
        row("/etcdserverpb.Auth/UserAdd"),
        row("/etcdserverpb.Auth/UserChangePassword"),
        row("/etcdserverpb.Auth/UserDelete"),
        row("/etcdserverpb.Auth/UserGrantRole"),
        row("/etcdserverpb.Auth/UserRevokeRole"),
        row("/etcdserverpb.Cluster/MemberList").repeat(Always).timed(Metric::Other),
        row("/etcdserverpb.Cluster/MemberAdd").role(OperatorWithQuorum, No),
        row("/etcdserverpb.Cluster/MemberPromote").role(OperatorWithQuorum, No),
        row("/etcdserverpb.Cluster/MemberRemove").role(OperatorWithQuorum, No),
        row("/etcdserverpb.Cluster/MemberUpdate").role(OperatorWithQuorum, No),
        row(SCRAPE_CALL).repeat(Always).with(CarriesScrapes).with(Probe),
        row("/etcdserverpb.Maintenance/Snapshot").shape(ResponseStream).with(Snapshot).with(ReadsAuditLog),
        row("/etcdserverpb.Maintenance/Hash").repeat(Always),
        row("/etcdserverpb.Maintenance/HashKV").repeat(Always),
        row("/etcdserverpb.Maintenance/Alarm"),
        row("/etcdserverpb.Maintenance/Defragment"),
        row("/etcdserverpb.Maintenance/Downgrade"),
        row("/etcdserverpb.Maintenance/MoveLeader"),
        row("/v3lockpb.Lock/Lock").shape(Waiting).resumed(Wait),
        row("/v3lockpb.Lock/Unlock"),
        row("/v3electionpb.Election/Campaign").shape(Waiting).resumed(Wait),
        row("/v3electionpb.Election/Leader").repeat(Always),
        row("/v3electionpb.Election/Observe").shape(ResponseStream).resumed(Observe),
        row("/v3electionpb.Election/Proclaim"),
        row("/v3electionpb.Election/Resign"),
        row("/pontoon.keyspace.v1.Inspect/Echo").queued(Queueing::Scan),
        row("/pontoon.keyspace.v1.Inspect/History").queued(Queueing::Scan).with(ReadsAuditLog),
        row("/pontoon.keyspace.v1.Inspect/Usage").queued(Queueing::Scan).with(ReadsAuditLog),
        row("/grpc.health.v1.Health/Check").with(Probe),
        row("/grpc.health.v1.Health/Watch").shape(ResponseStream),
        row("/grpc.reflection.v1.ServerReflection/ServerReflectionInfo").shape(Bidirectional),
        row("/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo").shape(Bidirectional),
        row("/pontoon.v1.Admin/AppendLog").role(Operator, Own).catch_up(Unneeded),
        row("/pontoon.v1.Admin/ChangeElectionTimer").role(Operator, No),
        row("/pontoon.v1.Admin/CreateKeyspace").role(OperatorWithQuorum, No),
        row("/pontoon.v1.Admin/CreateLog").role(OperatorWithQuorum, No),
        row("/pontoon.v1.Admin/DeleteKeyspace").role(OperatorWithQuorum, No),
        row("/pontoon.v1.Admin/DeleteLog").role(OperatorWithQuorum, No),
        row("/pontoon.v1.Admin/DescribeKeyspace").role(Viewer, Own),
        row("/pontoon.v1.Admin/DescribeLog").role(Viewer, Own).repeat(Always),
        row("/pontoon.v1.Admin/FailureTest").role(Operator, No),
        row("/pontoon.v1.Admin/Health").role(Viewer, Own),
        row("/pontoon.v1.Admin/Identity").role(Viewer, Own),
        row("/pontoon.v1.Admin/KickStore").role(OperatorWithQuorum, No),
        row("/pontoon.v1.Admin/Leave").role(OperatorWithQuorum, No),
        row("/pontoon.v1.Admin/ListKeyspaces").role(Viewer, Own),
        row("/pontoon.v1.Admin/ListLogs").role(Viewer, Own),
        row("/pontoon.v1.Admin/ListMoves").role(Viewer, No),
        row("/pontoon.v1.Admin/ListRecoveries").role(Viewer, No),
        row("/pontoon.v1.Admin/ListStores").role(Viewer, Own),
        row("/pontoon.v1.Admin/Memory").role(Viewer, No),
        row("/pontoon.v1.Admin/ReadLog").role(Operator, Own).catch_up(Unneeded).repeat(Always),
        row("/pontoon.v1.Admin/SetBacklogThreshold").role(Operator, No),
        row("/pontoon.v1.Admin/SetFlowControl").role(Operator, No),
        row("/pontoon.v1.Admin/SetLogFilter").role(Operator, No),
        row("/pontoon.v1.Admin/Status").role(Viewer, Own),
        row("/pontoon.v1.Admin/TailLog").role(Operator, Own).shape(ResponseStream).catch_up(Unneeded),
        row("/pontoon.v1.Admin/TakeLeadership").role(Operator, No),
        row("/pontoon.v1.Admin/TransferLeadership").role(Operator, No),
        row("/pontoon.v1.Connections/ShedConnections").role(Operator, No),
        row("/pontoon.v1.Console/Figures").role(Viewer, Own),
        row("/pontoon.v1.Console/Ongoing").role(Viewer, Own),
        row("/pontoon.v1.Console/Report").role(Operator, Own),
        row("/pontoon.v1.Console/Trends").role(Viewer, No),
        // The next two calls need the admin role. An added certificate can identify its holder as a keyspace's
        // user `root`, and a join token admits a new store, which can read all data.
        row("/pontoon.v1.Credentials/AddCertificates").role(Admin, No),
        row("/pontoon.v1.Credentials/AddJoinToken").role(Admin, No),
        row("/pontoon.v1.Credentials/RevokeCertificate").role(OperatorWithQuorum, No),
        row("/pontoon.v1.DisasterRecovery/AddRevocations").role(OperatorWithQuorum, No),
        row("/pontoon.v1.DisasterRecovery/CancelPromotion").role(OperatorWithQuorum, No),
        row("/pontoon.v1.DisasterRecovery/DescribePosition").role(Viewer, No),
        row("/pontoon.v1.DisasterRecovery/DescribeRecovery").role(Viewer, No),
        row("/pontoon.v1.DisasterRecovery/ExpectRestore").role(OperatorWithQuorum, No),
        row("/pontoon.v1.DisasterRecovery/ListRevocations").role(Viewer, No),
        row("/pontoon.v1.DisasterRecovery/Promote").role(OperatorWithQuorum, No),
        // An erasure also destroys the backups, which no operator's mistake may do.
        row("/pontoon.v1.Erasures/Erase").role(Admin, No),
        row("/pontoon.v1.Erasures/GetReceipt").role(Viewer, No),
        row("/pontoon.v1.Keyspaces/Changes").role(OperatorWithQuorum, No).shape(ResponseStream),
        row("/pontoon.v1.Keyspaces/CreateKeyspace").role(OperatorWithQuorum, No),
        row("/pontoon.v1.Keyspaces/CreateMany").role(OperatorWithQuorum, No).shape(Bidirectional),
        row("/pontoon.v1.Keyspaces/DescribeMany").role(Viewer, Own).shape(ResponseStream),
        row("/pontoon.v1.Keyspaces/ListRetired").role(Viewer, No),
        row("/pontoon.v1.Keyspaces/Move").role(OperatorWithQuorum, No),
        row("/pontoon.v1.Keyspaces/Retire").role(OperatorWithQuorum, No),
        row("/pontoon.v1.Keyspaces/RetireMany").role(OperatorWithQuorum, No).shape(Bidirectional),
        row("/pontoon.v1.Keyspaces/Save").role(OperatorWithQuorum, No).shape(ResponseStream),
        row("/pontoon.v1.Keyspaces/Undelete").role(OperatorWithQuorum, No),
        row("/pontoon.v1.Keyspaces/UpdateKeyspace").role(OperatorWithQuorum, No),
        row("/pontoon.v1.Limits/GetLimits").role(Viewer, Own),
        row("/pontoon.v1.Logs/DefineLog").role(OperatorWithQuorum, No),
        row("/pontoon.v1.Logs/ListLogDefinitions").role(Viewer, Own),
        row("/pontoon.v1.Logs/ListRetiredLogs").role(Viewer, No),
        // `No` would copy each request into the audit log, with its entries. The service refuses owners.
        row("/pontoon.v1.Logs/LoadLog").role(Operator, Own).catch_up(Required),
        row("/pontoon.v1.Logs/ReadLogSnapshot").role(Operator, Own).shape(ResponseStream).catch_up(Unneeded),
        row("/pontoon.v1.Logs/RestoreTrimmedLog").role(Operator, Own).catch_up(Unneeded),
        row("/pontoon.v1.Logs/RetireLog").role(OperatorWithQuorum, No),
        row("/pontoon.v1.Logs/SaveLog").role(Operator, Own).shape(ResponseStream).catch_up(Unneeded),
        row("/pontoon.v1.Logs/TrimLog").role(Operator, Own).catch_up(Unneeded),
        row("/pontoon.v1.Logs/UndeleteLog").role(OperatorWithQuorum, No),
        row("/pontoon.v1.Operators/AddOperator").role(Admin, No),
        row("/pontoon.v1.Operators/AddToken").role(Admin, No),
        row("/pontoon.v1.Operators/ListOperators").role(Admin, No).catch_up(BestEffort).repeat(Always),
        row("/pontoon.v1.Operators/RemoveOperator").role(Admin, No),
        row("/pontoon.v1.Operators/RevokeToken").role(Admin, No),
        row("/pontoon.v1.Placement/CheckStop").role(Viewer, No),
        row("/pontoon.v1.Placement/DrainStore").role(OperatorWithQuorum, No),
        row("/pontoon.v1.Purges/ListPurges").role(Viewer, No),
        // A recovery can lose the acknowledged writes of many tenants. It must work without the registry's quorum.
        row("/pontoon.v1.QuorumRecovery/ApplyRecovery").role(Admin, No).catch_up(BestEffort),
        row("/pontoon.v1.QuorumRecovery/GetRecovery").role(Viewer, No),
        row("/pontoon.v1.QuorumRecovery/PlanRecovery").role(Viewer, No),
        row("/pontoon.v1.Restore/Fill").role(Operator, Addressed).shape(RequestStream),
        row("/pontoon.v1.Restore/Follow").role(Operator, Addressed),
        row("/pontoon.v1.Restore/GiveUp").role(Operator, Addressed),
        row("/pontoon.v1.Restore/HandOver").role(OperatorWithQuorum, No),
        row("/pontoon.v1.Restore/HashCopy").role(Operator, Addressed).catch_up(Unneeded),
        row("/pontoon.v1.Restore/Look").role(Operator, Addressed).catch_up(Unneeded).with(LooksAtRestore),
        row("/pontoon.v1.Restore/Open").role(Operator, Addressed),
        row("/pontoon.v1.Restore/Rewrite").role(Operator, Addressed).catch_up(Unneeded).with(Rewinds),
        row("/pontoon.v1.Restore/Scan").role(Operator, Addressed).catch_up(Unneeded),
        row("/pontoon.v1.StoreMaintenance/AcquirePermit").role(OperatorWithQuorum, No),
        row("/pontoon.v1.StoreMaintenance/FinalizeUpgrade").role(OperatorWithQuorum, No),
        row("/pontoon.v1.StoreMaintenance/ReleasePermit").role(OperatorWithQuorum, No),
        row("/pontoon.v1.Timeline/ListEvents").role(Viewer, Own),
    ]
}

static METHODS: LazyLock<Vec<GrpcMethod>> = LazyLock::new(|| {
    let (mut methods, mut histograms) = (rows(), 0..);
    for (index, method) in methods.iter_mut().enumerate() {
        method.index = index;
        method.histogram = method.histogram.and_then(|_| histograms.next());
    }
    methods
});

static BY_PATH: LazyLock<HashMap<&str, &GrpcMethod>> =
    LazyLock::new(|| all().iter().map(|method| (method.path, method)).collect());

static UNLISTED: LazyLock<[GrpcMethod; Api::ALL.len()]> =
    LazyLock::new(|| Api::ALL.map(GrpcMethod::unlisted));

pub(crate) fn all() -> &'static [GrpcMethod] {
    &METHODS
}

/// Looks up the row for a path.
pub(crate) fn at(path: &str) -> &'static GrpcMethod {
    BY_PATH.get(path).copied().unwrap_or_else(|| &UNLISTED[Api::at(path) as usize])
}

/// Looks up a request's row, and attaches it to the request for [`of`].
pub(crate) fn attach<B>(request: &mut Request<B>) -> &'static GrpcMethod {
    let method = at(request.uri().path());
    request.extensions_mut().insert(method);
    method
}

/// Returns a request's row. Only a request that has not come through a listener needs a lookup.
pub(crate) fn of<B>(request: &Request<B>) -> &'static GrpcMethod {
    let (path, attached) = (request.uri().path(), request.extensions().get::<&GrpcMethod>());
    // A service may pass a request's extensions on to a call of another method.
    attached.copied().filter(|method| method.path == path).unwrap_or_else(|| at(path))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use pontoon_registry::OperatorRole;
    use prost::Message as _;
    use prost_types::FileDescriptorSet;

    use super::*;

    #[test]
    fn every_method_of_the_proto_files_has_one_row_with_its_streams() {
        let files = FileDescriptorSet::decode(pontoon_proto::DESCRIPTORS).expect("readable").file;
        let mut declared = BTreeSet::new();
        for file in files.iter().filter(|file| !file.package().starts_with("pontoon.peer.")) {
            for (service, method) in file.service.iter().flat_map(|it| it.method.iter().map(move |m| (it, m)))
            {
                let path = format!("/{}.{}/{}", file.package(), service.name(), method.name());
                declared.insert((path, method.client_streaming(), method.server_streaming()));
            }
        }
        let own = all().iter().filter(|method| method.api != Api::Grpc);
        let listed =
            own.map(|it| (it.path.to_owned(), it.streams_requests(), it.streams_responses())).collect();
        assert_eq!(
            declared.symmetric_difference(&listed).collect::<Vec<_>>(),
            [] as [&(String, bool, bool); 0]
        );
        assert_eq!(BY_PATH.len(), all().len(), "a method has two rows");
    }

    #[test]
    fn an_unlisted_path_gets_the_defaults_of_its_api() {
        assert!(Api::ALL.into_iter().all(|api| UNLISTED[api as usize].api == api));
        let paths = ["/etcdserverpb.KV/OfTomorrow", "/metrics", "/metrics/keyspace", "/console/"];
        assert_eq!(paths.map(|path| at(path).api), [Api::Keys, Api::Metrics, Api::Probe, Api::Page]);
        assert!(paths.iter().all(|path| !at(path).is_listed() && at(path).right.is_none()));
        assert_eq!(
            at("/pontoon.v1.Admin/OfTomorrow").right.map(|right| right.min_role),
            Some(MinRole::Admin)
        );
    }

    #[test]
    fn an_attached_row_does_not_apply_to_another_method() {
        let mut request = Request::post("/etcdserverpb.KV/Range").body(()).expect("a path");
        assert_eq!(attach(&mut request).repeat, Repeat::Always);
        *request.uri_mut() = http::Uri::from_static("/etcdserverpb.KV/Put");
        assert_eq!(of(&request).repeat, Repeat::Never);
    }

    #[test]
    fn each_role_allows_only_its_calls() {
        assert_eq!(at("/etcdserverpb.KV/Put").right, None);
        assert_eq!(at("/etcdserverpb.Cluster/MemberList").right, None);
        for (role, may) in [
            (OperatorRole::Viewer, [true, false, false]),
            (OperatorRole::Operator, [true, true, false]),
            (OperatorRole::Admin, [true, true, true]),
            (OperatorRole::Owner, [false, false, false]),
            (OperatorRole::Unknown, [false, false, false]),
        ] {
            let calls = ["Admin/Status", "Admin/KickStore", "Operators/AddToken"];
            let rights = calls.map(|call| at(&format!("/pontoon.v1.{call}")).right.expect("a role"));
            assert_eq!(rights.map(|right| right.min_role.allows(role)), may, "{role:?}");
        }
    }

    #[test]
    fn renewals_watches_status_and_locks_never_queue() {
        for path in [
            "/etcdserverpb.Lease/LeaseKeepAlive",
            "/etcdserverpb.Watch/Watch",
            "/etcdserverpb.Maintenance/Status",
            "/grpc.health.v1.Health/Check",
            "/v3lockpb.Lock/Lock",
            "/readyz",
        ] {
            assert_eq!(at(path).queueing, None, "{path}");
        }
        assert_eq!(at("/etcdserverpb.Lease/LeaseGrant").queueing, Some(Queueing::Write));
    }
}
