//! Credentials, joins and the audit log. `docs/src/threat-model.md` says which threat each test covers.

use std::path::PathBuf;
use std::process::{Command, Output};

use pontoon_tls::testing::Authority;
use pontoon_tls::{Certificate, ClientTls};
use serde_json::Value;
use tonic::Request;
use tonic::transport::{Channel, Endpoint};

use crate::cluster::{Cluster, Open, retry};

mod audit_log;
mod blame;
mod certificates;
mod diagnosis;
pub(crate) mod init;
mod inspect;
mod isolation;
mod joins;
mod kamaji;
mod openssl;
mod policy;
mod renewal;
mod revocation;
mod rotation;
mod settings;
mod shards;
mod whole_tenant;

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// Runs `pontoon` commands at one store with one login.
#[derive(Clone)]
struct Cli {
    flags: Vec<String>,
    token: String,
}

impl Cli {
    fn at(endpoint: &str) -> Self {
        let flags = ["--endpoints", endpoint, "--timeout", "60s"].map(str::to_owned).into();
        Self { flags, token: String::new() }
    }

    fn command(&self, args: &[&str]) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_pontoon"));
        command.args(&self.flags).args(args).env("PONTOON_TOKEN", &self.token);
        command
    }

    fn output(&self, args: &[&str]) -> Output {
        self.command(args).output().expect("the binary runs")
    }

    /// The standard output of a command that has to succeed.
    fn run(&self, args: &[&str]) -> String {
        let output = self.output(args);
        assert!(output.status.success(), "{args:?}: {}", text(&output.stderr));
        text(&output.stdout)
    }

    /// All output of a command that has to fail.
    fn fail(&self, args: &[&str]) -> String {
        let output = self.output(args);
        assert!(!output.status.success(), "{args:?} succeeded: {}", text(&output.stdout));
        text(&output.stderr) + &text(&output.stdout)
    }

    /// Runs a command that prints a token, and returns a client with that login.
    fn login(&self, args: &[&str]) -> Self {
        Self { token: self.run(args).lines().last().expect("a token").to_owned(), ..self.clone() }
    }

    fn add_admin(&self) -> Self {
        self.login(&["operator", "add", "ann", "--role=admin"])
    }

    /// A request for a keyspace (`""`: none is named) with this login.
    fn request<T>(&self, message: T, keyspace: &str) -> Request<T> {
        let mut request = Request::new(message);
        for (name, value) in [("pontoon-keyspace", keyspace), ("token", &self.token)] {
            if !value.is_empty() {
                request.metadata_mut().insert(name, value.parse().expect("ASCII"));
            }
        }
        request
    }

    fn audit(&self) -> Vec<Value> {
        let output = self.output(&["audit", "--output=json"]);
        serde_json::from_slice(&output.stdout).unwrap_or_default()
    }

    /// Waits for an audit record of a call that has this outcome and this text in its request.
    async fn record(&self, call: &str, about: &str, outcome: &str) -> Value {
        let has = |record: &Value, field: &str, part: &str| {
            record[field].as_str().is_some_and(|all| all.contains(part))
        };
        retry("an audit record", || async {
            let all = self.audit();
            let found = all
                .iter()
                .find(|r| has(r, "call", call) && has(r, "request", about) && r["outcome"] == outcome);
            found
                .cloned()
                .ok_or_else(|| format!("no {call} about {about} with {outcome} among {}", all.len()))
        })
        .await
    }
}

/// A CA and a store certificate that it has signed, in their own directory.
struct Ca {
    authority: Authority,
    directory: tempfile::TempDir,
    file: PathBuf,
    store: Certificate,
}

impl Ca {
    fn new(name: &str) -> Self {
        let (authority, directory) = (Authority::new(name), tempfile::tempdir().expect("a directory"));
        let (file, store) =
            (authority.write(directory.path()), authority.issue(directory.path(), "store", &[]));
        Self { authority, directory, file, store }
    }

    fn issue(&self, name: &str, uris: &[&str]) -> Certificate {
        self.authority.issue(self.directory.path(), name, uris)
    }

    /// Returns the TLS flags of `pontoon serve` for one listener. `side` is their prefix: `tls` for clients,
    /// or `tls-peer` for peers.
    fn flags(&self, side: &str) -> [String; 3] {
        [("cert", &self.store.chain), ("key", &self.store.key), ("ca", &self.file)]
            .map(|(flag, file)| format!("--{side}-{flag}={}", file.display()))
    }

    fn cli(&self, endpoint: &str) -> Cli {
        let mut cli = Cli::at(endpoint);
        let files = [("cacert", &self.file), ("cert", &self.store.chain), ("key", &self.store.key)];
        cli.flags.extend(files.map(|(flag, file)| format!("--{flag}={}", file.display())));
        cli
    }

    fn channel(&self, port: u16, own: &Certificate) -> Channel {
        let tls = ClientTls::load(self.file.clone(), Some(own.clone())).expect("usable files");
        let endpoint = Endpoint::from_shared(format!("http://127.0.0.1:{port}")).expect("an address");
        pontoon_tls::lazy_channel(&endpoint, Some(tls))
    }
}

/// Starts one store with mutual TLS on both sides.
fn start_with_tls(clients: &Ca, peers: &Ca) -> Cluster {
    let mut cluster = Cluster::new_open(Open::OwnSecurity, 1, &["--tls-client-auth"]);
    cluster.extra_mut().extend(clients.flags("tls").into_iter().chain(peers.flags("tls-peer")));
    cluster.restart_all();
    cluster
}

#[test]
fn the_threat_model_names_tests_that_exist() {
    let root = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let page = std::fs::read_to_string(root.join("docs/src/threat-model.md")).expect("the page");
    let named: Vec<_> =
        page.split('`').skip(1).step_by(2).filter(|code| code.matches('_').count() > 3).collect();
    assert!(named.len() > 10, "{named:?}");
    for test in named {
        let found = Command::new("grep")
            .args(["-rq", "--include=*.rs", &format!("fn {test}(")])
            .arg(root.join("crates"))
            .status();
        assert!(found.expect("grep runs").success(), "there is no test {test}");
    }
}
