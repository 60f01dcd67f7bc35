//! The systemd unit permits every system call that a store makes. Skipped unless `strace` and `systemd-analyze` are installed.

use std::collections::{BTreeMap, BTreeSet};
use std::process::{Command, Stdio};
use std::time::Instant;

use pontoon_harness::{PATIENCE, free_ports, program};

/// The output of a program, if it is installed and works here.
fn output(program: &str, args: &[&str]) -> Option<String> {
    let output = Command::new(program).args(args).stderr(Stdio::null()).output().ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Returns systemd's system call groups. A group can contain other groups.
fn groups() -> Option<BTreeMap<String, Vec<String>>> {
    let text = output("systemd-analyze", &["syscall-filter", "--no-pager"])?;
    let mut groups: BTreeMap<String, Vec<String>> = BTreeMap::new();
    let mut group = String::new();
    for line in text.lines().filter(|line| !line.trim_start().starts_with('#')) {
        if line.starts_with('@') {
            line.clone_into(&mut group);
        } else if line.starts_with(' ') {
            groups.entry(group.clone()).or_default().push(line.trim().to_owned());
        }
    }
    Some(groups)
}

fn resolve(name: &str, groups: &BTreeMap<String, Vec<String>>, calls: &mut BTreeSet<String>) {
    match groups.get(name) {
        Some(members) => members.iter().for_each(|member| resolve(member, groups, calls)),
        None => drop(calls.insert(name.to_owned())),
    }
}

/// Returns the system calls that the unit permits. Its lists apply in order, and a list with `~` removes calls.
fn permitted(unit: &str, groups: &BTreeMap<String, Vec<String>>) -> BTreeSet<String> {
    let mut permitted = BTreeSet::new();
    resolve("@default", groups, &mut permitted);
    for list in unit.lines().filter_map(|line| line.strip_prefix("SystemCallFilter=")) {
        let mut calls = BTreeSet::new();
        let names = list.strip_prefix('~').unwrap_or(list);
        names.split_whitespace().for_each(|name| resolve(name, groups, &mut calls));
        if list.starts_with('~') {
            permitted.retain(|call| !calls.contains(call));
        } else {
            permitted.append(&mut calls);
        }
    }
    permitted
}

/// Without this test, a system call that the systemd unit blocks could go unnoticed, such as the one that
/// lowers the priority of background work.
#[test]
fn the_unit_permits_every_system_call_of_a_store() {
    let (Some(groups), Some(_)) = (groups(), output("strace", &["-f", "true"])) else {
        return pontoon_testing::skip("strace and systemd-analyze (Debian packages strace and systemd)");
    };
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../deploy/systemd/pontoon.service");
    let permitted = permitted(&std::fs::read_to_string(path).expect("the unit"), &groups);
    assert!(permitted.contains("pwrite64") && !permitted.contains("reboot"));

    let directory = tempfile::tempdir().expect("a directory");
    let trace = directory.path().join("trace");
    let ports = free_ports(2);
    let mut traced = Command::new("strace")
        .args(["-f", "-qq", "-o"])
        .arg(&trace)
        .arg(program())
        .args(["serve", "--name", "n1", "--data-dir"])
        .arg(directory.path().join("data"))
        .args(["--listen-client", &format!("127.0.0.1:{}", ports[0])])
        .args(["--listen-peer", &format!("127.0.0.1:{}", ports[1])])
        .args(["--initial-cluster", &format!("n1=127.0.0.1:{}", ports[1])])
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .expect("starts");
    let endpoint = format!("127.0.0.1:{}", ports[0]);
    let began = Instant::now();
    let client = |args: &[&str]| output(program(), &[args, &["--endpoints", &endpoint]].concat());
    // A creation that has timed out may still take effect.
    while client(&["keyspace", "create", "a"]).or_else(|| client(&["keyspace", "describe", "a"])).is_none() {
        assert!(began.elapsed() < PATIENCE, "the store does not come up");
    }
    // Signal the store directly. `strace` exits when the store does.
    let store = std::fs::read_to_string(&trace).expect("a trace");
    let store = store.split_whitespace().next().expect("the first process").to_owned();
    assert!(output("kill", &["-TERM", &store]).is_some());
    traced.wait().expect("ends");

    let trace = std::fs::read_to_string(&trace).expect("a trace");
    let calls: BTreeSet<_> = trace
        .lines()
        .filter_map(|line| line.split_once(char::is_whitespace)?.1.trim_start().split_once('('))
        .map(|(call, _)| call)
        .filter(|call| !call.is_empty() && call.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'_'))
        .collect();
    assert!(calls.contains("setpriority") && calls.len() > 40, "{calls:?}");
    let forbidden: Vec<_> = calls.iter().filter(|call| !permitted.contains(**call)).collect();
    assert!(forbidden.is_empty(), "the unit forbids {forbidden:?}");
}
