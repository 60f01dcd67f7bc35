//! Randomly seeded hashing.

use std::hash::{BuildHasher, DefaultHasher, Hash, Hasher as _};

use super::context;

/// Like [`std::hash::RandomState`]. In a simulation its key comes from the seed.
#[derive(Clone, Debug)]
pub struct RandomState(Key);

#[derive(Clone, Debug)]
enum Key {
    Real(std::hash::RandomState),
    Simulated(u64),
}

impl RandomState {
    /// Creates a hasher factory with a new random key.
    #[must_use]
    pub fn new() -> Self {
        Self(match context::environment() {
            Some(environment) => Key::Simulated(environment.random()),
            None => Key::Real(std::hash::RandomState::new()),
        })
    }
}

impl Default for RandomState {
    fn default() -> Self {
        Self::new()
    }
}

impl BuildHasher for RandomState {
    type Hasher = DefaultHasher;

    fn build_hasher(&self) -> DefaultHasher {
        match &self.0 {
            Key::Real(state) => state.build_hasher(),
            Key::Simulated(key) => {
                let mut hasher = DefaultHasher::new();
                hasher.write_u64(*key);
                hasher
            }
        }
    }
}

/// Returns a value that differs between processes, to mix into a random id. It is constant in a simulation.
#[must_use]
pub fn process_salt() -> impl Hash {
    (!context::is_active()).then(|| (std::time::SystemTime::now(), std::process::id()))
}
