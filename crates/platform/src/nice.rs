//! The nice values of all threads that yield to clients' requests, for `thread::lower_priority`.

/// Work that writes wait for if it falls behind: the checkpoints of the key-value engine. It gets about half of a normal thread's
/// CPU share.
pub const URGENT: i32 = 3;

/// Work that has to keep up on a saturated machine: TLS handshakes, password hashes, slow state machines and the continuous backup.
/// It gets about a third. With less, a slow state machine would hold the locks that it shares with others for too long.
pub const BULK: i32 = 5;

/// Work that may wait: the long reads of scan-heavy keyspaces, and the log's checkpoint. It gets about a tenth.
pub const IDLE: i32 = 10;
