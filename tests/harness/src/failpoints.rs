//! Failure injection in stores.

use crate::cluster::Cluster;

/// The flags of a store that accepts failpoints.
pub const ALLOWED: &[&str] = &["--enable-failure-injection"];

/// Runs `pontoon failure-test` at store `i`, and returns its exit code and standard error.
pub fn failure_test(cluster: &Cluster, i: usize, test: &str) -> (Option<i32>, String) {
    let (code, _, error) = cluster.cli(i).try_run(&["failure-test", test]);
    (code, error)
}

/// Arms a failpoint at store `i`.
pub fn arm(cluster: &Cluster, i: usize, test: &str) {
    let (code, error) = failure_test(cluster, i, test);
    assert_eq!(code, Some(0), "{test} on store {i}: {error}");
}

/// Waits for a store to die at an armed crash point, and restarts it.
pub fn died(cluster: &mut Cluster, i: usize, test: &str) {
    let code = cluster.wait_exit(i);
    let log = cluster.log(i);
    assert_eq!(code, None, "{test}: it was killed by a signal; its log:\n{log}");
    let says = |l: &str| l.contains(test) && l.contains("dies here");
    assert!(log.lines().any(says), "{test}: its log:\n{log}");
    cluster.restart(i);
}
