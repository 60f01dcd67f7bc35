//! Ships one group: reads what is new in it, and streams that into the bucket.

use std::sync::Arc;

use bytes::Bytes;
use pontoon_bucket::{Bucket, BucketError, Upload};
use pontoon_kv::Keyspace;
use pontoon_kv::archive::{KeyspaceMark, Moment};
use pontoon_kv::log::LogState;
use pontoon_raft_core::types::LogIndex;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

use crate::chain::Chain;
use crate::envelope::{Checksum, Header};
use crate::now_ms;
use crate::piece::{Kind, Piece};
use crate::timeline::Sample;

/// Pieces of memory between the engine and the bucket.
const WAITING_MAX: usize = 4;
/// What an object costs beside its bytes, when it is judged whether a whole piece is worth it: restoring has to fetch each.
const OBJECT_COST_BYTES: u64 = 4096;
/// A whole piece is made no earlier than after so much.
const WHOLE_COST_MIN: u64 = 4 << 20;
/// And once in this time if anything has changed.
const WHOLE_EVERY_MS: u64 = 24 * 3600 * 1000;
/// By so much a recovery without a quorum raises a group's term. What was shipped before may be what it has lost.
const RECOVERED_TERMS: u64 = 1_000_000;

/// What is shipped.
#[derive(Clone, Debug)]
pub(crate) enum Source {
    Keyspace(Arc<Keyspace>),
    Log(Arc<LogState>),
}

/// How far a group is shipped.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Line {
    /// To where the last piece leads; `None`: there is none yet.
    pub(crate) last: Option<KeyspaceMark>,
    /// Up to there nothing else is worth a piece.
    pub(crate) seen: Moment,
    /// The bucket has nothing of the group.
    pub(crate) is_new: bool,
    /// The length of the last whole piece, and when it was made.
    whole_bytes: u64,
    whole_ms: u64,
    /// What the pieces since then cost.
    cost_bytes: u64,
}

/// What came of an attempt.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Shipped {
    mark: KeyspaceMark,
    /// What was written; `None`: there was nothing new.
    piece: Option<Piece>,
    bytes: u64,
}

/// Why a group is not shipped.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ShipError {
    #[error(transparent)]
    Bucket(#[from] BucketError),
    #[error("the state cannot be read: {0}")]
    Engine(String),
    /// The store before this one has shipped more than is applied here yet.
    /// Also when a restore into the keyspace has just begun.
    #[error("this store has not come as far as what was shipped")]
    Behind,
}

fn engine(error: impl std::fmt::Display) -> ShipError {
    ShipError::Engine(error.to_string())
}

/// What the engine gives.
enum Read {
    /// First of all the piece's name, and about how long it is.
    Begins(Piece, u64),
    Bytes(Bytes),
}

impl Shipped {
    /// The applied index up to which the bucket has everything.
    pub(crate) fn index(&self) -> u64 {
        self.mark.moment.index
    }

    /// To where the piece leads; `None` if there was nothing new.
    pub(crate) fn leads_to(&self) -> Option<Moment> {
        self.piece.map(|piece| piece.at)
    }
}

impl Source {
    /// The moment up to which entries are applied here; for a log, in the group's term of now.
    pub(crate) fn moment(&self, term: u64) -> Moment {
        match self {
            Self::Keyspace(keyspace) => keyspace.moment(),
            Self::Log(log) => Moment { term, index: log.last().borrow().0 },
        }
    }

    /// The keyspace's revision, or the index of the log's last entry.
    pub(crate) fn revision(&self) -> i64 {
        match self {
            Self::Keyspace(keyspace) => keyspace.revision(),
            Self::Log(log) => log.last().borrow().0.cast_signed(),
        }
    }

    /// About how long a whole piece of it is.
    pub(crate) fn size_bytes(&self) -> u64 {
        match self {
            Self::Keyspace(keyspace) => keyspace.size_bytes(),
            Self::Log(log) => log.figures().map_or(0, |figures| figures.bytes),
        }
    }

    /// Whether its state is there, and nobody's to complete.
    pub(crate) fn is_readable(&self) -> bool {
        match self {
            Self::Keyspace(keyspace) => !keyspace.is_withheld() && keyspace.unfinished_restore().is_none(),
            Self::Log(log) => !log.is_withheld(),
        }
    }

    pub(crate) fn group(&self) -> u64 {
        match self {
            Self::Keyspace(keyspace) => keyspace.group().0,
            Self::Log(log) => log.group().0,
        }
    }

    /// Reads what is new since a mark, and gives it away until nobody takes more. Returns the mark that everything is shipped up to.
    fn read(
        &self,
        since: Option<&KeyspaceMark>,
        term: u64,
        give: &dyn Fn(Read) -> bool,
    ) -> Result<KeyspaceMark, ShipError> {
        let after = since.map(|mark| mark.moment);
        match self {
            Self::Keyspace(keyspace) => {
                let mut shipment = keyspace
                    .shipment(since)
                    .map_err(|error| if self.is_readable() { engine(error) } else { ShipError::Behind })?;
                let mark = shipment.mark;
                if !shipment.is_needed {
                    return Ok(mark);
                }
                let kind = match (shipment.is_whole, shipment.is_complete) {
                    (true, _) => Kind::Whole,
                    (false, true) => Kind::Complete,
                    (false, false) => Kind::Changes,
                };
                let piece = Piece {
                    at: mark.moment,
                    revision: mark.revision,
                    compact_revision: shipment.compact_revision,
                    at_ms: now_ms(),
                    after: after.filter(|_| kind != Kind::Whole).unwrap_or_default(),
                    kind,
                };
                let expected = if kind == Kind::Whole { keyspace.size_bytes() } else { 0 };
                let mut goes_on = give(Read::Begins(piece, expected));
                while goes_on && let Some(bytes) = shipment.read().map_err(engine)? {
                    goes_on = give(Read::Bytes(bytes));
                }
                Ok(mark)
            }
            Self::Log(log) => {
                let first = since.map_or(0, |mark| mark.moment.index);
                let mut shipment = log.shipment(LogIndex(first));
                let moment = Moment { term, index: shipment.last.0 };
                let mark = KeyspaceMark { moment, revision: shipment.last.0.cast_signed(), others: None };
                if since.is_some_and(|since| since.moment.index >= moment.index) {
                    return Ok(mark);
                }
                let piece = Piece {
                    at: moment,
                    revision: mark.revision,
                    compact_revision: -1,
                    at_ms: now_ms(),
                    after: after.unwrap_or_default(),
                    // There is nothing in a log but entries.
                    kind: if since.is_none() { Kind::Whole } else { Kind::Complete },
                };
                let mut goes_on =
                    give(Read::Begins(piece, if since.is_none() { self.size_bytes() } else { 0 }));
                while goes_on && let Some(bytes) = shipment.read().map_err(engine)? {
                    goes_on = give(Read::Bytes(bytes));
                }
                Ok(mark)
            }
        }
    }
}

impl Line {
    /// Reads from the bucket how far a group was shipped, by any store. After a gap, the next piece is a full copy.
    pub(crate) async fn find(bucket: &Bucket, source: &Source, term: u64) -> Result<Self, ShipError> {
        let chain = Chain::latest(bucket, source.group()).await?;
        let Some(last) = chain.links.last().map(|link| link.piece) else {
            return Ok(Self { is_new: true, ..Self::default() });
        };
        let now = source.moment(term);
        if last.at.term + RECOVERED_TERMS <= now.term {
            return Ok(Self::default());
        }
        let is_behind = match source {
            Source::Keyspace(_) => last.at > now,
            Source::Log(_) => last.at.index > now.index,
        };
        if is_behind {
            return Err(ShipError::Behind);
        }
        if chain.tip().is_none() {
            tracing::warn!(group = source.group(), "the backup has a gap; uploading a full copy");
            return Ok(Self::default());
        }
        let (whole, changes) = (chain.links[0], &chain.links[1..]);
        Ok(Self {
            last: Some(KeyspaceMark { moment: last.at, revision: last.revision, others: None }),
            seen: last.at,
            is_new: false,
            whole_bytes: whole.bytes,
            whole_ms: whole.piece.at_ms,
            cost_bytes: changes.iter().map(|link| link.bytes + OBJECT_COST_BYTES).sum(),
        })
    }

    /// An upload failed, and the bucket may have stored it nevertheless. The next piece carries all leases and users, so
    /// that it follows that piece as well as the last confirmed one.
    pub(crate) fn note_failure(&mut self) {
        if let Some(last) = &mut self.last {
            last.others = None;
        }
    }

    /// Whether a whole piece is worth it, so that less has to be fetched for a restore.
    pub(crate) fn wants_whole(&self) -> bool {
        self.cost_bytes > self.whole_bytes.max(WHOLE_COST_MIN)
            || now_ms().saturating_sub(self.whole_ms) > WHOLE_EVERY_MS
    }

    /// Something was shipped that goes on from the last piece.
    pub(crate) fn note(&mut self, shipped: &Shipped) {
        self.seen = shipped.mark.moment;
        match shipped.piece {
            // The next piece has to go on from the last one that there is.
            None => return,
            Some(piece) if piece.kind == Kind::Whole => self.note_whole(shipped),
            Some(_) => self.cost_bytes += shipped.bytes + OBJECT_COST_BYTES,
        }
        (self.last, self.is_new) = (Some(shipped.mark), false);
    }

    /// A whole piece was shipped beside the others.
    pub(crate) fn note_whole(&mut self, shipped: &Shipped) {
        (self.whole_bytes, self.whole_ms, self.cost_bytes) = (shipped.bytes, now_ms(), 0);
    }
}

/// Ships what is new since a mark, or a full copy without one. `header` has the samples up to `observed_ms`.
pub(crate) async fn ship(
    bucket: &Bucket,
    source: &Source,
    term: u64,
    since: Option<KeyspaceMark>,
    (mut header, observed_ms): (Header, u64),
) -> Result<Shipped, ShipError> {
    let (sender, mut receiver) = mpsc::channel(WAITING_MAX);
    let reading = {
        let source = source.clone();
        tokio::task::spawn_blocking(move || {
            source.read(since.as_ref(), term, &|read| sender.blocking_send(read).is_ok())
        })
    };
    let Some(Read::Begins(piece, expected)) = receiver.recv().await else {
        return Ok(Shipped { mark: reading.await.map_err(engine)??, piece: None, bytes: 0 });
    };
    if header.timeline.last().is_none_or(|sample| sample.index < piece.at.index) {
        let (at_ms, revision, index) = (piece.at_ms, piece.revision, piece.at.index);
        header.timeline.push(Sample { from_ms: observed_ms, at_ms, revision, index });
    }
    let name = piece.object(source.group());
    let mut upload = bucket.upload(&name, expected);
    match send(&mut upload, Checksum::begin(&name, &header), receiver, reading).await {
        Ok(mark) => Ok(Shipped { mark, piece: Some(piece), bytes: upload.finish().await? }),
        Err(error) => {
            upload.abort().await;
            Err(error)
        }
    }
}

/// Writes a piece in its envelope.
async fn send(
    upload: &mut Upload,
    (mut sum, start): (Checksum, Bytes),
    mut payload: mpsc::Receiver<Read>,
    reading: JoinHandle<Result<KeyspaceMark, ShipError>>,
) -> Result<KeyspaceMark, ShipError> {
    upload.write(start).await?;
    while let Some(Read::Bytes(bytes)) = payload.recv().await {
        sum.add(&bytes);
        upload.write(bytes).await?;
    }
    let mark = reading.await.map_err(engine)??;
    upload.write(sum.finish()).await?;
    Ok(mark)
}
