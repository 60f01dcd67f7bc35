//! `pontoon store`: lists, adds, drains and removes stores.

mod drain;
pub(crate) mod identity;
mod permit;
pub(crate) mod removal;
mod shed;

use clap::Subcommand;
use pontoon_common::{HostPort, UsageError};
use pontoon_proto::etcdserverpb::MemberAddRequest;
use pontoon_proto::etcdserverpb::cluster_client::ClusterClient;
use pontoon_proto::metadata::KEYSPACE;
use pontoon_proto::v1::ListStoresRequest;
use pontoon_registry::DEFAULT_NAME;
use serde::Serialize;
use tonic::Request;
use tonic::metadata::MetadataValue;

use crate::Global;
use crate::connect::{Retry, ask, ask_any};
use crate::output::Hex;
use crate::status::{StoreRow, store_table};

/// The subcommands of `store`.
#[derive(Debug, Subcommand)]
pub(crate) enum StoreCommand {
    /// List all stores, as the contacted store sees them
    #[command(visible_alias = "ls")]
    List,
    /// Remove a store permanently, whether it runs or not
    #[command(visible_alias = "rm")]
    Remove(removal::KickArgs),
    /// Announce a new store, so that it may join a cluster that has an admin; `remove` withdraws the announcement
    Add {
        /// The new store's --advertise-peer
        #[arg(value_name = "HOST:PORT")]
        peer_address: HostPort,
    },
    /// Move replicas and leaders off a store; it stays a member
    Drain(drain::DrainArgs),
    /// Let a drained store take replicas and leaders again
    Undrain {
        /// The store: its name, its peer address or the first digits of its id
        store: String,
    },
    /// Ask some of a store's clients to connect again, so that a load balancer spreads them over other stores
    Shed(shed::ShedArgs),
    /// Check whether the stores' files may still hold permanently deleted keyspaces or logs; exit code 1 if so
    Purges,
    /// Check whether every keyspace keeps its quorum if this store stops now; exit code 1 if not
    CanStop(permit::StopArgs),
    /// Get the cluster's permit to stop a store, which keeps others from stopping a second one; exit code 1 if it is refused
    Permit(permit::PermitArgs),
    /// Create a short-lived token with which one new store may join
    Token(crate::access::operator::JoinTokenArgs),
}

#[derive(Serialize)]
struct Stores {
    cluster: Hex,
    stores: Vec<StoreRow>,
}

/// Runs a subcommand.
pub(crate) async fn run(command: StoreCommand, global: &Global) -> anyhow::Result<()> {
    match command {
        StoreCommand::List => list(global).await,
        StoreCommand::Drain(args) => drain::drain(args, global).await,
        StoreCommand::Undrain { store } => drain::undrain(store, global).await,
        StoreCommand::Shed(args) => shed::shed(args, global).await,
        StoreCommand::Purges => crate::purges::show(global).await,
        StoreCommand::CanStop(args) => permit::can_stop(&args, global).await,
        StoreCommand::Permit(args) => permit::permit(args, global).await,
        StoreCommand::Remove(args) => removal::kick(args, global).await,
        StoreCommand::Add { peer_address } => add(&peer_address, global).await,
        StoreCommand::Token(args) => crate::access::operator::join_token(args, global).await,
    }
}

async fn add(address: &HostPort, global: &Global) -> anyhow::Result<()> {
    #[derive(Serialize)]
    struct Announced {
        store: Hex,
        address: String,
    }
    if address.is_unspecified() {
        return Err(UsageError::new(format!(
            "other stores cannot dial {address}; give the new store's --advertise-peer"
        ))
        .into());
    }
    let added = ask_any(global, Retry::IfNotConnected, async |channel| {
        let peer_ur_ls = vec![format!("http://{address}")];
        let mut request = Request::new(MemberAddRequest { peer_ur_ls, is_learner: false });
        // Select the keyspace `default` explicitly, because the endpoint's host name might select another
        // keyspace.
        request.metadata_mut().insert(KEYSPACE, MetadataValue::from_static(DEFAULT_NAME));
        ClusterClient::new(channel).member_add(request).await
    });
    let store = Hex(added.await?.member.unwrap_or_default().id);
    global.output.print(&Announced { store, address: address.to_string() }, |announced| {
        format!("store {} may join: start it with --advertise-peer {address} and --join", announced.store)
    })
}

async fn list(global: &Global) -> anyhow::Result<()> {
    let answer =
        ask(global, Retry::Always, async |client| client.list_stores(ListStoresRequest {}).await).await?;
    let answer = Stores {
        cluster: Hex(answer.cluster),
        stores: answer.stores.into_iter().map(StoreRow::from).collect(),
    };
    global.output.print(&answer, |answer| store_table(&answer.stores))
}
