//! Rereads the backup's key file, so that a rotation needs no restart.

use std::path::PathBuf;
use std::time::Duration;

use pontoon_bucket::{Bucket, Key};

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Keeps the keys of `bucket` equal to those in the file, until the future is dropped. An unusable file changes nothing.
pub(super) async fn watch(path: Option<PathBuf>, bucket: Bucket) {
    let Some(path) = path else { return };
    // A pipe, as from `<(vault read ...)`, can be read only once.
    if !path.is_file() {
        return;
    }
    let mut has_failed = false;
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let file = path.clone();
        let Ok(loaded) = tokio::task::spawn_blocking(move || Key::load(&file)).await else { return };
        let had_failed = std::mem::replace(&mut has_failed, loaded.is_err());
        match loaded {
            Ok(keys) if keys.ids() != bucket.key_ids() => {
                tracing::info!(place = %bucket.place(), keys = ?keys.ids(), "reloaded the backup's key file");
                bucket.replace_keys(keys);
            }
            Err(error) if !had_failed => {
                tracing::error!("the previous backup keys stay in use until their file is fixed: {error}");
            }
            _ => {}
        }
    }
}
