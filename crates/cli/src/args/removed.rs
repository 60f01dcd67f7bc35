//! The flags and commands that were removed. Each is refused with its replacement: if `PONTOON_BACKUP_KEY` were ignored, a store
//! would run without its key.

use std::ffi::OsString;

use clap::Command;
use clap::error::{ContextKind, ContextValue};

/// The flags that a variable or a key of the configuration file could set, each with its replacement.
pub(super) const SETTINGS: [(&str, Option<&str>); 5] = [
    ("backup-key", Some("encryption-key")),
    ("expires-in", Some("valid-for")),
    ("leaders-follow-clients", None),
    ("rename", Some("as")),
    ("watch", Some("follow")),
];
/// The flags that only the command line could set.
const FLAGS: [(&str, Option<&str>); 3] =
    [("endpoint", Some("endpoint-url")), ("keyspace", Some("only")), ("to", Some("at"))];
/// The subcommands of `keyspace`.
const COMMANDS: [(&str, &str); 3] =
    [("close", "set NAME --closed"), ("limit", "set NAME"), ("open", "set NAME --closed=false")];

/// Returns the error message for `removed`.
pub(super) fn refusal(removed: &str, replacement: Option<String>) -> String {
    let step =
        replacement.map_or_else(|| "leave it out".to_owned(), |replacement| format!("use {replacement}"));
    format!("{removed} was removed; {step}")
}

/// Returns the error message for a command line that clap has rejected for a removed flag or command.
pub(crate) fn explain(root: &Command, args: &[OsString], error: &clap::Error) -> Option<String> {
    let command = args.iter().fold(root, |command, arg| command.find_subcommand(arg).unwrap_or(command));
    if let Some(ContextValue::String(given)) = error.get(ContextKind::InvalidSubcommand) {
        let (_, new) = COMMANDS.iter().find(|(old, _)| old == given && command.get_name() == "keyspace")?;
        return Some(refusal(&format!("`keyspace {given}`"), Some(format!("`keyspace {new}`"))));
    }
    let ContextValue::String(given) = error.get(ContextKind::InvalidArg)? else { return None };
    let (_, new) = SETTINGS.iter().chain(&FLAGS).find(|(old, _)| given.strip_prefix("--") == Some(old))?;
    let has_replacement = new.is_none() || command.get_arguments().any(|flag| flag.get_long() == *new);
    has_replacement.then(|| refusal(given, new.map(|new| format!("--{new}"))))
}
