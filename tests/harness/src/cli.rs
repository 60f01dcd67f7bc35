//! Runs `pontoon` commands.

use std::ffi::OsString;
use std::path::Path;
use std::process::{Command, Output};

use serde_json::Value;
use tonic::Request;

use crate::program::program;
use crate::requests::with_token;

/// Runs `pontoon` commands with the same endpoints, timeout and credentials. A command's own flags override these.
///
/// [`Cluster::cli`](crate::Cluster::cli) returns one for a store. The default has no settings, for offline commands.
#[derive(Clone, Debug, Default)]
pub struct Cli {
    /// Arguments that precede those of each command.
    pub flags: Vec<String>,
    /// The token with which the commands log in; empty for none.
    pub token: String,
    endpoints: Option<String>,
    timeout: Option<&'static str>,
    environment: Vec<(OsString, OsString)>,
}

impl Cli {
    /// Returns a runner for the store at `endpoint`, without credentials.
    pub fn at(endpoint: &str) -> Self {
        Self::default().with_endpoints(endpoint).with_timeout("60s")
    }

    /// Returns a runner that takes its endpoints and credentials from a configuration file.
    pub fn from_config(file: &Path) -> Self {
        Self::default().with_flags([format!("--config={}", file.display())]).with_timeout("60s")
    }

    /// Adds arguments that precede those of each command.
    pub fn with_flags(mut self, flags: impl IntoIterator<Item = String>) -> Self {
        self.flags.extend(flags);
        self
    }

    /// Replaces the endpoints with a comma-separated list.
    pub fn with_endpoints(self, endpoints: &str) -> Self {
        Self { endpoints: Some(endpoints.to_owned()), ..self }
    }

    /// Replaces the value of `--timeout`.
    pub fn with_timeout(self, timeout: &'static str) -> Self {
        Self { timeout: Some(timeout), ..self }
    }

    /// Omits `--timeout`, so that the program's default applies.
    pub fn with_default_timeout(self) -> Self {
        Self { timeout: None, ..self }
    }

    /// Replaces the token.
    pub fn with_token(self, token: &str) -> Self {
        Self { token: token.to_owned(), ..self }
    }

    /// Adds environment variables.
    pub fn with_environment(
        mut self,
        variables: impl IntoIterator<Item = (impl Into<OsString>, impl Into<OsString>)>,
    ) -> Self {
        self.environment.extend(variables.into_iter().map(|(name, value)| (name.into(), value.into())));
        self
    }

    /// Returns a command that the caller runs.
    pub fn command(&self, args: &[&str]) -> Command {
        let mut command = Command::new(program());
        command.args(self.endpoints.iter().map(|endpoints| format!("--endpoints={endpoints}")));
        command.args(self.timeout.map(|timeout| format!("--timeout={timeout}")));
        command.args(&self.flags).args(args);
        command.env("PONTOON_TOKEN", &self.token).envs(self.environment.iter().cloned());
        command
    }

    /// Runs a command, which may fail.
    pub fn output(&self, args: &[&str]) -> Output {
        self.command(args).output().expect("the binary runs")
    }

    /// Runs a command, which may fail. Returns its exit code, standard output and standard error.
    pub fn try_run(&self, args: &[&str]) -> (Option<i32>, String, String) {
        let output = self.output(args);
        (output.status.code(), text(&output.stdout), text(&output.stderr))
    }

    /// Runs a command that must succeed, and returns its standard output.
    #[track_caller]
    pub fn run(&self, args: &[&str]) -> String {
        let (code, out, error) = self.try_run(args);
        assert_eq!(code, Some(0), "{args:?}: {out}{error}");
        out
    }

    /// Runs a command that must fail, and returns its standard error followed by its standard output.
    #[track_caller]
    pub fn fail(&self, args: &[&str]) -> String {
        let (code, out, error) = self.try_run(args);
        assert_ne!(code, Some(0), "{args:?} succeeded: {out}");
        error + &out
    }

    /// Runs a command with JSON output, which may fail. Returns its exit code, its document or `Null`, and its standard error.
    pub fn try_json(&self, args: &[&str]) -> (Option<i32>, Value, String) {
        let (code, out, error) = self.try_run(&[args, &["--output=json"]].concat());
        (code, serde_json::from_str(&out).unwrap_or_default(), error)
    }

    /// Runs a command that must succeed and print one JSON document, and returns that.
    #[track_caller]
    pub fn json(&self, args: &[&str]) -> Value {
        let out = self.run(&[args, &["--output=json"]].concat());
        serde_json::from_str(&out).unwrap_or_else(|error| panic!("{args:?}: {error}: {out}"))
    }

    /// Like [`Self::json`], but returns `Null` if the command prints no document.
    #[track_caller]
    pub fn done(&self, args: &[&str]) -> Value {
        let (code, document, error) = self.try_json(args);
        assert_eq!(code, Some(0), "{args:?}: {error}");
        document
    }

    /// Runs a command that must exit with 1 or 2, and with `why` in its standard error.
    #[track_caller]
    pub fn refused(&self, args: &[&str], why: &str) {
        let (code, document, error) = self.try_json(args);
        assert!(matches!(code, Some(1 | 2)) && error.contains(why), "{args:?}: {code:?} {document} {error}");
    }

    /// Returns a gRPC request with this runner's token. An empty `keyspace` names none.
    pub fn request<T>(&self, message: T, keyspace: &str) -> Request<T> {
        with_token(message, keyspace, &self.token)
    }
}

/// Converts a program's output to text.
pub fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}
