//! Finds the pieces that restore a group to a time or a revision.

use pontoon_bucket::BucketError;

use crate::format::envelope::Header;
use crate::format::piece::{Kind, Piece};
use crate::format::timeline::Sample;
use crate::format_time;
use crate::reader::stored::{Locations, Stored};

/// The precision of a restore to a time: changes committed up to this long before it may be missing without a warning.
const RESOLUTION_MS: u64 = 1000;
/// A restore to a time slightly before a new group's first recorded commit restores the state at that commit.
/// This is the largest such difference; at an earlier time, the group counts as not backed up yet.
const NEW_MS: u64 = 2000;
/// Like [`NEW_MS`], but for a group whose first full copy was written by an earlier release, which recorded
/// no commit times.
const NEW_WITHOUT_TIMES_MS: u64 = 10_000;

/// The point to restore to.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Until {
    /// The latest state in the backup.
    #[default]
    Now,
    /// The state at this time, in milliseconds since 1970.
    Time(u64),
    /// The state at this revision of a keyspace.
    Revision(i64),
}

impl Until {
    /// Whether a piece ends at or before this point.
    pub(crate) fn includes(self, piece: &Piece) -> bool {
        match self {
            Self::Now => true,
            Self::Time(ms) => piece.at_ms <= ms,
            Self::Revision(revision) => piece.revision <= revision,
        }
    }
}

/// The pieces (full and incremental backups) that a restore joins, beginning with a full copy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Plan {
    /// The full copy and the incremental backups after it, in order, with their sizes.
    pub pieces: Vec<(Piece, u64)>,
    /// The revision at which the restore stops applying changes.
    pub revision: i64,
}

/// A state of a group that the bucket can restore.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct RestorePoint {
    /// The full and incremental backups that restore this state.
    pub plan: Plan,
    /// A time by which this state was committed, in milliseconds since 1970.
    pub at_ms: u64,
    /// Set if a restore to a time may have stopped too early because commit times are missing. The revisions
    /// after the restored one, up to this one, may also have been committed before that time.
    pub uncertain_until: Option<i64>,
    /// Whether the state lies within the last backup of the plan, so that only part of that backup is
    /// applied.
    pub(crate) is_mid_piece: bool,
    /// Whether a time was requested, and the backup has nothing later than this state. The group may then have had later
    /// writes by that time, which were not uploaded.
    pub(crate) is_last: bool,
    /// The greatest revision that the backup shows for a keyspace of this name, if this is not its latest state; otherwise 0.
    pub(crate) newest_revision: i64,
    pub(crate) locations: Locations,
}

impl RestorePoint {
    /// Returns the restore point at the end of the last of these full and incremental backups.
    pub(crate) fn end_of(pieces: Vec<(Piece, u64)>) -> Self {
        let (revision, at_ms) = pieces.last().map_or((0, 0), |(piece, _)| (piece.revision, piece.at_ms));
        let (plan, locations) = (Plan { pieces, revision }, Locations::default());
        Self {
            plan,
            at_ms,
            uncertain_until: None,
            is_mid_piece: false,
            is_last: false,
            newest_revision: 0,
            locations,
        }
    }

    /// Returns the restore point at the revision of `sample`, a commit time recorded in the last backup of
    /// `pieces`. Returns `None` if that backup is a full copy that was compacted past the revision.
    fn at_sample(pieces: Vec<(Piece, u64)>, sample: &Sample) -> Option<Self> {
        let (last, _) = *pieces.last()?;
        let (revision, is_mid_piece) = (sample.revision.min(last.revision), sample.index < last.at.index);
        let plan = Plan { pieces, revision };
        contains(&last, revision).then_some(Self {
            plan,
            at_ms: sample.at_ms,
            uncertain_until: None,
            is_mid_piece,
            is_last: false,
            newest_revision: 0,
            locations: Locations::default(),
        })
    }
}

/// Whether a restore that ends with the backup `piece` can stop at the earlier `revision`. It cannot if
/// `piece` is a full copy that was compacted past that revision.
fn contains(piece: &Piece, revision: i64) -> bool {
    piece.kind != Kind::Whole || piece.compact_revision <= revision
}

/// The reason why a point cannot be restored.
#[derive(Debug, thiserror::Error)]
pub enum PlanError {
    /// The bucket cannot be read.
    #[error(transparent)]
    Bucket(#[from] BucketError),
    /// The requested restore point precedes the group's oldest full copy.
    #[error("the backup does not reach back to that point; the oldest restore point is {oldest}")]
    TooOld {
        /// The time of the oldest full copy.
        oldest: String,
    },
    /// The backup has not reached the requested revision.
    #[error("the backup goes up to revision {last}; choose that revision or an earlier one")]
    TooNew {
        /// The newest revision in the backup.
        last: i64,
    },
    /// A backup that the requested restore point needs is missing from the bucket.
    #[error("{}", gap_message(last, "--at"))]
    Gap {
        /// The time of the last backup before the missing one.
        last: String,
    },
}

/// Describes a gap after the time `last`, and advises a restore with `flags` followed by that time.
pub(crate) fn gap_message(last: &str, flags: &str) -> String {
    format!(
        "changes after {last} are missing in the bucket; restore with {flags} {last} to get the state before the gap"
    )
}

/// Finds the restore point `until` among a group's stored backups. Returns `None` if the group had not been
/// uploaded by then.
pub(crate) async fn find(stored: &Stored<'_>, until: Until) -> Result<Option<RestorePoint>, PlanError> {
    let full_copies = stored.full_copies().await?;
    let point = match (full_copies.first(), full_copies.iter().rposition(|(piece, _)| until.includes(piece)))
    {
        (None, _) if stored.chain(&[]).await?.links.is_empty() => None,
        (None, _) => {
            let why = format!("every full copy of the group {:016x} is missing", stored.group);
            return Err(stored.bucket.unusable(why).into());
        }
        (Some(first), None) => within_first(stored, *first, until).await?,
        (_, Some(start)) => Some(match from_full_copies(stored, &full_copies[start..], until).await {
            // In backups of an earlier release, the incremental backups after a full copy may build on the
            // previous full copy instead, because both were uploaded concurrently. That looks like a gap, so
            // retry from the previous full copy.
            Err(PlanError::Gap { .. }) if start > 0 => {
                from_full_copies(stored, &full_copies[start - 1..], until).await?
            }
            other => other?,
        }),
    };
    Ok(point.map(|point| RestorePoint { locations: stored.locations.clone(), ..point }))
}

/// Finds a restore point that is older than the oldest full copy, among the uncompacted revisions that the
/// copy contains.
async fn within_first(
    stored: &Stored<'_>,
    first: (Piece, u64),
    until: Until,
) -> Result<Option<RestorePoint>, PlanError> {
    let (piece, mut point) = (first.0, RestorePoint::end_of(vec![first]));
    let too_old = PlanError::TooOld { oldest: format_time(piece.at_ms) };
    let ms = match until {
        Until::Time(ms) => ms,
        Until::Revision(revision) if contains(&piece, revision) => {
            point.plan.revision = revision;
            return Ok(Some(point));
        }
        _ => return Err(too_old),
    };
    match stored.header(&piece).await? {
        None if piece.at_ms <= ms.saturating_add(NEW_WITHOUT_TIMES_MS) => Ok(Some(point)),
        Some(Header { timeline, is_first: true, .. }) => {
            let was_new = || timeline.first().filter(|sample| sample.at_ms <= ms.saturating_add(NEW_MS));
            let Some(sample) = timeline.iter().rfind(|sample| sample.precedes(ms)).or_else(was_new) else {
                return Ok(None);
            };
            let mut point = RestorePoint::at_sample(vec![first], sample).ok_or(too_old)?;
            point.uncertain_until = uncertain_until(&point, &timeline, ms);
            Ok(Some(point))
        }
        _ => Err(too_old),
    }
}

/// Returns the highest revision that a restore to the time `ms` may wrongly omit if it stops at `point`: its
/// commit time is imprecise, and may be more than [`RESOLUTION_MS`] before `ms`.
fn uncertain_until(point: &RestorePoint, timeline: &[Sample], ms: u64) -> Option<i64> {
    let may_precede = |sample: &&Sample| sample.from_ms.max(point.at_ms).saturating_add(RESOLUTION_MS) < ms;
    let revision = timeline.iter().filter(may_precede).map(|sample| sample.revision).max();
    revision.filter(|revision| *revision > point.plan.revision)
}

/// Returns the time up to which a restore to `ms` includes samples; see [`Sample::precedes`].
async fn last_sample_ms(stored: &Stored<'_>, pieces: Vec<Piece>, ms: u64) -> Result<u64, PlanError> {
    let mut last_ms = ms;
    for piece in pieces.iter().filter(|piece| piece.at_ms > ms) {
        let timeline = stored.header(piece).await?.unwrap_or_default().timeline;
        last_ms = timeline.iter().filter(|it| it.precedes(ms)).map(|it| it.at_ms).fold(last_ms, u64::max);
        if !timeline.last().is_some_and(|sample| sample.precedes(ms)) {
            break;
        }
    }
    Ok(last_ms)
}

/// Finds the restore point `until` in `full_copies` and the incremental backups after them. The first full
/// copy must not be newer than `until`.
async fn from_full_copies(
    stored: &Stored<'_>,
    full_copies: &[(Piece, u64)],
    until: Until,
) -> Result<RestorePoint, PlanError> {
    let chain = stored.chain(full_copies).await?;
    let links = &chain.links;
    let until = match until {
        Until::Time(ms) => {
            let reachable = links.iter().filter(|link| link.is_reachable).map(|link| link.piece).collect();
            Until::Time(last_sample_ms(stored, reachable, ms).await?)
        }
        other => other,
    };
    let precedes = |piece: &Piece| until.includes(piece);
    // Fall back to index 0: the caller has checked that the first full copy precedes the requested restore point.
    let n = links.iter().rposition(|link| link.is_reachable && precedes(&link.piece)).unwrap_or(0);
    let (base, mut point) = (links[n].piece, RestorePoint::end_of(chain.path(n)));
    let later = || (n + 1..links.len()).filter(|m| links[*m].piece.at > base.at);
    let next = later().find(|m| links[*m].is_reachable).map(|next| {
        // If a full and an incremental backup end at the same position, prefer the incremental one. The full
        // copy may lack key versions that were compacted.
        let mut same_moment = (next..links.len()).take_while(|m| links[*m].piece.at == links[next].piece.at);
        same_moment.find(|m| links[*m].piece.kind != Kind::Whole).unwrap_or(next)
    });
    let gap = PlanError::Gap { last: format_time(base.at_ms) };
    match until {
        Until::Revision(revision) if revision == base.revision => {
            // Several backups can end at this revision if only leases or users changed in between. Take the first,
            // which is closest to the revision's commit.
            let first = links.iter().position(|link| link.is_reachable && link.piece.revision == revision);
            Ok(RestorePoint::end_of(chain.path(first.unwrap_or(n))))
        }
        Until::Revision(revision) => match next.filter(|m| contains(&links[*m].piece, revision)) {
            Some(m) => {
                let (pieces, piece) = (chain.path(m), links[m].piece);
                let timeline = stored.header(&piece).await?.unwrap_or_default().timeline;
                let at_ms = timeline.iter().find(|s| s.revision >= revision).map_or(piece.at_ms, |s| s.at_ms);
                Ok(RestorePoint {
                    plan: Plan { pieces, revision },
                    at_ms,
                    uncertain_until: None,
                    is_mid_piece: true,
                    is_last: false,
                    newest_revision: 0,
                    locations: Locations::default(),
                })
            }
            None if later().next().is_none() => Err(PlanError::TooNew { last: base.revision }),
            None => Err(gap),
        },
        _ if later().any(|m| precedes(&links[m].piece)) => Err(gap),
        Until::Now => Ok(point),
        Until::Time(ms) => {
            let Some(m) = later().next() else { return Ok(RestorePoint { is_last: true, ..point }) };
            // Of the backups that end at the same position, prefer one that is reachable from a full copy.
            let m = next.filter(|next| links[*next].piece.at == links[m].piece.at).unwrap_or(m);
            let piece = links[m].piece;
            let header = if links[m].is_reachable { stored.header(&piece).await? } else { None };
            let end =
                Sample { from_ms: 0, at_ms: piece.at_ms, revision: piece.revision, index: piece.at.index };
            let timeline = header.map_or_else(|| vec![end], |header| header.timeline);
            let sample = timeline.iter().rfind(|sample| sample.at_ms <= ms && sample.index > base.at.index);
            if let Some(within) = sample.and_then(|sample| RestorePoint::at_sample(chain.path(m), sample)) {
                point = within;
            }
            point.uncertain_until = uncertain_until(&point, &timeline, ms);
            Ok(point)
        }
    }
}

#[cfg(test)]
mod tests {
    use pontoon_bucket::Bucket;

    use super::Kind::{Changes, Complete, Whole};
    use super::*;
    use crate::format::envelope::tests::{bucket, object};
    use crate::format::piece::tests::piece;

    /// Stores a backup with one commit-time sample per `(from, at)` pair: revision `at` was committed between
    /// the seconds `from` and `at`.
    async fn put(bucket: &Bucket, piece: Piece, is_first: bool, samples: &[(u64, u64)]) {
        let sample = |&(from, at): &(u64, u64)| Sample {
            from_ms: 1000 * from,
            at_ms: 1000 * at,
            revision: at.cast_signed(),
            index: at,
        };
        let (name, header) = (
            piece.object(7),
            Header { timeline: samples.iter().map(sample).collect(), is_first, ..Header::default() },
        );
        bucket.put(&name, object(&name, &header, b"").into()).await.expect("stored");
    }

    async fn found(bucket: &Bucket, until: Until) -> Result<Option<(i64, Option<i64>)>, String> {
        let stored = Stored { bucket, group: 7, locations: Locations::default(), has_legacy: true };
        let point = find(&stored, until).await.map_err(|error| error.to_string())?;
        Ok(point.map(|point| (point.plan.revision, point.uncertain_until)))
    }

    #[tokio::test]
    async fn a_time_inside_an_outage_gives_the_revision_of_that_time() {
        let bucket = bucket();
        put(&bucket, piece(Whole, 0, 10), true, &[(0, 8), (9, 10)]).await;
        put(&bucket, piece(Changes, 10, 100), false, &[(19, 20), (49, 50), (99, 100)]).await;
        // A new leader uploads this backup without commit times, because it does not know when its
        // predecessor's changes were committed.
        put(&bucket, piece(Complete, 100, 200), false, &[(0, 200)]).await;
        for (seconds, expected) in [
            (5, None),
            (7, Some((8, None))),
            (9, Some((8, None))),
            (15, Some((10, None))),
            (70, Some((50, None))),
            (100, Some((100, None))),
            (150, Some((100, Some(200)))),
            (999, Some((200, None))),
        ] {
            assert_eq!(found(&bucket, Until::Time(1000 * seconds)).await, Ok(expected), "{seconds}");
        }
        for revision in [2, 10, 33, 100, 200] {
            assert_eq!(found(&bucket, Until::Revision(revision)).await, Ok(Some((revision, None))));
        }
        assert!(found(&bucket, Until::Revision(201)).await.is_err_and(|e| e.contains("up to revision 200")));
    }

    #[tokio::test]
    async fn a_whole_second_includes_the_writes_just_before_it() {
        let bucket = bucket();
        put(&bucket, piece(Whole, 0, 10), true, &[(0, 10)]).await;
        let sample = |(from_ms, at_ms, index): (u64, u64, u64)| Sample {
            from_ms,
            at_ms,
            revision: index.cast_signed(),
            index,
        };
        let timeline = [(14_800, 15_002, 11), (15_002, 15_400, 12), (15_400, 20_000, 20)].map(sample).into();
        let name = piece(Changes, 10, 20).object(7);
        let header = Header { timeline, ..Header::default() };
        bucket.put(&name, object(&name, &header, b"").into()).await.expect("stored");
        for (ms, revision) in [(14_999, 10), (15_000, 11), (15_001, 10), (16_000, 12)] {
            assert_eq!(found(&bucket, Until::Time(ms)).await, Ok(Some((revision, None))), "{ms}");
        }
    }

    #[tokio::test]
    async fn a_gap_is_reported_and_does_not_affect_points_around_it() {
        let bucket = bucket();
        for piece in [piece(Whole, 0, 10), piece(Changes, 10, 20), piece(Changes, 25, 30)] {
            put(&bucket, piece, false, &[]).await;
        }
        for until in [Until::Now, Until::Time(30_000), Until::Revision(22)] {
            assert!(
                found(&bucket, until).await.is_err_and(|e| e.contains("1970-01-01T00:00:20")),
                "{until:?}"
            );
        }
        assert_eq!(found(&bucket, Until::Time(20_000)).await, Ok(Some((20, None))));
        assert_eq!(found(&bucket, Until::Time(27_000)).await, Ok(Some((20, Some(30)))));
        assert_eq!(found(&bucket, Until::Revision(15)).await, Ok(Some((15, None))));
        assert!(found(&bucket, Until::Time(9000)).await.is_err_and(|e| e.contains("does not reach back")));
        put(&bucket, piece(Whole, 0, 40), false, &[]).await;
        assert_eq!(found(&bucket, Until::Now).await, Ok(Some((40, None))));
        // These incremental backups continue an older full copy, not the newest one.
        put(&bucket, piece(Whole, 0, 45), false, &[]).await;
        put(&bucket, piece(Changes, 40, 50), false, &[]).await;
        assert_eq!(found(&bucket, Until::Now).await, Ok(Some((50, None))));
    }
}
