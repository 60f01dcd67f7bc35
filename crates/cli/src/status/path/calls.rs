//! The steps on an open connection: which keyspace it reaches, a small read, and a large message in each direction.

use std::cell::RefCell;
use std::time::{Duration, Instant};

use pontoon_proto::FailureCause;
use pontoon_proto::etcdserverpb::auth_client::AuthClient;
use pontoon_proto::etcdserverpb::compare::{CompareTarget, TargetUnion};
use pontoon_proto::etcdserverpb::kv_client::KvClient;
use pontoon_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use pontoon_proto::etcdserverpb::{AuthenticateRequest, Compare, RangeRequest, StatusRequest, TxnRequest};
use pontoon_proto::keyspace::v1::inspect_client::InspectClient;
use pontoon_proto::keyspace::v1::{EchoRequest, EchoResponse};
use pontoon_proto::metadata::{CAUSE, KEYSPACE, PROBE};
use pontoon_proto::v1::HealthResponse;
use tonic::metadata::{Ascii, MetadataValue};
use tonic::service::interceptor::InterceptedService;
use tonic::{Code, Request, Status};

use super::connection::{CallError, Connection, elapsed};
use super::{Client, Failure, Fault, Outcome, Step, Walk};
use crate::connect::StoreChannel;
use crate::units;

/// The key that `etcdctl endpoint health` reads.
const READ_KEY: &str = "health";
/// A path is slow if each of this many reads takes `SLOW`.
const SLOW_READS: usize = 3;
const SLOW: Duration = Duration::from_millis(500);

/// The calls of one client to one keyspace.
pub(super) struct Calls<'a> {
    pub(super) client: &'a Client,
    pub(super) timeout: Duration,
    keyspace: &'a str,
    /// The id of the cluster that the admin API has described.
    cluster: Option<u64>,
    token: RefCell<Option<MetadataValue<Ascii>>>,
}

pub(super) fn wrong_cluster(reached: u64, expected: u64, source: &str) -> Box<Failure> {
    let what = format!(
        "the endpoint leads to the cluster {reached:016x}, and {source} to the cluster {expected:016x}"
    );
    let next = "correct the endpoint, its DNS record or the load balancer's backends; writes there go to the other cluster";
    Failure::new(Step::Keyspace, Fault::WrongCluster, what, next)
}

/// Returns whether a limit of the keyspace has refused a call. The walk's own calls may have exhausted it, so that proves nothing.
fn is_limited(status: &Status) -> bool {
    matches!(FailureCause::of(status), Some(FailureCause::RateLimit | FailureCause::KeyspaceLimit))
}

fn limit_gap(step: Step, status: &Status) -> String {
    format!("the step {}, which a limit of the keyspace has refused ({})", step.label(), status.message())
}

impl<'a> Calls<'a> {
    pub(super) fn new(
        client: &'a Client,
        keyspace: &'a str,
        health: Option<&HealthResponse>,
        timeout: Duration,
    ) -> Self {
        Self {
            client,
            timeout,
            keyspace,
            cluster: health.map(|health| health.cluster),
            token: RefCell::default(),
        }
    }

    fn channel(&self, connection: &Connection) -> StoreChannel {
        InterceptedService::new(connection.channel.clone(), self.client.login.clone())
    }

    fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        let metadata = request.metadata_mut();
        metadata.insert(PROBE, MetadataValue::from_static("true"));
        if let Some(keyspace) = self.keyspace.parse().ok().filter(|_| self.client.by_name) {
            metadata.insert(KEYSPACE, keyspace);
        }
        if let Some(token) = self.token.borrow().clone() {
            metadata.insert("token", token);
        }
        request
    }

    fn key(&self) -> String {
        self.client.read_key.as_deref().unwrap_or(READ_KEY).to_owned()
    }

    async fn echo(
        &self,
        connection: &Connection,
        step: Step,
        padding_bytes: u32,
    ) -> Result<EchoResponse, CallError> {
        let mut client = InspectClient::new(self.channel(connection)).max_decoding_message_size(usize::MAX);
        connection.call(step, client.echo(self.request(EchoRequest { padding_bytes }))).await
    }

    async fn log_in(&self, connection: &Connection) -> Result<(), CallError> {
        let Some((name, password)) = self.client.user.clone().filter(|_| self.token.borrow().is_none())
        else {
            return Ok(());
        };
        let mut auth = AuthClient::new(self.channel(connection));
        match connection
            .call(Step::Keyspace, auth.authenticate(self.request(AuthenticateRequest { name, password })))
            .await
        {
            Ok(response) => *self.token.borrow_mut() = response.token.parse().ok(),
            // The keyspace has no users. etcd's clients go on without a token then.
            Err(CallError::Refused(status)) if status.code() == Code::FailedPrecondition => {}
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Checks that the connection reaches the right keyspace of the right cluster, and returns the errors in its status.
    pub(super) async fn identify(&self, connection: &Connection, walk: &mut Walk) -> Outcome<Vec<String>> {
        let status = async {
            self.log_in(connection).await?;
            let mut maintenance = MaintenanceClient::new(self.channel(connection));
            connection.call(Step::Keyspace, maintenance.status(self.request(StatusRequest {}))).await
        };
        let status = status.await;
        // Only the first response shows that the server has accepted the client's certificate.
        if !matches!(&status, Err(CallError::Broken(failure)) if failure.step == Step::Tls) {
            let server = connection.handshake.as_ref().and_then(|it| it.certificate.as_ref());
            walk.pass(
                Step::Tls,
                server.map_or_else(|| "off".to_owned(), |it| format!("the server is {:?}", it.common_name)),
            );
        }
        let status = match status {
            Ok(status) => status,
            Err(error) => return self.failure(Step::Keyspace, error, connection, walk).map(|()| Vec::new()),
        };
        let cluster = status.header.unwrap_or_default().cluster_id;
        if let Some(expected) = self.cluster.filter(|expected| *expected != cluster) {
            return Err(wrong_cluster(cluster, expected, "--endpoints"));
        }
        walk.cluster = Some(cluster);
        match self.echo(connection, Step::Keyspace, 0).await {
            Ok(echo) if echo.keyspace == self.keyspace => {
                walk.pass(Step::Keyspace, format!("{} in the cluster {cluster:016x}", self.keyspace));
            }
            Ok(echo) => {
                let what =
                    format!("the client reaches the keyspace {}, and not {}", echo.keyspace, self.keyspace);
                let next = format!(
                    "dial a host whose first label is {0} or a port that is bound to it, or use the certificate of `pontoon keyspace \
                     credentials {0}`; for a client that names its keyspace, add --by-name here",
                    self.keyspace
                );
                return Err(Failure::new(Step::Keyspace, Fault::WrongKeyspace, what, next)
                    .because(self.proxy_sign(connection)));
            }
            Err(CallError::Refused(status)) if status.code() == Code::Unimplemented => {
                walk.gaps.push("which keyspace the path reaches: the server is an etcd, an etcd proxy or a store before 0.4".to_owned());
            }
            Err(error) => self.failure(Step::Keyspace, error, connection, walk)?,
        }
        Ok(status.errors)
    }

    /// Reads a key, and sends and receives a large message. `alarms` are the errors in the keyspace's status.
    pub(super) async fn exercise(
        &self,
        connection: &Connection,
        alarms: Vec<String>,
        walk: &mut Walk,
    ) -> Outcome<()> {
        self.read(connection, walk).await?;
        if !alarms.is_empty() {
            let what = format!("the keyspace serves reads, but its status reports: {}", alarms.join(", "));
            let next = "NOSPACE rejects writes: delete keys and compact, or have the quota raised; `etcdctl alarm list` shows all alarms";
            return Err(Failure::new(Step::Read, Fault::Refused, what, next));
        }
        let bytes = self.client.large_bytes;
        if bytes == 0 {
            walk.gaps.push("large requests and responses".to_owned());
            return Ok(());
        }
        // A transaction without operations only reads.
        let compare = Compare {
            key: self.key().into(),
            target: CompareTarget::Value.into(),
            target_union: Some(TargetUnion::Value(vec![0; bytes as usize].into())),
            ..Compare::default()
        };
        let (mut kv, began) = (KvClient::new(self.channel(connection)), Instant::now());
        let txn = kv.txn(self.request(TxnRequest { compare: vec![compare], ..TxnRequest::default() }));
        let sent = match connection.call(Step::LargeRequest, txn).await {
            // A store checks the permission after it has received the request.
            Err(CallError::Refused(status)) if is_denied_by_store(&status) => Ok(()),
            sent => sent.map(drop),
        };
        self.conclude_large(Step::LargeRequest, sent, began, walk)?;
        let began = Instant::now();
        let received = self.echo(connection, Step::LargeResponse, bytes).await.map(drop);
        self.conclude_large(Step::LargeResponse, received, began, walk)
    }

    /// Does a linearizable read, which needs the keyspace's quorum. It only counts the key, and so transfers no value.
    async fn read(&self, connection: &Connection, walk: &mut Walk) -> Outcome<()> {
        let (mut kv, mut times) = (KvClient::new(self.channel(connection)), Vec::new());
        while times.len() < SLOW_READS {
            let (range, began) = (
                RangeRequest { key: self.key().into(), count_only: true, ..Default::default() },
                Instant::now(),
            );
            match connection.call(Step::Read, kv.range(self.request(range))).await {
                Ok(_) => {}
                // A store checks the permission after it has reached the quorum.
                Err(CallError::Refused(status))
                    if is_denied_by_store(&status) && self.client.read_key.is_none() =>
                {
                    walk.gaps.push(format!(
                        "the user's permissions: it may not read the key {READ_KEY}; give a --read-key"
                    ));
                }
                Err(error) => return self.failure(Step::Read, error, connection, walk),
            }
            if began.elapsed() < SLOW {
                walk.pass(Step::Read, elapsed(began));
                return Ok(());
            }
            times.push(elapsed(began));
        }
        let what = format!("the path is slow: {SLOW_READS} small reads took {}", times.join(", "));
        let next = "compare with the p99 latency at the stores: if that is low, check the network and the proxies in front of them";
        Err(Failure::new(Step::Read, Fault::Slow, what, next))
    }

    fn conclude_large(
        &self,
        step: Step,
        result: Result<(), CallError>,
        began: Instant,
        walk: &mut Walk,
    ) -> Outcome<()> {
        let size = units::bytes(self.client.large_bytes.into());
        let on_the_path = "check the limits on the size of a message in proxies and load balancers, and for a path that drops large \
                           packets (the MTU of tunnels and overlay networks); --large-bytes finds the size that still passes";
        let (how, next) = match result {
            Ok(()) => {
                walk.pass(step, format!("{size} in {}", elapsed(began)));
                return Ok(());
            }
            Err(CallError::Refused(status))
                if status.code() == Code::Unimplemented && step == Step::LargeResponse =>
            {
                walk.gaps.push("a large response".to_owned());
                return Ok(());
            }
            Err(CallError::Refused(status)) if is_limited(&status) => {
                walk.gaps.push(limit_gap(step, &status));
                return Ok(());
            }
            Err(CallError::Refused(status)) if FailureCause::of(&status) == Some(FailureCause::TooLarge) => (
                format!("a store refuses it: {}", status.message()),
                "raise --max-request-bytes or --answers-bytes-max on all stores; if the limit is intended, give a lower --large-bytes",
            ),
            Err(CallError::Refused(status)) => {
                (format!("{} ({:?})", status.message(), status.code()), on_the_path)
            }
            Err(CallError::Broken(failure)) => (failure.what, on_the_path),
        };
        let what = format!("small calls work, but a {} of {size} fails: {how}", step.label());
        Err(Failure::new(step, Fault::Large, what, next))
    }

    /// Describes the sign that the client's certificate does not arrive at a store.
    fn proxy_sign(&self, connection: &Connection) -> Option<String> {
        let is_ignored =
            self.client.files.has_certificate() && !connection.handshake.as_ref()?.asks_for_certificate;
        is_ignored.then(|| {
            "the server did not ask for the client's certificate: a proxy terminates TLS, or the store lacks --tls-client-auth".to_owned()
        })
    }

    /// Turns the error of a small call into a failure, or into a gap if it proves nothing.
    fn failure(&self, step: Step, error: CallError, connection: &Connection, walk: &mut Walk) -> Outcome<()> {
        let failure = match error {
            CallError::Refused(status) if is_limited(&status) => {
                walk.gaps.push(limit_gap(step, &status));
                return Ok(());
            }
            CallError::Refused(status) => self.refusal(step, &status),
            CallError::Broken(failure) => failure,
        };
        match self
            .proxy_sign(connection)
            .filter(|_| step == Step::Keyspace && failure.fault != Fault::NotAStore)
        {
            Some(sign) if failure.step != Step::Tls => {
                walk.passed.retain(|passed| passed.step != Step::Tls);
                let next = "let the load balancer pass TCP through, and give every store --tls-client-auth";
                Err(Failure::new(Step::Tls, Fault::Tls, sign, next).because([failure.what]))
            }
            _ => Err(failure),
        }
    }

    fn refusal(&self, step: Step, status: &Status) -> Box<Failure> {
        let (fault, next) = match (status.code(), FailureCause::of(status)) {
            (Code::Unimplemented, _) => {
                (Fault::NotAStore, "check the port: it serves gRPC but not etcd's API, as a peer port does")
            }
            (Code::NotFound, _) => (
                Fault::WrongKeyspace,
                "check the first label of the host, that the client has the keyspace's credentials, and that the endpoint leads to \
                 the right cluster",
            ),
            (_, Some(FailureCause::Login)) => {
                (Fault::Refused, "check the client's user name and password, and give them here with --user")
            }
            (_, Some(FailureCause::Certificate)) => {
                (Fault::Refused, "issue a new certificate: `pontoon keyspace credentials NAME`")
            }
            (_, Some(FailureCause::Denied)) => (
                Fault::Refused,
                "check that the certificate and the host belong to this keyspace, and that the login or the certificate's common name \
                 is one of its users, with the right role",
            ),
            _ => (
                Fault::Refused,
                "check the backends of a proxy on the path, and ask an operator for `pontoon status`",
            ),
        };
        Failure::new(
            step,
            fault,
            format!("the call is refused: {} ({:?})", status.message(), status.code()),
            next,
        )
    }
}

/// Returns whether a store has denied a permission. A proxy's refusal has no cause in its metadata.
fn is_denied_by_store(status: &Status) -> bool {
    status.code() == Code::PermissionDenied && status.metadata().contains_key(CAUSE)
}
