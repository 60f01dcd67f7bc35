//! Lists a group's restore points in the bucket and verifies its objects. Needs no cluster.

use futures_util::{StreamExt as _, stream};
use pontoon_bucket::{Bucket, BucketError};
use pontoon_kv::archive::Moment;

use crate::assembly::assemble;
use crate::catalogue::SavedGroup;
use crate::chain::Chain;
use crate::piece::{Kind, Piece, pieces};
use crate::restore_point::RestorePoint;

const CONCURRENT_CHECKS: usize = 8;

/// An unbroken range of restore points.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Range {
    /// The full copy that begins it.
    pub first: Piece,
    /// The piece that ends it.
    pub last: Piece,
}

/// A group's objects, by their names.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Survey {
    /// The restorable ranges, oldest first. More than one means that pieces are missing in between.
    pub ranges: Vec<Range>,
    /// Whether the last range includes the newest piece.
    pub is_latest_restorable: bool,
    /// All pieces, with their lengths.
    pub pieces: Vec<(Piece, u64)>,
}

/// Lists a group's pieces.
///
/// # Errors
/// The bucket cannot be read.
pub async fn survey(bucket: &Bucket, group: u64) -> Result<Survey, BucketError> {
    let wholes = pieces(bucket, group, Kind::Whole, Moment::default()).await?;
    let chain = Chain::load(bucket, group, &wholes).await?;
    let (mut ranges, mut after_gap) = (Vec::<Range>::new(), false);
    for link in &chain.links {
        match ranges.last_mut() {
            _ if !link.is_reachable => after_gap = true,
            // An incremental piece that is reachable bridges the gap.
            Some(range) if !after_gap || link.piece.kind != Kind::Whole => range.last = link.piece,
            _ => ranges.push(Range { first: link.piece, last: link.piece }),
        }
        after_gap &= !link.is_reachable;
    }
    let pieces = chain.links.iter().map(|link| (link.piece, link.bytes)).collect();
    Ok(Survey { ranges, is_latest_restorable: chain.tip().is_some(), pieces })
}

/// Downloads and decodes every piece of a survey. Returns one message for each that fails.
pub async fn verify(bucket: &Bucket, group: &SavedGroup, survey: &Survey) -> Vec<String> {
    let check = async |piece: &(Piece, u64)| {
        assemble(bucket, group, &RestorePoint::end_of(vec![*piece]), std::io::sink()).await.err()
    };
    let checked = stream::iter(&survey.pieces).map(check).buffered(CONCURRENT_CHECKS);
    checked.filter_map(async |error| error.map(|error| error.to_string())).collect().await
}
