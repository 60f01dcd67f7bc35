//! Pure quorum calculations: commit indexes and vote tallies.

pub mod joint;
pub mod majority;

/// The result of a vote so far.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VoteResult {
    /// A quorum granted the vote.
    Won,
    /// Too many voters rejected the vote for a quorum to remain possible.
    Lost,
    /// The outcome depends on outstanding responses.
    Pending,
}
