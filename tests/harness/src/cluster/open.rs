//! The reasons for which a test may use an open cluster instead of the production profile.

/// Why a test needs an open cluster: one without TLS, admin, limits, users, zones, compaction and backup.
#[derive(Clone, Copy, Debug)]
pub enum Open {
    /// The test's client speaks only plaintext: raw HTTP/1.1, WebSocket or HTTP/2 frames, or a tool without TLS.
    Plaintext,
    /// The test sets up TLS, operators, private keyspaces or users itself, or checks the behaviour without them.
    OwnSecurity,
    /// The test sets up its own backup, and checks exactly what it holds and restores.
    OwnBackup,
    /// The stores start on data that an earlier build wrote, or must stay readable by one.
    Golden,
    /// The cluster stands in for an etcd, or is compared with a plaintext etcd.
    LikeEtcd,
    /// The test covers calls that share one authorization, which calls with an operator's token do not.
    FastPath,
    /// The test's request must be the first to reach an armed crash point. The audit record of arming it would
    /// come earlier.
    CrashPoint,
    /// The test needs the `ready` line of a new cluster without a quorum. With `--initial-admin`, that line waits for
    /// the admin.
    NoQuorumAtStart,
    /// The test checks which of thousands of new keyspaces a store opens. The first backup would open them all.
    LazyOpening,
}
