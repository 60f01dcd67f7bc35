//! Random bytes.

use std::io;

use super::context;

/// Returns cryptographically secure random bytes. `N` must be at most 256. In a simulation they come from the seed.
///
/// # Errors
/// The system's random number generator fails.
pub fn bytes<const N: usize>() -> io::Result<[u8; N]> {
    match context::environment() {
        Some(environment) => Ok(std::array::from_fn(|_| environment.random() as u8)),
        None => crate::os::random_bytes(),
    }
}
