//! Clients of one store, with the credentials of one caller.

use std::path::PathBuf;
use std::process::Command;

use pontoon_proto::etcdserverpb::kv_client::KvClient;
use pontoon_tls::{Certificate, ClientTls};
use tonic::transport::{self, Channel, ClientTlsConfig, Endpoint, Identity};

use super::background::block_on;
use crate::wait::{PATIENCE, retry};

/// A client certificate, and the CA that verifies the stores.
#[derive(Clone, Debug)]
pub(super) struct Credentials {
    ca: PathBuf,
    certificate: Certificate,
    tls: ClientTls,
}

impl Credentials {
    pub(super) fn load(ca: PathBuf, certificate: Certificate) -> Self {
        let tls = ClientTls::load(ca.clone(), Some(certificate.clone())).expect("usable files");
        Self { ca, certificate, tls }
    }

    /// Passes the credentials to `pontoon` or `etcdctl`, whose variables differ only in their prefix.
    pub(super) fn pass_to(&self, command: &mut Command, prefix: &str) {
        for (name, file) in
            [("CACERT", &self.ca), ("CERT", &self.certificate.chain), ("KEY", &self.certificate.key)]
        {
            command.env(format!("{prefix}_{name}"), file);
        }
    }
}

/// The client address of a store, and a caller's credentials unless the cluster is open.
#[derive(Clone, Debug)]
pub struct Remote {
    /// `host:port` of the store.
    pub address: String,
    pub(super) credentials: Option<Credentials>,
}

impl Remote {
    /// The same caller at another address, such as a proxy's.
    pub fn with_address(&self, address: String) -> Self {
        Self { address, credentials: self.credentials.clone() }
    }

    fn tls(&self) -> Option<ClientTls> {
        self.credentials.as_ref().map(|credentials| credentials.tls.clone())
    }

    fn endpoint(&self) -> Endpoint {
        Endpoint::from_shared(format!("http://{}", self.address)).expect("an address")
    }

    /// Connects, and retries until the store accepts the connection.
    pub async fn channel(&self) -> Channel {
        retry("connect", || self.try_channel()).await
    }

    /// Connects, without retries.
    pub async fn try_channel(&self) -> Result<Channel, String> {
        pontoon_tls::channel(self.endpoint(), self.tls()).await.map_err(|error| format!("{error:?}"))
    }

    /// Returns a channel that connects on first use. `configure` sets its timeouts.
    pub fn lazy_channel(&self, configure: impl FnOnce(Endpoint) -> Endpoint) -> Channel {
        pontoon_tls::lazy_channel(&configure(self.endpoint()), self.tls())
    }

    /// Returns a channel whose requests carry the host name `host`.
    pub fn channel_as(&self, host: &str) -> Channel {
        self.lazy_channel(|endpoint| {
            endpoint.origin(format!("http://{host}:2379").parse().expect("an origin"))
        })
    }

    /// Connects to the KV service.
    pub async fn kv(&self) -> KvClient<Channel> {
        KvClient::new(self.channel().await)
    }

    /// Opens a connection for a client that speaks HTTP/2 itself.
    pub async fn dial(&self) -> std::io::Result<pontoon_tls::Stream> {
        pontoon_tls::dial(&self.address, self.tls().as_ref()).await
    }

    /// Fetches a path over HTTP/2, and returns the status and the body.
    pub fn page(&self, path: &str) -> Result<(u16, String), String> {
        block_on(async || {
            let fetched = tokio::time::timeout(PATIENCE, self.fetch(path)).await;
            fetched.map_err(|_| "no response".to_owned())?.map_err(|error| format!("{error:#}"))
        })
    }

    async fn fetch(&self, path: &str) -> anyhow::Result<(u16, String)> {
        let (client, connection) = h2::client::handshake(self.dial().await?).await?;
        tokio::spawn(connection);
        let request = http::Request::get(format!("http://{}{path}", self.address)).body(())?;
        let mut client = client.ready().await?;
        let (response, _) = client.send_request(request, true)?;
        let (head, mut body) = response.await?.into_parts();
        let mut bytes = Vec::new();
        while let Some(data) = body.data().await.transpose()? {
            body.flow_control().release_capacity(data.len())?;
            bytes.extend_from_slice(&data);
        }
        Ok((head.status.as_u16(), String::from_utf8(bytes)?))
    }

    /// Returns an `etcdctl` command for this store. Its timeouts allow for a loaded machine.
    pub fn etcdctl(&self) -> Command {
        let mut command = Command::new("etcdctl");
        command.env("ETCDCTL_API", "3").arg(format!("--endpoints={}", self.address));
        for timeout in ["dial", "command", "keepalive"] {
            command.arg(format!("--{timeout}-timeout={}s", PATIENCE.as_secs()));
        }
        if let Some(credentials) = &self.credentials {
            credentials.pass_to(&mut command, "ETCDCTL");
        }
        command
    }

    /// Returns the configuration of a `pontoon_client` that has these credentials and tries `addresses` in order.
    pub fn client_config(&self, addresses: &[String]) -> pontoon_client::Config {
        let scheme = if self.credentials.is_some() { "https" } else { "http" };
        let mut config = pontoon_client::Config::new(addresses.iter().map(|it| format!("{scheme}://{it}")));
        config.shuffle = false;
        config.call_timeout = PATIENCE;
        config.tls = self.credentials.as_ref().map(|Credentials { ca, certificate, .. }| {
            let [ca, chain, key] = [ca, &certificate.chain, &certificate.key]
                .map(|file| std::fs::read(file).expect("a PEM file"));
            let config = ClientTlsConfig::new().ca_certificate(transport::Certificate::from_pem(ca));
            config.identity(Identity::from_pem(chain, key))
        });
        config
    }
}
