//! Shutdown: graceful on the first SIGTERM or SIGINT, and immediate on the second.

use std::time::Duration;

use pontoon_node::Node;
use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;

/// The timeout for transferring this store's leaderships at shutdown. Most transfers take one round trip, and
/// the remaining groups hold ordinary elections.
const HAND_OVER_TIMEOUT: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(10);
const POLLS_PER_REQUEST: u32 = 10;

/// Cancels the token at the first SIGTERM or SIGINT and ends the process at the second.
///
/// # Errors
/// The signal handlers cannot be installed.
pub fn watch_signals(stop: CancellationToken) -> std::io::Result<()> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    tokio::spawn(async move {
        for first in [true, false] {
            tokio::select! {
                _ = terminate.recv() => {}
                _ = interrupt.recv() => {}
            }
            if first {
                tracing::info!(
                    "shutting down: transferring leaderships and finishing requests in flight; a second signal exits at once"
                );
                stop.cancel();
            } else {
                std::process::exit(1);
            }
        }
    });
    Ok(())
}

/// Transfers all leaderships, and waits until none is left or the timeout expires.
pub async fn hand_over(node: &Node) {
    node.advertise_stopping();
    let moved = async {
        for poll in 0_u32.. {
            // Repeat the request for transfers that could not start, and for leaderships that arrived meanwhile.
            if poll % POLLS_PER_REQUEST == 0 {
                node.transfer_all_leaderships();
            }
            if node.groups_led() == 0 {
                return;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    if tokio::time::timeout(HAND_OVER_TIMEOUT, moved).await.is_err() {
        tracing::warn!(
            groups = node.groups_led(),
            "shutting down while still leading groups: no other replica could take over"
        );
    }
}
