//! `pontoon keyspace save`.

use std::ops::Deref;
use std::path::Path;

use clap::ValueEnum;
pub(crate) use pontoon_archive::session::addressed;
use pontoon_archive::{SnapshotFormat, save_keyspace};

use super::Global;
use super::backup::session;

pub(super) mod definition;

/// A connection to the first reachable store of `--endpoints`.
pub(super) struct Connection(pontoon_archive::session::Store);

impl Connection {
    pub(super) async fn connect(global: &Global) -> anyhow::Result<Self> {
        session(global)?.connect().await.map(Self)
    }
}

impl Deref for Connection {
    type Target = pontoon_archive::session::Store;

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}

/// The format of a snapshot file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub(crate) enum Format {
    /// For `keyspace restore`; includes Pontoon-specific data
    #[default]
    Pontoon,
    /// etcd's snapshot format, which `etcdutl snapshot restore` also reads
    Etcd,
}

/// Saves a keyspace, and prints the result.
pub(super) async fn save(
    name: &str,
    to: &Path,
    format: Format,
    user: Option<&str>,
    global: &Global,
) -> anyhow::Result<()> {
    let format = match format {
        Format::Pontoon => SnapshotFormat::Pontoon,
        Format::Etcd => SnapshotFormat::Etcd,
    };
    let saved = save_keyspace(&session(global)?, name, to, format, user).await?;
    global.output.print(&saved, |s| {
        let what = format!("keyspace {} is saved in {} ({} bytes)", s.keyspace, s.file, s.bytes);
        match (s.revision, s.etcd_hash) {
            (Some(revision), Some(hash)) => {
                format!("{what}, for etcd at revision {revision} with hash {hash}")
            }
            _ => what,
        }
    })
}
