//! Damaged log entries and registry files are repaired while the stores run.

use std::sync::{Arc, Mutex, MutexGuard};

use bytes::Bytes;
use pontoon_node::internal::{LogScrub, RegistryMachine};
use pontoon_node::{
    Committed, GroupId, LogIndex, MachineError, Node, ReplicaId, SnapshotReader, SnapshotSink, StateMachine,
    StoreId,
};
use pontoon_registry::{META_GROUP, Registry, StoreRecord};
use pontoon_storage::disk::Disk as _;

use crate::support::{self, Cluster, GROUP, until};

/// The group whose log the tests damage. [`GROUP`] shares the journal with it.
const VICTIM: GroupId = GroupId(9);

#[derive(Default)]
struct State {
    applied: LogIndex,
    commands: Vec<Bytes>,
    staged: Vec<Bytes>,
}

/// A state machine that outlives its store, as a durable one does. It cannot `give_up`, so discarding a state
/// before its replacement has arrived stops the replica.
#[derive(Clone, Default)]
struct Durable(Arc<Mutex<State>>);

struct Chunks(std::vec::IntoIter<Bytes>);

impl Durable {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().expect("no panic")
    }

    async fn until_applied(&self, commands: &[Bytes]) {
        until("the commands", || async { (self.lock().commands == commands).then_some(()) }).await;
    }
}

impl SnapshotReader for Chunks {
    fn read(&mut self) -> std::io::Result<Option<Bytes>> {
        Ok(self.0.next())
    }
}

impl SnapshotSink for Durable {
    fn write(&mut self, chunk: Bytes) -> std::io::Result<()> {
        self.lock().staged.push(chunk);
        Ok(())
    }
    fn finish(self: Box<Self>) -> std::io::Result<()> {
        Ok(())
    }
}

impl StateMachine for Durable {
    fn applied(&self) -> LogIndex {
        self.lock().applied
    }
    fn apply(&mut self, batch: &[Committed]) -> Result<Vec<Bytes>, MachineError> {
        let mut state = self.lock();
        for entry in batch {
            assert_eq!(entry.index, state.applied.next());
            state.applied = entry.index;
            // A retried proposal may be applied twice.
            let command = entry.command.clone().filter(|command| !state.commands.contains(command));
            state.commands.extend(command);
        }
        Ok(vec![Bytes::new(); batch.len()])
    }
    fn sync(&mut self) -> Result<LogIndex, MachineError> {
        Ok(self.applied())
    }
    fn snapshot(&mut self) -> Result<Box<dyn SnapshotReader>, MachineError> {
        Ok(Box::new(Chunks(self.lock().commands.clone().into_iter())))
    }
    fn stage(&mut self, _: LogIndex) -> Result<Box<dyn SnapshotSink>, MachineError> {
        self.lock().staged.clear();
        Ok(Box::new(self.clone()))
    }
    fn activate(&mut self, index: LogIndex) -> Result<(), MachineError> {
        let mut state = self.lock();
        (state.applied, state.commands) = (index, std::mem::take(&mut state.staged));
        Ok(())
    }
}

/// Returns a command that is too large for a flipped bit to be corrected in place.
fn command(n: u8) -> Bytes {
    vec![b'a' + n; 2000].into()
}

fn commands(count: u8) -> Vec<Bytes> {
    (0..count).map(command).collect()
}

async fn open(cluster: &Cluster, at: usize, group: GroupId, machine: impl StateMachine) {
    let voters: Vec<_> =
        cluster.stores.iter().map(|store| ReplicaId { store: store.id, number: 1 }).collect();
    let node = cluster.stores[at].node.clone();
    let opened = tokio::task::spawn_blocking(move || node.open_group(group, &voters, Box::new(machine)));
    opened.await.expect("no panic").expect("the group opens");
}

/// Starts stores that read all entries from their disks, and applies `command(0)` in [`VICTIM`].
async fn start(stores: usize) -> (Cluster, Vec<Durable>) {
    let mut options = support::options();
    options.cache_bytes = 0;
    let cluster = Cluster::start_with_log(stores as u64, options, |_| ()).await;
    let machines: Vec<_> = (0..stores).map(|_| Durable::default()).collect();
    for (at, machine) in machines.iter().enumerate() {
        open(&cluster, at, VICTIM, machine.clone()).await;
    }
    propose(&cluster, 0, 0).await;
    for machine in &machines {
        machine.until_applied(&commands(1)).await;
    }
    (cluster, machines)
}

async fn propose(cluster: &Cluster, at: usize, n: u8) {
    until("a command", || async { cluster.stores[at].node.propose(VICTIM, command(n)).await.ok() }).await;
}

async fn lead(node: &Node) {
    until("the leadership", || async {
        let leads = node.leadership(VICTIM).is_some_and(|(_, leader)| leader == Some(node.store()));
        if !leads {
            let _ = node.try_take_leadership(VICTIM).await;
            tokio::time::sleep(std::time::Duration::from_millis(200)).await;
        }
        leads.then_some(())
    })
    .await;
}

/// Flips a bit of `command(n)` in a store's journal. A later write moves the journal's end to another block
/// first, because the writer would otherwise restore the bit from its buffer.
async fn damage(cluster: &Cluster, at: usize, n: u8) {
    let (store, command) = (&cluster.stores[at], command(n));
    let find = |bytes: &[u8]| bytes.windows(command.len()).position(|window| window == command);
    let has_it = |name: &String| store.disk.read(name).is_some_and(|bytes| find(&bytes).is_some());
    let name = until("the entry", || async { store.disk.list().ok()?.into_iter().find(has_it) }).await;
    tokio::task::block_in_place(|| store.node.log().put_note("padding", &[0; 8192])).expect("written");
    store.disk.damage(&name, |bytes| {
        let at = find(bytes).expect("found above");
        bytes[at + 100] ^= 1;
    });
}

fn scrub(node: &Node) {
    let mut cursor = LogScrub::default();
    tokio::task::block_in_place(|| while node.scrub_log(&mut cursor, 16 << 10).is_some() {});
}

async fn until_reported(node: &Node) {
    let is_reported = || node.log_damage().iter().any(|damage| damage.groups == [VICTIM]);
    until("the report", || async { is_reported().then_some(()) }).await;
}

async fn repair(node: &Node) {
    until("the repair", || async {
        node.repair_log().await;
        node.log_damage().is_empty().then_some(())
    })
    .await;
    assert_eq!((node.failed(), node.stopped_replicas().borrow().len()), (None, 0));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_scrub_finds_damage_on_all_stores_at_once_and_each_restarts_after_the_repair() {
    let (mut cluster, machines) = start(3).await;
    propose(&cluster, 0, 1).await;
    // A follower that lacked the entry would wait for the leader's repair, which starts only below.
    for machine in &machines {
        machine.until_applied(&commands(2)).await;
    }
    for at in 0..machines.len() {
        damage(&cluster, at, 1).await;
        scrub(&cluster.stores[at].node);
        until_reported(&cluster.stores[at].node).await;
    }
    cluster.propose(0, "the other group continues").await;
    for (at, machine) in machines.iter().enumerate() {
        repair(&cluster.stores[at].node).await;
        assert_eq!(cluster.stores[at].node.log_damage_found(), 1);
        let disk = cluster.kill(at).await;
        cluster.restart(at, disk).await;
        open(&cluster, at, VICTIM, machine.clone()).await;
    }
    propose(&cluster, 0, 2).await;
    for machine in &machines {
        machine.until_applied(&commands(3)).await;
    }
    cluster.stop().await;
}

/// The leader has the only running copy of the entry, so it must replace the entry with a snapshot.
#[tokio::test(flavor = "multi_thread")]
async fn a_follower_catches_up_across_a_damaged_entry_of_its_leader() {
    let (cluster, machines) = start(3).await;
    let node = &cluster.stores[0].node;
    cluster.stores[2].node.close_group(VICTIM).await;
    propose(&cluster, 0, 1).await;
    cluster.stores[1].node.close_group(VICTIM).await;
    damage(&cluster, 0, 1).await;
    open(&cluster, 2, VICTIM, machines[2].clone()).await;
    until_reported(node).await;
    repair(node).await;
    propose(&cluster, 2, 2).await;
    machines[2].until_applied(&commands(3)).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replica_that_cannot_apply_an_entry_fetches_the_state_and_keeps_its_own_until_then() {
    let (cluster, machines) = start(3).await;
    let (node, behind) = (&cluster.stores[0].node, Durable::default());
    *behind.lock() = State { applied: machines[0].applied(), commands: commands(1), staged: Vec::new() };
    for n in 1..3 {
        propose(&cluster, 0, n).await;
    }
    node.close_group(VICTIM).await;
    damage(&cluster, 0, 1).await;
    open(&cluster, 0, VICTIM, behind.clone()).await;
    propose(&cluster, 1, 3).await;
    behind.until_applied(&commands(4)).await;
    repair(node).await;
    propose(&cluster, 0, 4).await;
    behind.until_applied(&commands(5)).await;
    cluster.stop().await;
}

/// The leader has the longest log, but cannot replicate its last entry.
#[tokio::test(flavor = "multi_thread")]
async fn an_uncommitted_damaged_entry_is_overwritten_by_another_leader() {
    let (cluster, machines) = start(3).await;
    let node = &cluster.stores[0].node;
    let last = || node.log().group(VICTIM).expect("open").last_index;
    loop {
        lead(node).await;
        for store in &cluster.stores[1..3] {
            store.node.close_group(VICTIM).await;
        }
        let before = last();
        assert!(node.propose(VICTIM, command(9)).await.is_err());
        let is_appended = last() > before;
        if is_appended {
            damage(&cluster, 0, 9).await;
        }
        for (at, machine) in machines.iter().enumerate().skip(1) {
            open(&cluster, at, VICTIM, machine.clone()).await;
        }
        if is_appended {
            break;
        }
    }
    let _ = node.try_take_leadership(VICTIM).await;
    let repairs = async {
        loop {
            node.repair_log().await;
            tokio::time::sleep(std::time::Duration::from_millis(50)).await;
        }
    };
    tokio::select! {
        () = repairs => {}
        () = propose(&cluster, 1, 1) => {}
    }
    machines[0].until_applied(&commands(2)).await;
    repair(node).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dormant_only_replica_is_woken_and_repaired() {
    let (cluster, machines) = start(1).await;
    let node = &cluster.stores[0].node;
    node.reset_group(VICTIM).await;
    assert!(node.leave_dormant(VICTIM, machines[0].applied()));
    damage(&cluster, 0, 0).await;
    scrub(node);
    until_reported(node).await;
    node.repair_log().await;
    assert_eq!(node.take_woken(10), [VICTIM]);
    open(&cluster, 0, VICTIM, machines[0].clone()).await;
    repair(node).await;
    propose(&cluster, 0, 1).await;
    assert_eq!(node.log().group(GROUP).expect("open").first_index, LogIndex(1));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn both_files_of_the_registry_are_written_again() {
    let (cluster, dir) = (Cluster::start(1).await, tempfile::tempdir().expect("a directory"));
    let node = &cluster.stores[0].node;
    let initial = Registry::bootstrap([StoreRecord { store: StoreId(1).0, ..StoreRecord::default() }]);
    let (mut machine, _) = RegistryMachine::open(dir.path(), initial.clone()).expect("opens");
    machine.sync().expect("syncs");
    open(&cluster, 0, META_GROUP, machine).await;
    scrub(node);
    assert_eq!(node.log_damage_found(), 0);
    std::fs::remove_file(dir.path().join("registry")).expect("removed");
    std::fs::write(dir.path().join("registry.copy"), "garbage").expect("written");
    scrub(node);
    assert_eq!(node.log_damage().len(), 2);
    repair(node).await;
    scrub(node);
    assert_eq!(node.log_damage_found(), 2);
    assert_eq!(**RegistryMachine::open(dir.path(), Registry::default()).expect("opens").1.borrow(), initial);
    tokio::task::block_in_place(|| RegistryMachine::record_initial(node.log(), &initial)).expect("written");
    assert_eq!(RegistryMachine::initial(node.log()), Some(initial));
    cluster.stop().await;
}
