//! A node of openraft whose log is in `pontoon-storage`. `log.rs` is the adapter. Each run adds one command:
//!
//!     cargo run --manifest-path examples/openraft/Cargo.toml -- DIRECTORY COMMAND
//!
//! `cargo test` also runs openraft's own storage tests against the adapter.

mod log;
mod machine;

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::Arc;

use openraft::errors::{RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{RPCOption, RaftNetworkFactory, RaftNetworkV2};
use openraft::raft::{AppendEntriesRequest, AppendResult, SnapshotResponse, VoteRequest, VoteResponse};
use openraft::type_config::alias::VoteOf;
use openraft::{BasicNode, Config, Raft, SnapshotPolicy};
use pontoon_raft_core::GroupId;
use pontoon_storage::{LogStore, Options};

use crate::log::Log;
use crate::machine::{Machine, Snapshot};

openraft::declare_raft_types!(pub Types: D = String, R = usize);

type Error = Box<dyn std::error::Error>;

/// Starts the node in `directory` and applies `command`. Returns the number of commands of all runs.
async fn run(directory: &Path, command: String) -> Result<usize, Error> {
    let (store, _) = LogStore::open(directory, Options::default())?;
    // openraft cannot run with a log that may have lost an acknowledged entry. Replace such a node, unless it is alone.
    if store.in_doubt() {
        store.settle_doubt()?;
    }
    // The state is not durable, so the log must not be purged.
    let config = Arc::new(Config { snapshot_policy: SnapshotPolicy::Never, ..Config::default() }.validate()?);
    let raft =
        Raft::new(1, config, NoPeers, Log::open(store.clone(), GroupId(1))?, Machine::default()).await?;
    if !raft.is_initialized().await? {
        raft.initialize(BTreeMap::from([(1, BasicNode::default())])).await?;
    }
    raft.wait(None).current_leader(1, "the election").await?;
    let commands = raft.client_write(command).await?.data;
    raft.shutdown().await?;
    store.close();
    Ok(commands)
}

#[tokio::main]
async fn main() -> Result<(), Error> {
    let mut arguments = std::env::args().skip(1);
    let (directory, command) = arguments.next().zip(arguments.next()).ok_or("expected DIRECTORY COMMAND")?;
    println!("commands in the log: {}", run(Path::new(&directory), command).await?);
    Ok(())
}

/// The network of a group with one node.
struct NoPeers;

type Rpc<T, E = RPCError<Types>> = Result<T, E>;

fn unreachable<T, E: From<Unreachable<Types>>>() -> Rpc<T, E> {
    Err(Unreachable::new(&io::Error::other("this example has no peers")).into())
}

impl RaftNetworkFactory<Types> for NoPeers {
    type Network = Self;

    async fn new_client(&mut self, _: u64, _: &BasicNode) -> Self {
        Self
    }
}

impl RaftNetworkV2<Types> for NoPeers {
    type SnapshotData = Vec<String>;

    async fn append_entries(
        &mut self,
        _: AppendEntriesRequest<Types>,
        _: RPCOption,
    ) -> Rpc<AppendResult<Types>> {
        unreachable()
    }

    async fn full_snapshot(
        &mut self,
        _: VoteOf<Types>,
        _: Snapshot,
        _: impl Future<Output = ReplicationClosed> + Send + 'static,
        _: RPCOption,
    ) -> Rpc<SnapshotResponse<Types>, StreamingError<Types>> {
        unreachable()
    }

    async fn vote(&mut self, _: VoteRequest<Types>, _: RPCOption) -> Rpc<VoteResponse<Types>> {
        unreachable()
    }
}

#[cfg(test)]
mod tests {
    use openraft::StorageError;
    use openraft::testing::log::{StoreBuilder, Suite};
    use tempfile::TempDir;

    use super::*;

    struct Builder;

    impl StoreBuilder<Types, Log, Machine, TempDir> for Builder {
        async fn build(&self) -> Result<(TempDir, Log, Machine), StorageError<Types>> {
            let (directory, mut options) = (tempfile::tempdir().unwrap(), Options::default());
            options.segment_bytes = 256 << 10;
            let (store, _) = LogStore::open(directory.path(), options).unwrap();
            Ok((directory, Log::open(store, GroupId(1)).unwrap(), Machine::default()))
        }
    }

    #[tokio::test]
    async fn the_adapter_passes_the_storage_tests_of_openraft() -> Result<(), StorageError<Types>> {
        Suite::test_all(Builder).await
    }

    #[test]
    fn a_restarted_node_has_its_commands() -> Result<(), Error> {
        let directory = tempfile::tempdir()?;
        for count in 1..=3 {
            // Dropping the runtime ends openraft's tasks, which hold the store's lock.
            let runtime = tokio::runtime::Runtime::new()?;
            assert_eq!(runtime.block_on(run(directory.path(), "a".to_owned()))?, count);
        }
        Ok(())
    }
}
