//! Layered configuration for every flag of every command: command line, then environment, then configuration
//! file, then default.
//!
//! The environment and the file are read before clap parses, and their values become the defaults of the
//! flags with the same names. A flag on the command line therefore overrides them, and clap validates them
//! with the same rules and messages.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::path::{Path, PathBuf};

use clap::error::{ContextKind, ContextValue};
use clap::{Arg, ArgAction, Command};
use pontoon_common::UsageError;

use super::removed;
use crate::login::refuse_if_open;

/// Every environment variable begins with this; the flag follows in upper case, `-` as `_`.
pub(crate) const ENV_PREFIX: &str = "PONTOON_";

/// Flags that the environment and the configuration file may not set. `config` is excluded so that one file
/// cannot name another. `help`, `version` and `exit-with-parent` concern one invocation. `listen` belongs to
/// `bench`; in a store's file it is more likely a mistake for a `listen-*` flag.
const COMMAND_LINE_ONLY: [&str; 5] = ["help", "version", "config", "exit-with-parent", "listen"];

/// The credentials of commands. A relative path in a configuration file is looked up next to that file, and then in the working
/// directory.
const FILES_NEXT_TO_CONFIG: [&str; 5] = ["cacert", "cert", "key", "token-file", "encryption-key"];

/// The global flags that `serve` uses. The others configure commands that call a store.
const GLOBALS_OF_SERVE: [&str; 3] = ["log", "log-format", "failure-test"];

/// Client settings that users give to `serve` by mistake, each with the flag of `serve` to suggest instead.
const SUGGESTIONS_FOR_SERVE: [(&str, &str); 4] =
    [("cert", "tls-cert"), ("key", "tls-key"), ("cacert", "tls-ca"), ("endpoints", "listen-client")];

/// The sources of settings. Tests substitute their own environment.
pub(crate) struct Sources<'a> {
    /// The command line without the program's name. It is only searched for `--config FILE`.
    pub(crate) args: &'a [OsString],
    /// Looks up an environment variable.
    pub(crate) env: &'a dyn Fn(&str) -> Option<String>,
}

impl Sources<'_> {
    /// Looks up a variable. As in etcd, an empty variable counts as unset: `NAME=${NAME:-}` is common in deployment templates.
    fn variable(&self, name: &str) -> Option<String> {
        (self.env)(name).filter(|value| !value.is_empty())
    }
}

/// One flag's setting from the environment or the configuration file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Setting {
    /// The flag's values; a list in the configuration file has several.
    pub values: Vec<String>,
    /// The setting's origin for error messages: `PONTOON_NAME`, or `name in FILE`.
    pub source: String,
}

/// The settings of the environment or of the file, by long flag.
pub type Layer = BTreeMap<String, Setting>;

/// Reads the settings of the environment and those of the file, in that order. `aliases` are accepted in addition to the flags.
///
/// # Errors
/// A removed setting is set. The file is unreadable or is not TOML, or has an unknown key, or a value that is not a string, number, boolean or list of these.
pub(crate) fn read(
    command: &Command,
    sources: &Sources<'_>,
    aliases: &[String],
) -> Result<[Layer; 2], UsageError> {
    let mut flags = BTreeSet::new();
    collect_flags(command, &mut flags);
    if let Some((old, new)) =
        removed::SETTINGS.iter().find(|(old, _)| sources.variable(&variable(old)).is_some())
    {
        return Err(UsageError::new(removed::refusal(&variable(old), new.map(variable))));
    }
    let file = config_file(sources).map(|path| read_file(&path, &flags, aliases)).transpose()?;
    let from_variable = |flag: &String| {
        let source = variable(flag);
        Some((flag.clone(), Setting { values: vec![sources.variable(&source)?], source }))
    };
    Ok([flags.iter().chain(aliases).filter_map(from_variable).collect(), file.unwrap_or_default()])
}

/// Returns the command with the values of the environment and the file as its defaults. Also returns where
/// each of those defaults came from, keyed by long flag.
pub(crate) fn apply(
    command: Command,
    [environment, mut settings]: [Layer; 2],
) -> (Command, BTreeMap<String, String>) {
    settings.extend(environment);
    (
        set_defaults(command, &settings),
        settings.into_iter().map(|(flag, setting)| (flag, setting.source)).collect(),
    )
}

/// Returns the flag in `flags` to suggest for the unknown `flag`.
fn suggestion(flag: &str, flags: &BTreeSet<String>) -> Option<String> {
    let known = SUGGESTIONS_FOR_SERVE.iter().find(|(given, meant)| *given == flag && flags.contains(*meant));
    if let Some((_, meant)) = known {
        return Some((*meant).to_owned());
    }
    // Reuse clap's "did you mean" logic, so that a mistyped key gets the same suggestion as a mistyped flag.
    let command =
        Command::new("").disable_help_flag(true).args(flags.iter().map(|flag| Arg::new(flag).long(flag)));
    let error = command.try_get_matches_from([String::new(), format!("--{flag}")]).err()?;
    match error.get(ContextKind::SuggestedArg)? {
        ContextValue::String(meant) => Some(meant.trim_start_matches('-').to_owned()),
        _ => None,
    }
}

/// Returns warnings about settings that `serve` accepts but ignores. `origins` holds the settings from the
/// file and the environment, and `typed` the long flags on the command line.
pub(crate) fn unused_by_serve(
    serve: &Command,
    origins: &BTreeMap<String, String>,
    typed: &[&str],
) -> Vec<String> {
    let mut used: BTreeSet<_> = GLOBALS_OF_SERVE.into_iter().map(str::to_owned).collect();
    collect_flags(serve, &mut used);
    let mut given = origins.clone();
    given.extend(typed.iter().map(|flag| ((*flag).to_owned(), format!("--{flag}"))));
    let unused =
        given.iter().filter(|(flag, _)| !used.contains(*flag) && !COMMAND_LINE_ONLY.contains(&flag.as_str()));
    let warning = |(flag, origin): (&String, &String)| {
        let meant = suggestion(flag, &used);
        let spelled = if origin.starts_with(ENV_PREFIX) {
            // Environment variables reach every command, so one that `serve` ignores is usually meant for
            // another command. Warn only if it looks like a misnamed TLS setting.
            let meant =
                meant.filter(|meant| *meant == "tls-cert" || *meant == "tls-key" || *meant == "tls-ca")?;
            let has_tls = origins.contains_key(&meant) || typed.contains(&meant.as_str());
            Some((!has_tls).then(|| variable(&meant))?)
        } else if origin.starts_with("--") {
            meant.map(|meant| format!("--{meant}"))
        } else {
            meant.map(|meant| format!("`{}`", meant.replace('-', "_")))
        };
        let hint = spelled.map(|meant| format!("; did you mean {meant}?")).unwrap_or_default();
        Some(format!("`pontoon serve` ignores {origin}, which is a setting of other commands{hint}"))
    };
    unused.filter_map(warning).collect()
}

/// The environment variable of a flag.
fn variable(flag: &str) -> String {
    format!("{ENV_PREFIX}{}", flag.to_uppercase().replace('-', "_"))
}

fn collect_flags(command: &Command, flags: &mut BTreeSet<String>) {
    for long in command.get_arguments().filter_map(|argument| argument.get_long()) {
        if !COMMAND_LINE_ONLY.contains(&long) {
            flags.insert(long.to_owned());
        }
    }
    command.get_subcommands().for_each(|sub| collect_flags(sub, flags));
}

/// The file named by `--config FILE`, `--config=FILE` or `PONTOON_CONFIG`.
fn config_file(sources: &Sources<'_>) -> Option<PathBuf> {
    let mut args = sources.args.iter();
    while let Some(arg) = args.next() {
        if arg == "--config" {
            return args.next().map(PathBuf::from);
        }
        if let Some(path) = arg.to_str().and_then(|arg| arg.strip_prefix("--config=")) {
            return Some(PathBuf::from(path));
        }
    }
    sources.variable(&format!("{ENV_PREFIX}CONFIG")).map(PathBuf::from)
}

/// Returns whether the first line with content is a YAML document marker or a `key: value` pair, as in etcd's `--config-file`.
fn is_yaml(text: &str) -> bool {
    let is_key = |key: &str| key.chars().all(|c| c.is_ascii_alphanumeric() || "-_'\"".contains(c));
    let first = text.lines().map(str::trim).find(|line| !line.is_empty() && !line.starts_with('#'));
    first.is_some_and(|line| {
        line.starts_with("---") || line.split_once(':').is_some_and(|(key, _)| is_key(key))
    })
}

fn read_file(path: &Path, flags: &BTreeSet<String>, aliases: &[String]) -> Result<Layer, UsageError> {
    let file = path.display();
    let text = pontoon_platform::text::read(path).map_err(|error| {
        UsageError::new(format!("cannot read the configuration file {file}: {error}; correct --config"))
    })?;
    let table: toml::Table = text.parse().map_err(|error: toml::de::Error| {
        if is_yaml(&text) {
            return UsageError::new(format!(
                "the configuration file {file} is YAML, but --config takes TOML; write each `name: value` as `name = \"value\"`; \
                 etcd's flag names work as keys, and nested keys such as `cert-file` go to the top level (`peer-cert-file` for peers)"
            ));
        }
        let line = error.span().map_or(1, |span| text[..span.start].lines().count().max(1));
        let what = error.message().replace('\n', " ");
        UsageError::new(format!("the configuration file {file} is not TOML: line {line}: {what}; correct it"))
    })?;
    let mut settings = BTreeMap::new();
    let mut keys = BTreeMap::new();
    for (key, value) in table {
        let flag = key.replace('_', "-");
        if let Some((_, new)) = removed::SETTINGS.iter().find(|(old, _)| *old == flag) {
            let new = new.map(|new| format!("`{}`", new.replace('-', "_")));
            return Err(UsageError::new(removed::refusal(&format!("`{key}` in {file}"), new)));
        }
        if !flags.contains(&flag) && !aliases.contains(&flag) {
            let meant = suggestion(&flag, flags).map(|meant| meant.replace('-', "_"));
            let hint = meant.map(|meant| format!(" (did you mean `{meant}`?)")).unwrap_or_default();
            return Err(UsageError::new(format!(
                "unknown key `{key}` in {file}{hint}; a key is a flag's name with `_` for `-`; \
                 see `pontoon help serve` for the flags"
            )));
        }
        if value.to_string().contains(char::REPLACEMENT_CHARACTER) {
            return Err(UsageError::new(format!(
                "the value of `{key}` in {file} has a character that is not UTF-8; save the file as UTF-8"
            )));
        }
        if flag == "token" {
            refuse_if_open(path, "the configuration file")?;
        }
        let values = match &value {
            toml::Value::Array(items) => items.iter().map(scalar).collect::<Option<Vec<_>>>(),
            one => scalar(one).map(|value| vec![value]),
        };
        let Some(mut values) = values else {
            return Err(UsageError::new(format!(
                "`{key}` in {file} is a {}; a value is a string, a number, a boolean or a list of these; correct it",
                value.type_str()
            )));
        };
        if let Some(other) = keys.insert(flag.clone(), key.clone()) {
            return Err(UsageError::new(format!(
                "`{other}` and `{key}` in {file} are the same setting; remove one of them"
            )));
        }
        if FILES_NEXT_TO_CONFIG.contains(&flag.as_str()) {
            for value in &mut values {
                // The configuration file may be a link into the directory that has the other files.
                let configs = [Some(path.to_owned()), path.canonicalize().ok()].into_iter().flatten();
                let mut candidates = configs.map(|config| config.with_file_name(&*value));
                if let Some(found) = candidates.find(|candidate| candidate.is_file()) {
                    *value = found.display().to_string();
                }
            }
        }
        settings.insert(flag, Setting { values, source: format!("`{key}` in {file}") });
    }
    Ok(settings)
}

fn scalar(value: &toml::Value) -> Option<String> {
    match value {
        toml::Value::String(text) => Some(text.clone()),
        toml::Value::Integer(number) => Some(number.to_string()),
        toml::Value::Float(number) => Some(number.to_string()),
        toml::Value::Boolean(flag) => Some(flag.to_string()),
        toml::Value::Datetime(_) | toml::Value::Array(_) | toml::Value::Table(_) => None,
    }
}

/// Normalises the common spellings of a boolean.
fn switch(value: &str) -> String {
    match value.trim().to_ascii_lowercase().as_str() {
        "1" | "on" | "yes" | "true" => "true".to_owned(),
        "0" | "off" | "no" | "false" => "false".to_owned(),
        _ => value.to_owned(),
    }
}

fn set_defaults(command: Command, settings: &Layer) -> Command {
    command
        .mut_args(|argument| {
            // Enumerated values are case-insensitive, whatever their source.
            let is_word = argument.get_action().takes_values() && !argument.get_possible_values().is_empty();
            let argument = if is_word { argument.ignore_case(true) } else { argument };
            let Some(setting) = argument.get_long().and_then(|name| settings.get(name)) else {
                return argument;
            };
            let is_switch = matches!(argument.get_action(), ArgAction::SetTrue);
            let values =
                setting.values.iter().map(|value| if is_switch { switch(value) } else { value.clone() });
            let values: Vec<_> = values.collect();
            argument.required(false).default_values(values)
        })
        .mut_subcommands(|sub| set_defaults(sub, settings))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::units;

    fn command() -> Command {
        Command::new("pontoon").arg(Arg::new("config").long("config").global(true)).subcommand(
            Command::new("serve")
                .arg(Arg::new("name").long("name"))
                .arg(Arg::new("data_dir").long("data-dir").required(true))
                .arg(Arg::new("dial").long("dial").action(ArgAction::Append).value_delimiter(','))
                .arg(Arg::new("restart").long("restart").action(ArgAction::SetTrue))
                .arg(
                    Arg::new("election_timeout")
                        .long("election-timeout")
                        .default_value("1s")
                        .value_parser(units::election_timeout),
                ),
        )
    }

    #[test]
    fn a_removed_setting_is_refused_with_its_replacement() {
        let error = |env: &[_], file| parse("--data-dir d", env, file).expect_err("removed");
        assert_eq!(
            error(&[("PONTOON_BACKUP_KEY", "k")], None),
            "PONTOON_BACKUP_KEY was removed; use PONTOON_ENCRYPTION_KEY"
        );
        assert!(error(&[], Some("backup_key = 'k'")).ends_with("was removed; use `encryption_key`"));
        assert!(error(&[], Some("leaders_follow_clients = true")).ends_with("was removed; leave it out"));
    }

    /// Parses `serve ARGS` with this environment and this file.
    fn parse(args: &str, env: &[(&str, &str)], file: Option<&str>) -> Result<clap::ArgMatches, String> {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let mut all: Vec<OsString> = vec!["serve".into()];
        all.extend(args.split_whitespace().map(OsString::from));
        if let Some(text) = file {
            let path = dir.path().join("pontoon.toml");
            std::fs::write(&path, text).expect("a written file");
            all.extend(["--config".into(), path.into()]);
        }
        let env = |name: &str| env.iter().find(|(n, _)| *n == name).map(|(_, v)| (*v).to_owned());
        let layers = read(&command(), &Sources { args: &all, env: &env }, &[]).map_err(|e| e.to_string())?;
        let (command, _) = apply(command(), layers);
        let matches = command
            .try_get_matches_from([OsString::from("pontoon")].into_iter().chain(all))
            .map_err(|e| e.to_string())?;
        Ok(matches.subcommand_matches("serve").expect("serve was given").clone())
    }

    fn timeout(matches: &clap::ArgMatches) -> Duration {
        *matches.get_one("election_timeout").expect("it has a default")
    }

    #[test]
    fn flag_over_environment_over_file_over_default() {
        let env = [("PONTOON_ELECTION_TIMEOUT", "3s")];
        let file = Some("election_timeout = \"4s\"");
        let flag = "--data-dir d --election-timeout 2s";
        let seconds = |args, env: &[_], file| timeout(&parse(args, env, file).expect("valid")).as_secs();
        assert_eq!(seconds(flag, &env, file), 2);
        assert_eq!(seconds("--data-dir d", &env, file), 3);
        assert_eq!(seconds("--data-dir d", &[], file), 4);
        assert_eq!(seconds("--data-dir d", &[], None), 1);
    }

    #[test]
    fn a_required_flag_may_come_from_the_environment_or_the_file() {
        let dir = |m: clap::ArgMatches| m.get_one::<String>("data_dir").cloned();
        assert_eq!(dir(parse("", &[("PONTOON_DATA_DIR", "e")], None).expect("valid")).as_deref(), Some("e"));
        assert_eq!(dir(parse("", &[], Some("data_dir = 'f'")).expect("valid")).as_deref(), Some("f"));
        assert!(parse("", &[], None).is_err());
    }

    #[test]
    fn lists_and_switches() {
        let dials =
            |m: &clap::ArgMatches| m.get_many::<String>("dial").expect("given").cloned().collect::<Vec<_>>();
        let matches = parse("", &[], Some("data_dir = 'd'\ndial = ['a=h:1', 'b=h:2']\nrestart = true"));
        let matches = matches.expect("valid");
        assert_eq!(dials(&matches), ["a=h:1", "b=h:2"]);
        assert!(matches.get_flag("restart"));
        let matches = parse("--data-dir d", &[("PONTOON_DIAL", "a=h:1,b=h:2")], None).expect("valid");
        assert_eq!(dials(&matches), ["a=h:1", "b=h:2"]);
        assert!(!matches.get_flag("restart"));
    }

    #[test]
    fn boolean_spellings_are_accepted_and_empty_variables_are_unset() {
        let restart = |value| {
            let matches = parse(
                "--data-dir d",
                &[("PONTOON_RESTART", value), ("PONTOON_NAME", ""), ("PONTOON_CONFIG", "")],
                None,
            );
            let matches = matches.expect(value);
            assert_eq!(matches.get_one::<String>("name"), None);
            matches.get_flag("restart")
        };
        for yes in ["true", "True", "1", "yes", "ON"] {
            assert!(restart(yes), "{yes}");
        }
        for no in ["", "false", "FALSE", "0", "no", "off"] {
            assert!(!restart(no), "{no}");
        }
        assert!(parse("--data-dir d", &[("PONTOON_RESTART", "maybe")], None).is_err());
    }

    #[test]
    fn a_duplicate_setting_is_rejected_with_both_spellings() {
        let error = parse("", &[], Some("data_dir = 'a'\n\"data-dir\" = 'b'")).expect_err("twice");
        assert!(error.contains("`data_dir`") && error.contains("`data-dir`"), "{error}");
    }

    #[test]
    fn file_errors_name_the_cause() {
        let error = |file| parse("--data-dir d", &[], Some(file)).expect_err(file);
        assert!(error("nmae = 'x'").contains("unknown key `nmae`"));
        assert!(error("data_dri = 'x'").contains("did you mean `data_dir`?"));
        assert!(error("config = 'x'").contains("unknown key `config`"));
        assert!(error("name = ").contains("line 1"));
        assert!(error("# etcd\nname: 'n1'\ndata-dir: /d").contains("is YAML"));
        assert!(error("dial = a:1").contains("not TOML"));
        assert!(error("\n\nname = {a = 1}").contains("is a table"));
        assert!(error("election_timeout = 5").contains("with a unit"));
        let missing = parse("--data-dir d --config /no/such/file", &[], None).expect_err("missing");
        assert!(missing.contains("/no/such/file"), "{missing}");
    }
}
