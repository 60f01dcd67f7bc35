//! A store's startup stage. Readiness checks and early requests depend on it.

use std::time::Duration;

use pontoon_platform::task::in_order;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// The stages of a store's startup, in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum StartupStage {
    /// The store performs the startup handshake with its peers. A store with a stale data directory must not take part in
    /// any group.
    Handshake,
    /// The store is opening its replicas.
    Opening,
    /// All replicas that the store knew at startup are open.
    Serving,
}

/// A read-only view of one store's startup stage.
#[derive(Clone, Debug)]
pub struct Stages {
    stage: watch::Receiver<StartupStage>,
    /// Cancelled when the store stops accepting connections.
    pub(crate) draining: CancellationToken,
}

impl Stages {
    /// Returns the sender that advances a store's startup stage, and a read-only view that begins at the
    /// first stage.
    #[must_use]
    pub fn at_start() -> (watch::Sender<StartupStage>, Self) {
        let (progress, stage) = watch::channel(StartupStage::Handshake);
        (progress, Self { stage, draining: CancellationToken::new() })
    }

    /// Whether the store has completed its startup and serves clients.
    #[must_use]
    pub fn serves(&self) -> bool {
        *self.stage.borrow() == StartupStage::Serving
    }

    /// Whether the store wants new clients.
    pub(crate) fn is_ready(&self) -> bool {
        self.serves() && !self.draining.is_cancelled()
    }

    /// Waits until the store has reached `stage`. Returns `false` if that takes longer than `max`.
    pub async fn reached(&self, stage: StartupStage, max: Duration) -> bool {
        let mut now = self.stage.clone();
        let reached = in_order(now.wait_for(|now| *now >= stage));
        matches!(tokio::time::timeout(max, reached).await, Ok(Ok(_)))
    }
}
