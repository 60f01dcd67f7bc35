//! Passes the commit of the sources to the binary, in the variable `BUILD_COMMIT`.
//!
//! The first of these that exists gives the commit: the variable `PONTOON_COMMIT`, the id that `git archive` has written
//! into this file, and the checkout's `HEAD`. Only this package has a build script, so a new commit rebuilds no library.

use std::path::Path;
use std::process::Command;

const ARCHIVED_COMMIT: &str = "$Format:%H$";
const SHORT_COMMIT_DIGITS: usize = 12;

fn main() {
    println!("cargo::rerun-if-env-changed=PONTOON_COMMIT");
    let commit = from_environment().or_else(from_archive).or_else(from_checkout).unwrap_or_default();
    println!("cargo::rustc-env=BUILD_COMMIT={commit}");
}

fn from_environment() -> Option<String> {
    let value = std::env::var("PONTOON_COMMIT").ok().filter(|value| !value.trim().is_empty())?;
    let commit = abbreviate(&value);
    if commit.is_none() {
        println!(
            "cargo::error=PONTOON_COMMIT is {value:?}; set it to a commit id in hexadecimal, or unset it"
        );
    }
    commit
}

fn from_archive() -> Option<String> {
    abbreviate(ARCHIVED_COMMIT)
}

fn from_checkout() -> Option<String> {
    // Sources that were copied into another project's repository must not take that project's commit.
    if !Path::new("../../.git").exists() {
        return None;
    }
    let commit = abbreviate(&git(&["rev-parse", "HEAD"])?)?;
    let branch = git(&["symbolic-ref", "--quiet", "HEAD"]);
    for name in ["HEAD", "reftable"].into_iter().chain(branch.as_deref()) {
        let path = git(&["rev-parse", "--git-path", name])?;
        // Cargo runs the script in every build while a watched path is missing. A packed branch has no file until its
        // next commit, so watch the directory in which the file will appear.
        let candidates = if name.starts_with("refs/") { usize::MAX } else { 1 };
        if let Some(watched) = Path::new(&path).ancestors().take(candidates).find(|path| path.exists()) {
            println!("cargo::rerun-if-changed={}", watched.display());
        }
    }
    Some(commit)
}

/// Returns the first digits of a commit id, or `None` if the text is not one.
fn abbreviate(text: &str) -> Option<String> {
    let id = text.trim();
    let is_id = !id.is_empty() && id.bytes().all(|byte| byte.is_ascii_hexdigit());
    is_id.then(|| id[..id.len().min(SHORT_COMMIT_DIGITS)].to_ascii_lowercase())
}

fn git(args: &[&str]) -> Option<String> {
    let output = Command::new("git").args(args).output().ok().filter(|output| output.status.success())?;
    Some(String::from_utf8(output.stdout).ok()?.trim().to_owned())
}
