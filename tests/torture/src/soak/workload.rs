//! A tenant's clients, modelled on a Kubernetes control plane: guarded updates, leases, paged lists and compactions.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use pontoon_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use pontoon_proto::etcdserverpb::kv_client::KvClient;
use pontoon_proto::etcdserverpb::lease_client::LeaseClient;
use pontoon_proto::etcdserverpb::request_op::Request as Op;
use pontoon_proto::etcdserverpb::response_op::Response as OpResponse;
use pontoon_proto::etcdserverpb::{
    CompactionRequest, Compare as CompareMessage, DeleteRangeRequest, LeaseGrantRequest,
    LeaseKeepAliveRequest, RangeRequest, RequestOp, TxnRequest,
};
use pontoon_proto::mvccpb::KeyValue;
use pontoon_sim::linearizability::{Action, Compare, KvInput, KvOutput, Operation};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};
use tonic::{Response, Status};

use super::failures::Failures;
use super::history::{FIRST_REVISION, Lease, Snapshot};
use super::recorder::{Check, lock};
use super::session::{Session, revision};
use super::tenant::Tenant;
use crate::client::CallError;
use crate::random::SplitMix64;
use crate::workload::Recorded;

const PODS: &str = "/registry/pods/";
/// Requests per second of one writer.
const WRITER_RATE: u32 = 5;
/// The number of keys, each a simulated Kubernetes pod, that are in use at a time for each writing client.
const PODS_PER_WRITER: usize = 8;
/// The clients write a sliding window of pod keys, which advances by one pod at this interval. That keeps
/// each key's history short for the linearizability checker.
const POD_INTERVAL: Duration = Duration::from_secs(3);
const LEASE_TTL: Duration = Duration::from_secs(3);
const LIST_INTERVAL: Duration = Duration::from_secs(2);
const COMPACTION_INTERVAL: Duration = Duration::from_secs(10);

/// One client of a tenant.
struct Client {
    tenant: Arc<Tenant>,
    id: u32,
    session: Session,
    random: SplitMix64,
    stop: Arc<AtomicBool>,
}

/// The clients of all tenants, except for the watchers.
#[derive(Debug, Default)]
pub(super) struct Workload {
    stop: Arc<AtomicBool>,
    tasks: JoinSet<()>,
}

impl Workload {
    /// Starts clients that send about `rate` key requests per second for each tenant.
    pub(super) fn start(tenants: &[Arc<Tenant>], rate: u32, random: &mut SplitMix64) -> Self {
        let mut this = Self::default();
        let writers = rate.div_ceil(WRITER_RATE);
        for (index, tenant) in tenants.iter().enumerate() {
            let mut client = |id: u32| Client {
                tenant: Arc::clone(tenant),
                id,
                session: tenant.session(index + id as usize),
                random: SplitMix64::new(random.next(), 0),
                stop: Arc::clone(&this.stop),
            };
            for id in 0..writers {
                this.tasks.spawn(client(id).write(writers as usize * PODS_PER_WRITER));
            }
            this.tasks.spawn(client(writers).list());
            this.tasks.spawn(client(writers + 1).hold_leases());
            this.tasks.spawn(client(writers + 2).probe(tenants[(index + 1) % tenants.len()].name.clone()));
            // Every second tenant compacts its own keyspace. The rest rely on automatic compaction.
            if index % 2 == 0 {
                this.tasks.spawn(client(writers + 3).compact());
            }
        }
        this
    }

    /// Stops the clients after their requests in flight.
    pub(super) async fn finish(&mut self) -> anyhow::Result<()> {
        self.stop.store(true, Ordering::Relaxed);
        while let Some(result) = self.tasks.join_next().await {
            result?;
        }
        Ok(())
    }
}

/// Whether a key stands for a simulated Kubernetes pod. The workload's other keys are attached to leases.
pub(super) fn is_pod(key: &str) -> bool {
    key.starts_with(PODS)
}

fn nanos(time: Duration) -> u64 {
    u64::try_from(time.as_nanos()).unwrap_or(u64::MAX)
}

impl Client {
    /// Sleeps for `duration`. Returns false, early, if the client must stop.
    async fn pause(&self, duration: Duration) -> bool {
        let end = Instant::now() + duration;
        while Instant::now() < end && !self.stop.load(Ordering::Relaxed) {
            sleep_until(end.min(Instant::now() + Duration::from_millis(500))).await;
        }
        !self.stop.load(Ordering::Relaxed)
    }

    /// The key of the simulated pod that is `offset` after the oldest one still in use.
    fn pod(&self, offset: usize) -> Arc<str> {
        let oldest = self.tenant.recorder.now().as_secs() / POD_INTERVAL.as_secs();
        format!("{PODS}{:08}", oldest + offset as u64).into()
    }

    /// Reads, updates and deletes the keys of simulated pods. An update compares the revision that the client
    /// saw last, as the Kubernetes API server does.
    async fn write(mut self, pods: usize) {
        let (mut key, mut modified, mut took) = (self.pod(0), 0, Duration::ZERO);
        while self.pause((Duration::from_secs(1) / WRITER_RATE).saturating_sub(took)).await {
            let start = Instant::now();
            let action = match self.random.below(100) {
                0..25 => {
                    let offset = self.random.below(pods);
                    key = self.pod(offset);
                    Action::Get
                }
                25..30 => Action::Delete,
                30..40 => Action::Put(self.tenant.unique()),
                _ => Action::Cas(Compare::ModRevision(modified), self.tenant.unique()),
            };
            modified = match self.execute(&key, action).await {
                Some(KvOutput::Got { seen, .. } | KvOutput::NotSwapped { seen, .. }) => {
                    seen.map_or(0, |(_, at)| at)
                }
                Some(KvOutput::Written { revision }) => revision,
                Some(KvOutput::Deleted { .. }) | None => 0,
            };
            // Switch stores now and then, which also exercises the stores that have no replica of this
            // keyspace.
            if self.random.below(20) == 0 {
                self.session.switch_to(self.session.store + 1);
            }
            took = start.elapsed();
        }
    }

    /// Sends one operation and records it, unless it certainly had no effect.
    async fn execute(&mut self, key: &Arc<str>, action: Action) -> Option<KvOutput> {
        let (tenant, store) = (Arc::clone(&self.tenant), self.session.store);
        let (input, start) = (KvInput { key: Arc::clone(key), action }, tenant.recorder.now());
        let result = self.send(key, action).await;
        let end = tenant.recorder.now();
        if tenant.is_deleted.load(Ordering::Relaxed) {
            *lock(&tenant.failures) = None;
        } else {
            Failures::record(
                &mut lock(&tenant.failures),
                start,
                end,
                result.as_ref().err().map(CallError::text),
            );
            // Single failures are common here, so only an unbroken series counts.
            lock(&tenant.failures).take_if(|_| result.is_ok());
        }
        let operation = match result {
            Ok(output) => Operation::answered(self.id, nanos(start), input, nanos(end), output),
            Err(CallError::Unknown(_)) if action != Action::Get => {
                Operation::unknown(self.id, nanos(start), input)
            }
            Err(_) => return None,
        };
        lock(&tenant.history).operations.push(Recorded {
            operation,
            keyspace: 0,
            store,
            serializable: false,
        });
        let output = result.ok()?;
        lock(&tenant.recorder.latencies).push(end - start);
        if output.wrote() {
            tenant.acknowledged.fetch_max(output.revision().cast_signed(), Ordering::SeqCst);
            tenant.writes.fetch_add(1, Ordering::Relaxed);
        }
        Some(output)
    }

    async fn send(&mut self, key: &str, action: Action) -> Result<KvOutput, CallError> {
        let tenant = &self.tenant;
        let seen =
            |kvs: &[KeyValue]| kvs.first().map(|kv| (tenant.pair(kv).value, kv.mod_revision.cast_unsigned()));
        let op = |request| RequestOp { request: Some(request) };
        let mut txn = TxnRequest::default();
        match action {
            Action::Get => {
                let got = self.session.get(key).await?;
                return Ok(KvOutput::Got {
                    seen: seen(&got.kvs),
                    revision: revision(got.header.as_ref()).cast_unsigned(),
                });
            }
            Action::Delete => {
                let delete =
                    DeleteRangeRequest { key: key.to_owned().into(), prev_kv: true, ..Default::default() };
                txn.success.push(op(Op::RequestDeleteRange(delete)));
            }
            Action::Put(value) | Action::Cas(_, value) => txn.success.push(tenant.put(key, value, 0)),
        }
        if let Action::Cas(Compare::ModRevision(modified), _) = action {
            txn.compare.push(CompareMessage {
                result: CompareResult::Equal.into(),
                target: CompareTarget::Mod.into(),
                key: key.to_owned().into(),
                target_union: Some(TargetUnion::ModRevision(modified.cast_signed())),
                ..CompareMessage::default()
            });
            txn.failure.push(op(Op::RequestRange(RangeRequest {
                key: key.to_owned().into(),
                ..Default::default()
            })));
        }
        let response = self.session.txn(txn).await?;
        let revision = revision(response.header.as_ref()).cast_unsigned();
        match (response.succeeded, response.responses.first().and_then(|op| op.response.as_ref())) {
            (true, Some(OpResponse::ResponsePut(_))) => Ok(KvOutput::Written { revision }),
            (true, Some(OpResponse::ResponseDeleteRange(deleted))) => {
                Ok(KvOutput::Deleted { previous: seen(&deleted.prev_kvs), revision })
            }
            (false, Some(OpResponse::ResponseRange(got))) => {
                Ok(KvOutput::NotSwapped { seen: seen(&got.kvs), revision })
            }
            _ => {
                let text = format!("{}: {action:?} of {key} got the response {response:?}", tenant.name);
                tenant.recorder.violate(Check::Linearizability, &text);
                Err(CallError::Unknown(text))
            }
        }
    }

    /// Lists all keys at one store after another, and deletes the pod keys that the writers no longer use.
    async fn list(mut self) {
        while self.pause(LIST_INTERVAL).await {
            self.session.switch_to(self.session.store + 1);
            let (acknowledged, source) =
                (self.tenant.acknowledged(), format!("a list at n{}", self.session.store + 1));
            let Ok((revision, state)) = self.tenant.list(&mut self.session, 0).await else { continue };
            if revision < acknowledged {
                let text = format!(
                    "{}: {source} has revision {revision} after a write at {acknowledged}",
                    self.tenant.name
                );
                self.tenant.recorder.violate(Check::Lists, text);
            }
            let oldest = self.pod(0);
            let old: Vec<_> = state.keys().filter(|key| is_pod(key) && **key < oldest).cloned().collect();
            lock(&self.tenant.history).snapshots.push(Snapshot {
                check: Check::Lists,
                source,
                revision,
                state,
            });
            for key in old {
                if self.execute(&key, Action::Delete).await.is_none() {
                    break;
                }
            }
        }
    }

    /// Grants a lease, attaches two keys, renews it for a while and abandons it; then begins again.
    async fn hold_leases(mut self) {
        let tenant = Arc::clone(&self.tenant);
        while self.pause(Duration::from_millis(500)).await {
            let mut valid_until = tenant.recorder.now() + LEASE_TTL;
            let grant = LeaseGrantRequest { ttl: LEASE_TTL.as_secs().cast_signed(), id: 0 };
            let granted = self
                .session
                .call(grant, |c, request| async move { LeaseClient::new(c).lease_grant(request).await });
            let Ok(id) = granted.await.map(|granted| granted.id) else { continue };
            let value = tenant.unique();
            let keys =
                ["events", "masterleases"].map(|kind| Arc::<str>::from(format!("/registry/{kind}/{value}")));
            let success = keys.iter().map(|key| tenant.put(key, value, id)).collect();
            if let Err(CallError::NotSent(_) | CallError::Refused(_)) =
                self.session.txn(TxnRequest { success, ..TxnRequest::default() }).await
            {
                continue;
            }
            for _ in 0..self.random.below(8) {
                sleep(LEASE_TTL / 4).await;
                let sent = tenant.recorder.now();
                match self.renew(id).await {
                    Ok(1..) => valid_until = sent + LEASE_TTL,
                    Ok(_) if tenant.recorder.now() < valid_until => {
                        let text = format!(
                            "{}: lease {id:x} is gone, and valid until {valid_until:.2?}",
                            tenant.name
                        );
                        tenant.recorder.violate(Check::Leases, text);
                    }
                    Err(_) if !self.stop.load(Ordering::Relaxed) => {}
                    _ => break,
                }
            }
            lock(&tenant.history).leases.push(Lease { keys, value, valid_until });
            self.session.switch_to(self.session.store + 1);
        }
    }

    /// Renews a lease, and returns its TTL: 0 if it no longer exists.
    async fn renew(&mut self, id: i64) -> Result<i64, CallError> {
        let requests = tokio_stream::once(LeaseKeepAliveRequest { id });
        let call = self.session.call(requests, |channel, request| async move {
            let response =
                LeaseClient::new(channel).lease_keep_alive(request).await?.into_inner().message().await?;
            response
                .map(|response| Response::new(response.ttl))
                .ok_or_else(|| Status::unavailable("the stream ended"))
        });
        call.await
    }

    /// Periodically compacts the keyspace to the revision that it had one compaction interval ago, as the
    /// Kubernetes API server does.
    async fn compact(self) {
        let mut session = self.tenant.session_as(&self.tenant.root, &self.tenant.name);
        let (mut compacted, mut revision) = (FIRST_REVISION, FIRST_REVISION);
        while self.pause(COMPACTION_INTERVAL).await {
            if revision > compacted {
                let request = CompactionRequest { revision, physical: false };
                // A failed compaction is covered by the next one.
                let _ = session
                    .call(request, |c, request| async move { KvClient::new(c).compact(request).await })
                    .await;
            }
            (compacted, revision) = (revision, lock(&self.tenant.history).watched());
        }
    }

    /// Reads another tenant's keyspace with this tenant's credentials. Every store must refuse that.
    async fn probe(self, other: String) {
        let mut store = 0;
        while self.pause(LIST_INTERVAL).await {
            store = (store + 1) % self.tenant.addresses.len();
            // Use the tenant's current token and not its password. A password login to the other keyspace
            // would be refused before the read is sent.
            let mut credentials = lock(&self.tenant.identity).clone();
            credentials.user = None;
            let mut session = self.tenant.session_as(&credentials.shared(), &other);
            session.switch_to(store);
            match session.get(&self.pod(0)).await {
                Ok(_) => {
                    let text = format!("{} has read {other} through n{}", self.tenant.name, store + 1);
                    self.tenant.recorder.violate(Check::Isolation, text);
                }
                Err(CallError::Refused(_)) => self.tenant.recorder.count(Check::Isolation),
                Err(_) => {}
            }
        }
    }
}
