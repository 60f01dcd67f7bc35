//! Admin API users (operators): authorization of commands once an admin exists, and recovery of lost admin
//! access.

use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;
use std::process::Output;

use pontoon_harness::{Cli, Cluster, Open, text};
use pontoon_proto::v1::admin_client::AdminClient;
use pontoon_proto::v1::{ListStoresRequest, StatusRequest};
use tonic::Code;

/// Runs a command against a store, with extra environment variables.
fn pontoon(endpoint: &str, variables: &[(&str, &str)], args: &[&str]) -> Output {
    Cli::at(endpoint).with_timeout("20s").with_environment(variables.iter().copied()).output(args)
}

fn done(output: &Output) -> String {
    assert!(output.status.success(), "{}", text(&output.stderr));
    text(&output.stdout)
}

fn refused(output: &Output, why: &str) {
    let said = text(&output.stderr);
    assert!(!output.status.success() && said.contains(why), "{why}: {said}{}", text(&output.stdout));
    assert_eq!(said.lines().count(), 1, "{said}");
}

/// Extracts the token from a command's output.
fn token(output: &Output) -> String {
    let shown = done(output);
    shown.lines().last().filter(|line| line.starts_with("ptn_")).expect("a token").to_owned()
}

fn file(cluster: &Cluster, name: &str, content: &str, mode: u32) -> String {
    let path: PathBuf = cluster.beside(name);
    std::fs::write(&path, content).expect("written");
    std::fs::set_permissions(&path, std::fs::Permissions::from_mode(mode)).expect("changed");
    path.to_str().expect("a printable path").to_owned()
}

#[tokio::test(flavor = "multi_thread")]
async fn every_caller_must_log_in_once_an_admin_exists() {
    let mut cluster = Cluster::start_open(Open::OwnSecurity, 3, &[]);
    let at: Vec<_> = (0..3).map(|i| cluster.endpoint(i)).collect();
    let run = |i: usize, token: &str, args: &[&str]| pontoon(&at[i], &[("PONTOON_TOKEN", token)], args);

    // Without an admin, no credentials are checked, even if a caller presents some.
    let viewer = token(&run(0, "", &["operator", "add", "eve", "--role", "viewer"]));
    done(&run(1, &viewer, &["keyspace", "create", "tenant-a"]));
    done(&run(1, "ptn_0000000000000001_00000000000000000000000000000000", &["store", "list"]));
    let owner = token(&run(1, "", &["operator", "add", "tess", "--role=owner", "--owns=tenant-a"]));
    refused(&run(1, "", &["operator", "add", "x", "--role=owner", "--owns=tenant-z"]), "no keyspace or log");
    refused(&run(1, "", &["operator", "add", "x", "--role=viewer", "--certificate=x"]), "--tls-client-auth");
    let secret = cluster.beside("admin.token");
    let secret = secret.to_str().expect("a printable path");
    let added =
        run(2, "", &["operator", "add", "ann@example.com", "--role", "admin", "--save-token", secret]);
    assert!(!done(&added).contains("ptn_"), "it is in the file alone");

    // From now on, every store requires a login.
    let admin = std::fs::read_to_string(secret).expect("written").trim().to_owned();
    for (i, at) in at.iter().enumerate() {
        // A new token works on every store immediately.
        done(&run(i, &admin, &["status"]));
        done(&run(i, &viewer, &["store", "list"]));
        refused(&run(i, "", &["status"]), "--token-file");
        refused(&run(i, &format!("{admin}0"), &["status"]), "the token is unknown");
        refused(&run(i, &viewer, &["keyspace", "create", "tenant-b"]), "this call needs an operator");
        refused(&run(i, &viewer, &["operator", "list"]), "this call needs an admin");
        done(&pontoon(at, &[], &["--token-file", secret, "operator", "list"]));
    }
    // Every store accepts a leadership transfer, and forwards it to the keyspace's leader if necessary.
    for i in 0..3 {
        done(&run(i, &admin, &["transfer-leadership", "tenant-a", "n1"]));
        done(&run(i, &admin, &["transfer-leadership", "tenant-a", "n2"]));
    }
    // An open keyspace needs no operator's login.
    done(&run(0, &admin, &["keyspace", "set", "default", "--closed=false"]));
    let status = cluster.range(0, "k", false).await;
    assert!(status.header.is_some(), "keyspaces ask for their own users only");

    // An owner sees only its own keyspaces.
    let listed = done(&run(0, &owner, &["keyspace", "list", "--output=json"]));
    assert!(listed.contains("tenant-a") && !listed.contains("default"), "{listed}");
    done(&run(0, &owner, &["keyspace", "describe", "tenant-a"]));
    done(&run(0, &owner, &["status", "--group", "tenant-a"]));
    refused(&run(0, &owner, &["keyspace", "describe", "default"]), "there is no keyspace \"default\"");
    refused(&run(0, &owner, &["keyspace", "describe", "none"]), "there is no keyspace \"none\"");
    refused(&run(0, &owner, &["status"]), "this call needs a viewer");

    // A token is accepted from a private file, and rejected from a world-readable file and from the command
    // line.
    let open = file(&cluster, "open.token", &admin, 0o644);
    refused(&pontoon(&at[0], &[], &["--token-file", &open, "status"]), &format!("chmod 600 {open}"));
    refused(&pontoon(&at[0], &[], &["--token", &admin, "status"]), "not for the command line");
    let config = file(&cluster, "pontoon.toml", &format!("token = \"{admin}\"\n"), 0o600);
    done(&pontoon(&at[0], &[], &["--config", &config, "status"]));
    let config = file(&cluster, "open.toml", &format!("token = \"{admin}\"\n"), 0o644);
    refused(&pontoon(&at[0], &[], &["--config", &config, "status"]), "chmod 600");
    refused(&run(0, "nonsense", &["status"]), "holds no token");

    // Tokens can be revoked, but the last admin token is protected against accidental revocation.
    let id = |token: &str| token[4..20].to_owned();
    done(&run(0, &admin, &["operator", "token", "revoke", &id(&viewer)]));
    refused(&run(0, &viewer, &["status"]), "was revoked");
    refused(&run(0, &admin, &["operator", "token", "revoke", &id(&admin)]), "nobody could log in");
    refused(&run(0, &admin, &["operator", "remove", "ann@example.com"]), "nobody could log in");
    let brief = token(&run(0, &admin, &["operator", "token", "new", "eve", "--valid-for", "1s"]));
    tokio::time::sleep(std::time::Duration::from_millis(1100)).await;
    refused(&run(0, &brief, &["status"]), "has expired");

    // After all tokens are lost, a local user regains access through the store's Unix socket.
    done(&run(0, &admin, &["operator", "token", "revoke", "--lock-out", &id(&admin)]));
    refused(&run(0, &admin, &["status"]), "was revoked");
    cluster.signal(2, "TERM");
    assert_eq!(cluster.wait_exit(2), Some(0));
    let socket = format!("unix:{}", cluster.beside("admin.sock").display());
    cluster.extra_mut().extend(["--listen-admin".to_owned(), socket.clone()]);
    cluster.restart(2);
    refused(&run(2, "", &["status"]), "separate address");
    let again = token(&pontoon(&socket, &[], &["operator", "token", "new", "ann@example.com"]));
    done(&run(0, &again, &["operator", "remove", "--open-to-all", "ann@example.com"]));
    done(&run(0, "", &["status"]));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_admin_api_can_have_an_address_of_its_own() {
    let mut cluster = Cluster::new_open(Open::OwnSecurity, 2, &[]);
    let ports = pontoon_harness::free_ports(2);
    for (i, port) in ports.iter().enumerate() {
        let flags = cluster.extra_mut();
        flags.clear();
        flags.extend(["--listen-admin".to_owned(), format!("127.0.0.1:{port}")]);
        cluster.spawn(i);
    }
    (0..2).for_each(|i| cluster.wait_ready(i));
    let mut client = AdminClient::new(cluster.channel(0).await);
    let wrong_door = client.list_stores(ListStoresRequest {}).await.expect_err("clients are served there");
    assert_eq!(wrong_door.code(), Code::PermissionDenied);
    assert!(wrong_door.message().contains("--listen-admin"), "{wrong_door:?}");
    let asked = client.status(StatusRequest::default()).await.expect_err("nor this");
    assert_eq!(asked.code(), Code::PermissionDenied);
    let at: Vec<_> = ports.iter().map(|port| format!("127.0.0.1:{port}")).collect();
    done(&pontoon(&at[0], &[], &["keyspace", "create", "tenant-a"]));
    // Clients must use the admin listener, but an admin call that one store forwards to another is accepted on
    // the client address.
    for to in ["n1", "n2", "n1"] {
        for at in &at {
            done(&pontoon(at, &[], &["transfer-leadership", "tenant-a", to]));
        }
    }
    cluster.put(0, "k", "v").await;
}
