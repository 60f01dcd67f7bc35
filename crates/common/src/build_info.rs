//! The version and commit of a binary.
//!
//! The binary sets its commit at start-up. A constant here would rebuild every crate above this one after each commit.

use std::fmt;
use std::sync::OnceLock;

static COMMIT: OnceLock<&'static str> = OnceLock::new();

/// Identifies a build. It displays as `0.2.0 (1f0c3a9be412)`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct BuildInfo<'a> {
    /// The version, such as `0.2.0`.
    pub version: &'a str,
    /// The abbreviated commit id. `None` before 0.2.0, and for sources of unknown origin.
    pub commit: Option<&'a str>,
}

impl BuildInfo<'static> {
    /// Sets the commit of the running binary; empty if it is unknown. Only the first call has an effect.
    pub fn set_commit(commit: &'static str) {
        COMMIT.get_or_init(|| commit);
    }

    /// The running binary's build.
    #[must_use]
    pub fn current() -> Self {
        let commit = COMMIT.get().copied().filter(|commit| !commit.is_empty());
        Self { version: env!("CARGO_PKG_VERSION"), commit }
    }
}

impl<'a> BuildInfo<'a> {
    /// Parses the result of [`Self::to_semver`].
    #[must_use]
    pub fn from_semver(text: &'a str) -> Self {
        match text.split_once('+') {
            Some((version, commit)) => Self { version, commit: Some(commit) },
            None => Self { version: text, commit: None },
        }
    }

    /// Returns the version with the commit as build metadata: `0.2.0+1f0c3a9be412`. Health reports have this form, so
    /// clients of earlier releases can also tell two commits of one version apart.
    #[must_use]
    pub fn to_semver(self) -> String {
        match self.commit {
            Some(commit) => format!("{}+{commit}", self.version),
            None => self.version.to_owned(),
        }
    }
}

impl fmt::Display for BuildInfo<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.version)?;
        self.commit.map_or(Ok(()), |commit| write!(f, " ({commit})"))
    }
}
