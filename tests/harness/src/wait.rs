//! Waits for a condition, with one timeout for all tests.

use std::time::{Duration, Instant};

/// The timeout of every wait, generous enough for a loaded machine.
pub const PATIENCE: Duration = Duration::from_secs(60);

/// Retries an operation until it succeeds or `PATIENCE` has elapsed.
pub async fn retry<T, F: Future<Output = Result<T, String>>>(what: &str, attempt: impl Fn() -> F) -> T {
    let start = Instant::now();
    loop {
        match attempt().await {
            Ok(value) => return value,
            Err(error) => {
                assert!(start.elapsed() < PATIENCE, "{what}: {error}");
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        }
    }
}

/// Waits until `holds` returns true.
pub async fn until(what: &str, mut holds: impl FnMut() -> bool) {
    let start = Instant::now();
    while !holds() {
        assert!(start.elapsed() < PATIENCE, "waited too long until {what}");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}
