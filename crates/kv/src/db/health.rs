//! Tracks whether the database has failed, and whether its files may be damaged.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use tokio::sync::watch;

use crate::engine::quarantine;
use crate::error::StoreError;

#[derive(Debug)]
pub(crate) struct Health {
    dir: PathBuf,
    failed: watch::Sender<Option<Arc<str>>>,
    /// Whether `failed` is set, in a form that is cheap to read on every commit.
    has_failed: AtomicBool,
    is_suspect: AtomicBool,
}

impl Health {
    pub(super) fn new(dir: &Path) -> Self {
        let (has_failed, is_suspect) = Default::default();
        Self { dir: dir.to_owned(), failed: watch::Sender::default(), has_failed, is_suspect }
    }

    /// Rejects all further commits, until the store restarts. The first reason is kept.
    pub(crate) fn fail(&self, reason: &str) {
        if !self.has_failed.swap(true, Ordering::AcqRel) {
            tracing::error!(
                reason,
                "the key-value engine has failed: all keyspaces on this store have stopped"
            );
            self.failed.send_replace(Some(reason.into()));
        }
    }

    pub(super) fn has_failed(&self) -> bool {
        self.has_failed.load(Ordering::Acquire)
    }

    pub(crate) fn subscribe(&self) -> watch::Receiver<Option<Arc<str>>> {
        self.failed.subscribe()
    }

    /// If `error` indicates damaged database files, writes a marker file that makes the store verify them at
    /// its next start.
    pub(crate) fn suspect(&self, error: &StoreError) {
        if error.is_damage() && !self.is_suspect.swap(true, Ordering::Relaxed) {
            quarantine::suspect(&self.dir, error);
        }
    }

    pub(crate) fn is_suspect(&self) -> bool {
        self.is_suspect.load(Ordering::Relaxed)
    }
}
