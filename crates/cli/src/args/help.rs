//! The command list of `pontoon --help`, in groups. clap can only print one flat list.

use std::fmt::Write as _;

use clap::Command;

use crate::paint::Paint;

/// The sections of `--help` and their commands, everyday ones first. A command that is not named here is
/// listed under [`OTHER`].
const GROUPS: &[(&str, &[&str])] = &[
    ("Everyday commands", &["status", "top", "keyspace", "explain", "console", "dev"]),
    ("Keys", &["get", "put", "del", "watch", "history", "compact"]),
    ("Setup", &["init", "serve", "create-cluster", "join-cluster", "probe"]),
    ("Stores", &["store", "leave", "moves", "upgrade"]),
    (
        "Backup and recovery",
        &["backup", "restore", "standby", "recover", "verify", "salvage", "inspect", "check-cluster"],
    ),
    ("Access control", &["operator", "audit"]),
    (
        "Tuning and debugging",
        &[
            "debug",
            "bench",
            "memory",
            "log-level",
            "transfer-leadership",
            "take-leadership",
            "change-election-timer",
            "set-flow-control",
            "set-backlog-threshold",
            "failure-test",
        ],
    ),
];
const OTHER: &str = "Other commands";

/// The column at which summaries start, unless a command name in the group is too long for it.
const SUMMARY_COLUMN: usize = 18;

/// The visible subcommands of `pontoon`, by section of `--help`.
pub(crate) fn groups(pontoon: &Command) -> Vec<(&'static str, Vec<&Command>)> {
    let visible = || pontoon.get_subcommands().filter(|command| !command.is_hide_set());
    let named = |names: &[&str]| -> Vec<_> {
        names.iter().filter_map(|name| visible().find(|command| command.get_name() == *name)).collect()
    };
    let has_group = |command: &Command| GROUPS.iter().any(|(_, names)| names.contains(&command.get_name()));
    let other = visible().filter(|command| !has_group(command)).collect();
    let mut groups: Vec<_> = GROUPS.iter().map(|(title, names)| (*title, named(names))).collect();
    groups.push((OTHER, other));
    groups.retain(|(_, commands)| !commands.is_empty());
    groups
}

/// Replaces clap's command list with the grouped one.
pub(crate) fn grouped(pontoon: Command) -> Command {
    let paint = Paint { colours: false, columns: 80 };
    let header = *pontoon.get_styles().get_header();
    let mut list = String::new();
    for (title, commands) in groups(&pontoon) {
        let _ = writeln!(list, "{header}{title}:{header:#}");
        let label = |command: &Command| {
            let names: Vec<_> =
                std::iter::once(command.get_name()).chain(command.get_visible_aliases()).collect();
            format!("  {}  ", names.join(", "))
        };
        let column = commands.iter().map(|command| label(command).len()).fold(SUMMARY_COLUMN, usize::max);
        for command in commands {
            let summary = command.get_about().map(ToString::to_string).unwrap_or_default();
            let _ =
                writeln!(list, "{}", paint.wrapped(&format!("{:column$}", label(command)), &summary, column));
        }
        list.push('\n');
    }
    let template = format!(
        "{{about}}\n\n{{usage-heading}} {{usage}}\n\n{{before-help}}{header}Global options:{header:#}\n{{options}}{{after-help}}"
    );
    // Pass the command list as `before_help`, because clap would treat braces in a summary as template placeholders.
    pontoon.before_help(list.trim_end().to_owned()).help_template(template)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_without_a_group_is_listed_last_and_a_hidden_one_not_at_all() {
        let commands = [
            Command::new("brand-new").about("Has {braces}"),
            Command::new("secret").hide(true),
            Command::new("status"),
        ];
        let help = grouped(Command::new("pontoon").subcommands(commands)).render_help().to_string();
        let at = |text: &str| help.find(text).unwrap_or_else(|| panic!("{text} is not in {help}"));
        assert!(at("Everyday commands:\n  status") < at("Other commands:\n  brand-new       Has {braces}"));
        assert!(!help.contains("secret") && !help.contains("Keys:"), "{help}");
    }
}
