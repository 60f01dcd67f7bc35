//! Creates the keyspaces of a test.

use std::time::Duration;

use anyhow::{Context as _, bail};
use pontoon_proto::v1::admin_client::AdminClient;
use pontoon_proto::v1::keyspaces_client::KeyspacesClient;
use pontoon_proto::v1::{CreateKeyspaceRequest, CreateManyRequest, NewKeyspace};
use tokio::task::JoinSet;
use tokio::time::Instant;
use tonic::Code;
use tonic::transport::{Channel, Endpoint};

use crate::cluster::STORES;

/// The time limit for creating a keyspace.
const CREATE_TIMEOUT: Duration = Duration::from_secs(300);
/// Keyspaces created per request.
const CREATE_BATCH: usize = 500;

/// Creates the keyspaces `w0`, `w1` and so on, each with `replicas` replicas.
pub(crate) async fn make_keyspaces(address: &str, keyspaces: u64, replicas: usize) -> anyhow::Result<()> {
    let client = admin(address).await?;
    let mut tasks = JoinSet::new();
    for worker in 0..8 {
        let mut client = client.clone();
        tasks.spawn(async move {
            for n in (worker..keyspaces).step_by(8) {
                let until = Instant::now() + CREATE_TIMEOUT;
                loop {
                    let request = CreateKeyspaceRequest { name: format!("w{n}"), replicas: replicas as u32 };
                    match client.create_keyspace(request).await {
                        Ok(_) => break,
                        // An earlier attempt has created the keyspace.
                        Err(status) if status.code() == Code::AlreadyExists => break,
                        Err(status) if Instant::now() > until => return Err(status),
                        Err(_) => tokio::time::sleep(Duration::from_millis(200)).await,
                    }
                }
            }
            Ok(())
        });
    }
    while let Some(made) = tasks.join_next().await {
        made?.context("creating the keyspaces")?;
    }
    Ok(())
}

pub(crate) async fn admin(address: &str) -> anyhow::Result<AdminClient<Channel>> {
    Ok(AdminClient::new(Endpoint::from_shared(format!("http://{address}"))?.connect().await?))
}

/// Creates the keyspaces in batches.
pub(crate) async fn make_all(address: &str, keyspaces: u64) -> anyhow::Result<()> {
    let channel = Endpoint::from_shared(format!("http://{address}"))?.connect().await?;
    let new = |n: &u64| NewKeyspace { name: format!("w{n}"), ..NewKeyspace::default() };
    let all: Vec<u64> = (0..keyspaces).collect();
    let requests: Vec<_> = all
        .chunks(CREATE_BATCH)
        .map(|some| CreateManyRequest { keyspaces: some.iter().map(new).collect() })
        .collect();
    let mut answers = match KeyspacesClient::new(channel).create_many(tokio_stream::iter(requests)).await {
        Ok(answers) => answers.into_inner(),
        // Stores of older releases can only create keyspaces one by one.
        Err(status) if status.code() == Code::Unimplemented => {
            return make_keyspaces(address, keyspaces, STORES).await;
        }
        Err(status) => return Err(status.into()),
    };
    let mut made = 0;
    while let Some(answer) = answers.message().await? {
        for outcome in answer.outcomes {
            if !outcome.error.is_empty() {
                bail!("creating {}: {}", outcome.name, outcome.error);
            }
            made += 1;
        }
    }
    if made < keyspaces {
        bail!("only {made} of {keyspaces} keyspaces were created");
    }
    Ok(())
}
