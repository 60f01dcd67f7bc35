//! Retries of a command whose client the group has forgotten.

use std::pin::pin;

use futures_util::{StreamExt as _, stream};
use pontoon_node::{ClusterError, GroupHandle, MemoryState, RequestId};

use crate::managed::{builder, in_time, start};
use crate::store::{Setup, shutdown};
use crate::support::until;

/// Counts the commands that are not empty. With `FAILS`, such a command stops the replica.
#[derive(Default)]
struct Count<const FAILS: bool>(u8);

impl<const FAILS: bool> MemoryState for Count<FAILS> {
    fn apply(&mut self, command: &[u8]) -> Vec<u8> {
        assert!(!FAILS || command.is_empty(), "the test asked for a panic");
        self.0 += u8::from(!command.is_empty());
        vec![self.0]
    }
    fn query(&self, _: &[u8]) -> Vec<u8> {
        vec![self.0]
    }
    fn snapshot(&self) -> Vec<u8> {
        vec![self.0]
    }
    fn restore(snapshot: &[u8]) -> Result<Self, Box<dyn std::error::Error + Send + Sync>> {
        Ok(Self(snapshot[0]))
    }
}

/// Sends commands from enough clients to evict all earlier ones.
async fn evict(group: &GroupHandle) {
    let propose = |client| async move {
        group.propose_once(RequestId { client, sequence: 1 }, "").await.unwrap();
    };
    stream::iter(1_000..1_000 + (1 << 16)).for_each_concurrent(1024, propose).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_retry_is_rejected_after_its_client_was_evicted() {
    let (setup, mut stores) = (Setup::new(3), Vec::new());
    for id in 1..=3 {
        let builder = || {
            let builder = builder(&setup, id, &[1, 2, 3]).configure(|node| {
                node.propose_timeout = std::time::Duration::from_secs(100);
                node.compact_after_bytes = 16 << 20;
            });
            if id == 1 { builder.manage::<Count<true>>() } else { builder.manage::<Count<false>>() }
        };
        stores.push(start(builder).await.unwrap());
    }
    let failing = in_time(stores[0].create_group("a", 3)).await.unwrap();
    let healthy = in_time(stores[1].group("a")).await.unwrap();
    let (id, since) = (RequestId { client: 7, sequence: 1 }, failing.applied_index().await.unwrap());
    failing.propose_since(id, since, "").await.unwrap();

    let once = RequestId { client: 9, sequence: 1 };
    failing.propose_once(once, "").await.unwrap();

    // The command commits, but its store stops before it responds. The retry starts when the future is polled again.
    let mut proposal = pin!(failing.propose("add"));
    assert!(futures_util::FutureExt::now_or_never(&mut proposal).is_none());
    until("the first attempt", || async { (healthy.query("").await.unwrap()[..] == [1]).then_some(()) })
        .await;
    evict(&healthy).await;
    let retried = proposal.await;
    assert_eq!(healthy.query("").await.unwrap()[..], [1], "the retry returned {retried:?}");
    assert_eq!(retried, Err(ClusterError::SessionExpired));

    // The same holds for the caller's own retries.
    assert_eq!(healthy.propose_since(id, since, "").await, Err(ClusterError::SessionExpired));
    assert_eq!(healthy.propose_once(once, "add").await, Err(ClusterError::SessionExpired));
    assert_eq!(healthy.propose_once(RequestId { client: 10, sequence: 1 }, "").await.unwrap()[..], [1]);
    let (fresh, now) = (RequestId { client: 8, sequence: 1 }, healthy.applied_index().await.unwrap());
    assert_eq!(healthy.propose_since(fresh, now, "").await.unwrap()[..], [1]);
    // This store's replica has stopped, so its first attempt has an outdated index.
    assert_eq!(stores[0].group("a").await.unwrap().propose("").await.unwrap()[..], [1]);
    shutdown(stores).await;
}

/// Replies to each command with the command.
#[derive(Default)]
struct Echo;

impl MemoryState for Echo {
    fn apply(&mut self, command: &[u8]) -> Vec<u8> {
        command.to_vec()
    }
    fn snapshot(&self) -> Vec<u8> {
        Vec::new()
    }
    fn restore(_: &[u8]) -> Result<Self, Box<dyn std::error::Error + Send + Sync>> {
        Ok(Self)
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replies_are_remembered_up_to_the_configured_size() {
    let setup = Setup::new(1);
    let store =
        builder(&setup, 1, &[1]).manage::<Echo>().remembered_reply_bytes(10_000).start().await.unwrap();
    let group = in_time(store.create_group("a", 1)).await.unwrap();
    for (bytes, repeated) in [(10_000, Ok(10_000)), (10_001, Err(ClusterError::ReplyLost))] {
        let (id, command) = (RequestId { client: 7, sequence: bytes as u64 }, vec![1; bytes]);
        assert_eq!(group.propose_once(id, &command).await.unwrap(), command);
        assert_eq!(group.propose_once(id, &command).await.map(|reply| reply.len()), repeated);
    }
    store.shutdown().await;
}
