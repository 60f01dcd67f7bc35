//! The columns of the table of gRPC methods, and their defaults.

use crate::access::rights::{MinRole, Owners, Right};

/// The part of a store's API to which a path belongs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Api {
    /// etcd's `KV`.
    Keys,
    /// etcd's other services that any replica can serve.
    Replicated,
    /// etcd's services that report on the replica that the client has dialled, or change it.
    Replica,
    /// Pontoon's calls that are addressed and authorized like etcd's.
    Inspect,
    /// The operators' calls that load or read the keyspace that they address.
    Restore,
    /// `pontoon.v1.Admin`, which passes an operator's token on when it forwards a call.
    Admin,
    /// The other services of the admin API.
    Operations,
    /// The protocol between stores, which no client listener serves.
    Peer,
    /// gRPC's health and reflection services.
    Grpc,
    /// The metrics page. It has an access rule, because the metrics reveal the names of keyspaces.
    Metrics,
    /// The plain HTTP pages that monitoring requests.
    Probe,
    /// Any other path.
    Page,
}

/// The path of the metrics page.
pub(crate) const METRICS: &str = "/metrics";

impl Api {
    pub(super) const ALL: [Self; 12] = [
        Self::Keys,
        Self::Replicated,
        Self::Replica,
        Self::Inspect,
        Self::Restore,
        Self::Admin,
        Self::Operations,
        Self::Peer,
        Self::Grpc,
        Self::Metrics,
        Self::Probe,
        Self::Page,
    ];

    pub(super) fn at(path: &str) -> Self {
        /// The first match counts.
        const PREFIXES: [(&str, Api); 18] = [
            ("/etcdserverpb.KV/", Api::Keys),
            ("/etcdserverpb.Watch/", Api::Replicated),
            ("/etcdserverpb.Lease/", Api::Replicated),
            ("/etcdserverpb.Auth/", Api::Replicated),
            ("/etcdserverpb.", Api::Replica),
            ("/v3lockpb.", Api::Replicated),
            ("/v3electionpb.", Api::Replicated),
            ("/pontoon.keyspace.", Api::Inspect),
            ("/pontoon.v1.Restore/", Api::Restore),
            ("/pontoon.v1.Admin/", Api::Admin),
            ("/pontoon.v1.", Api::Operations),
            ("/pontoon.", Api::Peer),
            ("/grpc.", Api::Grpc),
            ("/livez", Api::Probe),
            ("/readyz", Api::Probe),
            ("/health", Api::Probe),
            (METRICS, Api::Probe),
            ("/version", Api::Probe),
        ];
        if path == METRICS {
            return Self::Metrics;
        }
        PREFIXES.iter().find(|(prefix, _)| path.starts_with(prefix)).map_or(Self::Page, |(_, api)| *api)
    }

    /// Returns whether this is a part of etcd's API.
    pub(crate) fn is_etcd(self) -> bool {
        matches!(self, Self::Keys | Self::Replicated | Self::Replica)
    }

    /// Returns whether a keyspace's clients make these calls. etcd's limit on the size of a message applies to them.
    pub(crate) fn is_for_tenants(self) -> bool {
        self.is_etcd() || self == Self::Inspect
    }

    /// Returns whether this is a part of `pontoon.v1`.
    pub(crate) fn is_for_operators(self) -> bool {
        matches!(self, Self::Restore | Self::Admin | Self::Operations)
    }

    /// Returns whether a call goes to a replica of the keyspace that it addresses.
    pub(crate) fn is_routed(self) -> bool {
        self.is_for_tenants() || self == Self::Restore
    }

    /// Returns whether a call may go to another replica although this store has one.
    pub(crate) fn is_movable(self) -> bool {
        matches!(self, Self::Keys | Self::Replicated)
    }
}

/// The number of messages in each direction, and the duration of a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Shape {
    Unary,
    /// A unary call that waits for another client.
    Waiting,
    RequestStream,
    ResponseStream,
    Bidirectional,
}

/// The freshness that a store's registry must have before it authorizes an operator's call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CatchUp {
    /// Not at all: the log of the addressed group orders the call with the changes of access.
    Unneeded,
    /// If the registry has a leader. The call works without a quorum, so that operators can inspect and repair a cluster.
    BestEffort,
    /// The call fails unless the registry is current.
    Required,
}

/// The rule by which the fair queue determines the kind and the cost of a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Queueing {
    /// By the `RangeRequest`.
    Range,
    /// By the `TxnRequest`.
    Txn,
    /// The call is always scheduled as a write.
    Write,
    /// The call is always scheduled as a scan (a large read).
    Scan,
}

/// Whether a store may send a call to a second replica when the first may have executed it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Repeat {
    Never,
    /// The call changes nothing.
    Always,
    /// If the `TxnRequest` has no write.
    IfReadOnly,
}

/// The way in which a store continues a call at another replica (`forward/resume.rs`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Resume {
    Watch,
    KeepAlive,
    Wait,
    Observe,
}

/// The way in which a call counts in its keyspace's outcomes and in the store's latencies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Metric {
    Read,
    /// All transactions count as writes, even read-only ones.
    Write,
    Login,
    Other,
    /// A long-lived call. Its deadline and its cancellation are not failures.
    Unbounded,
    /// The method is not one of etcd's.
    Uncounted,
}

/// A rule that applies to one method, or to a few.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Trait {
    /// Operators may make the call to the audit log's keyspace.
    ReadsAuditLog,
    /// The call needs so little CPU that it runs on its connection's task. The KV service moves long reads to another thread.
    Inline,
    /// A store passes the call on to the leader, after it has counted the call against the keyspace's limits. A client that poses as a
    /// store can evade the limits only for these calls.
    PassedToLeader,
    /// The call is a health check, for which request slots are reserved.
    Probe,
    /// The call also carries a scrape of a keyspace's metrics (`health/keyspace.rs`).
    CarriesScrapes,
    /// The response's format depends on whether the client has named the keyspace by metadata.
    Snapshot,
    /// The call belongs to a restore, but only asks for its progress.
    LooksAtRestore,
    /// The call writes a rewind, which gets an audit record.
    Rewinds,
}

/// All that a store decides from the path of a request.
#[derive(Debug)]
pub(crate) struct GrpcMethod {
    /// `/package.Service/Method`. It is empty if the table does not list the request's path.
    pub(crate) path: &'static str,
    /// The row's position in the table.
    pub(crate) index: usize,
    pub(crate) api: Api,
    pub(crate) shape: Shape,
    /// `None` if the call is public, or if the users and roles of its keyspace authorize it.
    pub(crate) right: Option<Right>,
    pub(crate) catch_up: CatchUp,
    /// `None` if the call does not pass the fair queue in the gateway. A call that does has one request message.
    pub(crate) queueing: Option<Queueing>,
    pub(crate) repeat: Repeat,
    pub(crate) resumption: Option<Resume>,
    pub(crate) metric: Metric,
    /// The index of the method's store-wide latency histogram, if it has one.
    pub(crate) histogram: Option<usize>,
    traits: u16,
}

impl GrpcMethod {
    /// Returns the row for a path of `api` that the table does not list.
    pub(super) fn unlisted(api: Api) -> Self {
        Self {
            path: "",
            index: usize::MAX,
            api,
            shape: Shape::Unary,
            // Fail closed.
            right: api.is_for_operators().then_some(Right { min_role: MinRole::Admin, owners: Owners::No }),
            catch_up: CatchUp::Required,
            queueing: None,
            repeat: Repeat::Never,
            resumption: None,
            metric: if api.is_etcd() { Metric::Other } else { Metric::Uncounted },
            histogram: None,
            traits: 0,
        }
    }

    pub(super) fn new(path: &'static str) -> Self {
        Self { path, ..Self::unlisted(Api::at(path)) }
    }

    pub(super) fn shape(self, shape: Shape) -> Self {
        Self { shape, metric: if self.api.is_etcd() { Metric::Unbounded } else { self.metric }, ..self }
    }

    /// Sets the right. A call that needs the registry's quorum, or loads a keyspace, also needs a current registry.
    pub(super) fn role(self, min_role: MinRole, owners: Owners) -> Self {
        let is_required = min_role >= MinRole::OperatorWithQuorum || self.api == Api::Restore;
        let catch_up = if is_required { CatchUp::Required } else { CatchUp::BestEffort };
        Self { right: Some(Right { min_role, owners }), catch_up, ..self }
    }

    pub(super) fn catch_up(self, catch_up: CatchUp) -> Self {
        Self { catch_up, ..self }
    }

    pub(super) fn queued(self, queueing: Queueing) -> Self {
        Self { queueing: Some(queueing), ..self }
    }

    pub(super) fn repeat(self, repeat: Repeat) -> Self {
        Self { repeat, ..self }
    }

    pub(super) fn resumed(self, resumption: Resume) -> Self {
        Self { resumption: Some(resumption), ..self }
    }

    /// Gives the method a latency histogram. The table assigns its index.
    pub(super) fn timed(self, metric: Metric) -> Self {
        Self { metric, histogram: Some(0), ..self }
    }

    pub(super) fn with(self, rule: Trait) -> Self {
        Self { traits: self.traits | 1 << rule as u8, ..self }
    }
}

impl GrpcMethod {
    pub(crate) fn has(&self, rule: Trait) -> bool {
        self.traits & 1 << rule as u8 != 0
    }

    pub(crate) fn is_listed(&self) -> bool {
        !self.path.is_empty()
    }

    /// Returns the service's name with its package, such as `etcdserverpb.KV`, and the method's name.
    pub(crate) fn names(&self) -> (&'static str, &'static str) {
        self.path.trim_start_matches('/').split_once('/').unwrap_or_default()
    }

    pub(crate) fn streams_requests(&self) -> bool {
        matches!(self.shape, Shape::RequestStream | Shape::Bidirectional)
    }

    pub(crate) fn streams_responses(&self) -> bool {
        matches!(self.shape, Shape::ResponseStream | Shape::Bidirectional)
    }

    /// Returns whether the call is known to have one request and one response.
    pub(crate) fn is_unary(&self) -> bool {
        self.is_listed() && matches!(self.shape, Shape::Unary | Shape::Waiting)
    }

    /// Returns whether the call can outlive its credential.
    pub(crate) fn is_long_lived(&self) -> bool {
        self.shape != Shape::Unary
    }

    /// Returns whether etcd's clients resume this stream by themselves.
    pub(crate) fn is_resumed_by_clients(&self) -> bool {
        matches!(self.resumption, Some(Resume::Watch | Resume::KeepAlive))
    }

    /// Returns whether the call changes cluster-wide state, and so gets an audit record.
    pub(crate) fn changes_cluster(&self) -> bool {
        self.repeat != Repeat::Always
            && self
                .right
                .is_some_and(|right| right.min_role >= MinRole::Operator && right.owners == Owners::No)
    }

    /// Returns whether operators use the call to diagnose a keyspace. Their calls of this kind are exempt from the keyspace's limits.
    pub(crate) fn is_diagnosis(&self) -> bool {
        self.api == Api::Inspect || self.has(Trait::CarriesScrapes)
    }

    /// Returns whether this is a health check or a scrape of metrics. None of them is a stream.
    pub(crate) fn is_probe(&self) -> bool {
        matches!(self.api, Api::Metrics | Api::Probe) || self.has(Trait::Probe)
    }

    /// Returns whether this is etcd's call to log in.
    pub(crate) fn is_login(&self) -> bool {
        self.metric == Metric::Login
    }
}
