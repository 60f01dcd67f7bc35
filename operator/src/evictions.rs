//! The admission webhook that lets an eviction of a store's pod pass only with a maintenance permit.
//!
//! A disruption budget counts ready pods, and a store stays ready with a full disk or a broken link. The webhook refuses with
//! status 429, as the budget does, so `kubectl drain` and autoscalers retry.
//!
//! The API server presents no certificate to webhooks by default. So the webhook's path is a secret, which only this pod and the
//! webhook's configuration know. Otherwise any pod could take permits and hold up maintenance.

use std::convert::Infallible;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use futures_util::StreamExt as _;
use http_body_util::{BodyExt as _, Limited};
use hyper::body::Incoming;
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::{TokioExecutor, TokioIo};
use k8s_openapi::ByteString;
use k8s_openapi::api::admissionregistration::v1::ValidatingWebhookConfiguration;
use k8s_openapi::api::core::v1::Pod;
use kube::Api;
use kube::api::Patch;
use pontoon_tls::{Certificate, ConnectionLimit, ServerTls};
use serde_json::{Value, json};
use tokio::net::TcpListener;

use crate::cluster::Connector;
use crate::permits;

const PORT: u16 = 8443;
const CONNECTIONS_MAX: usize = 64;
const REVIEW_BYTES_MAX: usize = 64 << 10;
/// The longest wait for the stores. It is below the webhook's `timeoutSeconds`, whose expiry would end a drain with an error.
const DECISION_TIMEOUT: Duration = Duration::from_secs(12);
/// The interval at which the certificate's files are read, until they exist and for their renewal.
const CERTIFICATE_INTERVAL: Duration = Duration::from_secs(5);

pub struct Webhook {
    pub kube: kube::Client,
    pub namespace: String,
    pub connector: Arc<Connector>,
    /// The name of the ValidatingWebhookConfiguration.
    pub name: String,
    /// The directory with the server's certificate and its CA.
    pub tls_dir: PathBuf,
    /// The admin's key, from which all maintenance pods derive the same secret path.
    pub admin_key: PathBuf,
}

fn read(path: &Path) -> anyhow::Result<Vec<u8>> {
    std::fs::read(path).with_context(|| format!("cannot read {}", path.display()))
}

impl Webhook {
    fn path(&self) -> anyhow::Result<String> {
        let key = ring::hmac::Key::new(ring::hmac::HMAC_SHA256, &read(&self.admin_key)?);
        let tag = ring::hmac::sign(&key, b"evictions");
        Ok(format!("/{}", hex::encode(tag)))
    }

    /// Writes the CA and the path into the webhook's configuration, unless they are there. The chart cannot, because it may not
    /// know the certificates.
    pub async fn register(&self) -> anyhow::Result<String> {
        let api = Api::<ValidatingWebhookConfiguration>::all(self.kube.clone());
        let (ca, path) = (ByteString(read(&self.tls_dir.join("ca.crt"))?), self.path()?);
        for webhook in api.get(&self.name).await?.webhooks.unwrap_or_default() {
            let (known_ca, service) = (webhook.client_config.ca_bundle, webhook.client_config.service);
            if known_ca.as_ref() != Some(&ca) || service.and_then(|it| it.path).as_ref() != Some(&path) {
                let config = json!({ "caBundle": ca, "service": { "path": path } });
                let patch = json!({ "webhooks": [{ "name": webhook.name, "clientConfig": config }] });
                api.patch(&self.name, &Default::default(), &Patch::Strategic(patch)).await?;
            }
        }
        Ok("evictions need a maintenance permit".to_owned())
    }

    /// Returns the cause if the eviction in this admission request must wait.
    async fn refusal(&self, request: &Value) -> anyhow::Result<Option<String>> {
        let pods = Api::<Pod>::namespaced(self.kube.clone(), &self.namespace);
        let Some(pod) = pods.get_opt(request["name"].as_str().context("no pod is named")?).await? else {
            return Ok(None);
        };
        let is_dry_run =
            request["dryRun"] == true || request["object"]["deleteOptions"]["dryRun"][0].is_string();
        permits::refusal(&self.connector, &pod, is_dry_run).await
    }

    async fn review(&self, request: Request<Incoming>) -> anyhow::Result<String> {
        // Compare digests, so that the time of the comparison reveals nothing.
        let digest = |path: &str| ring::digest::digest(&ring::digest::SHA256, path.as_bytes());
        ensure!(digest(request.uri().path()).as_ref() == digest(&self.path()?).as_ref(), "wrong path");
        let body = Limited::new(request.into_body(), REVIEW_BYTES_MAX).collect().await;
        let review: Value = serde_json::from_slice(&body.map_err(anyhow::Error::from_boxed)?.to_bytes())?;
        let request = &review["request"];
        let decided = tokio::time::timeout(DECISION_TIMEOUT, self.refusal(request)).await;
        let refusal = decided.unwrap_or_else(|elapsed| Err(elapsed.into())).unwrap_or_else(|error| {
            Some(format!("cannot ask the stores for a maintenance permit: {error:#}"))
        });
        let status =
            refusal.map(|message| json!({ "code": 429, "reason": "TooManyRequests", "message": message }));
        let response = json!({ "uid": request["uid"], "allowed": status.is_none(), "status": status });
        Ok(json!({ "apiVersion": "admission.k8s.io/v1", "kind": "AdmissionReview", "response": response })
            .to_string())
    }

    async fn respond(&self, request: Request<Incoming>) -> Result<Response<String>, Infallible> {
        let review =
            self.review(request).await.inspect_err(|error| tracing::debug!("not a review: {error:#}"));
        let status = if review.is_ok() { StatusCode::OK } else { StatusCode::BAD_REQUEST };
        let response = Response::builder().status(status).header("content-type", "application/json");
        Ok(response.body(review.unwrap_or_default()).expect("the header is valid"))
    }

    /// Serves the webhook once its certificate exists. Under Argo CD, this pod first has to issue that.
    pub async fn serve(self: Arc<Self>) -> anyhow::Result<()> {
        let certificate =
            Certificate { chain: self.tls_dir.join("tls.crt"), key: self.tls_dir.join("tls.key") };
        let tls = loop {
            match ServerTls::load(certificate.clone(), None) {
                Ok(tls) => break tls,
                Err(error) => tracing::info!("the eviction webhook waits for its certificate: {error}"),
            }
            tokio::time::sleep(CERTIFICATE_INTERVAL).await;
        };
        tokio::spawn(pontoon_tls::watch(vec![tls.reloader()], CERTIFICATE_INTERVAL));
        let addresses: [SocketAddr; 2] =
            [(Ipv6Addr::UNSPECIFIED, PORT).into(), (Ipv4Addr::UNSPECIFIED, PORT).into()];
        let listener =
            TcpListener::bind(&addresses[..]).await.context("cannot listen for the eviction webhook")?;
        let mut accepted =
            pontoon_tls::accept_within(listener, Some(tls), ConnectionLimit::new(CONNECTIONS_MAX));
        while let Some(stream) = accepted.next().await {
            let (Ok(stream), webhook) = (stream, Arc::clone(&self)) else { continue };
            let service = hyper::service::service_fn(move |request| {
                let webhook = Arc::clone(&webhook);
                async move { webhook.respond(request).await }
            });
            tokio::spawn(async move {
                let server = hyper_util::server::conn::auto::Builder::new(TokioExecutor::new());
                // The API server opens another connection if this one fails.
                let _ = server.serve_connection(TokioIo::new(stream), service).await;
            });
        }
        anyhow::bail!("the listener of the eviction webhook has ended")
    }
}
