//! `pontoon reference`: the manual's page of all commands and flags, generated from their definitions.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use clap::{Arg, Command};

use crate::args::help;

const INTRODUCTION: &str = "\
# Commands and flags

<!-- Generated from the command definitions. Update it with: REWRITE=1 cargo test --test smoke command_reference -->

`pontoon help COMMAND` describes all flags of one command.

Every flag can also be set by an environment variable (`--data-dir` is `PONTOON_DATA_DIR`) or in the TOML file of
`--config` (`data_dir`). A flag overrides the environment, which overrides the file. An empty variable counts as unset.

| value | examples |
|---|---|
| duration (`D`) | `500ms`, `2s`, `1m30s`, `24h` |
| size | `512`, `64KiB`, `500Mi`, `1.5GiB` (powers of 1024); `1GB`, `500M` (powers of 1000) |
| id | 16 hex digits, such as `000000000000002a` |

The exit code is 0 on success, 1 after a runtime failure, and 2 for invalid usage, configuration or data directories.
";

/// The page, in Markdown.
pub(crate) fn markdown(pontoon: Command) -> String {
    let mut page = Page { text: INTRODUCTION.to_owned(), described_by: BTreeMap::new() };
    page.text.push_str("\n## Global options\n");
    page.arguments("pontoon", &pontoon);
    for (title, commands) in help::groups(&pontoon) {
        let _ = writeln!(page.text, "\n## {title}");
        for command in commands {
            page.section("pontoon", command);
        }
    }
    page.text.trim_end().to_owned()
}

/// The cells of an argument's row: its spelling and its description.
type Row = [String; 2];

struct Page {
    text: String,
    /// The first command that has each flag's row.
    described_by: BTreeMap<Row, String>,
}

impl Page {
    fn section(&mut self, parent: &str, command: &Command) {
        let path = format!("{parent} {}", command.get_name());
        let _ = writeln!(self.text, "\n### {path}");
        let about = command.get_long_about().or_else(|| command.get_about());
        for text in about.into_iter().chain(command.get_after_help()) {
            let _ = writeln!(self.text, "\n{}.", escaped(text.to_string().trim_end_matches('.')));
        }
        for alias in command.get_visible_aliases() {
            let _ = writeln!(self.text, "\nAlias: `{parent} {alias}`.");
        }
        self.arguments(&path, command);
        for subcommand in command.get_subcommands().filter(|subcommand| !subcommand.is_hide_set()) {
            self.section(&path, subcommand);
        }
    }

    /// Writes the table of a command's arguments. Several flags that one earlier command has too get one row, which links to it.
    fn arguments(&mut self, path: &str, command: &Command) {
        let visible = command.get_arguments().filter(|argument| !argument.is_hide_set());
        let mut rows = Vec::new();
        let mut shared = BTreeMap::<String, Vec<Row>>::new();
        for argument in visible {
            let row = [spelling(argument), description(argument)].map(|cell| cell.replace('|', "\\|"));
            let first = self.described_by.entry(row.clone()).or_insert_with(|| path.to_owned());
            if first == path || argument.is_positional() {
                rows.push(row);
            } else {
                shared.entry(first.clone()).or_default().push(row);
            }
        }
        for (first, flags) in shared {
            if flags.len() == 1 {
                rows.extend(flags);
            } else {
                let spellings: Vec<_> = flags.into_iter().map(|[spelling, _]| spelling).collect();
                rows.push([spellings.join(", "), format!("As in [`{first}`](#{})", first.replace(' ', "-"))]);
            }
        }
        if !rows.is_empty() {
            self.text.push_str("\n| argument | description |\n|---|---|\n");
        }
        for [spelling, description] in rows {
            let _ = writeln!(self.text, "| {spelling} | {description} |");
        }
    }
}

fn spelling(argument: &Arg) -> String {
    let value = match argument.get_value_names() {
        Some(names) => names.iter().map(ToString::to_string).collect::<Vec<_>>().join(" "),
        None => argument.get_id().as_str().to_uppercase(),
    };
    let Some(long) = argument.get_long() else { return format!("`{value}`") };
    let value = match argument.get_action().takes_values() {
        true if argument.is_require_equals_set() => format!("[={value}]"),
        true => format!(" {value}"),
        false => String::new(),
    };
    let short = argument.get_short().map(|short| format!("`-{short}`"));
    let aliases =
        argument.get_visible_aliases().unwrap_or_default().into_iter().map(|alias| format!("`--{alias}`"));
    let spellings: Vec<_> =
        std::iter::once(format!("`--{long}{value}`")).chain(short).chain(aliases).collect();
    spellings.join(", ")
}

fn description(argument: &Arg) -> String {
    let help =
        argument.get_long_help().or_else(|| argument.get_help()).map(ToString::to_string).unwrap_or_default();
    let mut text = escaped(&help.split_whitespace().collect::<Vec<_>>().join(" "));
    if argument.get_action().takes_values() {
        let values = argument.get_possible_values();
        let values: Vec<_> =
            values.iter().filter(|value| !value.is_hide_set()).map(|value| value.get_name()).collect();
        if !values.is_empty() && !argument.is_hide_possible_values_set() {
            let _ = write!(text, " \\[values: `{}`]", values.join("`, `"));
        }
        let defaults: Vec<_> =
            argument.get_default_values().iter().map(|value| value.to_string_lossy()).collect();
        if !defaults.is_empty() && !argument.is_hide_default_value_set() {
            let _ = write!(text, " \\[default: `{}`]", defaults.join(","));
        }
    }
    if argument.is_required_set() && argument.get_long().is_some() {
        text.push_str(" \\[required]");
    }
    text
}

/// Escapes the characters that Markdown would interpret outside code spans.
fn escaped(text: &str) -> String {
    let part = |(index, part): (usize, &str)| match index % 2 {
        0 => part.replace('<', "\\<").replace('[', "\\[").replace('*', "\\*"),
        _ => part.to_owned(),
    };
    text.split('`').enumerate().map(part).collect::<Vec<_>>().join("`")
}
