//! The kinds of problems on which code decides. All other problems are only shown.

use super::Problem;

/// A kind of [`Problem`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProblemKind {
    /// Stores lack CPU time.
    CpuScarce,
    /// A store's disk is full.
    DiskFull,
    /// A store's disk hangs.
    DiskHangs,
    /// A store's disk is slow.
    DiskSlow,
    /// A keyspace has used most of its quota.
    KeyspaceNearlyFull,
    /// A keyspace's requests are slow.
    Slow,
    /// Other stores cannot reach a store that responds.
    StoreCutOff,
    /// A store does not respond.
    StoreDown,
    /// A store has hit a fatal error.
    StoreFailed,
}

impl ProblemKind {
    /// Returns the [name](Problem::name) of the problems of this kind.
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::CpuScarce => "cpu-scarce",
            Self::DiskFull => "disk-full",
            Self::DiskHangs => "disk-hangs",
            Self::DiskSlow => "disk-slow",
            Self::KeyspaceNearlyFull => "keyspace-nearly-full",
            Self::Slow => "slow",
            Self::StoreCutOff => "store-cut-off",
            Self::StoreDown => "store-down",
            Self::StoreFailed => "store-failed",
        }
    }

    /// Returns whether a problem is of this kind.
    #[must_use]
    pub fn matches(self, problem: &Problem) -> bool {
        problem.name == self.name()
    }
}
