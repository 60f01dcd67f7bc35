//! Joins a new store to a running cluster. The store asks the known stores one after another until one admits it or refuses
//! permanently. It persists its join state before asking, so it can be killed at any point and resumes on restart.
//!
//! The registry decides. It checks the id, name, address and data-directory id, and assigns the number of the store's replica of
//! the meta group. The store starts from the cluster's initial registry, which precedes the log's first entry, and applies the
//! same log as every other store. A replica of any other group starts empty and waits for the group's leader.

use std::path::Path;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use pontoon_node::internal::RegistryMachine;
use pontoon_node::state_machine::StateMachine as _;
use pontoon_platform::task::spawn_blocking;
use pontoon_proto::peer::features;
use pontoon_proto::peer::v1::membership_client::MembershipClient;
use pontoon_proto::peer::v1::{JoinOutcome, JoinReply, JoinRequest, KnownStore};
use pontoon_raft_core::types::StoreId;
use pontoon_registry::{Registry, StoreRecord};
use pontoon_storage::{Header, LogStore};
use pontoon_tls::ClientTls;
use tonic::Request;
use tonic::transport::Endpoint;

use crate::net::rpc;
use pontoon_common::{HostPort, OperatorToken, UsageError, one_line};

mod founding;
mod note;
mod service;

pub(crate) use founding::AwaitedPeers;
pub use note::{Granted, JoinNote, Peer};
use service::{FEATURES_METADATA, PROTOCOL_VERSION, TOKEN_METADATA};
pub use service::{JoinAttempt, JoinAudit, JoinRules, MembershipService, UnannouncedJoins};

/// The interval between join requests to each known store.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The timeout of a join request. The store that handles it must commit a registry change, which waits for
/// the disks of a quorum.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(6);
/// While a joining store keeps waiting for the same reason, it logs that reason once per this many rounds of
/// join requests.
const LOG_EVERY_ATTEMPTS: u64 = 10;
/// The most peer addresses that a joining store collects from the responses to its join requests. A join
/// never needs more.
const REMOTES_MAX: usize = 64;

/// Retries until the cluster admits this store, and records the result in `note` (the contents of the `JOIN`
/// file).
///
/// # Errors
/// A store refuses permanently (exit code 2), or the directory cannot be written.
pub fn request_join<'a>(
    dir: &'a Path,
    client: &'a str,
    tls: Option<&'a ClientTls>,
    note: &'a mut JoinNote,
) -> BoxFuture<'a, anyhow::Result<()>> {
    request_join_with_token(dir, client, tls, None, note)
}

/// Like [`request_join`], and presents a join token if there is one.
///
/// # Errors
/// See [`request_join`].
pub fn request_join_with_token<'a>(
    dir: &'a Path,
    client: &'a str,
    tls: Option<&'a ClientTls>,
    token: Option<&'a OperatorToken>,
    note: &'a mut JoinNote,
) -> BoxFuture<'a, anyhow::Result<()>> {
    ask_all(dir, client, tls, token, note).boxed()
}

async fn ask_all(
    dir: &Path,
    client: &str,
    tls: Option<&ClientTls>,
    token: Option<&OperatorToken>,
    note: &mut JoinNote,
) -> anyhow::Result<()> {
    let mut rounds = 0;
    let mut last_logged = String::new();
    loop {
        let mut why = Vec::new();
        for address in note.remotes.clone() {
            let reply = match ask(&address, client, tls, token, note).await {
                Ok(reply) => reply,
                Err(error) => {
                    why.push(format!("{address}: {error}"));
                    continue;
                }
            };
            let learned = learn(note, &reply);
            match reply.outcome() {
                JoinOutcome::Accepted => {
                    note.granted = Some(granted(reply));
                    tracing::info!(at = %address, "the cluster has admitted this store");
                    return Ok(());
                }
                JoinOutcome::Refused => {
                    return Err(UsageError::new(format!(
                        "--data-dir {}: {address} refuses to admit this store: {}",
                        dir.display(),
                        reply.reason
                    ))
                    .into());
                }
                JoinOutcome::Retry | JoinOutcome::Unspecified => {
                    if learned {
                        let (note, dir) = (note.clone(), dir.to_owned());
                        spawn_blocking(move || note.save(&dir)).await??;
                    }
                    why.push(format!("{address}: {}", reply.reason));
                }
            }
        }
        let why = why.join("; ");
        if why != last_logged || rounds % LOG_EVERY_ATTEMPTS == 0 {
            tracing::warn!(why, "not admitted to the cluster yet: asking again each second");
            last_logged = why;
        }
        rounds += 1;
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

async fn ask(
    address: &str,
    client: &str,
    tls: Option<&ClientTls>,
    token: Option<&OperatorToken>,
    note: &JoinNote,
) -> Result<JoinReply, String> {
    let request = JoinRequest {
        protocol_version: PROTOCOL_VERSION,
        cluster: note.cluster.unwrap_or(0),
        store: note.store,
        lineage: note.lineage,
        name: note.name.clone(),
        peer_address: note.peer_address.clone(),
        client_address: client.to_owned(),
    };
    let mut request = Request::new(request);
    request.metadata_mut().insert(FEATURES_METADATA, features::SUPPORTED.into());
    if let Some(token) = token.and_then(|token| token.text().parse().ok()) {
        request.metadata_mut().insert(TOKEN_METADATA, token);
    }
    let asked = async {
        let endpoint = Endpoint::from_shared(format!("http://{address}")).map_err(|e| e.to_string())?;
        let channel = rpc::connect(endpoint.connect_timeout(REQUEST_TIMEOUT), tls.cloned()).await;
        let channel = channel.map_err(|e| one_line(&e.into()))?;
        let mut membership = MembershipClient::new(channel);
        membership.join(request).await.map(tonic::Response::into_inner).map_err(|s| s.message().to_owned())
    };
    tokio::time::timeout(REQUEST_TIMEOUT, asked)
        .await
        .map_err(|_| format!("no answer within {REQUEST_TIMEOUT:?}"))?
}

/// Adds the peer addresses in `reply` to `note` (the contents of the `JOIN` file), and returns whether any
/// was new.
fn learn(note: &mut JoinNote, reply: &JoinReply) -> bool {
    let before = note.remotes.len();
    for store in &reply.stores {
        let fits = store.peer_address.parse::<HostPort>().is_ok_and(|a| !a.is_unspecified());
        if fits
            && store.peer_address != note.peer_address
            && note.remotes.len() < REMOTES_MAX
            && !note.remotes.contains(&store.peer_address)
        {
            note.remotes.push(store.peer_address.clone());
        }
    }
    note.remotes.len() > before
}

fn granted(reply: JoinReply) -> Granted {
    let peers = |stores: Vec<KnownStore>| {
        stores
            .into_iter()
            .map(|s| Peer { store: s.store, name: s.name, peer_address: s.peer_address })
            .collect()
    };
    Granted {
        cluster: reply.cluster,
        store: reply.store,
        replica_number: reply.replica_number,
        stores: peers(reply.stores),
        founders: peers(reply.founders),
        election_timer_ms: reply.election_timer_ms,
    }
}

/// Initialises the data directory of a store that the cluster has admitted. The log's header, which marks the
/// directory as initialised, is written last, so the whole step is repeated after a crash.
///
/// # Errors
/// The directory cannot be written.
pub fn establish(dir: &Path, log: &LogStore, note: &JoinNote, client: &str) -> anyhow::Result<()> {
    let Some(granted) = &note.granted else { return Ok(()) };
    // Recreate the registry as it was before the meta group's first entry; this store then applies the same log.
    let founders = granted.founders.iter().map(|s| StoreRecord {
        store: s.store,
        name: s.name.clone(),
        peer_address: s.peer_address.clone(),
        ..StoreRecord::default()
    });
    let mut registry = Registry::bootstrap(founders);
    registry.election_timer_ms = granted.election_timer_ms;
    let (mut machine, _) = RegistryMachine::open(&dir.join("meta"), registry)?;
    machine.sync()?;
    log.initialize(Header {
        cluster: granted.cluster,
        store: StoreId(granted.store),
        name: note.name.clone(),
        peer_address: note.peer_address.clone(),
        client_address: client.to_owned(),
    })?;
    Ok(())
}
