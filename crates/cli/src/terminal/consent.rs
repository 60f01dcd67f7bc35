//! Confirmation of commands that lose data or may create a second writer. A prompt needs a terminal, so a script must give
//! `--yes`.

use std::io::{self, BufRead, IsTerminal as _, Write};

use anyhow::{Context as _, bail};
use pontoon_common::UsageError;

/// Obtains the user's consent to `risk`: from `--yes`, or else from a prompt.
///
/// # Errors
/// The user declined, or there is no terminal. `or_else` describes the consequence.
pub(crate) fn require(yes: bool, risk: &str, or_else: &str) -> anyhow::Result<()> {
    if yes {
        return Ok(());
    }
    if !can_ask() {
        bail!(UsageError::new(format!(
            "{risk}; {or_else}, because there is no terminal; confirm with --yes"
        )));
    }
    have_agreed(&format!("{risk}; continue?"), or_else)
}

/// Whether a terminal is available for a prompt.
pub(crate) fn can_ask() -> bool {
    io::stdin().is_terminal() && io::stderr().is_terminal()
}

/// Requires the user to type `word`, so that a habitual "y" cannot confirm the action.
///
/// # Errors
/// The user typed something else. `or_else` describes the consequence.
pub(crate) fn have_typed(question: &str, word: &str, or_else: &str) -> anyhow::Result<()> {
    typed(&mut io::stdin().lock(), &mut io::stderr(), question, word, or_else)
}

/// Asks a yes/no question, with no as the default.
///
/// # Errors
/// The user declined. `or_else` describes the consequence.
pub(crate) fn have_agreed(question: &str, or_else: &str) -> anyhow::Result<()> {
    agreed(&mut io::stdin().lock(), &mut io::stderr(), question, or_else)
}

fn answer(input: &mut impl BufRead, output: &mut impl Write, question: &str) -> anyhow::Result<String> {
    let mut line = String::new();
    let asked = write!(output, "{question} ").and_then(|()| output.flush());
    asked.and_then(|()| input.read_line(&mut line)).context("cannot ask on this terminal; give --yes")?;
    if !line.ends_with('\n') {
        // After end of input, move the cursor to a new line.
        let _ = writeln!(output);
    }
    Ok(line.trim().to_owned())
}

fn typed(
    input: &mut impl BufRead,
    output: &mut impl Write,
    question: &str,
    word: &str,
    or_else: &str,
) -> anyhow::Result<()> {
    match answer(input, output, question)? {
        typed if typed == word => Ok(()),
        typed if typed.is_empty() => bail!("{or_else}"),
        typed => bail!("{typed:?} is not {word:?}: {or_else}"),
    }
}

fn agreed(
    input: &mut impl BufRead,
    output: &mut impl Write,
    question: &str,
    or_else: &str,
) -> anyhow::Result<()> {
    let answer = answer(input, output, &format!("{question} [y/N]"))?.to_ascii_lowercase();
    if matches!(&answer[..], "y" | "yes") { Ok(()) } else { bail!("{or_else}") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_expected_input_confirms() {
        let name = |typed: &str| {
            self::typed(&mut typed.as_bytes(), &mut Vec::new(), "?", "prod", "nothing is deleted")
        };
        assert!(name("prod\n").is_ok() && name(" prod \r\n").is_ok());
        for (bad, why) in
            [("", "nothing is deleted"), ("\n", "nothing is deleted"), ("y\n", "\"y\" is not \"prod\"")]
        {
            let error = name(bad).expect_err("refused").to_string();
            assert!(error.starts_with(why), "{error}");
        }
        let yes = |typed: &str| agreed(&mut typed.as_bytes(), &mut Vec::new(), "?", "it stays").is_ok();
        assert!(yes("y\n") && yes("YES\n"));
        assert!(!yes("\n") && !yes("") && !yes("no\n") && !yes("yesterday\n"));
    }
}
