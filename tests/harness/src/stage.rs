//! A bucket for a test's own backups.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use pontoon_archive::{histories, survey};
use pontoon_bucket::Bucket;
use pontoon_bucket::testing::Server;
use serde_json::Value;

use crate::cli::{Cli, text};
use crate::cluster::{Cluster, Open};
use crate::files::files;
use crate::wait::{PATIENCE, until};

/// The object storage of a test, and the settings that commands need to reach it.
#[derive(Debug)]
pub struct Stage {
    /// The built-in S3 server.
    pub server: Server,
    /// Declared last, so that it is dropped last.
    _directory: tempfile::TempDir,
}

impl Stage {
    /// Starts the server with an empty bucket.
    #[allow(clippy::new_without_default, reason = "it starts a server")]
    pub fn new() -> Self {
        let directory = tempfile::tempdir().expect("a directory");
        Self { server: Server::built_in(directory.path()), _directory: directory }
    }

    /// Opens a prefix of the bucket.
    pub fn bucket(&self, prefix: &str) -> Bucket {
        let environment = self.server.environment();
        let variable =
            |name: &str| environment.iter().find(|(known, _)| *known == name).map(|(_, v)| (*v).to_owned());
        Bucket::open(&self.server.url(prefix).parse().expect("a place"), None, &variable).expect("opens")
    }

    /// Returns the newest revision to which the backups in the bucket can restore a group.
    pub async fn restorable(&self, group: u64) -> Option<i64> {
        let mut newest = None;
        for prefix in std::fs::read_dir(self.server.objects()).ok()?.flatten() {
            let bucket = self.bucket(prefix.file_name().to_str()?);
            for history in histories(&bucket).await.unwrap_or_default() {
                let found = survey(&bucket.below(&history.name), group).await.ok()?;
                newest = newest.max(found.ranges.last().map(|range| range.last.revision));
            }
        }
        newest
    }

    /// Prepares a cluster of `stores` stores without starting it. Unless it has a key, its backup is not encrypted, so that
    /// the test can read it.
    pub fn cluster(&self, stores: usize, flags: &[&str]) -> Cluster {
        let mut cluster = Cluster::new_open(Open::OwnBackup, stores, flags);
        cluster.environment.extend(self.server.environment());
        cluster.environment.push(("PONTOON_UNENCRYPTED", "true"));
        cluster
    }

    /// Like [`Cli::try_json`], at the first store and with access to the bucket.
    pub fn run(&self, cluster: &Cluster, args: &[&str]) -> (Option<i32>, Value, String) {
        self.cli(cluster).try_json(args)
    }

    /// Like [`Cli::done`], at the first store and with access to the bucket.
    #[track_caller]
    pub fn done(&self, cluster: &Cluster, args: &[&str]) -> Value {
        self.cli(cluster).done(args)
    }

    fn cli(&self, cluster: &Cluster) -> Cli {
        cluster.cli(0).with_timeout("20s").with_environment(self.server.environment())
    }
}

/// Waits until a keyspace is in the bucket up to a revision, or a log up to an index.
pub async fn shipped(stage: &Stage, cluster: &Cluster, (kind, name): (&str, &str), revision: i64) {
    let begun = Instant::now();
    let described = stage.done(cluster, &[kind, "describe", name]);
    let id = u64::from_str_radix(described["id"].as_str().expect("an id"), 16).expect("hexadecimal");
    while stage.restorable(id).await < Some(revision) {
        assert!(begun.elapsed() < PATIENCE, "revision {revision} of {name} does not come");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

/// Waits until the backup's manifest (catalogue) lists a keyspace or a log. The store uploads the cluster's
/// metadata to the manifest every second.
pub async fn catalogued(stage: &Stage, name: &str) {
    let lists_it = |file: &PathBuf| std::fs::read(file).is_ok_and(|bytes| text(&bytes).contains(name));
    until(&format!("the manifest lists {name}"), || {
        files(&stage.server.objects(), "/catalogue/").iter().any(lists_it)
    })
    .await;
}
