//! A slow snapshot delays only its own group.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use pontoon_node::MemoryState;

use crate::managed::{builder, in_time};
use crate::store::Setup;
use crate::support::until;

static IS_BLOCKED: AtomicBool = AtomicBool::new(false);
static SNAPSHOTS: AtomicUsize = AtomicUsize::new(0);
static IS_RELEASED: AtomicBool = AtomicBool::new(false);

/// After the command "slow", snapshots block until the test releases them, or for 30 s.
#[derive(Default)]
struct Gated(bool);

impl MemoryState for Gated {
    fn apply(&mut self, command: &[u8]) -> Vec<u8> {
        self.0 |= command == b"slow";
        Vec::new()
    }
    fn snapshot(&self) -> Vec<u8> {
        let began = Instant::now();
        while self.0 && !IS_RELEASED.load(Ordering::SeqCst) {
            IS_BLOCKED.store(true, Ordering::SeqCst);
            IS_RELEASED.fetch_or(began.elapsed() > Duration::from_secs(30), Ordering::SeqCst);
            std::thread::sleep(Duration::from_millis(1));
        }
        SNAPSHOTS.fetch_add(1, Ordering::SeqCst);
        Vec::new()
    }
    fn restore(_: &[u8]) -> Result<Self, Box<dyn std::error::Error + Send + Sync>> {
        Ok(Self::default())
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn other_groups_write_read_and_sync_during_a_snapshot() {
    let setup = Setup::new(1);
    let builder = builder(&setup, 1, &[1]).manage::<Gated>();
    let builder = builder.configure(|node| (node.apply_threads, node.compact_after_entries) = (1, 5));
    let store = builder.start().await.unwrap();
    let slow = in_time(store.create_group("slow", 1)).await.unwrap();
    let other = store.create_group("other", 1).await.unwrap();
    let writer = slow.clone();
    let writer = tokio::spawn(async move {
        while !IS_BLOCKED.load(Ordering::SeqCst) {
            writer.propose("slow").await.unwrap();
        }
    });
    until("the snapshot", || async { IS_BLOCKED.load(Ordering::SeqCst).then_some(()) }).await;
    // More queries than the runtime has workers.
    let query = |group: pontoon_node::GroupHandle| tokio::spawn(async move { group.query("").await });
    let queries = [(); 4].map(|()| query(slow.clone()));

    while SNAPSHOTS.load(Ordering::SeqCst) < 3 {
        other.propose("fast").await.unwrap();
        other.query("").await.unwrap();
    }
    store.create_group("third", 1).await.unwrap().propose("fast").await.unwrap();
    assert!(!IS_RELEASED.swap(true, Ordering::SeqCst), "the other groups waited for the snapshot");
    for query in queries {
        query.await.unwrap().unwrap();
    }
    writer.await.unwrap();
    store.shutdown().await;
}
