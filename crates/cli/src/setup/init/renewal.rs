//! `pontoon init --keep-renewing`: renews the certificates of stores that read them from the same directory.

use std::path::Path;
use std::time::Duration;

use pontoon_common::now_ms;
use pontoon_tls::issue::BACKDATE;
use tokio::signal::unix::{SignalKind, signal};

use super::{ADMIN, Setup};
use crate::setup::existing;

/// The interval between two looks at the certificates. Sleeping until they are due would miss the time of a suspended machine.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Returns whether a certificate in the cluster's directory is missing, or has less than a third of its lifetime left.
fn is_due(dir: &Path) -> anyhow::Result<bool> {
    let mut files = vec![Setup::admin_dir(dir).join(format!("{ADMIN}.pem"))];
    for name in existing::store_names(&dir.join("stores"))? {
        files.extend(["store.pem", "peer.pem"].map(|file| Setup::store_dir(dir, &name).join(file)));
    }
    for file in files {
        let Some(certificate) = existing::certificate(&file)? else { return Ok(true) };
        let lifetime = Duration::from_millis(certificate.ends_ms.saturating_sub(certificate.begins_ms));
        if Duration::from_millis(certificate.ends_ms.saturating_sub(now_ms()))
            < lifetime.saturating_sub(BACKDATE) / 3
        {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Calls `renew` whenever the certificates are due, until SIGTERM or SIGINT.
pub(super) async fn run(dir: &Path, renew: impl Fn() -> anyhow::Result<()>) -> anyhow::Result<()> {
    // A container's first process ignores signals for which it has no handler.
    let (mut terminate, mut interrupt) = (signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?);
    loop {
        if is_due(dir)? {
            renew()?;
        }
        tokio::select! {
            () = tokio::time::sleep(CHECK_INTERVAL) => {}
            _ = terminate.recv() => return Ok(()),
            _ = interrupt.recv() => return Ok(()),
        }
    }
}
