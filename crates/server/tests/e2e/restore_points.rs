//! Backups under faults, what a restore preserves, and migrations that lose nothing.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::Value;
use tonic::Request;

use crate::cluster::Cluster;

mod continuous;
mod cost;
mod definitions;
mod disaster;
mod formats;
mod hand_over;
mod migration;
pub(crate) mod model;
mod moves;
mod one_off;
mod real_etcd;
mod rewind;
mod runbook;
mod standby;
mod tenant;

/// Runs commands against one store, with a token if there is one.
#[derive(Clone)]
struct Cli {
    endpoint: String,
    token: String,
    /// The variables with the admin's credentials and those of the bucket.
    environment: Vec<(OsString, OsString)>,
}

impl Cli {
    fn at(cluster: &Cluster, store: usize) -> Self {
        let mut command = cluster.command();
        command.envs(cluster.environment.iter().copied());
        let environment = command.get_envs().filter_map(|(name, value)| Some((name.into(), value?.into())));
        Self { endpoint: cluster.endpoint(store), token: String::new(), environment: environment.collect() }
    }

    fn with_token(self, token: &str) -> Self {
        Self { token: token.to_owned(), ..self }
    }

    /// Adds an admin API user (operator), and returns a client that is logged in as that user.
    fn add_operator(&self, cluster: &Cluster, name: &str, flags: &[&str]) -> Self {
        let file = cluster.beside(&format!("{name}.token"));
        self.done(&[&["operator", "add", name, "--save-token", text(&file)], flags].concat());
        self.clone().with_token(std::fs::read_to_string(file).expect("a token").trim())
    }

    fn command(&self, args: &[&str]) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_pontoon"));
        command.args(args).args(["--output", "json", "--timeout", "30s", "--endpoints", &self.endpoint]);
        command.env("PONTOON_TOKEN", &self.token).envs(self.environment.iter().cloned());
        command
    }

    /// Returns the exit code, the JSON document and the standard error.
    fn run(&self, args: &[&str]) -> (Option<i32>, Value, String) {
        let output = self.command(args).output().expect("runs");
        let document = serde_json::from_slice(&output.stdout).unwrap_or_default();
        (output.status.code(), document, String::from_utf8_lossy(&output.stderr).into_owned())
    }

    #[track_caller]
    fn done(&self, args: &[&str]) -> Value {
        let (code, document, error) = self.run(args);
        assert_eq!(code, Some(0), "{args:?}: {error}");
        document
    }

    #[track_caller]
    fn refused(&self, args: &[&str], why: &str) {
        let (code, document, error) = self.run(args);
        assert!(matches!(code, Some(1 | 2)) && error.contains(why), "{args:?}: {code:?} {document} {error}");
    }

    /// Returns a keyspace's definition: whether it is private, its target number of replicas, and its limits.
    #[track_caller]
    fn definition(&self, keyspace: &str) -> [Value; 3] {
        let described = self.done(&["keyspace", "describe", keyspace]);
        ["closed", "replicas_wanted", "limits"].map(|field| described[field].clone())
    }

    /// An etcd request to a keyspace, with the token.
    fn request<T>(&self, keyspace: &str, message: T) -> Request<T> {
        let mut request = crate::archive::of(keyspace, message);
        if !self.token.is_empty() {
            request.metadata_mut().insert("authorization", self.token.parse().expect("ASCII"));
        }
        request
    }
}

fn text(path: &Path) -> &str {
    path.to_str().expect("a printable path")
}

/// All files below a directory whose paths contain `part`, sorted.
pub(crate) fn files(directory: &Path, part: &str) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for path in std::fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path()) {
        if path.is_dir() {
            found.extend(files(&path, part));
        } else if text(&path).contains(part) {
            found.push(path);
        }
    }
    found.sort();
    found
}

/// The current time, as `--at` takes it.
fn now() -> String {
    pontoon_archive::format_time(pontoon_cluster::now_ms())
}
