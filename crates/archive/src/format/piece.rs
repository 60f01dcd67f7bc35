//! Pieces (full and incremental backups of one group), and their object names. A name encodes the Raft positions at which
//! the piece starts and ends.

use std::fmt;
use std::future::ready;

use futures_util::stream::BoxStream;
use futures_util::{StreamExt as _, TryStreamExt as _};
use pontoon_bucket::{Bucket, BucketError, Listed};
use pontoon_kv::archive::Moment;

const COPIES: &str = "copies";

/// The kind of a backup of one group: a full copy, or one of two kinds of incremental backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A full copy.
    Whole,
    /// An incremental backup with the key versions since the previous backup, and a complete list of the
    /// leases and users.
    Complete,
    /// Incremental: the new key versions, and only the changes to leases and users.
    Changes,
}

/// The metadata of a full or incremental backup of one keyspace or log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Piece {
    /// The Raft position at which the piece ends.
    pub at: Moment,
    /// The keyspace's revision at that position, or the index of the log's last change.
    pub revision: i64,
    /// The revision to which the keyspace was compacted, or the index of the log's trim that the piece contains; else -1.
    pub compact_revision: i64,
    /// The time at which the state was read, in milliseconds since 1970.
    pub at_ms: u64,
    /// The Raft position at which the piece starts; zero for a full copy.
    pub after: Moment,
    /// Whether the backup is full or incremental.
    pub kind: Kind,
}

impl fmt::Display for Piece {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = match self.kind {
            Kind::Whole => 'w',
            Kind::Complete => 'c',
            Kind::Changes => 'd',
        };
        // The fixed-width term and index make names sort by Raft position.
        write!(
            f,
            "{:016x}-{:016x}-{:x}-{:x}-{:x}-{:x}-{:x}-{kind}",
            self.at.term,
            self.at.index,
            self.revision,
            self.compact_revision + 1,
            self.at_ms,
            self.after.term,
            self.after.index
        )
    }
}

impl Piece {
    /// Parses a backup's metadata from the last component of its object name.
    #[must_use]
    pub fn parse(name: &str) -> Option<Self> {
        let mut fields = name.rsplit('/').next()?.split('-');
        let mut number = || u64::from_str_radix(fields.next()?, 16).ok();
        let at = Moment { term: number()?, index: number()? };
        let (revision, compacted) = (i64::try_from(number()?).ok()?, i64::try_from(number()?).ok()?);
        let at_ms = number()?;
        let after = Moment { term: number()?, index: number()? };
        let kind = match fields.next()? {
            "w" => Kind::Whole,
            "c" => Kind::Complete,
            "d" => Kind::Changes,
            _ => return None,
        };
        fields.next().is_none().then_some(Self {
            at,
            revision,
            compact_revision: compacted - 1,
            at_ms,
            after,
            kind,
        })
    }

    /// The object name of a full copy in `copies/`.
    pub(crate) fn copy(&self, group: u64) -> String {
        format!("{COPIES}/{group:016x}_{self}")
    }

    /// The sort key. Of two full copies at the same Raft position, the later one supersedes the earlier one.
    pub(crate) fn order(&self) -> (Moment, u64) {
        (self.at, self.at_ms)
    }

    /// Whether this backup can be applied to a group's state at the Raft position `moment`, without a gap.
    pub(crate) fn follows(&self, moment: Moment) -> bool {
        match self.kind {
            // Positions compare by term first, so compare the indexes separately too. For a group of the kind
            // log, the term is that of the upload and not of the last entry, so only the index reveals a gap.
            Kind::Whole | Kind::Complete => self.after <= moment && self.after.index <= moment.index,
            Kind::Changes => self.after == moment,
        }
    }
}

/// Lists the full copies in `copies/`, each as its group's id, its metadata and its length in bytes.
pub(crate) fn copies(bucket: &Bucket) -> BoxStream<'static, Result<(u64, Piece, u64), BucketError>> {
    let parse = |listed: Listed| {
        let (group, piece) = listed.name.rsplit('/').next()?.split_once('_')?;
        let piece = Piece::parse(piece).filter(|piece| piece.kind == Kind::Whole)?;
        Some((u64::from_str_radix(group, 16).ok()?, piece, listed.bytes))
    };
    bucket.list(COPIES, None).try_filter_map(move |listed| ready(Ok(parse(listed)))).boxed()
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// Returns a test piece that ends at the index `at`. Its revision, and its time in seconds since 1970,
    /// are `at` too.
    pub(crate) fn piece(kind: Kind, after: u64, at: u64) -> Piece {
        let moment = |index| Moment { term: 3, index };
        let after = if kind == Kind::Whole { Moment::default() } else { moment(after) };
        Piece {
            at: moment(at),
            revision: at.cast_signed(),
            compact_revision: -1,
            at_ms: 1000 * at,
            after,
            kind,
        }
    }

    #[test]
    fn names_round_trip_and_sort_by_moment() {
        let one = piece(Kind::Complete, 9, 0x1f);
        assert_eq!(Piece::parse(&one.object(7)), Some(one));
        assert_eq!(one.object(7).split('/').nth(2), Some("changes"));
        let later = Piece { at: Moment { term: 0x10, index: 1 }, ..one };
        assert!(later.to_string() > one.to_string());
        for wrong in ["", "x", "1-2-3", &format!("{one}-1"), &one.to_string().replace("-c", "-x")] {
            assert_eq!(Piece::parse(wrong), None, "{wrong}");
        }
    }
}
