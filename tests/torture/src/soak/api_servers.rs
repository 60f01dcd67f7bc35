//! Tenants that are control planes: two modelled API servers, of which one uses etcd's authentication, and any number of real ones.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, ensure};

use super::context::Context;
use super::credentials::issue_for_keyspace;
use super::recorder::{Check, DEADLINE, retry};
use super::session::Session;
use crate::kubernetes::ControlPlane;
use crate::profile::{ApiServer, Client, Profile, Stats, enable_authentication};

/// The pause between two ConfigMaps of a real API server.
const WRITE_INTERVAL: Duration = Duration::from_secs(5);

/// Dropping the API servers stops them.
#[derive(Debug)]
pub(super) struct ApiServers {
    modelled: Vec<(ApiServer, Profile, Arc<Stats>)>,
    real: Vec<Real>,
}

/// A process of kube-apiserver.
#[derive(Debug)]
struct Real {
    plane: ControlPlane,
    /// The file of the stores' CAs, and its contents when the process started.
    ca: (PathBuf, Vec<u8>),
    /// The names of the ConfigMaps whose creation it has acknowledged.
    config_maps: Vec<String>,
}

impl Real {
    async fn start(context: &Context, name: &str) -> anyhow::Result<Self> {
        let (credentials, _) = issue_for_keyspace(&context.cli, &context.dir, name, "--create").await?;
        let stem = credentials.certificate.as_deref().context("the tenant has no certificate")?.display();
        let urls: Vec<_> =
            context.stores.addresses.iter().take(3).map(|address| format!("https://{address}")).collect();
        let flags = [
            format!("--etcd-servers={}", urls.join(",")),
            format!("--etcd-cafile={}", credentials.ca.display()),
            format!("--etcd-certfile={stem}.pem"),
            format!("--etcd-keyfile={stem}.key"),
        ];
        let ca = (credentials.ca.clone(), std::fs::read(&credentials.ca)?);
        let mut plane = ControlPlane::start(&context.dir, &flags)?;
        plane.until_served("/readyz", DEADLINE).await?;
        Ok(Self { plane, ca, config_maps: Vec::new() })
    }

    /// Creates a ConfigMap, and waits until the watch cache has it. As the manual says, a new CA file needs a restart.
    async fn write(&mut self) -> anyhow::Result<()> {
        let ca = std::fs::read(&self.ca.0)?;
        if std::mem::replace(&mut self.ca.1, ca) != self.ca.1 {
            self.plane.restart_api_server().await?;
        }
        let name = self.plane.create_config_map(DEADLINE).await.context(Check::Progress)?;
        self.plane.until_cached(&name, DEADLINE).await.context(Check::Watches)?;
        self.config_maps.push(name);
        Ok(())
    }
}

impl ApiServers {
    pub(super) async fn start(context: &Context, real_count: u8) -> anyhow::Result<Self> {
        let (cli, mut servers) = (&context.cli, Vec::new());
        for (name, first_store, authenticates) in [("kubeadm", 0, false), ("kamaji", 2, true)] {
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
        let mut real = Vec::new();
        for number in 0..real_count {
            real.push(Real::start(context, &format!("kubernetes-{number}")).await?);
        }
        Ok(Self { modelled: servers, real })
    }

    /// Writes through the real API servers until the run is over.
    pub(super) async fn write(&mut self, context: &Context) -> anyhow::Result<()> {
        while !context.is_over() {
            for server in &mut self.real {
                server.write().await?;
            }
            context.pause(WRITE_INTERVAL).await;
        }
        Ok(())
    }

    /// Waits until each API server has all its watches and renews its leases. None may have lost a write or missed an event.
    pub(super) async fn check(&mut self, context: &Context) -> anyhow::Result<()> {
        for server in &mut self.real {
            server.write().await?;
            let stored = server.plane.config_maps(DEADLINE).await.context(Check::Progress)?;
            for lost in server.config_maps.iter().filter(|name| !stored.contains(*name)) {
                context
                    .recorder
                    .violate(Check::Linearizability, format!("kube-apiserver has lost the ConfigMap {lost}"));
            }
            println!("a real API server has created {} ConfigMaps", server.config_maps.len());
        }
        for (_, profile, stats) in &self.modelled {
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
