//! The chart's maintenance pod. It keeps no state, and may be killed at any time.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use tokio::signal::unix::{SignalKind, signal};

use crate::cluster::Connector;
use crate::config::{self, Connection};
use crate::evictions::Webhook;
use crate::rollout;
use crate::store_certificates::{self, Authority};

const ROLLOUT_INTERVAL: Duration = Duration::from_secs(2);
const CERTIFICATES_INTERVAL: Duration = Duration::from_secs(10);
/// The timeout of one step, in case its connection to the Kubernetes API server hangs.
const STEP_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(clap::Args)]
pub struct Args {
    /// The stores' namespace
    #[arg(long, value_name = "NAMESPACE")]
    store_namespace: String,
    /// Replace the outdated pods of the StatefulSets with these labels
    #[arg(long, value_name = "KEY=VALUE,..", requires = "endpoint")]
    roll: Option<String>,
    /// Issue and renew the certificates of this CA
    #[arg(long, value_name = "JSON", value_parser = store_certificates::authority)]
    authority: Vec<Authority>,
    /// The admin API, which grants the permits to stop stores
    #[arg(long, value_name = "HOST:PORT", value_parser = config::endpoint, requires = "tls_dir")]
    endpoint: Option<(String, u16)>,
    /// A directory with an admin's ca.crt, tls.crt and tls.key; changed files are reloaded
    #[arg(long, value_name = "DIR", requires = "endpoint")]
    tls_dir: Option<PathBuf>,
    /// Serve this ValidatingWebhookConfiguration on port 8443, so that evictions need a permit
    #[arg(long, value_name = "NAME", requires_all = ["endpoint", "webhook_tls_dir"])]
    webhook: Option<String>,
    /// A directory with the webhook's ca.crt, tls.crt and tls.key
    #[arg(long, value_name = "DIR", requires = "webhook")]
    webhook_tls_dir: Option<PathBuf>,
}

/// Runs `step` at an interval, and logs its outcome whenever that changes.
pub async fn repeat(interval: Duration, step: impl AsyncFn() -> anyhow::Result<String>) {
    let mut last = None;
    loop {
        let outcome =
            tokio::time::timeout(STEP_TIMEOUT, step()).await.unwrap_or_else(|elapsed| Err(elapsed.into()));
        let outcome = outcome.map_err(|error| format!("{error:#}"));
        match &outcome {
            _ if last.as_ref() == Some(&outcome) => {}
            Ok(state) => tracing::info!("{state}"),
            Err(error) => tracing::warn!("{error}"),
        }
        last = Some(outcome);
        tokio::time::sleep(interval).await;
    }
}

pub async fn run(kube: kube::Client, args: Args) -> anyhow::Result<()> {
    let (kube, namespace) = (&kube, &args.store_namespace);
    let connection =
        args.endpoint.zip(args.tls_dir).map(|(endpoint, tls_dir)| Connection { endpoint, tls_dir });
    let connector = connection.clone().map(|connection| Arc::new(Connector::new(connection)));
    let webhook = args.webhook.and_then(|name| {
        Some(Arc::new(Webhook {
            kube: kube.clone(),
            namespace: namespace.clone(),
            connector: connector.clone()?,
            name,
            tls_dir: args.webhook_tls_dir?,
            admin_key: connection?.tls_dir.join("tls.key"),
        }))
    });
    let guard_evictions = async {
        let Some(webhook) = webhook else { return std::future::pending().await };
        tokio::select! {
            () = repeat(CERTIFICATES_INTERVAL, async || webhook.register().await) => Ok(()),
            ended = Arc::clone(&webhook).serve() => ended,
        }
    };
    let rollouts = args.roll.iter().zip(connector.as_deref()).map(|(it, connector)| {
        repeat(ROLLOUT_INTERVAL, async move || rollout::step(kube, namespace, it, connector).await)
    });
    let issuers = args
        .authority
        .iter()
        .map(|it| repeat(CERTIFICATES_INTERVAL, async move || it.reconcile(kube, namespace).await));
    let all = futures_util::future::join(
        futures_util::future::join_all(rollouts),
        futures_util::future::join_all(issuers),
    );
    let mut terminate = signal(SignalKind::terminate())?;
    tokio::select! {
        _ = all => anyhow::bail!("there is nothing to do; give --roll or --authority"),
        ended = guard_evictions => ended,
        _ = terminate.recv() => Ok(()),
    }
}
