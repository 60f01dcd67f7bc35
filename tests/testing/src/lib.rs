//! Skips a test visibly if a tool or a privilege is missing. With `PONTOON_REQUIRE_ALL=1`, as in CI, the test fails instead.
//! [`S3Server`] saves the tests of backups from needing a tool, and [`variant`] selects a test's length.

mod memory;
mod random;
mod s3;

use std::io::{self, Write as _};
use std::path::Path;
use std::process::{Command, Stdio};
use std::{env, thread};

pub use memory::PeakMemory;
pub use random::{Random, noise};
pub use s3::S3Server;

fn is_set(variable: &str) -> bool {
    env::var_os(variable).is_some_and(|value| !value.is_empty() && value != "0")
}

/// Returns a test's number of seeds, rounds or crash points: `long` with `PONTOON_LONG_TESTS=1`, as in `.ci/run --all`, and otherwise `short`.
/// Both variants of a test have the same assertions.
#[must_use]
pub fn variant<T>(short: T, long: T) -> T {
    if is_set("PONTOON_LONG_TESTS") { long } else { short }
}

/// Reports that the current test is skipped, or a part of it. `needs` names what is missing, and how to get it.
///
/// # Panics
/// `PONTOON_REQUIRE_ALL` is set, and is neither empty nor `0`.
#[track_caller]
pub fn skip(needs: &str) {
    let thread = thread::current();
    let test = thread.name().unwrap_or("a test");
    let is_required = is_set("PONTOON_REQUIRE_ALL");
    assert!(!is_required, "{test} needs {needs}, and PONTOON_REQUIRE_ALL allows no skipped test");
    // The test harness hides the output of `eprintln!` if the test passes.
    let _ = io::stderr().write_all(format!("SKIPPED: {test} needs {needs}\n").as_bytes());
}

/// Returns `is_available`, after calling [`skip`] if it is false.
#[must_use]
#[track_caller]
pub fn require(is_available: bool, needs: &str) -> bool {
    if !is_available {
        skip(needs);
    }
    is_available
}

/// Returns whether `command`, a program and its arguments, succeeds. Calls [`skip`] if it does not.
#[must_use]
#[track_caller]
pub fn require_command(command: &[&str], needs: &str) -> bool {
    let status =
        Command::new(command[0]).args(&command[1..]).stdout(Stdio::null()).stderr(Stdio::null()).status();
    require(status.is_ok_and(|status| status.success()), needs)
}

/// Extracts a `.tar.gz` file, such as a golden directory, into `directory`, which it creates.
///
/// # Panics
/// `tar` fails.
#[track_caller]
pub fn unpack(archive: &Path, directory: &Path) {
    std::fs::create_dir_all(directory).expect("a directory");
    let status = Command::new("tar").arg("-xzf").arg(archive).arg("-C").arg(directory).status();
    assert!(status.expect("tar runs").success(), "cannot extract {}", archive.display());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[ignore = "the child process of the next test"]
    fn lacks_a_tool() {
        assert!(!require_command(&["/nonexistent/tool"], "a tool"));
    }

    #[test]
    fn a_skip_is_visible_and_fails_in_ci() {
        for (value, passes) in [("", true), ("0", true), ("1", false)] {
            let mut child = Command::new(env::current_exe().unwrap());
            let output =
                child.args(["--ignored", "lacks_a_tool"]).env("PONTOON_REQUIRE_ALL", value).output().unwrap();
            assert_eq!(output.status.success(), passes, "{output:?}");
            let is_reported = String::from_utf8_lossy(&output.stderr).contains("SKIPPED: ");
            assert_eq!(is_reported, passes, "{output:?}");
        }
    }
}
