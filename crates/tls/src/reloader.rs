//! Polls certificate files, and reloads a TLS configuration when they change.

use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use crate::files::TlsError;

/// Reloads a TLS configuration when its certificate, key or CA files change.
pub struct Reloader {
    files: Vec<PathBuf>,
    /// Each file's modification time and size at the last read.
    seen: Vec<Option<(SystemTime, u64)>>,
    /// Whether the files were unusable at the last read.
    has_failed: bool,
    reload: Box<dyn Fn() -> Result<(), TlsError> + Send>,
}

impl std::fmt::Debug for Reloader {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Reloader").field("files", &self.files).finish_non_exhaustive()
    }
}

impl Reloader {
    pub(crate) fn new(
        files: Vec<PathBuf>,
        reload: impl Fn() -> Result<(), TlsError> + Send + 'static,
    ) -> Self {
        let seen = stamps(&files);
        Self { files, seen, has_failed: false, reload: Box::new(reload) }
    }

    /// Reloads the files if one of them has changed. Returns whether they were reloaded.
    ///
    /// # Errors
    /// The new files are unusable, and the previous configuration stays in use. Later calls try them again, because a
    /// certificate may become valid, but return no error until the files change.
    pub fn check(&mut self) -> Result<bool, TlsError> {
        let now = stamps(&self.files);
        let has_changed = now != self.seen;
        if !has_changed && !self.has_failed {
            return Ok(false);
        }
        self.seen = now;
        let reloaded = (self.reload)();
        self.has_failed = reloaded.is_err();
        if has_changed { reloaded.map(|()| true) } else { Ok(!self.has_failed) }
    }
}

/// Returns each file's modification time and size. Follows symbolic links, because a mounted Kubernetes
/// secret is updated by switching a link.
fn stamps(files: &[PathBuf]) -> Vec<Option<(SystemTime, u64)>> {
    let stamp = |file: &PathBuf| {
        let metadata = std::fs::metadata(file).ok()?;
        Some((metadata.modified().ok()?, metadata.len()))
    };
    files.iter().map(stamp).collect()
}

/// Checks the files for changes every `interval`, until the future is dropped.
pub async fn watch(mut reloaders: Vec<Reloader>, interval: Duration) {
    // The files may have changed after they were loaded, and before a reloader recorded their state.
    for reloader in &mut reloaders {
        if (reloader.reload)().is_err() {
            // The next check then reports the error.
            reloader.seen.clear();
        }
    }
    loop {
        tokio::time::sleep(interval).await;
        for reloader in &mut reloaders {
            match reloader.check() {
                Ok(false) => {}
                Ok(true) => tracing::info!(files = ?reloader.files, "reloaded the TLS certificates"),
                Err(error) => tracing::error!(
                    %error,
                    "cannot reload the TLS certificates; the previous ones stay in use until the file is fixed"
                ),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, Mutex};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_file_that_has_changed_before_its_reloader_was_created_is_reloaded() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let (path, loaded) = (file.path().to_owned(), Arc::new(Mutex::new("old".to_owned())));
        std::fs::write(&path, "renewed").unwrap();
        let configuration = Arc::clone(&loaded);
        let reloader = Reloader::new(vec![path.clone()], move || {
            *configuration.lock().unwrap() = std::fs::read_to_string(&path).unwrap();
            Ok(())
        });
        let interval = Duration::from_secs(5);
        tokio::time::timeout(2 * interval, watch(vec![reloader], interval)).await.unwrap_err();
        assert_eq!(*loaded.lock().unwrap(), "renewed");
    }
}
