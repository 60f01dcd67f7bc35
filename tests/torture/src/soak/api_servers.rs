//! Two tenants with the clients of a real control plane. One uses etcd's authentication.

use std::sync::Arc;

use anyhow::{Context as _, ensure};

use super::context::Context;
use super::credentials::issue_for_keyspace;
use super::recorder::{Check, retry};
use super::session::Session;
use crate::profile::{ApiServer, Client, Profile, Stats, enable_authentication};

/// Dropping the API servers stops them.
#[derive(Debug)]
pub(super) struct ApiServers(Vec<(ApiServer, Profile, Arc<Stats>)>);

impl ApiServers {
    /// Starts none if the stores begin with an earlier release, which may lack `keyspace credentials`.
    pub(super) async fn start(context: &Context) -> anyhow::Result<Self> {
        let (cli, mut servers) = (&context.cli, Vec::new());
        for (name, first_store, authenticates) in [("kubeadm", 0, false), ("kamaji", 2, true)] {
            if !context.stores.binary(0).is_current() {
                break;
            }
            let create = format!("keyspace create {name} --closed");
            cli.change(("Create", name), &create, async || cli.exists(name).await).await?;
            let (credentials, _) = issue_for_keyspace(cli, &context.dir, name, "").await?;
            let mut session =
                Session::new(&context.stores.hosts, name, &credentials.shared(), &context.recorder);
            retry(async || Ok(session.get("any").await?)).await?;
            if authenticates {
                enable_authentication(&Client::new(1, &session.resolver(), &Arc::default()), name).await?;
            }
            session.switch_to(first_store);
            let profile = Profile { endpoints: 3, skips_compaction: authenticates, ..Profile::default() };
            let stats = Arc::default();
            servers.push((ApiServer::start(profile, &session.resolver(), &stats), profile, stats));
        }
        Ok(Self(servers))
    }

    /// Waits until each API server has all its watches and renews its leases. None may have lost a write or missed an event.
    pub(super) async fn check(&self, context: &Context) -> anyhow::Result<()> {
        for (_, profile, stats) in &self.0 {
            std::mem::take(&mut *stats.figures());
            let is_served = retry(async || {
                let (watches, calls) = (stats.watches.get(), stats.figures().clone());
                ensure!(
                    watches == profile.watches() && !calls.latencies.is_empty(),
                    "an API server has {watches} watches; {calls}"
                );
                Ok(())
            });
            is_served.await.context(Check::Progress)?;
            for (check, count, what) in [
                (Check::Linearizability, &stats.lost_writes, "lost acknowledged writes"),
                (Check::Watches, &stats.missed_events, "missed events"),
            ] {
                if count.get() > 0 {
                    context.recorder.violate(check, format!("an API server has {what}: {}", count.get()));
                }
            }
        }
        Ok(())
    }
}
