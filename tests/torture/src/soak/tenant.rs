//! A tenant: its keyspace, credentials and history, and the encoding of its values.

use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use pontoon_proto::etcdserverpb::request_op::Request;
use pontoon_proto::etcdserverpb::{PutRequest, RangeRequest, RequestOp};
use pontoon_proto::mvccpb::KeyValue;
use serde_json::{Value, json};

use super::failures::Failures;
use super::history::{FIRST_REVISION, History, Pair, State};
use super::recorder::{Check, Recorder};
use super::session::{Identity, Session, revision};
use crate::client::CallError;
use crate::random::SplitMix64;
use crate::workload::FOREIGN;

/// The start and the exclusive end of the key range that holds all of a tenant's keys.
pub(super) const PREFIX: &str = "/registry/";
pub(super) const PREFIX_END: &str = "/registry0";
/// Keys in one page of a list. It is small so that every list has several pages.
const PAGE_KEYS: i64 = 8;

/// The way in which a tenant's clients authenticate. All of them also present a client certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Login {
    /// The certificate comes from `keyspace credentials`. The keyspace has no owner and no etcd users.
    Issued,
    /// The certificate's common name identifies both the keyspace's owner and an etcd user.
    Certificate,
    /// The client certificate identifies the keyspace's owner, and the client logs in as an etcd user with a password.
    Password,
    /// An admin API token identifies the keyspace's owner. The keyspace has no etcd users.
    Token,
}

/// The keyspace limits that the simulated administrator changes during the run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Limits {
    pub(super) requests: u64,
    pub(super) storage_mib: u64,
    pub(super) class: &'static str,
}

impl Limits {
    pub(super) fn flags(self) -> String {
        let Self { requests, storage_mib, class } = self;
        format!(
            "--requests {requests}/s --storage {storage_mib}MiB --class {class} --watches 1000 --leases 500"
        )
    }

    /// Whether the output of `keyspace describe` shows a private keyspace with three replicas and these limits.
    pub(super) fn describes(self, description: &Value) -> bool {
        let limits = [
            ("requests_per_second", json!(self.requests)),
            ("storage_bytes", json!(self.storage_mib << 20)),
            ("class", json!(self.class)),
            ("watches", json!(1000)),
            ("leases", json!(500)),
        ];
        description["closed"] == true
            && description["replicas_wanted"] == 3
            && limits.iter().all(|(name, value)| description["limits"][name] == *value)
    }
}

#[derive(Debug)]
pub(super) struct Tenant {
    /// The name of the keyspace, and of the admin API user that owns it.
    pub(super) name: String,
    pub(super) login: Login,
    /// The credentials of the tenant's clients.
    pub(super) identity: Identity,
    /// The credentials for full access to the keyspace: the cluster admin's certificate, plus the password of
    /// `root` if the keyspace has etcd users.
    pub(super) root: Identity,
    /// The ongoing failures of the writers' requests.
    pub(super) failures: Mutex<Option<Failures>>,
    /// Whether the operator is deleting and undeleting the keyspace. Failures in that time are intended.
    pub(super) is_deleted: AtomicBool,
    /// Every set of limits that the keyspace has had, oldest first.
    pub(super) limits: Mutex<Vec<Limits>>,
    pub(super) history: Mutex<History>,
    /// The highest revision of an acknowledged write.
    pub(super) acknowledged: AtomicI64,
    /// The number of acknowledged writes.
    pub(super) writes: AtomicU64,
    pub(super) next_value: AtomicU64,
    pub(super) value_size: usize,
    pub(super) addresses: Vec<String>,
    pub(super) recorder: Arc<Recorder>,
}

impl Tenant {
    /// A session of one of the tenant's clients, beginning at `store`.
    pub(super) fn session(&self, store: usize) -> Session {
        let mut session = self.session_as(&self.identity, &self.name);
        session.switch_to(store);
        session
    }

    pub(super) fn session_as(&self, identity: &Identity, keyspace: &str) -> Session {
        Session::new(&self.addresses, keyspace, identity, &self.recorder)
    }

    pub(super) fn acknowledged(&self) -> i64 {
        self.acknowledged.load(Ordering::SeqCst).max(FIRST_REVISION)
    }

    /// Returns the number to encode in a write's value. No other write of this tenant uses it.
    pub(super) fn unique(&self) -> u64 {
        self.next_value.fetch_add(1, Ordering::Relaxed)
    }

    /// Encodes a number as the tenant's name, the number, and incompressible padding that depends on the number.
    fn value(&self, number: u64) -> Vec<u8> {
        let (mut value, mut random) =
            (format!("{}:{number:016x}", self.name).into_bytes(), SplitMix64::new(number, 0));
        while value.len() < self.value_size {
            value.extend_from_slice(&random.next().to_le_bytes());
        }
        value
    }

    pub(super) fn put(&self, key: &str, number: u64, lease: i64) -> RequestOp {
        let (key, value) = (key.to_owned().into(), self.value(number).into());
        RequestOp {
            request: Some(Request::RequestPut(PutRequest { key, value, lease, ..PutRequest::default() })),
        }
    }

    /// Decodes a key-value pair. A value that this tenant cannot have written becomes [`FOREIGN`].
    pub(super) fn pair(&self, kv: &KeyValue) -> Pair {
        let digits = kv.value.get(self.name.len() + 1..self.name.len() + 17);
        let number =
            digits.and_then(|digits| u64::from_str_radix(std::str::from_utf8(digits).ok()?, 16).ok());
        Pair {
            value: number.filter(|number| self.value(*number) == kv.value).unwrap_or(FOREIGN),
            created: kv.create_revision,
            modified: kv.mod_revision,
            version: kv.version,
            lease: kv.lease,
        }
    }

    /// Lists all keys in pages, at revision `at`, or at the current one if that is 0. Returns the revision and the keys.
    pub(super) async fn list(&self, session: &mut Session, mut at: i64) -> Result<(i64, State), CallError> {
        let (mut state, mut start, mut count) = (State::new(), PREFIX.to_owned(), None);
        loop {
            let (key, range_end) = (start.into(), PREFIX_END.into());
            let request =
                RangeRequest { key, range_end, limit: PAGE_KEYS, revision: at, ..RangeRequest::default() };
            let page = session.range(request).await?;
            if at == 0 {
                at = revision(page.header.as_ref());
            }
            let count = *count.get_or_insert(page.count);
            state.extend(page.kvs.iter().map(|kv| (String::from_utf8_lossy(&kv.key).into(), self.pair(kv))));
            if let Some(last) = page.kvs.last().filter(|_| page.more) {
                start = format!("{}\0", String::from_utf8_lossy(&last.key));
                continue;
            }
            if usize::try_from(count) != Ok(state.len()) {
                let text =
                    format!("{}: a list at {at} counted {count} keys and had {}", self.name, state.len());
                self.recorder.violate(Check::Lists, text);
            }
            return Ok((at, state));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restored_definition_must_be_private_and_have_the_same_limits() {
        let limits = Limits { requests: 50, storage_mib: 1, class: "gold" };
        let description = json!({"closed": true, "replicas_wanted": 3, "limits": {
            "requests_per_second": 50, "storage_bytes": 1 << 20, "class": "gold", "watches": 1000, "leases": 500,
        }});
        assert!(limits.describes(&description));
        for field in ["/closed", "/replicas_wanted", "/limits/class", "/limits/storage_bytes"] {
            let mut description = description.clone();
            *description.pointer_mut(field).expect("the field exists") = Value::Null;
            assert!(!limits.describes(&description), "{field}");
        }
    }
}
