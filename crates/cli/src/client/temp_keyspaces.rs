//! Bulk creation and deletion of the temporary keyspaces of `dev` and `bench`.

use std::time::Duration;

use anyhow::{Context as _, bail};
use futures_util::{StreamExt as _, stream};
use pontoon_common::Endpoint;
use pontoon_proto::v1::admin_client::AdminClient;
use pontoon_proto::v1::keyspaces_client::KeyspacesClient;
use pontoon_proto::v1::{CreateManyRequest, DeleteKeyspaceRequest, KeyspaceOutcome, NewKeyspace};

use crate::connect::{Dialer, refusal};
use crate::progress::Progress;

/// The number of keyspaces in each request of a bulk stream.
const BATCH: usize = 500;
/// The timeout for each response from the store while keyspaces are created or deleted.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);
/// The maximum number of concurrent per-keyspace calls. Concurrent calls share disk syncs.
const CONCURRENT_CALLS_MAX: usize = 32;

/// A keyspace that was created.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CreatedKeyspace {
    name: String,
    id: u64,
}

/// Creates the keyspaces that do not exist yet, and returns them.
pub async fn create_keyspaces(
    dialer: &Dialer,
    address: &Endpoint,
    names: &[String],
) -> anyhow::Result<Vec<CreatedKeyspace>> {
    if names.is_empty() {
        return Ok(Vec::new());
    }
    let channel = dialer.channel(address).await?;
    let new = |name: &String| NewKeyspace { name: name.clone(), ..NewKeyspace::default() };
    let requests: Vec<_> = names
        .chunks(BATCH)
        .map(|batch| CreateManyRequest { keyspaces: batch.iter().map(new).collect() })
        .collect();
    let responses = KeyspacesClient::new(channel).create_many(stream::iter(requests)).await;
    let mut responses = responses.map_err(|status| refusal(dialer, address, &status))?.into_inner();
    let (mut progress, mut created, mut done) = (Progress::new(), Vec::new(), 0);
    while done < names.len() {
        let response = tokio::time::timeout(RESPONSE_TIMEOUT, responses.message()).await;
        let response =
            response.with_context(|| format!("timed out while {address} was creating keyspaces"))?;
        let response = response.map_err(|status| refusal(dialer, address, &status))?;
        let Some(response) = response else {
            bail!("{address} ended the stream before all keyspaces were created")
        };
        for KeyspaceOutcome { name, id, unchanged, error } in response.outcomes {
            if !error.is_empty() {
                bail!("creating keyspace {name}: {error}");
            }
            done += 1;
            if !unchanged {
                created.push(CreatedKeyspace { name, id });
            }
        }
        progress.at(
            done as u64,
            names.len() as u64,
            &format!("{done} of {} keyspaces are created", names.len()),
        );
    }
    Ok(created)
}

/// Deletes the keyspaces that [`create_keyspaces`] created.
pub async fn delete_keyspaces(
    dialer: &Dialer,
    address: &Endpoint,
    created: &[CreatedKeyspace],
) -> anyhow::Result<()> {
    if created.is_empty() {
        return Ok(());
    }
    let client = AdminClient::new(dialer.channel(address).await?);
    let delete = |CreatedKeyspace { name, id }: &CreatedKeyspace| {
        let (mut client, request) = (client.clone(), DeleteKeyspaceRequest { name: name.clone(), id: *id });
        async move {
            let deleted = tokio::time::timeout(dialer.timeout(), client.delete_keyspace(request)).await?;
            deleted.map_err(|status| refusal(dialer, address, &status))?;
            anyhow::Ok(())
        }
    };
    let mut progress = Progress::new();
    let mut responses = stream::iter(created).map(delete).buffer_unordered(CONCURRENT_CALLS_MAX);
    let mut done = 0;
    while let Some(response) = responses.next().await {
        response?;
        done += 1;
        progress.at(
            done,
            created.len() as u64,
            &format!("{done} of {} keyspaces are deleted", created.len()),
        );
    }
    Ok(())
}
