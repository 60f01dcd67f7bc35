//! The `JOIN` file in the data directory of a store that is not a member yet: its requested identity, the stores to ask, and the
//! cluster's response.

use std::io::{self, Write as _};
use std::path::Path;

use pontoon_platform::fs::{self, File};
use serde::{Deserialize, Serialize};

use pontoon_common::UsageError;

/// The file's name.
const FILE: &str = "JOIN";
/// The format version of the `JOIN` file.
const VERSION: u32 = 1;

/// The contents of the `JOIN` file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinNote {
    version: u32,
    /// The store id to request.
    pub store: u64,
    /// The random id of the data directory, as also recorded in the log store; 0 until the store is started.
    pub lineage: u64,
    /// The store's name.
    pub name: String,
    /// The address at which peers will reach the store.
    pub peer_address: String,
    /// The id of the cluster that the store expects to join, if one was specified.
    pub cluster: Option<u64>,
    /// The peer addresses of the stores to ask: the configured ones first, then those learned from responses.
    pub remotes: Vec<String>,
    /// The cluster's response, once the store has been admitted.
    pub granted: Option<Granted>,
}

/// The cluster's response to a join request that it has accepted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Granted {
    /// The cluster's id.
    pub cluster: u64,
    /// The store's id.
    pub store: u64,
    /// The replica number that the cluster assigned to this store in the meta group (the Raft group that
    /// replicates the registry).
    pub replica_number: u64,
    /// The stores to connect to until the registry has been replicated to this store.
    pub stores: Vec<Peer>,
    /// The cluster's initial stores.
    pub founders: Vec<Peer>,
    /// The initial election timeout of the meta group.
    pub election_timer_ms: u64,
}

/// A store of the cluster that this store joins.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Peer {
    /// The store's id.
    pub store: u64,
    /// The store's name.
    pub name: String,
    /// The store's peer address.
    pub peer_address: String,
}

impl JoinNote {
    /// Creates the `JOIN` file's contents for a store that has not sent a join request yet.
    pub fn new(
        store: u64,
        name: String,
        peer_address: String,
        cluster: Option<u64>,
        remotes: Vec<String>,
    ) -> Self {
        Self { version: VERSION, store, lineage: 0, name, peer_address, cluster, remotes, granted: None }
    }

    /// Returns whether `dir` contains a `JOIN` file.
    pub fn is_in(dir: &Path) -> bool {
        fs::exists(dir.join(FILE)).unwrap_or(false)
    }

    /// Reads the `JOIN` file in `dir`, if there is one.
    ///
    /// # Errors
    /// The file cannot be read or parsed.
    pub fn load(dir: &Path) -> anyhow::Result<Option<Self>> {
        let path = dir.join(FILE);
        let bytes = match fs::read(&path) {
            Ok(bytes) => bytes,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => {
                return Err(anyhow::Error::new(error).context(format!("cannot read {}", path.display())));
            }
        };
        let unusable = |why: String| {
            UsageError::new(format!(
                "{}: {why}; this file records the store's join; remove the directory and join with a new one",
                path.display()
            ))
        };
        let note: Self = serde_json::from_slice(&bytes).map_err(|e| unusable(e.to_string()))?;
        if note.version != VERSION {
            return Err(unusable(format!(
                "version {} is not known (this build knows {VERSION})",
                note.version
            ))
            .into());
        }
        Ok(Some(note))
    }

    /// Writes the file atomically: after a crash it has either the old or the new content.
    ///
    /// # Errors
    /// The file cannot be written.
    pub fn save(&self, dir: &Path) -> anyhow::Result<()> {
        let (path, fresh) = (dir.join(FILE), dir.join("JOIN.new"));
        let write = || {
            let mut file = File::create(&fresh)?;
            file.write_all(&serde_json::to_vec_pretty(self)?)?;
            file.sync_all()?;
            fs::rename(&fresh, &path)?;
            File::open(dir)?.sync_all()
        };
        write().map_err(|e| anyhow::Error::new(e).context(format!("cannot write {}", path.display())))
    }

    /// Removes the file once the store is a member, because the registry then has the same information.
    pub(crate) fn remove(dir: &Path) -> io::Result<()> {
        match fs::remove_file(dir.join(FILE)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_file_round_trips_and_invalid_content_is_refused() {
        let dir = tempfile::tempdir().expect("a directory");
        assert_eq!(JoinNote::load(dir.path()).expect("reads"), None);
        let mut note = JoinNote::new(7, "n4".into(), "h:1".into(), Some(9), vec!["h:2".into()]);
        note.save(dir.path()).expect("writes");
        assert_eq!(JoinNote::load(dir.path()).expect("reads").as_ref(), Some(&note));
        note.granted = Some(Granted {
            cluster: u64::MAX,
            store: 7,
            replica_number: 4,
            stores: vec![Peer { store: 1, name: "n1".into(), peer_address: "h:2".into() }],
            founders: Vec::new(),
            election_timer_ms: 1000,
        });
        note.save(dir.path()).expect("writes");
        assert_eq!(JoinNote::load(dir.path()).expect("reads"), Some(note));
        std::fs::write(dir.path().join(FILE), "{\"version\": 1").expect("writes");
        let error = JoinNote::load(dir.path()).expect_err("cut off").to_string();
        assert!(error.contains("JOIN") && error.contains("join with a new one"), "{error}");
        JoinNote::remove(dir.path()).expect("removes");
        JoinNote::remove(dir.path()).expect("nothing is there");
        assert!(!JoinNote::is_in(dir.path()));
    }
}
