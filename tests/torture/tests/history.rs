//! Tests `pontoon-torture check` on histories of two operations. The other subcommands need real stores and take minutes.

use std::process::Command;

/// Whether the binary accepts a history in which 7 was written at revision 2 and then read as `seen`.
fn holds(seen: &str) -> bool {
    let dir = tempfile::tempdir().expect("a directory");
    let file = dir.path().join("history.jsonl");
    let line = |call: u64, action: &str, answer: &str| {
        format!(
            r#"{{"client": 1, "store": 0, "keyspace": 0, "key": "0:r/001", "call": {call}, "action": {action}, "answer": {answer}, "serializable": false}}"#
        )
    };
    let put = line(10, r#"{"op": "put", "value": 7}"#, r#"{"at": 20, "is": "written", "revision": 2}"#);
    let got = format!(r#"{{"at": 40, "is": "got", "seen": {seen}, "revision": 2}}"#);
    std::fs::write(&file, format!("{put}\n{}\n", line(30, r#"{"op": "get"}"#, &got))).expect("written");
    let checked = Command::new(env!("CARGO_BIN_EXE_pontoon-torture")).arg("check").arg(&file).output();
    let checked = checked.expect("the binary runs");
    let said = String::from_utf8_lossy(&checked.stdout);
    match checked.status.code() {
        Some(0) => true,
        Some(1) if said.contains("VIOLATION") => false,
        code => panic!("{code:?}: {said}{}", String::from_utf8_lossy(&checked.stderr)),
    }
}

#[test]
fn a_read_that_misses_an_acknowledged_write_is_found() {
    assert!(holds("[7, 2]"));
    assert!(!holds("null"));
}
