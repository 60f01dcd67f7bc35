//! Cleans up after a run: deletes what it created, and leaves existing data alone.

use anyhow::Context as _;
use pontoon_proto::etcdserverpb::DeleteRangeRequest;
use pontoon_proto::etcdserverpb::kv_client::KvClient;

use super::dataset::{Dataset, key};
use pontoon_cli::tools::Global;
use pontoon_cli::tools::Progress;
use pontoon_cli::tools::{CreatedKeyspace, delete_keyspaces};
use pontoon_cli::tools::{Dialer, refusal};

/// Maximum keys per delete request, so that one request does not stall the store.
const DELETED_MAX: usize = 5_000;

/// The data to delete after a run.
#[derive(Debug, Default)]
pub(super) struct Leftovers {
    /// The keyspaces that the run created.
    pub(super) keyspaces: Vec<CreatedKeyspace>,
    /// Whether to delete the benchmark's keys in the endpoint's default keyspace.
    pub(super) keys: bool,
}

impl Leftovers {
    /// Deletes the keyspaces and keys.
    pub(super) fn remove(&self, dataset: &Dataset, global: &Global) -> anyhow::Result<()> {
        if self.keyspaces.is_empty() && !self.keys {
            return Ok(());
        }
        tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
            let (dialer, address) = (Dialer::new(global)?, &global.endpoints[0]);
            delete_keyspaces(&dialer, address, &self.keyspaces)
                .await
                .context("deleting the benchmark's keyspaces")?;
            if !self.keys {
                return Ok(());
            }
            let mut client = KvClient::new(dialer.channel(address).await?);
            let (mut progress, all) = (Progress::new(), dataset.keys.len());
            for begin in (0..all).step_by(DELETED_MAX) {
                let end = (begin + DELETED_MAX).min(all);
                let request = DeleteRangeRequest {
                    key: key(begin),
                    range_end: key(end),
                    ..DeleteRangeRequest::default()
                };
                let deleted = client.delete_range(request).await;
                deleted
                    .map_err(|status| refusal(&dialer, address, &status))
                    .context("deleting the benchmark's keys")?;
                progress.at(end as u64, all as u64, "deleting the benchmark's data");
            }
            Ok(())
        })
    }
}
