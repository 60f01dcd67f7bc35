//! Prepares a run: creates the keyspaces, and writes the keys that it will read.

use anyhow::Context;
use pontoon_proto::etcdserverpb::kv_client::KvClient;
use pontoon_proto::etcdserverpb::request_op::Request as Op;
use pontoon_proto::etcdserverpb::{PutRequest, RangeRequest, RequestOp, TxnRequest};
use pontoon_proto::metadata::KEYSPACE;
use tonic::Request;
use tonic::metadata::{Ascii, MetadataValue};

use super::Load;
use super::cleanup::Leftovers;
use super::dataset::{Dataset, Random};
use pontoon_cli::tools::Global;
use pontoon_cli::tools::Progress;
use pontoon_cli::tools::create_keyspaces;
use pontoon_cli::tools::{Dialer, StoreChannel, refusal};

/// Puts in one transaction: below etcd's limit of 128.
const BATCH_OPS_MAX: usize = 100;
/// Bytes of values in one transaction: below etcd's limit of 1.5 MiB for a request.
const BATCH_BYTES_MAX: usize = 1 << 20;

/// Creates missing keyspaces, and missing keys if the workload needs them. Returns what must be cleaned up after the
/// run.
pub(super) fn run(load: &Load, dataset: &Dataset, global: &Global) -> anyhow::Result<Leftovers> {
    if dataset.keyspaces.is_empty() && !load.wants_keys() && load.args.keep {
        return Ok(Leftovers::default());
    }
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
        let address = &global.endpoints[0];
        let dialer = Dialer::new(global)?;
        let keyspaces = create_keyspaces(&dialer, address, &dataset.keyspaces).await?;
        let mut client = KvClient::new(dialer.channel(address).await?);
        let mut leftovers = Leftovers { keyspaces, keys: false };
        if dataset.keyspaces.is_empty() {
            let there = client.range(count(dataset)).await;
            leftovers.keys =
                there.map_err(|status| refusal(&dialer, address, &status))?.into_inner().count == 0;
        }
        if load.args.keep {
            leftovers = Leftovers::default();
        }
        if !load.wants_keys() {
            return Ok(leftovers);
        }
        let mut random = Random::new(load.args.seed, u64::MAX - 1);
        let mut names: Vec<Option<MetadataValue<Ascii>>> = Vec::new();
        for name in &dataset.keyspaces {
            names.push(Some(name.parse()?));
        }
        if names.is_empty() {
            names.push(None);
        }
        let (mut progress, keys) = (Progress::new(), dataset.keys.len());
        let all = (names.len() * keys) as u64;
        for (nth, name) in names.iter().enumerate() {
            let mut written =
                |n: usize| progress.at((nth * keys + n) as u64, all, "writing the keys to be read");
            fill(&mut client, dataset, name.as_ref(), &mut random, &mut written)
                .await
                .map_err(|status| refusal(&dialer, address, &status))
                .context("writing the keys to be read")?;
        }
        Ok(leftovers)
    })
}

/// Returns a request that counts the benchmark's keys.
fn count(dataset: &Dataset) -> RangeRequest {
    RangeRequest {
        key: "bench/".into(),
        range_end: dataset.end(),
        count_only: true,
        ..RangeRequest::default()
    }
}

/// Writes all benchmark keys to one keyspace, unless it already has at least that many. Reports progress to
/// `written`.
async fn fill(
    client: &mut KvClient<StoreChannel>,
    dataset: &Dataset,
    keyspace: Option<&MetadataValue<Ascii>>,
    random: &mut Random,
    written: &mut impl FnMut(usize),
) -> Result<(), tonic::Status> {
    let there = client.range(in_keyspace(count(dataset), keyspace)).await?.into_inner().count;
    if usize::try_from(there).is_ok_and(|there| there >= dataset.keys.len()) {
        return Ok(());
    }
    let value_size = dataset.value(random).len().max(1);
    let batch = (BATCH_BYTES_MAX / value_size).clamp(1, BATCH_OPS_MAX);
    for (nth, keys) in dataset.keys.chunks(batch).enumerate() {
        written(nth * batch);
        let put = |key: &bytes::Bytes, random: &mut Random| PutRequest {
            key: key.clone(),
            value: dataset.value(random),
            ..PutRequest::default()
        };
        let success =
            keys.iter().map(|key| RequestOp { request: Some(Op::RequestPut(put(key, random))) }).collect();
        client.txn(in_keyspace(TxnRequest { success, ..TxnRequest::default() }, keyspace)).await?;
    }
    Ok(())
}

/// Wraps `message` in a request for `keyspace`. With `None`, the endpoint determines the keyspace.
fn in_keyspace<T>(message: T, keyspace: Option<&MetadataValue<Ascii>>) -> Request<T> {
    let mut request = Request::new(message);
    if let Some(keyspace) = keyspace {
        request.metadata_mut().insert(KEYSPACE, keyspace.clone());
    }
    request
}
