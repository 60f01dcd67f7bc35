//! Clients that put unique values, get, compare-and-swap and delete, and record the results.
//!
//! Each client has one request in flight, and fails over to the next store when a request fails. The keys `r/…` are few
//! and contended. The keys `w/…` are written only once, so each must exist at the end.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use pontoon_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use pontoon_proto::etcdserverpb::request_op::Request as Op;
use pontoon_proto::etcdserverpb::response_op::Response as OpResponse;
use pontoon_proto::etcdserverpb::{
    Compare as CompareMessage, PutRequest, RangeRequest, RangeResponse, RequestOp, ResponseHeader,
    TxnRequest, TxnResponse,
};
use pontoon_proto::mvccpb::KeyValue;
use pontoon_sim::linearizability::{
    Action, Compare, Completion, KvInput, KvOperation, KvOutput, Operation, Seen,
};
use tokio::task::JoinSet;

use super::client::{CallError, Connection};
use super::random::SplitMix64;

/// Each value that a client writes encodes a number. This number stands for a value that no client can have
/// written.
pub(crate) const FOREIGN: u64 = u64::MAX;

/// A client operation in the history, with its keyspace and the store that it was sent to.
#[derive(Clone, Debug)]
pub(crate) struct Recorded {
    pub(crate) operation: KvOperation,
    /// The index of the operation's keyspace.
    pub(crate) keyspace: u32,
    pub(crate) store: usize,
    /// A serializable read. It may be stale, so it is exempt from the real-time order.
    pub(crate) serializable: bool,
}

/// The parameters that all clients share.
#[derive(Debug)]
pub(crate) struct Plan {
    /// The stores' client addresses.
    pub(crate) addresses: Vec<String>,
    /// The keyspaces' names; `None` for the default one.
    pub(crate) keyspaces: Vec<Option<String>>,
    pub(crate) clients: u32,
    /// The number of keys in each keyspace that all clients read and write concurrently.
    pub(crate) keys: u32,
    pub(crate) value_size: usize,
    pub(crate) timeout: Duration,
    /// The interval between the starts of a client's requests; `None`: each follows the previous response at once.
    pub(crate) pace: Option<Duration>,
    /// All times in the history count from here.
    pub(crate) origin: Instant,
    pub(crate) seed: u64,
}

impl Plan {
    pub(crate) fn now(&self) -> u64 {
        u64::try_from(self.origin.elapsed().as_nanos()).unwrap_or(u64::MAX)
    }

    /// The name of a key in the history.
    pub(crate) fn history_key(keyspace: u32, key: &str) -> Arc<str> {
        Arc::from(format!("{keyspace}:{key}"))
    }

    /// Encodes `number` as a value: 16 hexadecimal digits, padded to the value size.
    pub(crate) fn value(&self, number: u64) -> Vec<u8> {
        let mut value = format!("{number:016x}").into_bytes();
        value.resize(self.value_size.max(16), b'.');
        value
    }

    /// Decodes the number that a value holds, or returns [`FOREIGN`].
    pub(crate) fn number(&self, value: &[u8]) -> u64 {
        let number = value
            .get(..16)
            .and_then(|digits| std::str::from_utf8(digits).ok())
            .and_then(|digits| u64::from_str_radix(digits, 16).ok());
        number.filter(|&number| self.value(number) == value).unwrap_or(FOREIGN)
    }

    pub(crate) fn seen(&self, pair: Option<&KeyValue>) -> Seen {
        pair.map(|pair| (self.number(&pair.value), unsigned(pair.mod_revision)))
    }
}

/// The clients' history and counters.
#[derive(Debug, Default)]
pub(crate) struct Results {
    pub(crate) records: Vec<Recorded>,
    pub(crate) acknowledged: u64,
    pub(crate) unknown: u64,
    pub(crate) refused: u64,
    /// Reads without a response. The history omits them.
    pub(crate) lost_reads: u64,
    /// Requests that were not sent because there was no connection.
    pub(crate) unreachable: u64,
    /// The longest time that a client waited for a response, including failovers.
    pub(crate) longest_wait: Duration,
    /// Descriptions of responses that are invalid for their request. Each counts as a violation.
    pub(crate) nonsense: Vec<String>,
    /// The count of each error text.
    pub(crate) errors: std::collections::BTreeMap<String, u64>,
}

impl Results {
    pub(crate) fn merge(&mut self, other: Self) {
        self.records.extend(other.records);
        self.acknowledged += other.acknowledged;
        self.unknown += other.unknown;
        self.refused += other.refused;
        self.lost_reads += other.lost_reads;
        self.unreachable += other.unreachable;
        self.longest_wait = self.longest_wait.max(other.longest_wait);
        self.nonsense.extend(other.nonsense);
        for (text, count) in other.errors {
            *self.errors.entry(text).or_default() += count;
        }
    }
}

/// The running clients of one phase of a test.
#[derive(Debug)]
pub(crate) struct Load {
    stop: Arc<AtomicBool>,
    tasks: JoinSet<Results>,
}

impl Load {
    /// Starts the clients. `phase` numbers the phase of the test, so that unique values and write-once keys
    /// do not repeat across phases.
    pub(crate) fn start(plan: &Arc<Plan>, phase: u32) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let mut tasks = JoinSet::new();
        for number in 0..plan.clients {
            let client = Client {
                plan: Arc::clone(plan),
                random: SplitMix64::new(plan.seed, u64::from(phase) << 32 | u64::from(number)),
                number,
                phase,
                sequence: 0,
                store: number as usize % plan.addresses.len(),
                connection: None,
                last_seen: None,
                waits_since: None,
                results: Results::default(),
            };
            tasks.spawn(client.run(Arc::clone(&stop)));
        }
        Self { stop, tasks }
    }

    /// Stops the clients after their requests in flight, which takes at most one timeout.
    pub(crate) async fn finish(mut self) -> anyhow::Result<Results> {
        self.stop.store(true, Ordering::Relaxed);
        let mut results = Results::default();
        while let Some(client) = self.tasks.join_next().await {
            results.merge(client?);
        }
        Ok(results)
    }
}

struct Client {
    plan: Arc<Plan>,
    random: SplitMix64,
    number: u32,
    phase: u32,
    sequence: u32,
    store: usize,
    connection: Option<Connection>,
    /// The keyspace, key and result of this client's last read. Its next compare-and-swap expects that
    /// result.
    last_seen: Option<(u32, String, Seen)>,
    /// The start of the current wait for a response.
    waits_since: Option<Instant>,
    results: Results,
}

impl Client {
    async fn run(mut self, stop: Arc<AtomicBool>) -> Results {
        // Stagger the clients, so that they do not all send at once.
        let mut next = Instant::now()
            + self
                .plan
                .pace
                .unwrap_or_default()
                .mul_f64(f64::from(self.number) / f64::from(self.plan.clients));
        while !stop.load(Ordering::Relaxed) {
            if let Some(pace) = self.plan.pace {
                if self.waits_since.is_none() {
                    tokio::time::sleep_until(next.into()).await;
                }
                next += pace;
            }
            self.waits_since.get_or_insert_with(Instant::now);
            let connection = match self.connection.take() {
                Some(connection) => connection,
                None => match Connection::open(&self.plan.addresses[self.store], self.plan.timeout).await {
                    Ok(connection) => connection,
                    Err(error) => {
                        self.not_sent(&error).await;
                        continue;
                    }
                },
            };
            let (keyspace, key, action, serializable) = self.choose();
            self.call(connection, keyspace, key, action, serializable).await;
        }
        self.results
    }

    async fn not_sent(&mut self, error: &CallError) {
        self.results.unreachable += 1;
        self.move_on(error).await;
    }

    async fn move_on(&mut self, error: &CallError) {
        // Mask digits and truncate the text, so that errors of one kind are counted together.
        let text: String =
            error.text().chars().map(|c| if c.is_ascii_digit() { '#' } else { c }).take(200).collect();
        *self.results.errors.entry(text).or_default() += 1;
        self.store = (self.store + 1) % self.plan.addresses.len();
        self.connection = None;
        let pause = self.random.millis(10, 60);
        tokio::time::sleep(pause).await;
    }

    /// Chooses the next keyspace, key and action, and whether a read is serializable.
    fn choose(&mut self) -> (u32, String, Action, bool) {
        self.sequence += 1;
        // Make the value unique: its decimal digits show the test phase, the client and the sequence number.
        let value = u64::from(self.phase + 1) * 1_000_000_000_000
            + u64::from(self.number + 1) * 10_000_000
            + u64::from(self.sequence);
        let keyspaces = self.plan.keyspaces.len();
        let keyspace = u32::try_from(self.random.below(keyspaces)).expect("counted by a u32");
        let register = format!("r/{:03}", self.random.below(self.plan.keys as usize));
        match self.random.below(100) {
            0..30 => {
                let key = format!("w/{}/{:03}/{:07}", self.phase, self.number, self.sequence);
                (keyspace, key, Action::Put(value), false)
            }
            30..48 => (keyspace, register, Action::Put(value), false),
            48..60 => match self.last_seen.take() {
                Some((keyspace, key, None)) => {
                    (keyspace, key, Action::Cas(Compare::ModRevision(0), value), false)
                }
                Some((keyspace, key, Some((seen, at)))) => {
                    let by_value = self.random.below(2) == 0;
                    let compare = if by_value { Compare::Value(seen) } else { Compare::ModRevision(at) };
                    (keyspace, key, Action::Cas(compare, value), false)
                }
                None => (keyspace, register, Action::Get, false),
            },
            60..65 => (keyspace, register, Action::Delete, false),
            65..70 => (keyspace, register, Action::Get, true),
            _ => (keyspace, register, Action::Get, false),
        }
    }

    async fn call(
        &mut self,
        mut connection: Connection,
        keyspace: u32,
        key: String,
        action: Action,
        serializable: bool,
    ) {
        let plan = Arc::clone(&self.plan);
        let name = plan.keyspaces[keyspace as usize].as_deref();
        let bytes = key.clone().into_bytes();
        let input = KvInput { key: Plan::history_key(keyspace, &key), action };
        let call = plan.now();
        let output = match action {
            Action::Get => {
                connection.get(name, bytes, serializable).await.map(|response| plan.got(&response))
            }
            Action::Put(value) => {
                let response = connection.put(name, bytes, plan.value(value)).await;
                response
                    .map(|response| Some(KvOutput::Written { revision: revision(response.header.as_ref()) }))
            }
            Action::Delete => connection.delete(name, bytes).await.map(|response| {
                let previous = plan.seen(response.prev_kvs.first());
                let revision = revision(response.header.as_ref());
                (response.deleted == i64::from(previous.is_some()))
                    .then_some(KvOutput::Deleted { previous, revision })
            }),
            Action::Cas(compare, value) => {
                let message = transaction(&plan, bytes, compare, value);
                connection.txn(name, message).await.map(|response| plan.swapped(&response))
            }
        };
        let at = plan.now();
        let completion = match output {
            Ok(Some(output)) => {
                self.results.acknowledged += 1;
                let waited = self.waits_since.take().map_or(Duration::ZERO, |since| since.elapsed());
                self.results.longest_wait = self.results.longest_wait.max(waited);
                self.connection = Some(connection);
                if let KvOutput::Got { seen, .. } | KvOutput::NotSwapped { seen, .. } = output {
                    self.last_seen = Some((keyspace, key, seen));
                }
                Some(Completion { at, output })
            }
            Ok(None) => {
                let text = format!("an invalid response to {action:?} of {key} from {}", self.store);
                self.results.nonsense.push(text);
                None
            }
            Err(error @ CallError::NotSent(_)) => return self.not_sent(&error).await,
            Err(error) => {
                let refused = matches!(error, CallError::Refused(_));
                let counter = match action {
                    _ if refused => &mut self.results.refused,
                    Action::Get => &mut self.results.lost_reads,
                    _ => &mut self.results.unknown,
                };
                *counter += 1;
                let store = self.store;
                self.move_on(&error).await;
                if !refused && action != Action::Get {
                    let operation = Operation::unknown(self.number, call, input);
                    self.results.records.push(Recorded { operation, keyspace, store, serializable });
                }
                return;
            }
        };
        let operation = Operation { client: self.number, call, input, completion };
        self.results.records.push(Recorded { operation, keyspace, store: self.store, serializable });
    }
}

impl Plan {
    fn got(&self, response: &RangeResponse) -> Option<KvOutput> {
        let output = KvOutput::Got {
            seen: self.seen(response.kvs.first()),
            revision: revision(response.header.as_ref()),
        };
        (response.kvs.len() < 2).then_some(output)
    }

    fn swapped(&self, response: &TxnResponse) -> Option<KvOutput> {
        let revision = revision(response.header.as_ref());
        match response.responses.first()?.response.as_ref()? {
            OpResponse::ResponsePut(_) if response.succeeded => Some(KvOutput::Written { revision }),
            OpResponse::ResponseRange(range) if !response.succeeded => {
                Some(KvOutput::NotSwapped { seen: self.seen(range.kvs.first()), revision })
            }
            _ => None,
        }
    }
}

fn unsigned(revision: i64) -> u64 {
    u64::try_from(revision).unwrap_or(0)
}

fn revision(header: Option<&ResponseHeader>) -> u64 {
    header.map_or(0, |header| unsigned(header.revision))
}

fn transaction(plan: &Plan, key: Vec<u8>, compare: Compare, value: u64) -> TxnRequest {
    let (target, union) = match compare {
        Compare::Value(value) => (CompareTarget::Value, TargetUnion::Value(plan.value(value).into())),
        Compare::ModRevision(at) => {
            (CompareTarget::Mod, TargetUnion::ModRevision(i64::try_from(at).unwrap_or(i64::MAX)))
        }
    };
    let op = |request| vec![RequestOp { request: Some(request) }];
    let put =
        PutRequest { key: key.clone().into(), value: plan.value(value).into(), ..PutRequest::default() };
    let range = RangeRequest { key: key.clone().into(), ..RangeRequest::default() };
    TxnRequest {
        compare: vec![CompareMessage {
            result: CompareResult::Equal.into(),
            target: target.into(),
            key: key.into(),
            target_union: Some(union),
            ..CompareMessage::default()
        }],
        success: op(Op::RequestPut(put)),
        failure: op(Op::RequestRange(range)),
    }
}
