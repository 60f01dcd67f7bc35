//! A real single-member etcd.

use std::process::Command;
use std::time::Instant;

use pontoon_launcher::Server;
use tonic::transport::Endpoint;

use crate::wait::PATIENCE;

/// A running etcd. It is killed when dropped.
#[derive(Debug)]
pub struct Etcd {
    /// The client port.
    pub port: u16,
    _server: Server,
    _directory: tempfile::TempDir,
}

impl Etcd {
    /// Whether the etcd on the `PATH` is version 3.4.
    pub fn is_older() -> bool {
        let version = Command::new("etcd").arg("--version").output().expect("the etcd server is on the PATH");
        String::from_utf8_lossy(&version.stdout).starts_with("etcd Version: 3.4.")
    }

    /// Starts the `etcd` on the `PATH`, and waits until it listens.
    pub async fn start() -> Self {
        let directory = tempfile::tempdir().expect("a directory");
        let (mut server, mut etcd) = (Server::new(directory.path(), 0), Command::new("etcd"));
        etcd.args(server.etcd_identity(std::slice::from_ref(&server))).args(server.etcd_listeners());
        server
            .spawn(etcd.arg("--log-level=error"))
            .expect("the etcd server is on the PATH (Debian: etcd-server)");
        let start = Instant::now();
        let endpoint =
            Endpoint::from_shared(format!("http://{}", server.client_address())).expect("an address");
        while endpoint.connect().await.is_err() {
            assert!(start.elapsed() < PATIENCE, "etcd does not listen");
            tokio::time::sleep(std::time::Duration::from_millis(50)).await;
        }
        Self { port: server.client, _server: server, _directory: directory }
    }
}
