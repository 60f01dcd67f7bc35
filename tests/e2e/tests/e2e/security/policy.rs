//! The TLS policy and the TLS of the metrics listener, as OpenSSL sees them.

use std::io::Write as _;
use std::path::Path;
use std::process::{Command, Stdio};

use pontoon_harness::{Background, program, text, three_ports};

/// Sends a GET with `openssl s_client`, and returns all that it prints.
fn get(dir: &Path, port: u16, flags: &str) -> String {
    let mut command = Command::new("openssl");
    command
        .args(["s_client", "-ign_eof", "-connect", &format!("127.0.0.1:{port}")])
        .args(flags.split_whitespace());
    command.current_dir(dir).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().expect("openssl runs");
    // A refused client may have exited already.
    let _ = child.stdin.take().expect("piped").write_all(b"GET /metrics HTTP/1.0\r\n\r\n");
    let output = child.wait_with_output().expect("openssl ends");
    text(&output.stdout) + &text(&output.stderr)
}

#[test]
fn the_policy_holds_on_every_listener_and_the_metrics_need_a_certificate() {
    if !pontoon_testing::require_command(&["openssl", "version"], "openssl") {
        return;
    }
    let (home, port) = (tempfile::tempdir().expect("a directory"), three_ports());
    let dir = home.path();
    let pontoon = |line: &str| {
        let output = Command::new(program()).args(line.split(' ')).current_dir(dir).output();
        assert!(output.as_ref().is_ok_and(|output| output.status.success()), "{line}: {output:?}");
    };
    pontoon(&format!("init n1=127.0.0.1:{port} --out-dir c"));
    let mut store = Background::start(&[
        "serve",
        &format!("--config={}/c/stores/n1/pontoon.toml", dir.display()),
        "--tls-max-version=TLS1.2",
        "--cipher-suites=TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384",
        &format!("--metrics-client-ca={}/c/ca/ca.pem", dir.display()),
    ]);
    store.wait_ready();
    pontoon("keyspace credentials a --create --config c/admin/pontoon.toml --timeout 60s");

    let (admin, peer) = (
        "-cert c/admin/admin.pem -key c/admin/admin.key",
        "-cert c/stores/n1/peer.pem -key c/stores/n1/peer.key",
    );
    for (port, identity) in [(port, admin), (port + 1, peer), (port + 2, admin)] {
        for (flags, expected) in [
            ("", "Cipher is ECDHE-ECDSA-AES256-GCM-SHA384"),
            ("-tls1_3", "alert protocol version"),
            ("-cipher ECDHE-ECDSA-AES128-GCM-SHA256", "alert handshake failure"),
        ] {
            let printed = get(dir, port, &format!("{identity} {flags}"));
            assert!(printed.contains(expected), "{port} {flags}: {printed}");
        }
    }
    let has_metrics = |identity| get(dir, port + 2, identity).contains("pontoon_");
    assert!(has_metrics(admin));
    assert!(!has_metrics("") && !has_metrics("-cert a-credentials/client.pem -key a-credentials/client.key"));
}
