//! Runs the real `etcdctl`.

use std::io::Write as _;
use std::process::Stdio;

use crate::cli::text;
use crate::cluster::Remote;

/// Whether `etcdctl` is installed. Reports the test as skipped if not.
pub fn available() -> bool {
    pontoon_testing::require_command(&["etcdctl", "version"], "etcdctl (Debian package etcd-client)")
}

/// Runs etcdctl, and returns whether it succeeded, its standard output and its standard error.
pub fn attempt(store: &Remote, args: &[&str], input: Option<&str>) -> (bool, String, String) {
    let mut child = store
        .etcdctl()
        .args(args)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("etcdctl runs");
    child.stdin.take().expect("piped").write_all(input.unwrap_or_default().as_bytes()).expect("writes");
    let output = child.wait_with_output().expect("ends");
    (output.status.success(), text(&output.stdout), text(&output.stderr))
}
