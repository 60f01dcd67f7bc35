//! Reads the batches and full copies that have appeared in a history since the last poll.

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use pontoon_bucket::{Bucket, BucketError};

use crate::format::piece::{self, Piece};
use crate::format::segment::{self, Batches, Segment};
use crate::reader::download::extract;
use crate::reader::stored::{Location, Locations, spool_error};

const CONCURRENT_REQUESTS: usize = 8;

/// The objects of a history that have been seen.
#[derive(Debug, Default)]
pub(super) struct Tail {
    /// The segments that can still get batches, with the batches that were read.
    open: BTreeMap<Segment, Batches>,
    /// The segments that have an index, and were read to their end.
    closed: BTreeSet<Segment>,
    copies: BTreeSet<String>,
}

impl Tail {
    /// Creates a tail that skips the objects which the history has now.
    pub(super) async fn at_end(bucket: &Bucket) -> Result<Self, BucketError> {
        let mut tail = Self::default();
        for (segment, has_index) in segment::list(bucket).await? {
            if has_index {
                tail.closed.insert(segment);
            } else {
                let batches = tail.open.entry(segment).or_default();
                segment.stored(bucket).await?.into_keys().for_each(|number| batches.insert(number));
            }
        }
        tail.copies =
            piece::copies(bucket).map_ok(|(group, piece, _)| piece.copy(group)).try_collect().await?;
        Ok(tail)
    }

    /// Passes each new piece to `found`, with its group's id. A damaged batch is skipped, and leaves a gap in its groups.
    ///
    /// Cancel safe: the next call passes the remaining pieces.
    pub(super) async fn poll(
        &mut self,
        bucket: &Bucket,
        mut found: impl FnMut(u64, Piece, Locations),
    ) -> Result<(), BucketError> {
        let mut segments = segment::list(bucket).await?;
        self.open.retain(|segment, _| segments.contains_key(segment));
        self.closed.retain(|segment| segments.contains_key(segment));
        segments.retain(|segment, _| !self.closed.contains(segment));
        let list = async |segment: &Segment| Ok::<_, BucketError>((*segment, segment.stored(bucket).await?));
        let stored: Vec<_> =
            stream::iter(segments.keys()).map(list).buffered(CONCURRENT_REQUESTS).try_collect().await?;
        let mut new = Vec::new();
        for (segment, batches) in stored {
            let read = self.open.get(&segment).copied().unwrap_or_default();
            new.extend(
                batches.into_keys().filter(|number| !read.contains(*number)).map(|number| (segment, number)),
            );
        }

        let (mut spool, mut offset) = (None, 0);
        let read = |(segment, number)| async move {
            (segment, number, extract(bucket, segment, number, |_| true).await)
        };
        let mut extracts = stream::iter(new).map(read).buffered(CONCURRENT_REQUESTS);
        while let Some((segment, number, extracted)) = extracts.next().await {
            match extracted {
                Ok(extracted) => {
                    let file = match &mut spool {
                        Some(file) => file,
                        None => spool.insert(Arc::new(
                            tempfile::tempfile().map_err(|error| spool_error(bucket, &error))?,
                        )),
                    };
                    file.write_all_at(&extracted.bytes, offset)
                        .map_err(|error| spool_error(bucket, &error))?;
                    for (group, located) in extracted.locate(file, &mut offset) {
                        found(group, located.0, Locations::new(vec![located]));
                    }
                }
                // A batch under an unknown key is intact, and is read once the store has that key.
                Err(error)
                    if error.is_unusable()
                        && bucket.has_key(bucket.key_of(&segment.batch(number)).await?.as_deref()) =>
                {
                    tracing::error!("the standby skips a batch: {error}");
                }
                Err(error) if error.is_missing() => {}
                Err(error) => return Err(error),
            }
            self.open.entry(segment).or_default().insert(number);
        }
        // An index is written after the segment's last batch, and it was listed before the batches.
        for (segment, _) in segments.into_iter().filter(|(_, has_index)| *has_index) {
            self.open.remove(&segment);
            self.closed.insert(segment);
        }

        let copies: Vec<_> = piece::copies(bucket).try_collect().await?;
        let known = std::mem::take(&mut self.copies);
        for (group, piece, bytes) in copies {
            let name = piece.copy(group);
            if !known.contains(&name) {
                found(group, piece, Locations::new(vec![(piece, bytes, Location::Copy)]));
            }
            self.copies.insert(name);
        }
        Ok(())
    }
}
