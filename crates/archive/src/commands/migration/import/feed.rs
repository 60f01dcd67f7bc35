//! The changes of the source, in order and without gaps, across failovers of its members.
//!
//! A task reads the watch as fast as the source sends, and buffers in a temporary file. So a compaction of the source cannot
//! overtake the import while it copies the snapshot or waits for the keyspace.

use std::os::unix::fs::FileExt as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::Context as _;
use pontoon_proto::v1::{Change, FollowRequest};
use prost::Message as _;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

use super::{BATCH_BYTES, RETRY_DELAY};
use crate::commands::migration::client::Etcd;
use crate::commands::migration::watch::{Compacted, Watch, position};
use crate::session::Session;
use crate::snapshot::Scratch;

/// After this long without a watch event, the import sends the etcd member a read to check that it is alive.
/// A hung member keeps the watch open, and so looks idle.
const PROBE_INTERVAL: Duration = Duration::from_secs(2);

/// The offset and length of a batch of changes in the temporary file that buffers them.
type Extent = (u64, usize);

/// The temporary file that buffers changes between the watch and the reader.
struct Spool {
    file: Scratch,
    /// The number of batches of changes that were written to the file and not read yet.
    unread: AtomicUsize,
}

/// The reader of the source's buffered changes. Dropping it ends the watch.
pub(super) struct Feed {
    spool: Arc<Spool>,
    extents: mpsc::UnboundedReceiver<Extent>,
    /// The task that reads the watch. It ends only with an error.
    watcher: JoinHandle<anyhow::Error>,
}

impl Drop for Feed {
    fn drop(&mut self) {
        self.watcher.abort();
    }
}

impl Feed {
    /// Starts watching the source etcd at the revision `from`, inclusive. The caller must drop duplicates: it
    /// already has some or all changes of `from`, and a failover to another member repeats the last revision.
    pub(super) fn start(etcd: &Etcd, from: i64, session: &Session) -> anyhow::Result<Self> {
        let spool = Arc::new(Spool { file: Scratch::new()?, unread: AtomicUsize::new(0) });
        // The channel can be unbounded: each message is a 16-byte offset and length, and the changes
        // themselves are in the temporary file.
        let (sender, extents) = mpsc::unbounded_channel();
        let watcher = Watcher {
            etcd: etcd.clone(),
            session: session.clone(),
            revision: from,
            spool: Arc::clone(&spool),
            offset: 0,
            sender,
        };
        Ok(Self { spool, extents, watcher: tokio::spawn(watcher.run()) })
    }

    /// Waits for the next complete transactions. Cancel safe. Must not be called again after an error.
    pub(super) async fn next(&mut self) -> anyhow::Result<Vec<Change>> {
        let Some(first) = self.extents.recv().await else { return Err((&mut self.watcher).await?) };
        let (mut batch, mut bytes, mut extent) = (FollowRequest::default(), 0, Some(first));
        while let Some((offset, length)) = extent {
            let mut encoded = vec![0; length];
            self.spool
                .file
                .file()
                .read_exact_at(&mut encoded, offset)
                .context("cannot read the buffered changes")?;
            self.spool.unread.fetch_sub(1, Ordering::Release);
            batch.merge(&encoded[..])?;
            bytes += length;
            extent = (bytes < BATCH_BYTES).then(|| self.extents.try_recv().ok()).flatten();
        }
        Ok(batch.changes)
    }
}

/// The task that copies the source's watch into the spool file.
struct Watcher {
    etcd: Etcd,
    session: Session,
    /// The last revision that was written to the temporary file. A new watch starts at this revision and not
    /// at the next: etcd 3.4.23 and other versions silently omit the deletions of a watch's first revision if
    /// they were compacted to exactly that revision.
    revision: i64,
    spool: Arc<Spool>,
    offset: u64,
    sender: mpsc::UnboundedSender<Extent>,
}

impl Watcher {
    async fn run(mut self) -> anyhow::Error {
        let mut watch = None;
        loop {
            match self.read(&mut watch).await {
                Ok(changes) => {
                    if let Err(error) = self.append(changes) {
                        return error;
                    }
                }
                Err(error) if error.is::<Compacted>() => return error,
                Err(error) => {
                    self.session.note(&format!("the etcd is unreachable ({error:#}); trying again"));
                    watch = None;
                    tokio::time::sleep(RETRY_DELAY).await;
                    while self.etcd.reconnect().await.is_err() {
                        tokio::time::sleep(RETRY_DELAY).await;
                    }
                }
            }
        }
    }

    async fn read(&self, watch: &mut Option<Watch>) -> anyhow::Result<Vec<Change>> {
        let watch = match watch {
            Some(watch) => watch,
            None => watch.insert(Watch::open(&self.etcd, self.revision).await?),
        };
        let probing = async {
            loop {
                tokio::time::sleep(PROBE_INTERVAL).await;
                if let Err(error) = self.etcd.revision().await {
                    return error;
                }
            }
        };
        tokio::select! {
            changes = watch.next() => changes,
            error = probing => Err(error),
        }
    }

    fn append(&mut self, changes: Vec<Change>) -> anyhow::Result<()> {
        for revision in changes.iter().map(|change| position(change).revision) {
            // Every revision has at least one change. So a skipped revision means that the source etcd
            // compacted its deletions before the watch delivered them.
            if revision > self.revision + 1 {
                return Err(Compacted { from: self.revision, compacted: revision - 1 }.into());
            }
            self.revision = revision;
        }
        // Write from the start of the temporary file again whenever the reader has caught up.
        if self.spool.unread.fetch_add(1, Ordering::Acquire) == 0 {
            self.offset = 0;
        }
        let encoded = FollowRequest { changes, ..FollowRequest::default() }.encode_to_vec();
        self.spool.file.file().write_all_at(&encoded, self.offset).with_context(Scratch::trouble)?;
        self.sender.send((self.offset, encoded.len()))?;
        self.offset += encoded.len() as u64;
        Ok(())
    }
}
