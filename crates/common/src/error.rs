//! Maps errors to exit codes.

use std::{fmt, io};

/// An error that requires a change to the command line, the environment, the configuration file or the data directory. The
/// command has changed nothing, and the process exits with code 2.
///
/// The message is one line: the problem; the violated rule; the remedy.
#[derive(Debug)]
pub struct UsageError(String);

impl UsageError {
    /// An error with this one-line message.
    pub fn new(message: impl Into<String>) -> Self {
        Self(message.into())
    }
}

impl fmt::Display for UsageError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for UsageError {}

/// The process's exit code for an error: 2 if a [`UsageError`] is anywhere in its chain, else 1.
pub fn exit_code(error: &anyhow::Error) -> u8 {
    if error.chain().any(|cause| cause.is::<UsageError>()) { 2 } else { 1 }
}

/// Classifies an error from opening the data directory. An invalid directory becomes a usage error (exit code 2). An
/// I/O error stays retryable, because it may be gone at the next start.
pub fn wrong_state(error: impl std::error::Error + Send + Sync + 'static) -> anyhow::Error {
    let error = anyhow::Error::new(error);
    // Files of a newer format version are reported as `Unsupported`, which a restart cannot fix.
    let may_pass = |cause: &io::Error| cause.kind() != io::ErrorKind::Unsupported;
    if error.chain().any(|cause| cause.downcast_ref().is_some_and(may_pass)) {
        error
    } else {
        UsageError::new(one_line(&error)).into()
    }
}

/// Formats the whole chain of causes on one line, for standard error.
///
/// A cause is omitted if its parent already includes its text, as some libraries' errors do.
pub fn one_line(error: &anyhow::Error) -> String {
    let mut line = String::new();
    for cause in error.chain() {
        let text = cause.to_string().split_whitespace().collect::<Vec<_>>().join(" ");
        if line.contains(&text) {
            continue;
        }
        if !line.is_empty() {
            line.push_str(": ");
        }
        line.push_str(&text);
    }
    line
}

#[cfg(test)]
mod tests {
    use anyhow::anyhow;

    use super::*;

    #[test]
    fn a_usage_error_anywhere_in_the_chain_decides_the_exit_code() {
        let usage = anyhow::Error::new(UsageError::new("bad")).context("while starting");
        assert_eq!(exit_code(&usage), 2);
        assert_eq!(exit_code(&anyhow!("broken")), 1);
    }

    #[test]
    fn the_chain_becomes_one_line_without_repetition() {
        let error = anyhow!("no\n  such file").context("opening x").context("starting: opening x");
        assert_eq!(one_line(&error), "starting: opening x: no such file");
    }
}
