//! A store's simulated drive: in-memory directories whose syncs take time, stall or fail.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use pontoon_node::storage::Options;
use pontoon_node::storage::disk::memory::MemoryDisk;
use pontoon_node::storage::disk::{Disk, DiskFile};
use pontoon_platform::thread;
use tokio::time::Instant;

use crate::damage::Damage;
use crate::world::{Life, World, lock};

/// The name of the log store's directory.
pub const LOG: &str = "log";

/// The interval at which a stalled sync checks whether the stall or its process has ended.
const STALL_POLL_INTERVAL: Duration = Duration::from_millis(20);

#[derive(Debug)]
pub struct Drive {
    world: Arc<World>,
    sync_ms_max: u64,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    directories: BTreeMap<String, MemoryDisk>,
    stalled_until: Option<Instant>,
    /// The time that each sync takes in addition.
    sync_delay: Duration,
    /// The free space to report, while the drive is nearly full.
    free_bytes: Option<u64>,
    /// The bandwidth of the log, if it is limited.
    log_bytes_per_ms: Option<u64>,
    /// The number of syncs in flight.
    syncs: usize,
    /// Whether the next process finds the last record of the log corrupt.
    is_damage_pending: bool,
}

impl Drive {
    pub fn new(world: Arc<World>, sync_ms_max: u64) -> Arc<Self> {
        Arc::new(Self { world, sync_ms_max, state: Mutex::default() })
    }

    /// Opens or creates a directory for one process.
    pub fn open(self: &Arc<Self>, name: &str, life: &Life) -> Arc<dyn Disk> {
        let access = Access { drive: Arc::clone(self), life: life.clone(), is_log: name == LOG };
        Arc::new(Directory { memory: self.directory(name), access })
    }

    fn directory(&self, name: &str) -> MemoryDisk {
        lock(&self.state).directories.entry(name.to_owned()).or_insert_with(MemoryDisk::recording).clone()
    }

    /// Loses a random subset of the unsynced sectors and directory changes.
    pub fn cut_power(&self) {
        for directory in lock(&self.state).directories.values_mut() {
            let seed = self.world.random(|rng| rng.next_u64());
            *directory = directory.after_power_cut(directory.recorded(), seed).0;
            directory.record();
        }
    }

    /// Removes all directories, as if the drive were replaced. No process may be running on it.
    pub fn wipe(&self) {
        lock(&self.state).directories.clear();
    }

    /// Makes the next process find the last record of the log corrupt. A power cut must follow.
    pub(crate) fn damage_log_at_next_start(&self) {
        lock(&self.state).is_damage_pending = true;
    }

    /// Applies the pending damage, if any. A process calls this before it opens the log. Blocks.
    pub(crate) fn apply_damage(&self, life: &Life, options: &Options) {
        if !life.is_alive() || !std::mem::take(&mut lock(&self.state).is_damage_pending) {
            return;
        }
        let log = self.directory(LOG);
        if let Some(damage) = Damage::of_last_record(&log, options).filter(|_| life.is_alive()) {
            self.world.event("record corrupted", format_args!("the last one of the log"));
            damage.apply(&log);
        }
    }

    /// Blocks all syncs for `duration` from now.
    pub fn stall(&self, duration: Duration) {
        lock(&self.state).stalled_until = Some(Instant::now() + duration);
    }

    /// Makes each later sync take `delay` longer.
    pub fn delay_syncs(&self, delay: Duration) {
        lock(&self.state).sync_delay = delay;
    }

    /// Makes a write to the log take time in proportion to its bytes, apart from zeros. That gives the store a capacity.
    pub fn limit_log(&self, bytes_per_ms: Option<u64>) {
        lock(&self.state).log_bytes_per_ms = bytes_per_ms;
    }

    /// Makes the log's syncs fail, or succeed again.
    pub fn fail_log_syncs(&self, fail: bool) {
        self.directory(LOG).fail_syncs_after(if fail { 0 } else { u64::MAX });
    }

    pub fn set_free_bytes(&self, bytes: Option<u64>) {
        lock(&self.state).free_bytes = bytes;
    }

    pub(crate) fn is_full(&self) -> bool {
        lock(&self.state).free_bytes.is_some()
    }

    pub(crate) fn is_syncing(&self) -> bool {
        lock(&self.state).syncs > 0
    }

    fn is_stalled(&self) -> bool {
        lock(&self.state).stalled_until.is_some_and(|until| Instant::now() < until)
    }
}

/// One process's access to a drive, which ends with the process.
#[derive(Clone, Debug)]
struct Access {
    drive: Arc<Drive>,
    life: Life,
    is_log: bool,
}

impl Access {
    fn check(&self) -> io::Result<()> {
        if self.life.is_alive() { Ok(()) } else { Err(io::Error::other("the process has crashed")) }
    }

    /// Blocks for the duration of one request to the device.
    fn wait_for_device(&self) {
        let drive = &self.drive;
        thread::sleep(drive.world.millis(0, drive.sync_ms_max));
        while drive.is_stalled() && self.life.is_alive() {
            thread::sleep(STALL_POLL_INTERVAL);
        }
    }

    /// Blocks for the duration of one sync.
    fn wait_for_sync(&self) -> io::Result<()> {
        lock(&self.drive.state).syncs += 1;
        let delay = lock(&self.drive.state).sync_delay;
        if !delay.is_zero() {
            thread::sleep(delay);
        }
        self.wait_for_device();
        lock(&self.drive.state).syncs -= 1;
        self.check()
    }

    fn wrap(&self, memory: Arc<dyn DiskFile>) -> Arc<dyn DiskFile> {
        Arc::new(File { memory, access: self.clone() })
    }
}

#[derive(Debug)]
struct Directory {
    memory: MemoryDisk,
    access: Access,
}

impl Disk for Directory {
    fn open(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        self.access.check()?;
        Ok(self.access.wrap(self.memory.open(name)?))
    }

    fn create(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        // Sleep before returning an error. Otherwise a simulated thread that retries immediately would never
        // let the other threads run.
        self.access.check().inspect_err(|_| thread::sleep(Duration::from_millis(1)))?;
        Ok(self.access.wrap(self.memory.create(name)?))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.access.check()?;
        self.memory.rename(from, to)
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.access.check()?;
        self.memory.remove(name)
    }

    fn list(&self) -> io::Result<Vec<String>> {
        self.memory.list()
    }

    fn sync_names(&self) -> io::Result<()> {
        self.access.wait_for_sync()?;
        self.memory.sync_names()
    }

    fn free_bytes(&self) -> io::Result<u64> {
        // The log store releases its lock while it queries the free space. Block, so that other threads run
        // in that window.
        self.access.wait_for_device();
        lock(&self.access.drive.state).free_bytes.map_or_else(|| self.memory.free_bytes(), Ok)
    }

    fn place(&self) -> String {
        "the simulated disk".to_owned()
    }
}

#[derive(Debug)]
struct File {
    memory: Arc<dyn DiskFile>,
    access: Access,
}

impl DiskFile for File {
    fn read_at(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        self.access.check()?;
        self.memory.read_at(offset, out)
    }

    fn write_some_at(&self, offset: u64, bytes: &[u8]) -> io::Result<usize> {
        let limit = lock(&self.access.drive.state).log_bytes_per_ms.filter(|_| self.access.is_log);
        if let Some(bytes_per_ms) = limit {
            thread::sleep(Duration::from_millis(
                bytes.iter().filter(|byte| **byte != 0).count() as u64 / bytes_per_ms,
            ));
        }
        self.access.check()?;
        self.access.drive.world.add_to_digest(bytes);
        self.memory.write_some_at(offset, bytes)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.access.check()?;
        self.access.drive.world.add_to_digest(&len.to_le_bytes());
        self.memory.set_len(len)
    }

    fn sync(&self) -> io::Result<()> {
        self.access.wait_for_sync()?;
        self.memory.sync()
    }

    fn read_from_disk(&self) -> io::Result<()> {
        self.access.wait_for_sync()?;
        self.memory.read_from_disk()
    }

    fn len(&self) -> io::Result<u64> {
        self.memory.len()
    }
}
