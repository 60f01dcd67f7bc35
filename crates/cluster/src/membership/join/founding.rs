//! Keeps a sole founder with an empty directory from founding its cluster again, using the addresses in `--peers`.
//!
//! A store serves its peer listener only once it is a member, and asks to join only before that. So a response from one
//! of the peers proves that the cluster exists, and a join request from each proves that no directory of it is left.
//! While neither has happened, the founder waits.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use pontoon_node::Node;
use pontoon_node::measure::log_limit::LogLimit;
use pontoon_tls::ClientTls;
use tokio::sync::watch;

use super::{JoinNote, ask};

/// The interval between attempts to reach the peers.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);

/// The peer addresses from which no join request has come yet. Clones share their state.
#[derive(Clone, Debug, Default)]
pub(crate) struct AwaitedPeers(watch::Sender<BTreeSet<String>>);

impl AwaitedPeers {
    pub(crate) fn set(&self, peers: &[String]) {
        self.0.send_replace(peers.iter().cloned().collect());
    }

    pub(super) fn has_asked_to_join(&self, address: &str) {
        self.0.send_if_modified(|awaited| awaited.remove(address));
    }

    /// Waits until every peer has asked to join. If one is a member instead, fences the store and never returns.
    pub(crate) async fn wait(&self, node: &Node, tls: Option<&ClientTls>) {
        let mut awaited = self.0.subscribe();
        tokio::select! {
            biased;
            () = async { drop(awaited.wait_for(BTreeSet::is_empty).await) } => {}
            member = self.find_member(tls) => {
                node.refuse_founding(&format!("at {member}"));
                std::future::pending::<()>().await;
            }
        }
    }

    /// Returns the address of the first awaited peer that responds.
    async fn find_member(&self, tls: Option<&ClientTls>) -> String {
        // Every release refuses a join request without a store id, and changes nothing.
        let probe = &JoinNote::new(0, String::new(), String::new(), None, Vec::new());
        let limit = LogLimit::with_backoff();
        loop {
            let awaited = self.0.borrow().clone();
            if limit.allow().is_some() {
                tracing::warn!(
                    ?awaited,
                    "the data directory is empty: waiting until all of --peers have asked to join"
                );
            }
            let request =
                |address: String| async move { ask(&address, "", tls, None, probe).await.map(|_| address) };
            let mut responses: FuturesUnordered<_> = awaited.into_iter().map(request).collect();
            while let Some(response) = responses.next().await {
                if let Ok(address) = response {
                    return address;
                }
            }
            tokio::time::sleep(PROBE_INTERVAL).await;
        }
    }
}
