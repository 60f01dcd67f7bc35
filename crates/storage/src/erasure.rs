//! The progress of an erasure, which removes the entries of destroyed replicas from all files.
//!
//! A destroyed entry stays in its journal segment, in that file's later uses until it is overwritten, and in sled's free space.
//! An erasure therefore rewrites the cold tier, and then replaces every segment file. Files are numbered in the order of their
//! creation, so those below one number are *outdated*: the writer leaves them, checkpoints free them, and they are deleted
//! instead of recycled.
//!
//! Nothing of this is stored. After a restart the caller begins another erasure.

use std::time::Duration;

use pontoon_platform::time::Instant;

use crate::config::Options;
use crate::journal::segment::{self, Segment};

/// The time that busy groups get to compact their entries in outdated segments, which saves copying them to sled.
const COMPACTION_DELAY: Duration = Duration::from_secs(1);
/// An outdated segment that is mostly live, typically for a lagging follower, is kept for this long.
const KEEP_MAX: Duration = Duration::from_secs(120);

/// Returns whether an erasure may use more of a disk with this much free space. It creates files before it deletes others, and
/// must not make the store reject writes.
pub(crate) fn has_space(options: &Options, free_bytes: u64) -> bool {
    free_bytes >= 2 * options.space_reserve_bytes + 4 * options.segment_bytes
}

/// The state of the last erasure; see [`LogStore::begin_erasure`](crate::LogStore::begin_erasure).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ErasureStatus {
    /// The erasure is in progress.
    Running,
    /// No file holds an entry of a replica that was destroyed before the erasure began.
    Done,
    /// No erasure has begun, or it has stopped because the disk is low on space or cannot be written.
    Stopped,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Erasure {
    #[default]
    Stopped,
    Requested {
        urgent_at: Instant,
    },
    /// The cold tier is being rewritten.
    Cold {
        urgent_at: Instant,
    },
    /// The segment files with numbers below `first_file` are being replaced.
    Journal {
        urgent_at: Instant,
        began: Instant,
        first_file: u64,
    },
    Done,
}

impl Erasure {
    pub(crate) fn status(self) -> ErasureStatus {
        match self {
            Self::Stopped => ErasureStatus::Stopped,
            Self::Done => ErasureStatus::Done,
            Self::Requested { .. } | Self::Cold { .. } | Self::Journal { .. } => ErasureStatus::Running,
        }
    }

    pub(crate) fn is_urgent(self) -> bool {
        matches!(self, Self::Cold { urgent_at } | Self::Journal { urgent_at, .. } if urgent_at <= Instant::now())
    }

    /// Returns whether `name` is that of a segment file which must be deleted.
    pub(crate) fn outdates_file(self, name: &str) -> bool {
        matches!(self, Self::Journal { first_file, .. } if segment::file_number(name).is_some_and(|it| it < first_file))
    }

    pub(crate) fn outdates(self, segment: &Segment) -> bool {
        self.outdates_file(&segment.name)
    }

    /// Returns whether outdated segments are checkpointed although the journal is within its size limit.
    pub(crate) fn wants_checkpoints(self) -> bool {
        matches!(self, Self::Journal { began, .. } if began.elapsed() >= COMPACTION_DELAY)
    }

    /// Returns whether outdated segments are checkpointed however much of them is live.
    pub(crate) fn forbids_keeping(self) -> bool {
        self.is_urgent() || matches!(self, Self::Journal { began, .. } if began.elapsed() >= KEEP_MAX)
    }
}
