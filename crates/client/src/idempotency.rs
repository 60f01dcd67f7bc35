//! Idempotency keys, which make it safe to retry a write.
//!
//! An idempotency key (metadata `pontoon-eid`, 32 hex digits) is the same in all attempts of one write. Its
//! first half is a *position* in the keyspace's log that a store reported before the first attempt; its
//! second half is random. A keyspace keeps the idempotency keys of its recent writes and executes each at
//! most once. It uses the position to recognize a key that it may have evicted, and rejects that key. A
//! server that reports no position (etcd) does not support idempotency keys and is sent none.

use std::hash::{BuildHasher, RandomState};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{LazyLock, Mutex, MutexGuard, PoisonError};

use pontoon_proto::etcdserverpb::StatusRequest;
use pontoon_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use pontoon_proto::metadata::{KEYSPACE, POSITION};
use tonic::metadata::{AsciiMetadataValue, MetadataMap};
use tonic::transport::Channel;
use tonic::{Request, Status};

/// Generates the idempotency keys for one keyspace. Shared by all calls to that keyspace.
#[derive(Debug, Default)]
pub(crate) struct IdempotencyKeys(Mutex<LogPosition>);

#[derive(Clone, Copy, Debug, Default)]
enum LogPosition {
    /// No store has been asked for the keyspace's log position yet.
    #[default]
    Nothing,
    /// The keyspace has applied its log at least up to this position.
    Position(u64),
    /// The server does not support idempotency keys.
    Unsupported,
}

/// The idempotency key of a write.
#[derive(Clone, Debug)]
pub(crate) enum IdempotencyKey {
    /// The idempotency key to send with every attempt of the write.
    Given(AsciiMetadataValue),
    /// No idempotency key is sent, because the call needs none or the server does not support them.
    None,
}

impl IdempotencyKeys {
    /// Returns a generator that yields no idempotency keys, for services that do not support them.
    pub(crate) fn unsupported() -> Self {
        Self(Mutex::new(LogPosition::Unsupported))
    }

    fn lock(&self) -> MutexGuard<'_, LogPosition> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the idempotency key for a new write. The key starts with a position in the keyspace's log, so
    /// this first requests one if none is known yet.
    pub(crate) async fn make(
        &self,
        channel: impl FnOnce() -> Channel,
        keyspace: Option<&AsciiMetadataValue>,
    ) -> Result<IdempotencyKey, Status> {
        let mut known = *self.lock();
        if matches!(known, LogPosition::Nothing) {
            let mut request = Request::new(StatusRequest {});
            if let Some(keyspace) = keyspace {
                request.metadata_mut().insert(KEYSPACE, keyspace.clone());
            }
            let answer = MaintenanceClient::new(channel()).status(request).await?;
            known = position(answer.metadata()).map_or(LogPosition::Unsupported, LogPosition::Position);
            *self.lock() = known;
        }
        Ok(match known {
            LogPosition::Position(position) => IdempotencyKey::Given(name(position)),
            LogPosition::Nothing | LogPosition::Unsupported => IdempotencyKey::None,
        })
    }

    /// Advances the known log position from a response's metadata. Idempotency keys with a newer position
    /// stay valid for longer.
    pub(crate) fn learn(&self, answer: &MetadataMap) {
        if let Some(position) = position(answer) {
            let mut known = self.lock();
            *known = match *known {
                LogPosition::Position(before) => LogPosition::Position(before.max(position)),
                LogPosition::Nothing | LogPosition::Unsupported => LogPosition::Position(position),
            };
        }
    }

    /// Replaces the known log position after an idempotency key was rejected as expired, even if the reported
    /// position is lower.
    pub(crate) fn reset_position(&self, refusal: &MetadataMap) {
        *self.lock() = position(refusal).map_or(LogPosition::Nothing, LogPosition::Position);
    }
}

fn position(metadata: &MetadataMap) -> Option<u64> {
    metadata.get(POSITION)?.to_str().ok()?.parse().ok()
}

/// Returns a random 64-bit number that is unique with high probability.
pub(crate) fn number() -> u64 {
    /// A hasher with a random per-process key. Hashing a counter with it gives numbers that differ across
    /// processes.
    static KEY: LazyLock<RandomState> = LazyLock::new(RandomState::new);
    static COUNTER: AtomicU64 = AtomicU64::new(0);
    KEY.hash_one(COUNTER.fetch_add(1, Ordering::Relaxed))
}

/// Generates a unique idempotency key that starts with `position`.
fn name(position: u64) -> AsciiMetadataValue {
    format!("{position:016x}{:016x}", number()).parse().expect("hex digits are ASCII")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn idempotency_keys_are_unique() {
        let names: std::collections::HashSet<_> =
            (0..1000).map(|_| name(7).to_str().unwrap().to_owned()).collect();
        assert_eq!(names.len(), 1000);
        assert!(names.iter().all(|name| name.len() == 32 && name.starts_with("0000000000000007")));
    }

    #[test]
    fn positions_go_forward_unless_the_keyspace_says_otherwise() {
        let told = |text: &str| {
            let mut metadata = MetadataMap::new();
            metadata.insert(POSITION, text.parse().unwrap());
            metadata
        };
        let names = IdempotencyKeys::default();
        names.learn(&told("9"));
        names.learn(&told("5"));
        names.learn(&told("-1"));
        names.learn(&MetadataMap::new());
        assert!(matches!(*names.lock(), LogPosition::Position(9)));
        names.reset_position(&told("5"));
        assert!(matches!(*names.lock(), LogPosition::Position(5)));
        names.reset_position(&MetadataMap::new());
        assert!(matches!(*names.lock(), LogPosition::Nothing));
    }
}
