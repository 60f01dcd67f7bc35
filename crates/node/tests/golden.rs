//! Opens the directory of a managed store that an earlier release wrote.
//!
//! `tests/golden/managed-0.3.0.tar.gz` was packed from the output of [`write`] at that release. The store did not shut down, so its
//! log has batches of commands that no snapshot covers. `managed-0.4.tar.gz` is the same at the cluster version 0.4, whose
//! registry has the versions of state types. `managed-0.5.tar.gz` also has commands with prerequisites.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use pontoon_node::internal::RegistryMachine;
use pontoon_node::{Bytes, MemoryState, RequestId, Store, StoreId};
use pontoon_registry::{ClusterVersion, Registry};
use tokio::net::TcpListener;

const GROUP: &str = "counts";
const CLIENTS: u8 = 50;
const COMMANDS: u8 = 10;
const REQUEST: RequestId = RequestId { client: 7, sequence: 1 };

/// Counts each client's commands. A command is the client's number, and its reply the new count.
#[derive(Default)]
struct Counts(Vec<u8>);

impl MemoryState for Counts {
    const VERSION: u32 = 2;

    fn apply(&mut self, command: &[u8]) -> Vec<u8> {
        self.0.resize(CLIENTS.into(), 0);
        let count = &mut self.0[usize::from(command[0])];
        *count += 1;
        vec![*count]
    }
    fn query(&self, _: &[u8]) -> Vec<u8> {
        self.0.clone()
    }
    fn snapshot(&self) -> Vec<u8> {
        self.0.clone()
    }
    fn restore(snapshot: &[u8]) -> Result<Self, Box<dyn std::error::Error + Send + Sync>> {
        Ok(Self(snapshot.to_vec()))
    }
}

/// Returns the cluster version in a store's checkpoint of the registry.
pub(crate) fn stored_version(dir: &Path) -> ClusterVersion {
    let (_, registry) = RegistryMachine::open(&dir.join("registry"), Registry::default()).unwrap();
    Arc::clone(&registry.borrow()).version()
}

async fn start(dir: &Path) -> Store {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let members = [(StoreId(1), "127.0.0.1:1".to_owned())];
    let builder = Store::builder(StoreId(1), dir, members).listener(listener).founding_delay(Duration::ZERO);
    builder.configure_log(|log| log.segment_bytes = 1 << 20).manage::<Counts>().start().await.unwrap()
}

#[tokio::test]
#[ignore = "writes a golden directory to PONTOON_GOLDEN"]
async fn write() {
    let store = start(std::env::var("PONTOON_GOLDEN").unwrap().as_ref()).await;
    let group = store.create_group(GROUP, 1).await.unwrap();
    for _ in 0..COMMANDS {
        let replies = join_all((0..CLIENTS).map(|client| group.propose([client]))).await;
        assert!(replies.iter().all(Result::is_ok));
    }
    assert!(group.applied_index().await.unwrap().0 < 100, "the commands share no entries");
    group.propose_once(REQUEST, [0]).await.unwrap();
    let applied = group.applied_index().await.unwrap();
    group.propose_if(applied, [2]).await.unwrap();
    group.propose_if(applied, [3]).await.unwrap_err();
    std::process::exit(0);
}

#[tokio::test]
async fn the_batches_and_request_ids_of_release_0_3_are_applied_once() {
    let dir = tempfile::tempdir().unwrap();
    let golden = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden/managed-0.3.0.tar.gz");
    pontoon_testing::unpack(&golden, dir.path());
    let store = start(dir.path()).await;
    let group = store.group(GROUP).await.unwrap();
    assert_eq!(group.propose_once(REQUEST, [0]).await.unwrap()[..], [COMMANDS + 1]);
    let expected: Vec<_> = (0..CLIENTS).map(|client| COMMANDS + u8::from(client == 0)).collect();
    assert_eq!(group.query("").await.unwrap(), expected);
    assert_eq!(group.propose([1]).await.unwrap()[..], [COMMANDS + 1]);
    store.shutdown().await;
}

#[tokio::test]
async fn the_groups_of_release_0_3_keep_their_versions_until_the_upgrade_is_finalized() {
    let dir = tempfile::tempdir().unwrap();
    let golden = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden/managed-0.3.0.tar.gz");
    pontoon_testing::unpack(&golden, dir.path());
    let store = start(dir.path()).await;
    let groups = [store.group(GROUP).await.unwrap(), store.create_group("new", 1).await.unwrap()];
    assert_eq!(groups[0].version().await, Ok(0));
    // The entry with which that release finalizes one group.
    store.node().propose(groups[0].id(), Bytes::from_static(b"\x01\0\0\0PNSV")).await.unwrap();
    assert_eq!(join_all(groups.iter().map(|group| group.version())).await, [Ok(1), Ok(0)]);
    assert_eq!(stored_version(dir.path()), ClusterVersion::V0_4, "a rollback to 0.4 is possible");

    store.finalize_upgrade().await.unwrap();
    assert_eq!(join_all(groups.iter().map(|group| group.version())).await, [Ok(2), Ok(2)]);
    assert_eq!(stored_version(dir.path()), ClusterVersion::LATEST);
    store.shutdown().await;
}

#[tokio::test]
async fn the_finalized_versions_of_the_cluster_version_0_4_are_kept() {
    let dir = tempfile::tempdir().unwrap();
    let golden = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden/managed-0.4.tar.gz");
    pontoon_testing::unpack(&golden, dir.path());
    assert_eq!(stored_version(dir.path()), ClusterVersion::V0_4);
    let store = start(dir.path()).await;
    // The group's log has only the version of its commands, which is 0.
    let group = store.group(GROUP).await.unwrap();
    assert_eq!(group.version().await, Ok(2));
    assert_eq!(group.propose_once(REQUEST, [0]).await.unwrap()[..], [COMMANDS + 1]);
    assert_eq!(group.propose([1]).await.unwrap()[..], [COMMANDS + 1]);
    store.shutdown().await;
}

#[tokio::test]
async fn the_prerequisites_of_the_cluster_version_0_5_have_the_same_outcomes() {
    let dir = tempfile::tempdir().unwrap();
    let golden = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden/managed-0.5.tar.gz");
    pontoon_testing::unpack(&golden, dir.path());
    assert_eq!(stored_version(dir.path()), ClusterVersion::V0_5);
    let store = start(dir.path()).await;
    let group = store.group(GROUP).await.unwrap();
    assert_eq!(group.propose_once(REQUEST, [0]).await.unwrap()[..], [COMMANDS + 1]);
    assert_eq!(group.query("").await.unwrap()[..4], [COMMANDS + 1, COMMANDS, COMMANDS + 1, COMMANDS]);
    store.shutdown().await;
}
