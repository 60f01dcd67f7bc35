//! `pontoon completions` and `pontoon man`: shell completion scripts and manual pages, generated from the command definitions.

use std::path::PathBuf;

use anyhow::Context as _;
use clap::{Args, Command};
use clap_complete::Shell;

use crate::output::print_text;

/// Flags of `completions`.
#[derive(Args, Debug)]
pub(crate) struct CompletionsArgs {
    /// The shell to generate the script for
    #[arg(value_name = "SHELL")]
    shell: Shell,
}

/// Flags of `man`.
#[derive(Args, Debug)]
pub(crate) struct ManArgs {
    /// The output directory, which is created if needed
    #[arg(value_name = "DIR")]
    dir: PathBuf,
}

/// Prints the completion script for a shell.
pub(crate) fn completions(mut pontoon: Command, args: &CompletionsArgs) -> anyhow::Result<()> {
    let mut script = Vec::new();
    clap_complete::generate(args.shell, &mut pontoon, "pontoon", &mut script);
    print_text(String::from_utf8(script)?.trim_end())
}

/// Writes one page for each command.
pub(crate) fn man(pontoon: Command, args: &ManArgs) -> anyhow::Result<()> {
    let write = || {
        std::fs::create_dir_all(&args.dir)?;
        clap_mangen::generate_to(pontoon, &args.dir)
    };
    write().with_context(|| format!("cannot write manual pages to {}", args.dir.display()))
}
