//! Connection-scoped state.

use std::any::Any;
use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use crate::trust::BoundCredential;

type Kept = Vec<(u64, Box<dyn Any + Send>)>;

/// Values that are dropped when the connection closes. Clones refer to the same connection.
#[derive(Clone, Default)]
pub struct ConnectionState {
    id: ConnectionId,
    kept: Arc<Mutex<Kept>>,
    pub(crate) credential: Option<Arc<BoundCredential>>,
}

impl fmt::Debug for ConnectionState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ConnectionState").finish_non_exhaustive()
    }
}

/// Identifies a connection within this process. The client's address does not, because a machine can use one port for
/// connections to several listeners. The default is a new id, which is higher than all earlier ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ConnectionId(pub u64);

impl Default for ConnectionId {
    fn default() -> Self {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        Self(NEXT.fetch_add(1, Ordering::Relaxed))
    }
}

impl ConnectionState {
    /// Returns the connection's id.
    #[must_use]
    pub fn id(&self) -> ConnectionId {
        self.id
    }

    /// Stores the result of `make` under `key`, unless the key already has a value.
    ///
    /// # Errors
    /// The error of `make`. Nothing is stored, so the next call runs `make` again.
    pub fn keep<T: Send + 'static, E>(&self, key: u64, make: impl FnOnce() -> Result<T, E>) -> Result<(), E> {
        let mut kept = self.kept.lock().unwrap_or_else(PoisonError::into_inner);
        if !kept.iter().any(|(known, _)| *known == key) {
            kept.push((key, Box::new(make()?)));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_key_keeps_one_value_until_the_last_clone_is_dropped() {
        let thing = Arc::new(());
        let connection = ConnectionState::default();
        let request = connection.clone();
        assert_eq!(request.keep(1, || Err::<(), _>("no")), Err("no"));
        for key in [1, 1, 2] {
            request.keep(key, || Ok::<_, ()>(Arc::clone(&thing))).expect("made");
        }
        assert_eq!(Arc::strong_count(&thing), 3);
        drop(request);
        assert_eq!(Arc::strong_count(&thing), 3);
        drop(connection);
        assert_eq!(Arc::strong_count(&thing), 1);
    }
}
