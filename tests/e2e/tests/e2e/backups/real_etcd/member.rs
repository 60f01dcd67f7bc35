//! Real etcd processes on free loopback ports.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use pontoon_harness::{PATIENCE, Server, etcdctl, retry, signal_named};
use pontoon_proto::etcdserverpb::alarm_request::AlarmAction;
use pontoon_proto::etcdserverpb::kv_client::KvClient;
use pontoon_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use pontoon_proto::etcdserverpb::{AlarmRequest, RangeRequest};
use tonic::transport::Channel;

use crate::backups::text;

/// Whether `etcd` and `etcdctl` are on the `PATH`. Reports the test as skipped if not.
pub(super) fn is_available() -> bool {
    pontoon_testing::require_command(&["etcd", "--version"], "etcd (Debian package etcd-server)")
        && etcdctl::available()
}

/// Runs an offline subcommand of `etcdctl snapshot`, such as `status` or `restore`, which must succeed.
pub(super) fn snapshot_tool(args: &[&str]) {
    let output = Command::new("etcdctl").arg("snapshot").args(args).output().expect("runs");
    assert!(output.status.success(), "{args:?}: {}", String::from_utf8_lossy(&output.stderr));
}

/// One member. It is killed when dropped.
pub(super) struct Member {
    pub(super) url: String,
    pub(super) directory: PathBuf,
    /// The flags that `etcd` and `etcdctl snapshot restore` share.
    identity: [String; 4],
    /// Additional flags for the next start.
    pub(super) flags: Vec<&'static str>,
    server: Server,
}

impl Member {
    /// Chooses the ports of a cluster's members, with data directories below `directory`. Starts none of them.
    pub(super) fn cluster(directory: &Path, count: usize) -> Vec<Self> {
        std::fs::create_dir_all(directory).expect("a directory");
        let servers: Vec<_> = (0..count).map(|n| Server::new(directory, n)).collect();
        let identities: Vec<_> = servers.iter().map(|server| server.etcd_identity(&servers)).collect();
        let member = |(server, identity): (Server, _)| {
            // Shorten the timeouts of a single-member etcd, whose start only waits for its own election.
            let flags =
                if count == 1 { vec!["--heartbeat-interval=5", "--election-timeout=50"] } else { Vec::new() };
            let (url, directory) = (format!("http://{}", server.client_address()), server.data_dir.clone());
            Self { url, directory, identity, flags, server }
        };
        servers.into_iter().zip(identities).map(member).collect()
    }

    /// Prepares a cluster of one member.
    pub(super) fn single(directory: &Path) -> Self {
        Self::cluster(directory, 1).remove(0)
    }

    /// Creates the data directory from a snapshot.
    pub(super) fn restore(&self, snapshot: &Path, flags: &[&str]) {
        let identity: Vec<_> = self.identity.iter().map(String::as_str).collect();
        snapshot_tool(&[&["restore", text(snapshot)], flags, &identity].concat());
    }

    /// Starts the process, and does not wait for it.
    pub(super) fn spawn(&mut self) {
        let mut etcd = Command::new("etcd");
        etcd.args(&self.identity).args(self.server.etcd_listeners()).args(&self.flags);
        self.server.spawn(etcd.args(["--max-request-bytes=6291456", "--bcrypt-cost=4"])).expect("starts");
    }

    /// Starts the process, and waits until it serves.
    pub(super) async fn start(&mut self) -> Channel {
        self.spawn();
        self.connect().await
    }

    /// Waits until the member serves a linearizable read, and returns that connection.
    pub(super) async fn connect(&self) -> Channel {
        let endpoint =
            Channel::from_shared(self.url.clone()).expect("a URL").timeout(Duration::from_secs(60));
        retry("etcd serves", || async {
            let channel = endpoint.connect().await.map_err(|error| error.to_string())?;
            // A read during an election may be dropped, and would wait for etcd's request timeout.
            let mut kv = KvClient::new(channel.clone());
            let read = kv.range(RangeRequest { key: "any".into(), ..RangeRequest::default() });
            let response = tokio::time::timeout(Duration::from_secs(2), read)
                .await
                .map_err(|error| error.to_string())?;
            response.map(|_| channel).map_err(|status| status.to_string())
        })
        .await
    }

    /// Sends a signal, named as for `kill`.
    pub(super) fn signal(&self, signal: &str) {
        self.server.signal(signal_named(signal)).expect("runs");
    }

    /// Sends a signal that ends the process, and waits for its exit.
    pub(super) fn stop(&mut self, signal: &str) {
        self.signal(signal);
        self.server.wait_exit(PATIENCE).expect("ends");
    }

    /// Stops the member so that it commits its database. etcd serves requests shortly before it installs its handler
    /// for SIGTERM, and an earlier signal kills it. The member is then started and stopped again.
    pub(super) async fn shut_down(&mut self) {
        let shutdowns = |member: &Self| member.server.read_log().matches("shutting down").count();
        for _ in 0..10 {
            let before = shutdowns(self);
            self.stop("TERM");
            if shutdowns(self) > before {
                return;
            }
            self.start().await;
        }
        panic!("etcd did not log a clean shutdown");
    }

    /// Clears the cluster's alarms, as `etcdctl alarm disarm` does.
    pub(super) async fn disarm(&self) {
        let mut client = MaintenanceClient::new(self.connect().await);
        for raised in client.alarm(AlarmRequest::default()).await.expect("lists").into_inner().alarms {
            let action = AlarmAction::Deactivate.into();
            let request = AlarmRequest { action, member_id: raised.member_id, alarm: raised.alarm };
            client.alarm(request).await.expect("clears");
        }
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("--- {}", self.server.log_tail(20));
        }
    }
}
