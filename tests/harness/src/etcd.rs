//! A real etcd.

use std::process::Command;
use std::sync::Arc;
use std::time::Instant;

use tonic::transport::Endpoint;

use crate::launcher::Server;
use crate::wait::PATIENCE;

/// A running etcd member. It is killed when dropped.
#[derive(Debug)]
pub struct Etcd {
    /// The client port.
    pub port: u16,
    server: Server,
    _directory: Arc<tempfile::TempDir>,
}

impl Etcd {
    /// Whether the etcd on the `PATH` is version 3.4.
    pub fn is_older() -> bool {
        let version = Command::new("etcd").arg("--version").output().expect("the etcd server is on the PATH");
        String::from_utf8_lossy(&version.stdout).starts_with("etcd Version: 3.4.")
    }

    /// Starts the `etcd` on the `PATH`, and waits until it listens.
    pub async fn start() -> Self {
        Self::start_cluster(1).await.remove(0)
    }

    /// Like [`Self::start`], for the members of one cluster.
    pub async fn start_cluster(count: usize) -> Vec<Self> {
        let directory = Arc::new(tempfile::tempdir().expect("a directory"));
        let servers: Vec<_> = (0..count).map(|index| Server::new(directory.path(), index)).collect();
        let identities: Vec<_> = servers.iter().map(|server| server.etcd_identity(&servers)).collect();
        let mut members = Vec::new();
        for (mut server, identity) in servers.into_iter().zip(identities) {
            let mut etcd = Command::new("etcd");
            etcd.args(identity).args(server.etcd_listeners()).arg("--log-level=error");
            server.spawn(&mut etcd).expect("the etcd server is on the PATH (Debian: etcd-server)");
            members.push(Self { port: server.client, server, _directory: Arc::clone(&directory) });
        }
        let start = Instant::now();
        for member in &members {
            let endpoint = Endpoint::from_shared(format!("http://{}", member.server.client_address()))
                .expect("an address");
            while endpoint.connect().await.is_err() {
                assert!(start.elapsed() < PATIENCE, "etcd does not listen");
                tokio::time::sleep(std::time::Duration::from_millis(50)).await;
            }
        }
        members
    }

    /// Returns the member's process id.
    pub fn pid(&self) -> u32 {
        self.server.pid().expect("runs")
    }
}
