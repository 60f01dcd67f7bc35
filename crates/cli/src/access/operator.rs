//! `pontoon operator`: manages the users of the admin API and their tokens.

use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use anyhow::Context as _;
use clap::{Args, Subcommand, ValueEnum};
use pontoon_common::{OperatorToken, now_ms};
use pontoon_proto::v1::credentials_client::CredentialsClient;
use pontoon_proto::v1::operators_client::OperatorsClient;
use pontoon_proto::v1::{
    AddJoinTokenRequest, AddOperatorRequest, AddTokenRequest, ListOperatorsRequest, ListOperatorsResponse,
    NewToken, Operator, OperatorRole, RemoveOperatorRequest, RevokeTokenRequest, Token,
};
use pontoon_registry::check_operator_name;
use serde::Serialize;

use crate::Global;
use crate::access::login_dir::LoginDir;
use crate::client::pending::Pending;
use crate::connect::{Retry, Unanswered, ask_any};
use crate::group::hex_id;
use crate::output::{Hex, note, print_text, table};
use crate::units;

/// The role of an operator.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Role {
    /// View the cluster, but not the contents of keyspaces and logs
    Viewer,
    /// Everything except managing operators
    Operator,
    /// Everything
    Admin,
    /// View and use the keyspaces and logs listed in --owns
    Owner,
}

/// The subcommands of `operator`.
#[derive(Debug, Subcommand)]
pub(crate) enum OperatorCommand {
    /// Add an operator, and print its token or write all that it needs to connect to --out-dir; once an admin exists, all callers must log in
    Add(AddArgs),
    /// List all operators
    List,
    /// Remove an operator with all its tokens
    Remove {
        /// The operator's name
        name: String,
        /// Allow removing the last admin, which opens the admin API to all callers again
        #[arg(long)]
        open_to_all: bool,
    },
    /// Create, list and revoke tokens
    #[command(subcommand)]
    Token(TokenCommand),
}

/// Arguments of `operator add`.
#[derive(Args, Debug)]
pub(crate) struct AddArgs {
    /// The operator's name: letters, digits and any of `.-_@+`
    #[arg(value_parser = operator_name)]
    name: String,
    /// The operator's role
    #[arg(long, value_name = "ROLE", value_enum)]
    role: Role,
    /// For the owner role: its keyspaces and logs, separated by commas
    #[arg(long, value_name = "NAME,..", value_delimiter = ',')]
    owns: Vec<String>,
    /// Authenticate by client certificates with this common name, and create no token; repeatable
    #[arg(long, value_name = "NAME", conflicts_with = "out_dir")]
    certificate: Vec<String>,
    #[command(flatten)]
    token: TokenArgs,
    /// Replace the role, --owns and --certificate of an existing operator; its tokens stay valid
    #[arg(long, conflicts_with_all = ["expires_in", "save_token", "out_dir"])]
    replace: bool,
    /// With --replace, allow demoting the last admin, which opens the admin API to all callers again
    #[arg(long, requires = "replace")]
    open_to_all: bool,
}

/// The subcommands of `store token`.
#[derive(Debug, Subcommand)]
enum JoinTokenCommand {
    /// List the join tokens; `pontoon operator token revoke` revokes one
    #[command(visible_alias = "ls")]
    List,
}

/// Arguments of `store token`.
#[derive(Args, Debug)]
pub(crate) struct JoinTokenArgs {
    #[command(subcommand)]
    command: Option<JoinTokenCommand>,
    /// The token expires after this time; at most 24h
    #[arg(long = "valid-for", value_name = "D", default_value = "15m", value_parser = join_token_lifetime)]
    expires_in: Duration,
    /// Write the token to this new file, which only you can read, instead of showing it
    #[arg(long, value_name = "FILE")]
    save_token: Option<PathBuf>,
}

fn join_token_lifetime(text: &str) -> Result<Duration, String> {
    let lifetime = units::positive_duration(text)?;
    if lifetime <= Duration::from_secs(86_400) {
        Ok(lifetime)
    } else {
        Err("a join token lasts at most 24h".into())
    }
}

/// The options of a new token.
#[derive(Args, Debug)]
pub(crate) struct TokenArgs {
    /// The token expires after this time, such as 90d [default: never]
    #[arg(long = "valid-for", value_name = "D", value_parser = units::positive_duration)]
    expires_in: Option<Duration>,
    /// Write the token to this new file, which only you can read, instead of showing it
    #[arg(long, value_name = "FILE")]
    save_token: Option<PathBuf>,
    /// Write all that the operator needs to this new directory: the token, a client certificate, the CA, and a file for --config
    #[arg(long, value_name = "DIR", conflicts_with = "save_token")]
    out_dir: Option<PathBuf>,
}

/// The subcommands of `operator token`.
#[derive(Debug, Subcommand)]
pub(crate) enum TokenCommand {
    /// Create an additional token for an operator, and print it
    New {
        /// The operator's name
        name: String,
        #[command(flatten)]
        token: TokenArgs,
    },
    /// List all tokens by id, including join tokens
    List,
    /// Revoke a token immediately and permanently
    Revoke {
        /// The token's id: the 16 digits after `ptn_`
        #[arg(value_name = "ID", value_parser = hex_id)]
        id: u64,
        /// Revoke it even if no admin can log in afterwards
        #[arg(long)]
        lock_out: bool,
    },
}

fn operator_name(name: &str) -> Result<String, String> {
    check_operator_name(name).map(|()| name.to_owned())
}

/// The end of the year 9999, in milliseconds since the Unix epoch. RFC 3339 has no later time.
const TIME_MAX_MS: u64 = 253_402_300_799_000;

/// Formats milliseconds since the Unix epoch as RFC 3339.
pub(crate) fn time(ms: u64) -> String {
    humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_millis(ms.min(TIME_MAX_MS))).to_string()
}

/// A new token, and the file that it is saved to, if any.
struct PendingToken<'a> {
    token: OperatorToken,
    ends_ms: u64,
    file: Option<&'a Path>,
    dir: Option<LoginDir<'a>>,
}

impl<'a> PendingToken<'a> {
    /// Generates a random token, and saves it to its file before it is sent to the cluster.
    fn make(args: &'a TokenArgs, global: &Global) -> anyhow::Result<Self> {
        let dir = args.out_dir.as_deref().map(LoginDir);
        let token = dir.as_ref().map_or_else(OperatorToken::draw, |dir| dir.create(global))?;
        let ends_ms = args
            .expires_in
            .map_or(0, |time| now_ms().saturating_add(u64::try_from(time.as_millis()).unwrap_or(u64::MAX)));
        let file = args.save_token.as_deref();
        if let Some(path) = file {
            let opened = std::fs::File::options().write(true).create_new(true).mode(0o600).open(path);
            let written = opened.and_then(|mut file| {
                writeln!(file, "{}", token.text())?;
                file.sync_all()
            });
            written.with_context(|| format!("cannot write the token to the new file {}", path.display()))?;
        }
        Ok(Self { token, ends_ms, file, dir })
    }

    /// Returns the file that has the token.
    fn saved_in(&self) -> Option<PathBuf> {
        self.dir.as_ref().map(LoginDir::token_file).or_else(|| self.file.map(Path::to_owned))
    }

    /// Warns if the registered token is not enough for its owner to connect.
    async fn check(&self, operator: &str, global: &Global) {
        match &self.dir {
            Some(dir) => dir.check(global).await,
            None if global.cert.is_some() => note(&format!(
                "to connect, {operator} also needs a client certificate; `pontoon operator token new {operator} --out-dir DIR` \
                 writes one, with its own token"
            )),
            None => {}
        }
    }

    fn request(&self) -> NewToken {
        NewToken { id: self.token.id(), sha256: self.token.sha256().into(), ends_ms: self.ends_ms }
    }

    /// Cleans up after the call that registers the token has failed. If a store rejected the call, deletes
    /// the token file. If no store responded, keeps the file, because the token may be valid.
    fn failed(&self, error: anyhow::Error) -> anyhow::Error {
        let is_refused = !error.is::<Unanswered>() && !error.is::<Pending>();
        match self.saved_in() {
            Some(path) if is_refused => match &self.dir {
                Some(dir) => dir.remove(),
                None => _ = std::fs::remove_file(path),
            },
            Some(path) => {
                note(&format!(
                    "the change may still have been applied: the token stays in {}",
                    path.display()
                ));
            }
            None if is_refused => {}
            None => note(&format!(
                "the change may still have been applied: the token would be {}",
                self.token.text()
            )),
        }
        error
    }

    /// Prints the result of a command. If it contains the token and printing fails, `undo` reverts the
    /// change, because a token that its owner never saw could be the only way to log in.
    async fn print(
        &self,
        text: &str,
        global: &Global,
        undo: impl AsyncFn(&Global) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        if self.saved_in().is_some() {
            return print_text(text);
        }
        // Write directly, because `print_text` ignores a closed pipe and the token would then be lost.
        let mut out = std::io::stdout();
        let Err(error) = writeln!(out, "{text}").and_then(|()| out.flush()) else { return Ok(()) };
        // If this command added the first admin, only the new token can authorize the undo.
        let result = if undo(global).await.is_ok() || undo(&self.login(global)).await.is_ok() {
            "the change was undone; run the command again, or use --save-token FILE".to_owned()
        } else {
            format!("the change could not be undone, and the token is {}", self.token.text())
        };
        anyhow::bail!("cannot write the token to standard output: {error}; {result}")
    }

    /// Returns the settings with which a command logs in by this token.
    fn login(&self, global: &Global) -> Global {
        Global { token: Some(self.token.text().to_owned()), token_file: None, ..global.clone() }
    }

    async fn print_or_revoke(&self, text: &str, global: &Global) -> anyhow::Result<()> {
        let revoke = RevokeTokenRequest { id: self.token.id(), lock_out: true };
        let undo = async |global: &Global| {
            let revoked = ask_any(global, Retry::Always, async |channel| {
                OperatorsClient::new(channel).revoke_token(revoke).await
            });
            revoked.await.map(drop)
        };
        self.print(text, global, undo).await
    }

    fn row(&self) -> NewTokenRow {
        NewTokenRow {
            id: Hex(self.token.id()),
            token: self.saved_in().is_none().then(|| self.token.text().to_owned()),
            file: self.saved_in().map(|path| path.display().to_string()),
            config: self.dir.as_ref().map(|dir| dir.config().display().to_string()),
            ends: (self.ends_ms != 0).then(|| time(self.ends_ms)),
        }
    }
}

#[derive(Serialize)]
struct NewTokenRow {
    id: Hex,
    token: Option<String>,
    file: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    config: Option<String>,
    ends: Option<String>,
}

impl std::fmt::Display for NewTokenRow {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        if let Some(config) = &self.config {
            return write!(
                f,
                "it logs in with `pontoon --config {config}`, wherever that directory is copied"
            );
        }
        match (&self.token, &self.file) {
            (Some(token), _) => write!(f, "its token, which is shown only now:\n{token}"),
            (None, file) => write!(f, "its token is in {}", file.as_deref().unwrap_or_default()),
        }
    }
}

#[derive(Serialize)]
struct OperatorRow {
    name: String,
    role: &'static str,
    owns: Vec<String>,
    certificates: Vec<String>,
    tokens: Vec<TokenRow>,
}

#[derive(Serialize)]
struct TokenRow {
    id: Hex,
    made: String,
    ends: Option<String>,
    is_over: bool,
}

impl From<&Token> for TokenRow {
    fn from(token: &Token) -> Self {
        Self {
            id: Hex(token.id),
            made: time(token.made_ms),
            ends: (token.ends_ms != 0).then(|| time(token.ends_ms)),
            is_over: token.ends_ms != 0 && token.ends_ms <= now_ms(),
        }
    }
}

impl TokenRow {
    fn cells(&self, operator: &str) -> [String; 4] {
        let ends = match &self.ends {
            Some(ends) if self.is_over => format!("{ends} (expired)"),
            Some(ends) => ends.clone(),
            None => "-".to_owned(),
        };
        [self.id.to_string(), operator.to_owned(), self.made.clone(), ends]
    }
}

#[derive(Serialize)]
struct JoinTokenRow {
    #[serde(flatten)]
    token: TokenRow,
    /// The admin that created the token.
    operator: String,
    is_used: bool,
}

impl From<Operator> for OperatorRow {
    fn from(operator: Operator) -> Self {
        Self {
            role: match operator.role() {
                OperatorRole::Unspecified => "unknown",
                OperatorRole::Viewer => "viewer",
                OperatorRole::Operator => "operator",
                OperatorRole::Admin => "admin",
                OperatorRole::Owner => "owner",
            },
            tokens: operator.tokens.iter().map(TokenRow::from).collect(),
            name: operator.name,
            owns: operator.groups,
            certificates: operator.certificates,
        }
    }
}

#[derive(Serialize)]
struct Operators {
    login_needed: bool,
    operators: Vec<OperatorRow>,
    join_tokens: Vec<JoinTokenRow>,
}

/// Runs a subcommand.
pub(crate) async fn run(command: OperatorCommand, global: &Global) -> anyhow::Result<()> {
    match command {
        OperatorCommand::Add(args) => add(args, global).await,
        OperatorCommand::List => {
            let operators = list(global).await?;
            global.output.print(&operators, operators_table)
        }
        OperatorCommand::Remove { name, open_to_all } => remove(name, open_to_all, global).await,
        OperatorCommand::Token(TokenCommand::New { name, token }) => new_token(name, &token, global).await,
        OperatorCommand::Token(TokenCommand::List) => {
            let operators = list(global).await?;
            global.output.print(&operators, tokens_table)
        }
        OperatorCommand::Token(TokenCommand::Revoke { id, lock_out }) => revoke(id, lock_out, global).await,
    }
}

async fn add(args: AddArgs, global: &Global) -> anyhow::Result<()> {
    #[derive(Serialize)]
    struct Added {
        #[serde(flatten)]
        operator: OperatorRow,
        token: Option<NewTokenRow>,
    }
    let wants_token = !args.replace && args.certificate.is_empty();
    let pending = wants_token.then(|| PendingToken::make(&args.token, global)).transpose()?;
    let role = match args.role {
        Role::Viewer => OperatorRole::Viewer,
        Role::Operator => OperatorRole::Operator,
        Role::Admin => OperatorRole::Admin,
        Role::Owner => OperatorRole::Owner,
    };
    let request = AddOperatorRequest {
        name: args.name,
        role: role.into(),
        groups: args.owns,
        certificates: args.certificate,
        token: pending.as_ref().map(PendingToken::request),
        replace: args.replace,
        open_to_all: args.open_to_all,
    };
    // Idempotent: a retry carries the same token.
    let send = async |global: &Global| {
        let add = async |channel| OperatorsClient::new(channel).add_operator(request.clone()).await;
        ask_any(global, Retry::Always, add).await
    };
    let answer = match (send(global).await, &pending) {
        // Once the first admin is recorded, only its token can wait for the rest.
        (Err(error), Some(pending)) if error.is::<Pending>() && role == OperatorRole::Admin => {
            send(&pending.login(global)).await
        }
        (answer, _) => answer,
    };
    let answer = answer.map_err(|error| match &pending {
        Some(pending) => pending.failed(error),
        None => error,
    })?;
    let operator = OperatorRow::from(answer.operator.unwrap_or_default());
    let added = Added { operator, token: pending.as_ref().map(PendingToken::row) };
    let text = global.output.text(&added, |added| {
        let done = if request.replace { "changed" } else { "added" };
        let text = format!("{} is {done} with the role {}", added.operator.name, added.operator.role);
        added.token.as_ref().map_or_else(|| text.clone(), |token| format!("{text}; {token}"))
    })?;
    let Some(pending) = pending else { return print_text(&text) };
    pending.check(&request.name, global).await;
    // If the token cannot be printed, the new operator is removed again. Set `open_to_all`, because removing
    // the only admin is refused without it.
    let remove = RemoveOperatorRequest { name: request.name.clone(), open_to_all: true };
    let undo = async |global: &Global| {
        // The first admin may have closed `default`, and a cluster with a closed keyspace needs an admin.
        let is_other_admin = |it: &OperatorRow| it.role == "admin" && it.name != remove.name;
        if role == OperatorRole::Admin && !list(global).await?.operators.iter().any(is_other_admin) {
            crate::keyspace::access::set_closed("default", false, global).await?;
        }
        let removed = ask_any(global, Retry::Always, async |channel| {
            OperatorsClient::new(channel).remove_operator(remove.clone()).await
        });
        removed.await.map(drop)
    };
    pending.print(&text, global, undo).await
}

async fn list(global: &Global) -> anyhow::Result<Operators> {
    let answer: ListOperatorsResponse = ask_any(global, Retry::Always, async |channel| {
        OperatorsClient::new(channel).list_operators(ListOperatorsRequest {}).await
    })
    .await?;
    let operators = answer.operators.into_iter().map(OperatorRow::from).collect();
    let join_tokens = answer.join_tokens.into_iter().map(|join| JoinTokenRow {
        token: TokenRow::from(&join.token.unwrap_or_default()),
        operator: join.operator,
        is_used: join.is_used,
    });
    Ok(Operators { login_needed: answer.login_needed, operators, join_tokens: join_tokens.collect() })
}

fn operators_table(all: &Operators) -> String {
    let row = |operator: &OperatorRow| {
        let good = operator.tokens.iter().filter(|token| !token.is_over).count();
        [
            operator.name.clone(),
            operator.role.to_owned(),
            good.to_string(),
            operator.certificates.join(", "),
            operator.owns.join(", "),
        ]
    };
    let mut text = table(&["name", "role", "tokens>", "certificates", "owns"], all.operators.iter().map(row));
    if !all.login_needed {
        text.push_str("\nLogins are not required, because there is no admin.");
    }
    text
}

fn tokens_table(all: &Operators) -> String {
    let rows = all
        .operators
        .iter()
        .flat_map(|operator| operator.tokens.iter().map(|token| token.cells(&operator.name)));
    let text = table(&["id", "operator", "created", "expires"], rows);
    if all.join_tokens.is_empty() {
        text
    } else {
        format!("{text}\n\n{}", join_tokens_table(&all.join_tokens))
    }
}

fn join_tokens_table(tokens: &[JoinTokenRow]) -> String {
    let rows = tokens.iter().map(|join| {
        join.token
            .cells(&join.operator)
            .into_iter()
            .chain([if join.is_used { "yes" } else { "no" }.to_owned()])
    });
    table(&["join token", "created by", "created", "expires", "used"], rows)
}

async fn remove(name: String, open_to_all: bool, global: &Global) -> anyhow::Result<()> {
    #[derive(Serialize)]
    struct Removed {
        name: String,
        removed: bool,
    }
    let request = RemoveOperatorRequest { name, open_to_all };
    ask_any(global, Retry::IfNotConnected, async |channel| {
        OperatorsClient::new(channel).remove_operator(request.clone()).await
    })
    .await?;
    let removed = Removed { name: request.name, removed: true };
    global
        .output
        .print(&removed, |removed| format!("{} is removed, and its tokens are revoked", removed.name))
}

async fn new_token(name: String, args: &TokenArgs, global: &Global) -> anyhow::Result<()> {
    #[derive(Serialize)]
    struct IssuedToken {
        operator: String,
        #[serde(flatten)]
        token: NewTokenRow,
    }
    let pending = PendingToken::make(args, global)?;
    let request = AddTokenRequest { operator: name, token: Some(pending.request()) };
    let done = ask_any(global, Retry::Always, async |channel| {
        OperatorsClient::new(channel).add_token(request.clone()).await
    });
    done.await.map_err(|error| pending.failed(error))?;
    pending.check(&request.operator, global).await;
    let made = IssuedToken { operator: request.operator, token: pending.row() };
    let text =
        global.output.text(&made, |made| format!("{} has a new token; {}", made.operator, made.token))?;
    pending.print_or_revoke(&text, global).await
}

/// Runs `pontoon store token`.
pub(crate) async fn join_token(args: JoinTokenArgs, global: &Global) -> anyhow::Result<()> {
    if let Some(JoinTokenCommand::List) = args.command {
        return global.output.print(&list(global).await?.join_tokens, |tokens| join_tokens_table(tokens));
    }
    let args = TokenArgs { expires_in: Some(args.expires_in), save_token: args.save_token, out_dir: None };
    let pending = PendingToken::make(&args, global)?;
    let request = AddJoinTokenRequest { token: Some(pending.request()) };
    let done = ask_any(global, Retry::Always, async |channel| {
        CredentialsClient::new(channel).add_join_token(request.clone()).await
    });
    done.await.map_err(|error| pending.failed(error))?;
    let text = global.output.text(&pending.row(), |row| {
        format!("one store may join with --join-token-file until {}; {row}", time(pending.ends_ms))
    })?;
    pending.print_or_revoke(&text, global).await
}

async fn revoke(id: u64, lock_out: bool, global: &Global) -> anyhow::Result<()> {
    #[derive(Serialize)]
    struct Revoked {
        id: Hex,
        operator: Option<String>,
    }
    let request = RevokeTokenRequest { id, lock_out };
    let answer = ask_any(global, Retry::Always, async |channel| {
        OperatorsClient::new(channel).revoke_token(request).await
    })
    .await?;
    let revoked = Revoked { id: Hex(id), operator: Some(answer.operator).filter(|name| !name.is_empty()) };
    global.output.print(&revoked, |revoked| match &revoked.operator {
        Some(operator) => format!("the token {} of {operator} is revoked", revoked.id),
        None => format!("there is no token {}; `pontoon operator token list` shows them", revoked.id),
    })
}
