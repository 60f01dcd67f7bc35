//! Passwords from a file or a prompt, which keeps them out of the process list and the shell history.
//!
//! This applies to every flag whose value is `NAME:PASSWORD`. Such a flag gets a companion (`--user` gets `--password-file`). If the user
//! gives only a name, [`obtain`] gets the password and [`supply`] appends it, so commands always see `NAME:PASSWORD`.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::io::{self, IsTerminal as _};
use std::path::{Path, PathBuf};

use clap::parser::ValueSource;
use clap::{Arg, ArgMatches, Command};
use pontoon_common::UsageError;

/// Passwords by the long name of their user flag.
pub(crate) type Passwords = BTreeMap<String, String>;

/// The long name of a flag that takes `NAME:PASSWORD`.
fn user_flag(argument: &Arg) -> Option<&str> {
    let takes_login = argument
        .get_value_names()
        .is_some_and(|names| names.iter().any(|name| name.as_str() == "NAME:PASSWORD"));
    argument.get_long().filter(|long| takes_login && long.ends_with("user"))
}

fn file_flag(user_flag: &str) -> String {
    format!("{}password-file", user_flag.trim_end_matches("user"))
}

/// Adds the password file flags to a command and its subcommands.
pub(crate) fn with_file_flags(command: Command) -> Command {
    let companion = |argument: &Arg| {
        let user = user_flag(argument)?;
        let flag = Arg::new(file_flag(user)).long(file_flag(user)).value_name("FILE");
        let help = format!("Read the password of --{user} NAME from this file, instead of prompting for it");
        let heading = argument.get_help_heading().map(str::to_owned);
        let flag = flag.value_parser(clap::value_parser!(PathBuf)).help(help);
        Some(match heading {
            Some(heading) => flag.help_heading(heading),
            None => flag.help_heading(None::<&str>),
        })
    };
    let flags: Vec<_> = command.get_arguments().filter_map(companion).collect();
    command.args(flags).mut_subcommands(with_file_flags)
}

/// Gets the password for each user flag that has only a name. Without a file and a terminal, the password stays empty.
///
/// # Errors
/// The file or the terminal is unreadable, or the flags contradict each other.
pub(crate) fn obtain(command: &Command, matches: &ArgMatches) -> Result<Passwords, UsageError> {
    if let Some((name, matches)) = matches.subcommand() {
        return command
            .find_subcommand(name)
            .map_or_else(|| Ok(Passwords::new()), |command| obtain(command, matches));
    }
    let mut passwords = Passwords::new();
    for (argument, flag) in
        command.get_arguments().filter_map(|argument| Some((argument, user_flag(argument)?)))
    {
        let file_flag = file_flag(flag);
        let user = matches.try_get_one::<String>(argument.get_id().as_str()).ok().flatten();
        let password = match (user.filter(|user| !user.contains(':')), matches.get_one::<PathBuf>(&file_flag))
        {
            (Some(_), Some(path)) => read(path, &file_flag)?,
            (Some(user), None) if io::stderr().is_terminal() => prompt(user).map_err(|error| {
                UsageError::new(format!("cannot prompt for the password: {error}; give --{file_flag}"))
            })?,
            (None, Some(_)) if matches.value_source(&file_flag) == Some(ValueSource::CommandLine) => {
                return Err(UsageError::new(format!(
                    "--{file_flag} needs --{flag} NAME, without a password"
                )));
            }
            _ => continue,
        };
        passwords.insert(flag.to_owned(), password);
    }
    Ok(passwords)
}

/// Changes the parser of each flag such as `--user`, so that parsing the command line again turns `NAME` into
/// `NAME:PASSWORD`.
pub(crate) fn supply(command: Command, passwords: &Passwords) -> Command {
    let append = |argument: Arg| match user_flag(&argument).and_then(|flag| passwords.get(flag)).cloned() {
        Some(password) => {
            argument.value_parser(move |name: &str| Ok::<_, Infallible>(format!("{name}:{password}")))
        }
        None => argument,
    };
    command.mut_args(append).mut_subcommands(|subcommand| supply(subcommand, passwords))
}

/// Returns the first line of a file.
fn read(path: &Path, flag: &str) -> Result<String, UsageError> {
    let unusable = |why: &dyn std::fmt::Display| {
        UsageError::new(format!("cannot read {}: {why}; correct --{flag}", path.display()))
    };
    let text = pontoon_platform::text::read(path).map_err(|error| unusable(&error))?;
    let password = text.lines().next().unwrap_or_default();
    if password.contains(char::REPLACEMENT_CHARACTER) {
        return Err(unusable(&"the password has a character that is not UTF-8"));
    }
    Ok(password.to_owned())
}

/// Reads a line from the terminal with echo off. Standard input is left for the command's data.
fn prompt(user: &str) -> io::Result<String> {
    let terminal = ::console::Term::stderr();
    terminal.write_str(&format!("Password for {user}: "))?;
    terminal.read_secure_line()
}
