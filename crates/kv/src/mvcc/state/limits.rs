//! The rate limits and quotas of a keyspace or a log on one store, and its usage of them.
//!
//! Most keyspaces have no limits of their own. Their requests check one flag, and only their watchers are counted.

use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError, RwLock, Weak};
use std::time::{Duration, Instant};

use pontoon_platform::task::spawn_blocking;
use pontoon_proto::v1::{KeyspaceLimits, ServiceClass};
use pontoon_raft_core::types::GroupId;
use prost::Message as _;
use tonic::metadata::MetadataValue;
use tonic::{Code, Status};

use super::Keyspace;
use crate::accounts::Account;
use crate::check::Limits;
use crate::error::outcome;
use crate::limits::demand::{Demand, DemandTracker};
use crate::limits::low_priority::LowPriority;
use crate::limits::token_bucket::{TokenBucket, lock};
use pontoon_proto::FailureCause;

/// The retry delay that is suggested when a keyspace is at its limit of watchers, leases or connections. Time
/// alone does not lift these limits: a client has to release something first.
const RELEASE_RETRY_DELAY: Duration = Duration::from_secs(5);

/// The type URL of the error detail that carries a retry delay.
const RETRY_INFO: &str = "type.googleapis.com/google.rpc.RetryInfo";

/// `google.rpc.Status`, sent in the trailer of a rejection with details.
#[derive(Clone, PartialEq, prost::Message)]
struct Details {
    #[prost(int32, tag = "1")]
    code: i32,
    #[prost(string, tag = "2")]
    message: String,
    #[prost(message, repeated, tag = "3")]
    details: Vec<Any>,
}

/// `google.protobuf.Any`.
#[derive(Clone, PartialEq, prost::Message)]
struct Any {
    #[prost(string, tag = "1")]
    type_url: String,
    #[prost(bytes = "vec", tag = "2")]
    value: Vec<u8>,
}

/// `google.rpc.RetryInfo`.
#[derive(Clone, Copy, PartialEq, prost::Message)]
struct RetryInfo {
    #[prost(message, optional, tag = "1")]
    retry_delay: Option<Delay>,
}

/// `google.protobuf.Duration`.
#[derive(Clone, Copy, PartialEq, prost::Message)]
struct Delay {
    #[prost(int64, tag = "1")]
    seconds: i64,
    #[prost(int32, tag = "2")]
    nanos: i32,
}

/// Builds the rejection for a keyspace's limit. The retry delay is both in gRPC's pushback header, which its libraries
/// use, and in a `RetryInfo` detail, which other programs use.
fn refusal(message: String, after: Duration) -> Status {
    let millis = u64::try_from(after.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX).max(1);
    let retry_delay = Delay {
        seconds: i64::try_from(millis / 1000).unwrap_or(i64::MAX),
        nanos: (millis % 1000) as i32 * 1_000_000,
    };
    let info = RetryInfo { retry_delay: Some(retry_delay) };
    let any = Any { type_url: RETRY_INFO.to_owned(), value: info.encode_to_vec() };
    let details =
        Details { code: Code::ResourceExhausted as i32, message: message.clone(), details: vec![any] };
    let mut status = Status::with_details(Code::ResourceExhausted, message, details.encode_to_vec().into());
    status.metadata_mut().insert(outcome::RETRY_AFTER, MetadataValue::from(millis));
    outcome::mark(status, outcome::NOT_EXECUTED)
}

/// The limits and token buckets of a keyspace that has limits.
#[derive(Debug)]
pub struct Limited {
    /// The kind of group, for error messages.
    noun: &'static str,
    limits: KeyspaceLimits,
    requests: Option<Arc<Mutex<TokenBucket>>>,
    bytes: Option<Arc<Mutex<TokenBucket>>>,
    refused: Arc<AtomicU64>,
    elsewhere: Arc<DemandTracker>,
}

impl Limited {
    fn new(limits: KeyspaceLimits, now: Instant) -> Self {
        let bucket = |rate: Option<u64>, burst: Option<u64>| {
            let (rate, burst) = (rate? as f64, burst.or(rate)? as f64);
            Some(Arc::new(Mutex::new(TokenBucket::new(rate, burst, now))))
        };
        Self {
            noun: "keyspace",
            limits,
            requests: bucket(limits.requests_per_second, limits.requests_burst),
            bytes: bucket(limits.bytes_per_second, limits.bytes_burst),
            refused: Arc::default(),
            elsewhere: Arc::new(DemandTracker::new(now)),
        }
    }

    /// Whether the keyspace has any cluster-wide limit (on requests, bytes, watchers or connections), against
    /// which usage on other stores counts too.
    #[must_use]
    pub fn is_shared(&self) -> bool {
        let KeyspaceLimits { requests_per_second, bytes_per_second, watches, connections, .. } = self.limits;
        [requests_per_second, bytes_per_second, watches, connections].iter().any(Option::is_some)
    }

    /// Records whether a task polls the other stores for their usage of this keyspace's limits, and returns
    /// the previous value.
    pub fn set_asked(&self, is_asked: bool) -> bool {
        self.elsewhere.is_asked.swap(is_asked, Ordering::Relaxed)
    }

    /// Applies a result of distributed rate limiting. `requests` and `bytes` are this store's fractions of the
    /// keyspace's cluster-wide rate limits. `others` has the numbers of watchers and connections on the other
    /// stores.
    pub fn set_part(&self, requests: f64, bytes: f64, others: Demand, now: Instant) {
        let parts = [
            (&self.requests, self.limits.requests_per_second, self.limits.requests_burst, requests),
            (&self.bytes, self.limits.bytes_per_second, self.limits.bytes_burst, bytes),
        ];
        for (bucket, rate, burst, part) in parts {
            if let (Some(bucket), Some(rate)) = (bucket, rate) {
                lock(bucket).set(rate as f64 * part, burst.unwrap_or(rate) as f64 * part, now);
            }
        }
        self.elsewhere.watches.store(others.watches, Ordering::Relaxed);
        self.elsewhere.connections.store(others.connections, Ordering::Relaxed);
    }

    /// Whether the keyspace is in the background service class, whose writes have low priority and yield to
    /// all others.
    #[must_use]
    pub fn is_background(&self) -> bool {
        self.limits.class() == ServiceClass::Background
    }

    /// The keyspace's configured limits.
    #[must_use]
    pub fn limits(&self) -> &KeyspaceLimits {
        &self.limits
    }

    /// Whether the keyspace has a limit on traffic, so that request and response bytes must be counted.
    #[must_use]
    pub fn counts_bytes(&self) -> bool {
        self.bytes.is_some()
    }

    /// Charges the bytes of a request or a response to the keyspace's byte rate limit.
    pub fn count(&self, bytes: usize) {
        self.elsewhere.note_bytes(bytes);
        if let Some(bucket) = &self.bytes {
            lock(bucket).take(bytes as f64);
        }
    }

    fn refuse(&self, cause: FailureCause, message: String, after: Duration) -> Status {
        self.refused.fetch_add(1, Ordering::Relaxed);
        cause.mark(refusal(message, after))
    }

    /// Admits a request under the rate limits.
    ///
    /// # Errors
    /// The keyspace is over its request or byte rate. The status has a retry delay.
    pub fn admit(&self, now: Instant) -> Result<(), Status> {
        self.elsewhere.note_asked();
        if let Some(bucket) = &self.bytes
            && let Err(after) = lock(bucket).has(0.0, now)
        {
            let rate = self.limits.bytes_per_second();
            return Err(self.refuse(
                FailureCause::RateLimit,
                format!("pontoon: the {} is over its limit of {rate} bytes a second", self.noun),
                after,
            ));
        }
        if let Some(bucket) = &self.requests {
            let mut bucket = lock(bucket);
            if let Err(after) = bucket.has(1.0, now) {
                let rate = self.limits.requests_per_second();
                let message =
                    format!("pontoon: the {} is over its limit of {rate} requests a second", self.noun);
                return Err(self.refuse(FailureCause::RateLimit, message, after));
            }
            bucket.take(1.0);
        }
        self.elsewhere.note_served();
        Ok(())
    }

    /// Checks that one more watcher, lease or connection fits under `limit`, given that `count` exist.
    fn admit_one(&self, what: &str, count: u64, limit: Option<u64>) -> Result<(), Status> {
        match limit {
            Some(limit) if count >= limit => Err(self.refuse(
                FailureCause::KeyspaceLimit,
                format!("pontoon: the keyspace has {count} {what}, and its limit is {limit}"),
                RELEASE_RETRY_DELAY,
            )),
            _ => Ok(()),
        }
    }
}

/// The limits and usage of one keyspace or log on this store.
#[derive(Debug, Default)]
pub struct LimitState {
    /// Runs the long reads of a keyspace whose scans compete with other keyspaces.
    low_priority: LowPriority,
    records_authors: AtomicBool,
    is_limited: AtomicBool,
    limited: RwLock<Option<Arc<Limited>>>,
    watches: AtomicUsize,
    connections: AtomicUsize,
}

/// A resource that counts against a keyspace's limit until it is released.
#[derive(Clone, Copy, Debug)]
enum Counted {
    Watch,
    Connection,
}

impl LimitState {
    fn count(&self, what: Counted) -> &AtomicUsize {
        match what {
            Counted::Watch => &self.watches,
            Counted::Connection => &self.connections,
        }
    }
}

/// A permit for one watcher or connection of a keyspace. Dropping it releases the permit.
#[derive(Debug)]
pub struct QuotaPermit {
    /// The reference is weak, because the replica may be closed before the permit is dropped.
    keyspace: Weak<Keyspace>,
    what: Counted,
}

impl Drop for QuotaPermit {
    fn drop(&mut self) {
        if let Some(keyspace) = self.keyspace.upgrade() {
            keyspace.allowance.count(self.what).fetch_sub(1, Ordering::Relaxed);
        }
    }
}

/// The local replica of a keyspace or a log, as admission control sees it.
pub trait Tenant: std::fmt::Debug + Send + Sync {
    /// The Raft group.
    fn group(&self) -> GroupId;

    /// `keyspace` or `log`.
    fn noun(&self) -> &'static str;

    /// The state behind the provided methods.
    fn allowance(&self) -> &LimitState;

    /// The tenant's account on this store.
    #[doc(hidden)]
    fn account(&self) -> &Arc<Account>;

    /// Tells the store's load signal that a request of this tenant has to wait for others.
    fn note_delay(&self);

    /// The tenant's limits, if it has any.
    fn limited(&self) -> Option<Arc<Limited>> {
        if !self.allowance().is_limited.load(Ordering::Relaxed) {
            return None;
        }
        self.allowance().limited.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Sets the tenant's limits. `limits.record_authors` also sets whether each write is stored with the
    /// client's identity and the time. Existing usage may stay above a lowered limit.
    fn set_limits(&self, limits: Option<KeyspaceLimits>) {
        let mut limits = limits.unwrap_or_default();
        // Store `record_authors` separately. Left in `limits`, it would count as a limit.
        self.allowance().records_authors.store(limits.record_authors.take() == Some(true), Ordering::Relaxed);
        if self.limited().map(|limited| limited.limits).unwrap_or_default() == limits {
            return;
        }
        let mut current = self.allowance().limited.write().unwrap_or_else(PoisonError::into_inner);
        let mut limited = Limited { noun: self.noun(), ..Limited::new(limits, Instant::now()) };
        if let Some(before) = current.as_deref() {
            limited.refused = Arc::clone(&before.refused);
            limited.elsewhere = Arc::clone(&before.elsewhere);
        }
        *current = (limits != KeyspaceLimits::default()).then(|| Arc::new(limited));
        self.allowance().is_limited.store(current.is_some(), Ordering::Relaxed);
    }

    /// The tenant's weight in fair queueing, relative to other tenants.
    fn weight(&self) -> u32 {
        match self.limited().map(|limited| limited.limits.class()) {
            Some(ServiceClass::Gold) => 16,
            Some(ServiceClass::Background) => 1,
            None | Some(ServiceClass::Standard | ServiceClass::Unspecified) => 4,
        }
    }

    /// Runs the tenant's long reads at a low priority for the next `period`.
    fn lower_priority(&self, period: Duration) {
        self.allowance().low_priority.apply_until(Instant::now() + period);
    }

    /// The load that the tenant's clients put on this store. Rates are measured only while the tenant has limits.
    fn demand(&self, now: Instant) -> Demand {
        let (requests, bytes) = self.limited().map_or((0, 0), |limited| limited.elsewhere.rates(now));
        let count = |what| self.allowance().count(what).load(Ordering::Relaxed) as u64;
        Demand { requests, bytes, watches: count(Counted::Watch), connections: count(Counted::Connection) }
    }
}

impl Tenant for Keyspace {
    fn group(&self) -> GroupId {
        Self::group(self)
    }

    fn noun(&self) -> &'static str {
        "keyspace"
    }

    fn allowance(&self) -> &LimitState {
        &self.allowance
    }

    fn account(&self) -> &Arc<Account> {
        &self.account
    }

    fn note_delay(&self) {
        self.tables.db.background().note_delay();
    }
}

impl Keyspace {
    /// Whether writes that are proposed through this store record the client's identity and the time.
    #[must_use]
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) fn records_authors(&self) -> bool {
        self.allowance.records_authors.load(Ordering::Relaxed)
    }

    pub(crate) fn note_skipped_progress(&self) {
        self.tables.skipped_progress.fetch_add(1, Ordering::Relaxed);
        self.note_delay();
    }

    /// Runs a read that may take long on a thread where it stalls no other request.
    pub(crate) fn run_long_read(&self, read: impl FnOnce() + Send + 'static) {
        let (account, low_priority) = (Arc::clone(&self.account), &self.allowance.low_priority);
        if low_priority.applies(Instant::now()) {
            low_priority.run(move || account.timed(read));
        } else {
            self.run_event_read(read);
        }
    }

    /// Like [`run_long_read`](Self::run_long_read), but never at a low priority.
    pub(crate) fn run_event_read(&self, read: impl FnOnce() + Send + 'static) {
        let account = Arc::clone(&self.account);
        spawn_blocking(move || account.timed(read));
    }

    /// The store's limits, with the keyspace's own quota if it has one.
    pub(crate) fn within(&self, limits: &Limits) -> Limits {
        let own = self.limited().and_then(|limited| limited.limits.storage_bytes);
        Limits { quota_bytes: own.or(limits.quota_bytes), ..*limits }
    }

    /// The keyspace's quota in bytes, or 0 if it has none. `limits` has the default for keyspaces without
    /// their own.
    #[must_use]
    pub fn quota_bytes(&self, limits: &Limits) -> u64 {
        self.within(limits).quota_bytes.unwrap_or(0)
    }

    /// The keyspace's limit on the size of a response in bytes, if it has one.
    pub(crate) fn list_bytes_max(&self) -> Option<usize> {
        let limited = self.limited()?;
        limited.limits.list_bytes.map(|bytes| usize::try_from(bytes).unwrap_or(usize::MAX))
    }

    fn take(self: &Arc<Self>, what: Counted) -> QuotaPermit {
        self.allowance.count(what).fetch_add(1, Ordering::Relaxed);
        QuotaPermit { keyspace: Arc::downgrade(self), what }
    }

    /// Takes a permit for one more watcher.
    ///
    /// # Errors
    /// The keyspace is at its limit.
    pub(crate) fn take_watch(self: &Arc<Self>) -> Result<QuotaPermit, Status> {
        if let Some(limited) = self.limited() {
            let count = self.allowance.watches.load(Ordering::Relaxed) as u64
                + limited.elsewhere.watches.load(Ordering::Relaxed);
            limited.admit_one("watchers", count, limited.limits.watches)?;
        }
        Ok(self.take(Counted::Watch))
    }

    /// Takes a permit for one more connection.
    ///
    /// # Errors
    /// The keyspace is at its limit.
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) fn take_connection(self: &Arc<Self>, limited: &Limited) -> Result<QuotaPermit, Status> {
        let count = self.allowance.connections.load(Ordering::Relaxed) as u64
            + limited.elsewhere.connections.load(Ordering::Relaxed);
        limited.admit_one("connections", count, limited.limits.connections)?;
        Ok(self.take(Counted::Connection))
    }

    /// Checks that one more lease is allowed.
    ///
    /// # Errors
    /// The keyspace is at its limit.
    pub(crate) fn admit_lease(&self) -> Result<(), Status> {
        let Some(limited) = self.limited() else { return Ok(()) };
        limited.admit_one("leases", self.lease_count() as u64, limited.limits.leases)
    }

    /// The number of the keyspace's leases.
    #[must_use]
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) fn lease_count(&self) -> usize {
        self.leases().len()
    }

    /// The number of the keyspace's watchers on this store.
    #[must_use]
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) fn watch_count(&self) -> usize {
        self.allowance.watches.load(Ordering::Relaxed)
    }

    /// The number of the keyspace's connections on this store, tracked only while it has a connection limit.
    #[must_use]
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) fn connection_count(&self) -> usize {
        self.allowance.connections.load(Ordering::Relaxed)
    }
}

impl Limited {
    /// The number of requests that the keyspace's limits have rejected.
    #[must_use]
    pub fn refused(&self) -> u64 {
        self.refused.load(Ordering::Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn limited(limits: KeyspaceLimits, now: Instant) -> Limited {
        Limited::new(limits, now)
    }

    fn millis(n: u64) -> Duration {
        Duration::from_millis(n)
    }

    #[test]
    fn a_rate_limit_admits_its_burst_and_then_its_rate() {
        let t = Instant::now();
        let limits = KeyspaceLimits {
            requests_per_second: Some(100),
            requests_burst: Some(3),
            ..KeyspaceLimits::default()
        };
        let limited = limited(limits, t);
        for _ in 0..3 {
            limited.admit(t).expect("the burst");
        }
        let refused = limited.admit(t + millis(4)).expect_err("one comes each 10 ms");
        assert_eq!(refused.code(), Code::ResourceExhausted);
        assert_eq!(refused.metadata().get(outcome::RETRY_AFTER).expect("a time"), "6");
        assert!(refused.message().contains("100 requests a second"), "{refused}");
        limited.admit(t + millis(10)).expect("as it was told");
        limited.admit(t + millis(10)).expect_err("one");
        for _ in 0..3 {
            limited.admit(t + millis(9_999)).expect("no more than the burst is saved");
        }
        limited.admit(t + millis(9_999)).expect_err("no more than the burst is saved");
        assert_eq!(limited.refused(), 3);
    }

    #[test]
    fn a_large_message_is_paid_off_before_the_next_request() {
        let t = Instant::now();
        let limits = KeyspaceLimits { bytes_per_second: Some(1000), ..KeyspaceLimits::default() };
        let limited = limited(limits, t);
        limited.admit(t).expect("nothing was sent");
        limited.count(3500);
        let refused = limited.admit(t + millis(500)).expect_err("it owes 2000 bytes");
        assert_eq!(refused.metadata().get(outcome::RETRY_AFTER).expect("a time"), "2000");
        limited.admit(t + millis(2500)).expect("paid off");
    }

    #[test]
    fn a_store_gets_a_share_of_the_rates_and_remote_usage_counts() {
        let t = Instant::now();
        let limits = KeyspaceLimits { requests_per_second: Some(100), ..KeyspaceLimits::default() };
        let limited = limited(limits, t);
        limited.set_part(0.1, 0.1, Demand { watches: 7, ..Demand::default() }, t);
        let admitted = (0..100).filter(|_| limited.admit(t).is_ok()).count();
        assert_eq!(admitted, 10, "a tenth of what one second allows");
        limited.admit(t + millis(100)).expect("ten a second");
        limited.admit(t + millis(100)).expect_err("no more");
        assert_eq!(limited.elsewhere.watches.load(Ordering::Relaxed), 7);
    }

    #[test]
    fn the_retry_delay_is_in_the_error_details() {
        let status = refusal("m".to_owned(), Duration::from_micros(1_500_100));
        let details = Details::decode(status.details()).expect("google.rpc.Status");
        assert_eq!((details.code, &details.message[..]), (8, "m"));
        let info = RetryInfo::decode(&details.details[0].value[..]).expect("google.rpc.RetryInfo");
        assert_eq!(details.details[0].type_url, RETRY_INFO);
        assert_eq!(info.retry_delay, Some(Delay { seconds: 1, nanos: 501_000_000 }));
    }
}
