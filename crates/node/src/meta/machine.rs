//! The registry's state machine: in memory, with a checkpoint on disk (`checkpoint.rs`).
//!
//! A change of access control or of the set of stores is written at once. A server also writes any other change within a second, so
//! that damage to the log does not cost the registry. The log makes changes durable until then.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use pontoon_platform::fs::{self, File};
use pontoon_raft_core::types::LogIndex;
use pontoon_registry::{Registry, StoreRecord};
use pontoon_storage::{LogStore, NoteError};
use prost::Message as _;
use tokio::sync::watch;

use super::changes;
use super::checkpoint::{
    FILES, Files, encode, is_damage, load, load_newest, restore_files, write_atomically,
};
use crate::state_machine::{
    CheckpointFiles, Committed, MachineError, SNAPSHOT_CHUNK_BYTES_MAX, SnapshotReader, SnapshotSink,
    StateMachine,
};
use crate::unknown_command::UnknownCommand;

/// The key of the log's note that holds the initial registry.
const INITIAL_NOTE: &str = "initial-registry";

/// The state machine of the meta group. Its state is the registry, the cluster's metadata.
#[derive(Debug)]
pub struct RegistryMachine {
    directory: PathBuf,
    files: Arc<Files>,
    registry: Registry,
    applied: LogIndex,
    /// Publishes the current registry to watchers.
    publish: watch::Sender<Arc<Registry>>,
}

impl RegistryMachine {
    /// Opens the registry in `directory`, which must exist; `bootstrap` is its state if there is none yet. The receiver
    /// always holds the newest state.
    ///
    /// # Errors
    /// The checkpoint is damaged, in both files, or cannot be read.
    pub fn open(
        directory: &Path,
        bootstrap: Registry,
    ) -> Result<(Self, watch::Receiver<Arc<Registry>>), MachineError> {
        let (applied, registry) = match load_newest(directory)? {
            Some(found) => found,
            None => (LogIndex::ZERO, bootstrap),
        };
        let (publish, watch) = watch::channel(Arc::new(registry.clone()));
        let files = Arc::new(Files::new(directory));
        if changes::exist(directory) {
            // The changes may have a torn end or a damaged copy, so a checkpoint replaces them.
            files.record(&[], applied, Arc::clone(&watch.borrow()));
        }
        Ok((Self { directory: directory.to_owned(), files, registry, applied, publish }, watch))
    }

    /// Returns whether a store that has run before still has a usable checkpoint. If one of its two files is damaged or
    /// missing, writes it again from the other. If neither is usable, they are quarantined, so that
    /// [`open`](Self::open) starts from its `bootstrap`; the real state must then come from another store
    /// ([`Node::try_replace_state`](crate::Node::try_replace_state)).
    ///
    /// # Errors
    /// The directory cannot be read or written.
    pub fn is_there(directory: &Path) -> Result<bool, MachineError> {
        match load_newest(directory) {
            Ok(None) => return Ok(false),
            Ok(Some((applied, registry))) => {
                restore_files(directory, applied, &registry);
                return Ok(true);
            }
            // The checkpoint file is inaccessible or from a newer version, rather than corrupt, so fail instead
            // of quarantining it.
            Err(error) if !is_damage(&error) => return Err(error),
            Err(error) => tracing::error!(%error, "the registry cannot be used"),
        }
        let quarantine = || {
            for name in FILES {
                if fs::exists(directory.join(name))? {
                    fs::rename(directory.join(name), directory.join(format!("{name}.damaged")))?;
                }
            }
            changes::remove(directory)?;
            File::open(directory)?.sync_all()
        };
        quarantine()
            .map_err(|e| MachineError::with_source(format!("cannot write {}", directory.display()), e))?;
        Ok(false)
    }

    /// Records the cluster's initial registry in the log, unless it is there. It has the addresses that a store
    /// needs after losing both checkpoint files. Blocks on the disk; call it after the node has started.
    ///
    /// # Errors
    /// The log store has failed.
    pub fn record_initial(log: &LogStore, registry: &Registry) -> Result<(), NoteError> {
        if registry.founders.is_empty() || Self::initial(log).is_some() {
            return Ok(());
        }
        let mut initial = Registry::bootstrap(registry.founders.iter().cloned());
        initial.election_timer_ms = registry.election_timer_ms;
        let mut bytes = Vec::new();
        initial.encode_after(&mut bytes);
        log.put_note(INITIAL_NOTE, &bytes)
    }

    /// Returns the registry that [`record_initial`](Self::record_initial) has recorded.
    #[must_use]
    pub fn initial(log: &LogStore) -> Option<Registry> {
        Registry::decode(&log.note(INITIAL_NOTE)?[..]).ok()
    }

    fn staged(&self, index: LogIndex) -> PathBuf {
        self.directory.join(format!("registry.staged.{index}"))
    }
}

/// Returns the registry from which a stopped store would start, with its applied index: the checkpoint in `directory`, or
/// else the initial registry in the `notes` of its log. Changes no file.
///
/// # Errors
/// The checkpoint is inaccessible, or of a newer release.
pub(crate) fn stored_registry(
    directory: &Path,
    notes: &BTreeMap<String, Bytes>,
) -> Result<(LogIndex, Registry), MachineError> {
    match load_newest(directory) {
        Ok(Some(found)) => Ok(found),
        Err(error) if !is_damage(&error) => Err(error),
        _ => {
            let initial = notes.get(INITIAL_NOTE).and_then(|note| Registry::decode(&note[..]).ok());
            Ok((LogIndex::ZERO, initial.unwrap_or_default()))
        }
    }
}

/// Returns the fields of a store that its peers need before their registry has caught up.
fn as_peer(store: &StoreRecord) -> (u64, i32, &str) {
    (store.store, store.state, &store.peer_address)
}

impl StateMachine for RegistryMachine {
    fn applied(&self) -> LogIndex {
        self.applied
    }

    fn apply(&mut self, batch: &[Committed]) -> Result<Vec<Bytes>, MachineError> {
        let mut replies = Vec::with_capacity(batch.len());
        let (mut changed, mut unknown) = (false, None);
        for entry in batch {
            match entry.command.as_ref().map(|command| self.registry.try_apply(command)) {
                None => replies.push(Bytes::new()),
                Some(Some(reply)) => {
                    changed = true;
                    replies.push(reply.encode_to_vec().into());
                }
                Some(None) => {
                    unknown = Some(UnknownCommand(entry.index));
                    break;
                }
            }
            self.applied = entry.index;
        }
        if changed {
            let now = Arc::new(self.registry.clone());
            self.files.record(batch, self.applied, Arc::clone(&now));
            let before = self.publish.send_replace(now);
            // A new format version is written at once, so that an earlier release refuses the directory.
            if before.sites.in_use != self.registry.sites.in_use
                || before.sites.demotes != self.registry.sites.demotes
                || before.version() != self.registry.version()
                || before.finalized_versions() != self.registry.finalized_versions()
            {
                self.sync()?;
            } else if (&before.operators, &before.closed) != (&self.registry.operators, &self.registry.closed)
                || before.credentials != self.registry.credentials
            {
                // After a restart, the store must enforce access control before it has caught up with its peers.
                self.files.write_changes()?;
            } else if !before.stores.values().map(as_peer).eq(self.registry.stores.values().map(as_peer)) {
                self.files.catch_up();
            }
        }
        unknown.map_or(Ok(replies), |unknown| Err(MachineError::with_source("the registry", unknown)))
    }

    fn sync(&mut self) -> Result<LogIndex, MachineError> {
        self.files.checkpoint(self.applied, &self.registry)?;
        Ok(self.applied)
    }

    fn snapshot(&mut self) -> Result<Box<dyn SnapshotReader>, MachineError> {
        Ok(Box::new(Snapshot { bytes: encode(self.applied, &self.registry) }))
    }

    fn stage(&mut self, index: LogIndex) -> Result<Box<dyn SnapshotSink>, MachineError> {
        Ok(Box::new(Staging { path: self.staged(index), bytes: Vec::new(), index }))
    }

    fn activate(&mut self, index: LogIndex) -> Result<(), MachineError> {
        let staged = self.staged(index);
        let Some((applied, registry)) = load(&staged)? else {
            return Err(MachineError::new(format!(
                "the log begins after entry {index}, but there is no complete snapshot {}",
                staged.display()
            )));
        };
        // A background write of the earlier state must not replace the snapshot.
        self.files.cancel();
        fs::rename(&staged, self.directory.join(FILES[0]))
            .and_then(|()| File::open(&self.directory)?.sync_all())
            .map_err(|e| MachineError::with_source(format!("cannot rename {}", staged.display()), e))?;
        self.applied = applied;
        self.registry = registry;
        self.publish.send_replace(Arc::new(self.registry.clone()));
        // Rewrite both checkpoint files. The log was reset to the snapshot, so a stale copy could no longer
        // be brought up to date by replaying the log.
        self.sync().map(|_| ())
    }

    fn give_up(&mut self) -> Result<(), MachineError> {
        // Reset only the applied index, and keep the registry in memory. Its store addresses are needed to
        // fetch the replacement state.
        self.applied = LogIndex::ZERO;
        self.files.cancel();
        Ok(())
    }

    fn checkpoint_files(&self) -> Option<Arc<dyn CheckpointFiles>> {
        Some(Arc::clone(&self.files) as _)
    }
}

/// A registry snapshot that is being sent to another store.
struct Snapshot {
    bytes: Bytes,
}

impl SnapshotReader for Snapshot {
    fn read(&mut self) -> io::Result<Option<Bytes>> {
        let n = self.bytes.len().min(SNAPSHOT_CHUNK_BYTES_MAX);
        Ok((n > 0).then(|| self.bytes.split_to(n)))
    }
}

/// The size limit of a received registry snapshot. A million groups need about a tenth of it.
const REGISTRY_BYTES_MAX: usize = 1 << 30;

/// A registry snapshot that is being received.
struct Staging {
    path: PathBuf,
    bytes: Vec<u8>,
    index: LogIndex,
}

impl SnapshotSink for Staging {
    fn write(&mut self, chunk: Bytes) -> io::Result<()> {
        if self.bytes.len() + chunk.len() > REGISTRY_BYTES_MAX {
            return Err(io::Error::other("the registry snapshot exceeds the limit of 1 GiB"));
        }
        self.bytes.extend_from_slice(&chunk);
        Ok(())
    }

    fn finish(self: Box<Self>) -> io::Result<()> {
        write_atomically(&self.path, &self.bytes)?;
        match load(&self.path) {
            Ok(Some((applied, _))) if applied == self.index => Ok(()),
            Ok(_) => Err(io::Error::other("the snapshot's index differs from the announced one")),
            Err(error) => Err(io::Error::other(error)),
        }
    }
}

#[cfg(test)]
mod tests {
    use pontoon_raft_core::types::{EntryId, Term};

    use super::*;
    use pontoon_registry::{ClusterVersion, GroupKind, MetaCommand, meta_command};

    fn create(index: u64, name: &str) -> Committed {
        let change = meta_command::Change::CreateGroup(meta_command::CreateGroup {
            name: name.to_owned(),
            kind: GroupKind::Kv as i32,
            replicas: 0,
            wished: 0,
        });
        Committed {
            index: LogIndex(index),
            term: Term(1),
            id: EntryId(u128::from(index)),
            command: Some(MetaCommand { change: Some(change) }.to_bytes()),
            wants_reply: false,
        }
    }

    fn bootstrap() -> Registry {
        Registry::bootstrap([StoreRecord { store: 1, name: "n1".into(), ..StoreRecord::default() }])
    }

    #[test]
    fn reopens_at_the_last_sync_and_transfers_by_snapshot() {
        let here = tempfile::tempdir().expect("a directory");
        let there = tempfile::tempdir().expect("a directory");
        let (mut machine, watch) = RegistryMachine::open(here.path(), bootstrap()).expect("opens");
        machine.apply(&[create(1, "a"), create(2, "b")]).expect("applies");
        assert_eq!(machine.sync().expect("syncs"), LogIndex(2));
        machine.apply(&[create(3, "c")]).expect("applies");
        assert!(watch.borrow().group_named("c").is_some());
        let (reopened, _) = RegistryMachine::open(here.path(), bootstrap()).expect("opens");
        assert_eq!(reopened.applied(), LogIndex(2));
        assert!(reopened.registry.group_named("c").is_none(), "it comes again from the log");

        let (mut other, _) = RegistryMachine::open(there.path(), bootstrap()).expect("opens");
        let mut image = machine.snapshot().expect("an image");
        let mut sink = other.stage(LogIndex(3)).expect("a place");
        while let Some(chunk) = image.read().expect("reads") {
            sink.write(chunk).expect("writes");
        }
        sink.finish().expect("finishes");
        other.activate(LogIndex(3)).expect("activates");
        assert_eq!(other.registry, machine.registry);
        let (again, _) = RegistryMachine::open(there.path(), bootstrap()).expect("opens");
        assert_eq!((again.applied(), &again.registry), (LogIndex(3), &machine.registry));
    }

    #[test]
    fn the_registry_stops_at_an_unknown_command() {
        use meta_command::{Change, CreateGroup, CreatePlaced, MoveReplica};
        let encoded = |change| MetaCommand { change: Some(change) }.to_bytes();
        // An empty message in the field 999.
        let later_command = Bytes::from_static(&[0xba, 0x3e, 0]);
        for command in [
            later_command.clone(),
            Bytes::from_static(b"\xff"),
            // The finalization, in the field 100, of a later cluster version.
            Bytes::from(vec![0xa0, 0x06, ClusterVersion::LATEST as u8 + 1]),
            encoded(Change::MoveReplica(MoveReplica { step: 99, ..MoveReplica::default() })),
            encoded(Change::CreateGroup(CreateGroup {
                name: "b".into(),
                kind: 99,
                ..CreateGroup::default()
            })),
            encoded(Change::CreatePlaced(CreatePlaced {
                command: later_command.into(),
                ..Default::default()
            })),
        ] {
            let directory = tempfile::tempdir().expect("a directory");
            let (mut machine, watch) = RegistryMachine::open(directory.path(), bootstrap()).expect("opens");
            let batch =
                [create(1, "a"), Committed { command: Some(command), ..create(2, "b") }, create(3, "c")];
            let source = machine.apply(&batch).expect_err("stops").source.expect("a cause");
            assert_eq!(source.downcast_ref(), Some(&UnknownCommand(LogIndex(2))));
            assert_eq!(machine.sync().expect("syncs"), LogIndex(1));
            assert!(watch.borrow().group_named("a").is_some() && watch.borrow().group_named("c").is_none());
        }
    }

    #[test]
    fn a_new_store_is_written_at_once_and_any_other_change_on_request() {
        let directory = tempfile::tempdir().expect("a directory");
        let stored = || stored_registry(directory.path(), &BTreeMap::new()).expect("reads");
        let (mut machine, _) = RegistryMachine::open(directory.path(), bootstrap()).expect("opens");
        let files = machine.checkpoint_files().expect("it has files");
        machine.apply(&[create(1, "a")]).expect("applies");
        assert!(files.are_behind() && stored().0 == LogIndex::ZERO);
        files.catch_up();
        assert!(!files.are_behind() && stored().1.group_named("a").is_some());
        machine.registry.stores.insert(2, StoreRecord { store: 2, ..StoreRecord::default() });
        machine.apply(&[create(2, "b")]).expect("applies");
        assert_eq!(stored(), (LogIndex(2), machine.registry.clone()));

        // A full disk must not stop the registry.
        std::fs::create_dir(directory.path().join("registry.new")).expect("blocks the write");
        machine.registry.stores.remove(&2);
        machine.apply(&[create(3, "c")]).expect("applies");
        assert!(files.are_behind());
    }

    #[test]
    fn a_start_restores_one_file_from_the_other() {
        let directory = tempfile::tempdir().expect("a directory");
        let (mut machine, _) = RegistryMachine::open(directory.path(), bootstrap()).expect("opens");
        machine.apply(&[create(1, "a")]).expect("applies");
        machine.sync().expect("syncs");
        let good = fs::read(directory.path().join(FILES[0])).expect("reads");
        for path in FILES.map(|name| directory.path().join(name)) {
            for len in [None, Some(0), Some(good.len() - 1)] {
                len.map_or_else(|| fs::remove_file(&path), |len| std::fs::write(&path, &good[..len]))
                    .expect("damages");
                assert!(RegistryMachine::is_there(directory.path()).expect("one is intact"));
                assert_eq!(fs::read(&path).expect("reads"), good);
            }
        }
        let unreadable = |errno| MachineError::with_source("cannot read", io::Error::from(errno));
        assert!(is_damage(&unreadable(rustix::io::Errno::IO)));
        assert!(!is_damage(&unreadable(rustix::io::Errno::ACCESS)));
    }

    #[test]
    fn a_flipped_bit_anywhere_is_found_and_does_no_harm_in_one_of_the_files() {
        let directory = tempfile::tempdir().expect("a directory");
        let (mut machine, _) = RegistryMachine::open(directory.path(), bootstrap()).expect("opens");
        machine.sync().expect("syncs");
        let [path, copy] = FILES.map(|name| directory.path().join(name));
        let good = fs::read(&path).expect("reads");
        assert_eq!(good, fs::read(&copy).expect("reads"));
        for at in 0..good.len() {
            let mut bad = good.clone();
            bad[at] ^= 0x10;
            std::fs::write(&path, &bad).expect("writes");
            std::fs::write(&copy, &good).expect("writes");
            let (opened, _) =
                RegistryMachine::open(directory.path(), Registry::default()).expect("one is whole");
            assert_eq!(opened.registry, machine.registry);
            std::fs::write(&copy, &bad).expect("writes");
            let error =
                RegistryMachine::open(directory.path(), bootstrap()).expect_err("damaged").to_string();
            assert!(error.contains("registry"), "{error}");
        }
        assert!(!RegistryMachine::is_there(directory.path()).expect("puts them aside"));
        let (anew, _) = RegistryMachine::open(directory.path(), bootstrap()).expect("opens");
        assert_eq!(anew.applied(), LogIndex::ZERO);
    }
}
