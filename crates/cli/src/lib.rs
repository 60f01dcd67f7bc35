//! The commands of `pontoon`.
//!
//! [`parse`] reads the command line and [`Cli::run`] executes it. The caller supplies `serve` and `bench`, because those need an optimised
//! build and this crate does not.
//!
//! | module | job |
//! |---|---|
//! | `args` | configuration from flags, the environment and a file; help, completions and the command reference |
//! | `client` | connections to stores, logins, and failover between endpoints |
//! | `terminal` | tables, JSON output, colours, progress bars and prompts |
//! | `process` | logging and the standard streams, which the server uses too |
//! | `keys`, `log` | reading and writing keys and log entries |
//! | `keyspace`, `store`, `upgrade`, `access` | managing keyspaces, stores, upgrades and operators |
//! | `status`, `top`, `console`, `debug`, `tuning` | monitoring, and changing a running store's settings |
//! | `setup`, `dev` | preparing a new cluster; running a local one |
//! | `backup`, `import`, `export` | backups, and migration from and to etcd |
//! | `offline` | commands for the data directories of stopped stores |
//! | `recover` | recovery from quorum loss |

use std::ffi::OsString;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{Args, CommandFactory, FromArgMatches, Parser, Subcommand, ValueEnum};
use futures_util::future::LocalBoxFuture;
use pontoon_common::{BuildInfo, Endpoint, UsageError};
use pontoon_node::internal::{Failures, Injection};

use args::config::Sources;
use output::OutputFormat;

mod access;
mod args;
mod backup;
mod client;
mod console;
mod debug;
mod dev;
mod erase;
mod etcd;
mod events;
mod export;
mod group;
mod import;
mod keys;
mod keyspace;
mod log;
mod offline;
mod process;
mod purges;
mod recover;
mod saved;
mod setup;
mod status;
mod store;
mod terminal;
mod top;
mod tuning;
pub mod units;
mod upgrade;

pub use args::config::{Layer, Setting};
pub use output::report_error;
pub use process::{outlet, telemetry};

// Most commands need these modules, so they have short paths.
use self::client::{connect, health, login};
use self::terminal::{consent, output, paint, progress, screen};

/// Helpers for commands that other crates implement.
pub mod tools {
    pub use crate::Global;
    pub use crate::client::temp_keyspaces::{CreatedKeyspace, create_keyspaces, delete_keyspaces};
    pub use crate::connect::{Dialer, StoreChannel, refusal};
    pub use crate::output::{OutputFormat, note, table};
    pub use crate::progress::Progress;
}

const AFTER_HELP: &str = "\
Every flag can also be set by an environment variable (--data-dir is
PONTOON_DATA_DIR) or in the TOML file of --config (data_dir). A flag overrides
the environment, which overrides the file. An empty variable counts as unset.

Exit codes: 0 success; 1 runtime failure; 2 invalid usage, configuration or
data directory. `pontoon help COMMAND` describes a command.";

const KEY_EXIT_CODES: &str = "Exit codes: 0 success; 1 no key matched; 2 failure.";

/// Pontoon: a distributed, linearizable store that speaks the etcd v3 API
#[derive(Debug, Parser)]
#[command(name = "pontoon", version = BuildInfo::current().to_string(), after_help = AFTER_HELP)]
#[command(subcommand_required = true, arg_required_else_help = true)]
pub struct Cli<S: Args, B: Subcommand> {
    #[command(flatten)]
    global: Global,
    #[command(subcommand)]
    command: Command<S, B>,
    /// Warnings that are logged before the command runs.
    #[arg(skip)]
    warnings: Vec<String>,
}

/// The format of log lines.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub enum LogFormat {
    /// Plain text.
    #[default]
    Text,
    /// One JSON object per line.
    Json,
}

/// The logging configuration.
#[derive(Clone, Copy, Debug)]
pub struct Logging<'a> {
    /// The value of `--log`.
    pub filter: Option<&'a str>,
    /// The command's default log filter.
    pub default: &'static str,
    /// The format of log lines.
    pub format: LogFormat,
}

/// Flags that every command takes.
#[derive(Args, Clone, Debug)]
#[command(next_help_heading = "Global options")]
pub struct Global {
    /// Store client addresses or unix:PATH, tried in order
    #[arg(
        long,
        global = true,
        value_name = "HOST:PORT,..",
        value_delimiter = ',',
        default_value = "127.0.0.1:2379",
        value_parser = connect::endpoint
    )]
    pub endpoints: Vec<Endpoint>,

    /// The timeout of a request to one store
    #[arg(long, global = true, value_name = "D", default_value = "5s")]
    #[arg(value_parser = units::positive_duration)]
    pub timeout: Duration,

    /// The command's `--wait` for a pending change, if it has that flag.
    #[arg(skip)]
    pub(crate) pending_wait: Option<Duration>,

    /// The output format: `table` or `json`
    #[arg(
        short,
        long,
        global = true,
        value_name = "FORMAT",
        value_enum,
        default_value_t,
        hide_possible_values = true
    )]
    pub output: OutputFormat,

    /// Enable TLS, and verify stores against this CA bundle (PEM)
    #[arg(long, global = true, value_name = "FILE")]
    pub(crate) cacert: Option<std::path::PathBuf>,

    /// The client certificate for mutual TLS (PEM)
    #[arg(long, global = true, value_name = "FILE", requires = "key")]
    pub(crate) cert: Option<std::path::PathBuf>,

    /// The private key of --cert (PEM)
    #[arg(long, global = true, value_name = "FILE", requires = "cert")]
    pub(crate) key: Option<std::path::PathBuf>,

    /// Read the operator token from this file, instead of PONTOON_TOKEN
    #[arg(long, global = true, value_name = "FILE")]
    pub(crate) token_file: Option<std::path::PathBuf>,

    /// The operator token, from the environment or the configuration file. [`parse`] refuses it on the command line.
    #[arg(long, global = true, value_name = "TOKEN", hide = true)]
    pub(crate) token: Option<String>,

    /// Read default flag values from this TOML file
    #[arg(long, global = true, value_name = "FILE")]
    config: Option<std::path::PathBuf>,

    /// A log level, or target=level pairs [default: info for serve, otherwise warn]
    #[arg(long, global = true, value_name = "FILTER")]
    pub(crate) log: Option<String>,

    /// The log format: `text` or `json`
    #[arg(
        long,
        global = true,
        value_name = "FORMAT",
        value_enum,
        default_value_t,
        hide_possible_values = true
    )]
    pub(crate) log_format: LogFormat,

    /// Arm this `failure-test` failpoint at startup. For tests only
    #[arg(long, global = true, value_name = "NAME", hide = true)]
    pub(crate) failure_test: Option<Injection>,
}

impl Global {
    /// Reads the flags that reach another cluster from its configuration file. The environment does not apply.
    pub(crate) fn from_file(path: &std::path::Path) -> Result<Self, UsageError> {
        let command = Self::augment_args(clap::Command::new("pontoon"));
        let sources = Sources { args: &["--config".into(), path.into()], env: &|_| None };
        // The file may also have the flags of single commands.
        let settings = args::config::read(&Tool::augment_subcommands(command.clone()), &sources, &[])?;
        let (command, origins) = args::config::apply(command, settings);
        if !origins.contains_key("endpoints") {
            return Err(UsageError::new(format!(
                "{} has no `endpoints`; add the cluster's client addresses",
                path.display()
            )));
        }
        let parsed =
            command.try_get_matches_from(["pontoon"]).and_then(|matches| Self::from_arg_matches(&matches));
        parsed.map_err(|error| UsageError::new(format!("{}: {}", path.display(), one_line(&error))))
    }

    /// Returns the failpoints with which tests interrupt a multi-step command such as a restore, armed by
    /// `--failure-test`.
    pub(crate) fn failures(&self) -> Arc<Failures> {
        let failures = Failures::new(self.failure_test.is_some());
        // Ignore the error: without `--failure-test`, arming a failpoint is rejected, which is the intended
        // result.
        let _ = failures.arm(self.failure_test);
        failures
    }
}

#[derive(Debug, Subcommand)]
#[expect(clippy::large_enum_variant, reason = "there is one of it")]
enum Command<S: Args, B: Subcommand> {
    /// Run a local cluster for development
    Dev(dev::DevArgs),
    /// Run a store
    Serve(Box<S>),
    /// Print a shell completion script
    #[command(after_help = "Example: source <(pontoon completions bash)")]
    Completions(args::completions::CompletionsArgs),
    /// Write manual pages to a directory
    #[command(hide = true)]
    Man(args::completions::ManArgs),
    /// Print the command reference as Markdown
    #[command(hide = true)]
    Reference,
    /// Print the version
    Version,
    #[command(flatten)]
    Tool(Tool),
    /// Benchmark a Pontoon or etcd cluster
    #[command(subcommand)]
    Bench(B),
}

/// The commands that do not run a store. `args/help.rs` assigns them to the groups of `--help`.
#[derive(Debug, Subcommand)]
enum Tool {
    /// Generate certificates and configuration for a new cluster
    Init(setup::init::InitArgs),
    /// Prepare a data directory for a new one-store cluster
    CreateCluster(setup::data_dir::CreateArgs),
    /// Prepare a data directory that joins an existing cluster
    JoinCluster(setup::data_dir::JoinArgs),
    /// Show the contents of a stopped store's data directory
    Inspect(offline::inspect::InspectArgs),
    /// Verify Raft's invariants on the logs of stopped stores
    CheckCluster(offline::check_cluster::CheckArgs),
    /// Check all data of a stopped store for damage, and list the lost keys
    Verify(offline::salvage::VerifyArgs),
    /// Export all that is readable from a stopped store, and list the lost keys
    Salvage(offline::salvage::SalvageArgs),
    /// Recover from the permanent loss of a quorum, online or on stopped stores
    #[command(subcommand)]
    Recover(recover::RecoverCommand),
    /// Show the cluster's health, its problems and their fixes
    Status(status::StatusArgs),
    /// Diagnose a keyspace that fails or is slow, and try a client's path
    Explain(status::explain::ExplainArgs),
    /// Open the web console in a browser, with your credentials
    Console(console::ConsoleArgs),
    /// Collect data for troubleshooting
    #[command(subcommand)]
    Debug(debug::DebugCommand),
    /// Check the local store without a login, for container probes
    Probe(setup::probe::ProbeArgs),
    /// List, add and remove stores
    #[command(subcommand, visible_alias = "member")]
    Store(store::StoreCommand),
    /// Make the contacted store leave the cluster permanently
    Leave(store::removal::LeaveArgs),
    /// Remove a store permanently, whether it runs or not; the same as `store remove`
    #[command(hide = true)]
    Kick(store::removal::KickArgs),
    /// List the replicas that are moving between stores
    Moves(store::removal::MovesArgs),
    /// Finalize an upgrade
    #[command(subcommand)]
    Upgrade(upgrade::UpgradeCommand),
    /// Back up the cluster, or list or verify a backup
    Backup(backup::BackupArgs),
    /// Restore a one-off or a continuous backup
    Restore(backup::RestoreArgs),
    /// Check or promote a standby cluster, or take a promotion back
    #[command(subcommand)]
    Standby(backup::StandbyCommand),
    /// Create, list, configure, copy and delete keyspaces
    #[command(subcommand)]
    Keyspace(keyspace::KeyspaceCommand),
    /// Manage, append to and read replicated logs
    #[command(subcommand)]
    Log(log::LogCommand),
    /// Manage operators (admin API users) and their tokens
    #[command(subcommand)]
    Operator(access::operator::OperatorCommand),
    /// Show what has happened: outages, problems, elections, moves, changes and large deletions
    Events(events::EventsArgs),
    /// Show the audit log
    Audit(access::audit::AuditArgs),
    /// Transfer a group's leadership to another store
    TransferLeadership(tuning::leadership::TransferArgs),
    /// Make the contacted store the leader of a group
    TakeLeadership(tuning::leadership::TakeArgs),
    /// Change a group's election timeout, at most doubling it
    ChangeElectionTimer(tuning::leadership::TimerArgs),
    /// Change a store's send queue limits until it restarts
    SetBacklogThreshold(tuning::backlog::BacklogArgs),
    /// Change a store's flow control until it restarts
    SetFlowControl(tuning::flow::FlowArgs),
    /// Monitor stores, latency and the most expensive tenants
    Top(top::TopArgs),
    /// Change a store's log filter until it restarts
    LogLevel(tuning::log_level::LogLevelArgs),
    /// Trigger a failpoint in the contacted store, for tests
    FailureTest(tuning::failpoint::FailureArgs),
    /// Print the cluster's id
    Cid,
    /// Print the contacted store's id
    Sid,
    /// Show the contacted store's memory usage
    Memory,
    /// Print a key's value, or all keys with a prefix
    #[command(after_help = KEY_EXIT_CODES)]
    Get(keys::GetArgs),
    /// Write a key
    #[command(after_help = "Exit codes: 0 success; 2 failure.")]
    Put(keys::PutArgs),
    /// Delete a key, or all keys with a prefix
    #[command(after_help = KEY_EXIT_CODES)]
    Del(keys::DelArgs),
    /// Stream the changes of a key, or of all keys with a prefix
    Watch(keys::WatchArgs),
    /// Print the retained versions of a key, with their authors if recorded. Exit codes: 1 no versions; 2 failure
    History(keys::history::HistoryArgs),
    /// Discard a keyspace's history, which frees its quota
    #[command(after_help = "Exit codes: 0 success; 2 failure.")]
    Compact(keys::compact::CompactArgs),
}

/// The reason why [`parse`] returned no command.
#[derive(Debug)]
pub enum Stop {
    /// The user requested help or the version, or gave no command.
    Show(clap::Error),
    /// A one-line usage error.
    Usage(String),
}

impl Stop {
    /// Prints the help or the error, and returns the exit code.
    pub fn report(self) -> ExitCode {
        match self {
            Self::Show(help) => {
                // A closed pipe (`pontoon --help | head -1`) is not worth a message.
                let _ = help.print();
                ExitCode::from(u8::try_from(help.exit_code()).unwrap_or(2))
            }
            Self::Usage(line) => {
                report_error(&line);
                ExitCode::from(2)
            }
        }
    }
}

impl From<UsageError> for Stop {
    fn from(error: UsageError) -> Self {
        Self::Usage(error.to_string())
    }
}

/// Parses the command line (`args[0]` is the program's name), with defaults from the environment and the configuration file. Prompts for a
/// password if `--user` has none. `S` has the flags of `serve`, and `B` the subcommands of `bench`.
///
/// # Errors
/// The command line is invalid, or requests help.
pub fn parse<S: Args, B: Subcommand>(
    args: &[OsString],
    env: &dyn Fn(&str) -> Option<String>,
) -> Result<Cli<S, B>, Stop> {
    parse_translated(args, env, &[], |args, _| Ok(args))
}

/// Like [`parse`], but also accepts alternative names of settings. `aliases` are the additional names that
/// the environment and the configuration file may use. Before parsing, `translate` may rewrite the command
/// line and two layers of settings: first the environment's, then the file's.
///
/// # Errors
/// As for [`parse`], or `translate` fails.
pub fn parse_translated<S: Args, B: Subcommand>(
    args: &[OsString],
    env: &dyn Fn(&str) -> Option<String>,
    aliases: &[String],
    translate: impl FnOnce(Vec<OsString>, &mut [Layer]) -> Result<Vec<OsString>, UsageError>,
) -> Result<Cli<S, B>, Stop> {
    let given = args.get(1..).unwrap_or_default();
    let is_token = |arg: &OsString| arg == "--token" || arg.to_string_lossy().starts_with("--token=");
    if given.iter().take_while(|arg| *arg != "--").any(is_token) {
        return Err(Stop::Usage(
            "--token is not for the command line, which every user of this machine can read; give --token-file FILE, or set \
             PONTOON_TOKEN"
                .into(),
        ));
    }
    let definition = Cli::<S, B>::definition();
    let mut settings = args::config::read(&definition, &Sources { args: given, env }, aliases)?;
    let args = &translate(args.to_vec(), &mut settings)?[..];
    let given = args.get(1..).unwrap_or_default();
    let (command, origins) = args::config::apply(definition, settings);
    let mut command = args::help::grouped(command);
    let mut matches = command.clone().try_get_matches_from(args);
    if let Ok(first) = &matches {
        let passwords = args::password::obtain(&command, first)?;
        if !passwords.is_empty() {
            command = args::password::supply(command, &passwords);
            matches = command.clone().try_get_matches_from(args);
        }
    }
    let is_https = |url: &std::ffi::OsStr| url.to_string_lossy().trim().starts_with("https://");
    let has_https = matches
        .as_ref()
        .ok()
        .and_then(|it| it.get_raw("endpoints"))
        .is_some_and(|mut urls| urls.any(is_https));
    let parsed = matches.and_then(|matches| Cli::<S, B>::from_arg_matches(&matches));
    let mut cli = parsed.map_err(|error| match error.kind() {
        ErrorKind::DisplayHelp
        | ErrorKind::DisplayVersion
        | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand => Stop::Show(error),
        _ => {
            let removed = args::removed::explain(&command, given, &error);
            let mut line = removed.unwrap_or_else(|| one_line(&error));
            // clap names the flag. If the value was not on the command line, add its origin.
            if let Some(ContextValue::String(argument)) = error.get(ContextKind::InvalidArg) {
                let flag = argument.split([' ', '=']).next().unwrap_or_default();
                let typed = given.iter().filter_map(|arg| arg.to_str()).any(|arg| arg.starts_with(flag));
                let origin = flag.strip_prefix("--").and_then(|flag| origins.get(flag));
                if let (false, Some(origin)) = (typed, origin) {
                    line = format!("{line} (it came from {origin})");
                }
            }
            Stop::Usage(line)
        }
    })?;
    let typed = given.iter().take_while(|arg| *arg != "--");
    let typed: Vec<_> = typed.filter_map(|arg| arg.to_str()?.strip_prefix("--")?.split('=').next()).collect();
    if matches!(cli.command, Command::Serve(_)) {
        let serve = S::augment_args(clap::Command::new("serve"));
        cli.warnings = args::config::unused_by_serve(&serve, &origins, &typed);
    } else if typed.contains(&"cert") && cli.global.cacert.is_none() {
        // Checked here, because clap's `requires` would ignore a `--cacert` from the configuration file or
        // the environment.
        return Err(Stop::Usage("--cert is given without --cacert, which turns TLS on; give both".into()));
    } else if has_https && cli.global.cacert.is_none() {
        return Err(Stop::Usage(format!("--endpoints has {}", connect::HTTPS_WITHOUT_CA)));
    }
    Ok(cli)
}

/// Condenses clap's message to one line: the error, a tip, and the help command.
fn one_line(error: &clap::Error) -> String {
    let rendered = error.render().to_string();
    let mut help = "--help".to_owned();
    let mut line = String::new();
    for part in rendered.lines().map(str::trim).filter(|part| !part.is_empty()) {
        if let Some(usage) = part.strip_prefix("Usage: ") {
            // Extract the command from a usage line such as `pontoon keyspace create [OPTIONS] <NAME>`: it is
            // the words before the first flag or value.
            let is_word = |word: &&str| {
                word.chars().all(|c| c.is_ascii_lowercase() || c == '-') && !word.starts_with('-')
            };
            let words: Vec<_> = usage.split(' ').take_while(is_word).collect();
            help = format!("{} --help", words.join(" "));
            continue;
        }
        if part.starts_with("For more information") {
            continue;
        }
        let part = part.strip_prefix("error: ").unwrap_or(part);
        let part = part.strip_prefix("tip: ").map_or_else(|| part.to_owned(), |tip| format!("; {tip}"));
        if !line.is_empty() && !part.starts_with(';') {
            line.push(' ');
        }
        line.push_str(&part);
    }
    format!("{line}; see `{help}`")
}

impl<S: Args, B: Subcommand> Cli<S, B> {
    /// All commands and flags, including the flags that are added at run time.
    fn definition() -> clap::Command {
        args::password::with_file_flags(Self::command().bin_name("pontoon"))
    }

    /// The logging configuration.
    pub fn logging(&self) -> Logging<'_> {
        let default = if matches!(self.command, Command::Serve(_)) { "info" } else { "warn" };
        Logging { filter: self.global.log.as_deref(), default, format: self.global.log_format }
    }

    /// Runs the command. `serve` runs a store, with the failpoint of `--failure-test` if there is one, and `bench` runs a benchmark.
    ///
    /// # Errors
    /// The command failed.
    pub fn run(
        self,
        serve: impl FnOnce(S, Option<Injection>) -> anyhow::Result<ExitCode>,
        bench: impl FnOnce(B, &Global) -> anyhow::Result<ExitCode>,
    ) -> anyhow::Result<ExitCode> {
        for warning in &self.warnings {
            tracing::warn!("{warning}");
        }
        if std::env::temp_dir().as_os_str().is_empty() {
            // An empty TMPDIR would put temporary files in the working directory, so use /tmp. The call fails
            // only if the directory was already overridden.
            let _ = tempfile::env::override_temp_dir(std::path::Path::new("/tmp"));
        }
        match self.command {
            Command::Serve(args) => serve(*args, self.global.failure_test),
            Command::Dev(args) => dev::run(args, &self.global),
            Command::Completions(args) => {
                args::completions::completions(Self::definition(), &args).map(|()| ExitCode::SUCCESS)
            }
            Command::Man(args) => {
                args::completions::man(Self::definition(), &args).map(|()| ExitCode::SUCCESS)
            }
            Command::Reference => {
                output::print_text(&args::reference::markdown(Self::definition())).map(|()| ExitCode::SUCCESS)
            }
            Command::Version => {
                let build = BuildInfo::current();
                let document = serde_json::json!({ "version": build.version, "commit": build.commit });
                self.global
                    .output
                    .print(&document, |_| format!("pontoon {build}"))
                    .map(|()| ExitCode::SUCCESS)
            }
            Command::Tool(tool) => run(tool, &self.global),
            Command::Bench(load) => bench(load, &self.global),
        }
    }
}

fn run(tool: Tool, global: &Global) -> anyhow::Result<ExitCode> {
    match tool {
        Tool::Init(args) => setup::init::run(&args, global),
        Tool::CreateCluster(args) => setup::data_dir::create(args, global),
        Tool::JoinCluster(args) => setup::data_dir::join(args, global),
        Tool::Inspect(args) => offline::inspect::run(&args, global),
        Tool::CheckCluster(args) => offline::check_cluster::run(&args, global),
        Tool::Verify(args) => offline::salvage::verify(&args, global),
        Tool::Salvage(args) => offline::salvage::salvage(&args, global),
        Tool::Recover(command) => recover::run(command, global),
        Tool::Status(args) => answering(status::run(args, global)),
        Tool::Explain(args) => answering(status::explain::run(args, global)),
        Tool::Console(args) => online(console::run(args, global)),
        Tool::Debug(command) => online(debug::run(command, global)),
        Tool::Probe(args) => online(setup::probe::run(args, global)),
        Tool::Store(command) => online(store::run(command, global)),
        Tool::Upgrade(command) => online(upgrade::run(command, global)),
        Tool::Leave(args) => online(store::removal::leave(args, global)),
        Tool::Kick(args) => online(store::removal::kick(args, global)),
        Tool::Moves(args) => online(store::removal::moves(args, global)),
        Tool::Backup(args) => online(backup::backup(args, global)),
        Tool::Standby(command) => online(backup::standby(command, global)),
        Tool::Restore(args) => online(backup::restore(args, global)),
        Tool::Keyspace(command) => online(keyspace::run(command, global)),
        Tool::Log(command) => online(log::run(command, global)),
        Tool::Operator(command) => online(access::operator::run(command, global)),
        Tool::Events(args) => online(events::run(args, global)),
        Tool::Audit(args) => online(access::audit::run(args, global)),
        Tool::TransferLeadership(args) => online(tuning::leadership::transfer(args, global)),
        Tool::TakeLeadership(args) => online(tuning::leadership::take(args, global)),
        Tool::ChangeElectionTimer(args) => online(tuning::leadership::change_timer(args, global)),
        Tool::SetBacklogThreshold(args) => online(tuning::backlog::run(args, global)),
        Tool::SetFlowControl(args) => online(tuning::flow::run(args, global)),
        Tool::Top(args) => online(top::run(args, global)),
        Tool::LogLevel(args) => online(tuning::log_level::run(args, global)),
        Tool::FailureTest(args) => online(tuning::failpoint::run(args, global)),
        Tool::Get(args) => answering(keys::get(args, global)),
        Tool::Put(args) => answering(keys::put(args, global)),
        Tool::Del(args) => answering(keys::del(args, global)),
        Tool::Watch(args) => answering(keys::follow(args, global)),
        Tool::History(args) => answering(keys::history::run(args, global)),
        Tool::Compact(args) => answering(keys::compact::run(args, global)),
        Tool::Cid => online(store::identity::cid(global)),
        Tool::Sid => online(store::identity::sid(global)),
        Tool::Memory => online(tuning::memory::run(global)),
    }
}

/// Runs an async command whose exit code is 0 unless it fails.
fn online<'a>(command: impl Future<Output = anyhow::Result<()>> + 'a) -> anyhow::Result<ExitCode> {
    answering(async { command.await.map(|()| ExitCode::SUCCESS) })
}

/// Runs an async command that returns its own exit code, on a single-threaded runtime.
fn answering<'a>(command: impl Future<Output = anyhow::Result<ExitCode>> + 'a) -> anyhow::Result<ExitCode> {
    /// Runs the future of a command to completion. It is not generic, so that the runtime's code is compiled only once.
    fn block_on(command: LocalBoxFuture<'_, anyhow::Result<ExitCode>>) -> anyhow::Result<ExitCode> {
        tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(command)
    }
    block_on(Box::pin(command))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Args, Debug)]
    struct Serve {
        #[arg(long = "data-dir", value_name = "DIR")]
        _data_dir: String,
        #[arg(long = "election-timeout", value_parser = units::election_timeout)]
        _election_timeout: Option<Duration>,
    }

    #[derive(Debug, Subcommand)]
    enum Load {}

    fn usage(args: &str, env: &[(&str, &str)]) -> String {
        let args: Vec<_> =
            std::iter::once("pontoon").chain(args.split_whitespace()).map(OsString::from).collect();
        let env = |name: &str| env.iter().find(|(n, _)| *n == name).map(|(_, v)| (*v).to_owned());
        match parse::<Serve, Load>(&args, &env) {
            Err(Stop::Usage(line)) => line,
            other => panic!("expected a usage error, got {other:?}"),
        }
    }

    #[test]
    fn usage_errors_are_one_line_with_a_hint() {
        assert_eq!(
            usage("serve", &[]),
            "the following required arguments were not provided: --data-dir <DIR>; see `pontoon serve --help`"
        );
        let line = usage("keyspace create Bad", &[]);
        assert!(line.contains("lower-case letters"), "{line}");
        assert!(line.ends_with("see `--help`") || line.ends_with("create --help`"), "{line}");
        let line = usage("serve --data-dirr x", &[]);
        assert!(line.contains("unexpected argument '--data-dirr'") && line.contains("--data-dir"), "{line}");
        assert!(!line.contains('\n'), "{line}");
    }

    #[test]
    fn a_bad_value_names_where_it_came_from() {
        let env = [("PONTOON_ELECTION_TIMEOUT", "1ms")];
        let line = usage("serve --data-dir x", &env);
        assert!(line.contains("100ms to 10m") && line.contains("from PONTOON_ELECTION_TIMEOUT"), "{line}");
        let line = usage("serve --data-dir x --election-timeout 1ms", &env);
        assert!(!line.contains("PONTOON_"), "{line}");
    }
}
