//! Tests of the checkpoint thread's pace, in simulated time.

use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use pontoon_platform::simulation::{self, Constant};
use pontoon_platform::thread;
use pontoon_platform::time::Instant;
use pontoon_storage::disk::memory::MemoryDisk;
use pontoon_storage::{GroupWrite, LogStore, Options, Space};

use crate::common::*;

/// The group that the client writes to. The idle groups have the ids after it.
const BUSY: u64 = 1;
const IDLE_GROUPS: u64 = 1000;
const IDLE_ENTRY_BYTES: usize = 50;

fn simulate<T: Send + 'static>(test: impl FnOnce() -> T + Send + 'static) -> T {
    simulation::run_thread(Rc::new(Constant(0x9e37_79b9_7f4a_7c15)), test)
}

fn options() -> Options {
    let mut options = Options::default();
    (options.segment_bytes, options.live_segments_max, options.space_reserve_bytes) = (1 << 20, 2, 0);
    options
}

fn idle_groups() -> impl Iterator<Item = u64> {
    BUSY + 1..=BUSY + IDLE_GROUPS
}

/// Measurements of a checkpoint that moved two keys of each idle group: its metadata and its entry.
#[derive(Debug)]
struct Observed {
    duration: Duration,
    /// The most bytes that the checkpoint wrote between two steps of the client, as a percentage of all.
    burst_percent: u64,
}

/// A store in which each idle group has one entry, and the last index of the busy group.
struct Client {
    store: LogStore,
    last: u64,
}

impl Client {
    fn new(disk: &MemoryDisk) -> Self {
        let (store, _) = open_memory(disk, options()).unwrap();
        let idle = idle_groups().flat_map(|group| [create(group), append(group, 1, 1, 1, IDLE_ENTRY_BYTES)]);
        put(&store, idle.chain([create(BUSY)]).collect()).unwrap();
        Self { store, last: 0 }
    }

    fn write(&mut self, bytes: usize) {
        self.last += 1;
        let compact = GroupWrite { compact: Some(meta(self.last, 1)), ..write(BUSY) };
        put(&self.store, vec![append(BUSY, self.last, 1, 1, bytes), compact]).unwrap();
    }

    /// Writes until a checkpoint begins.
    fn fill_journal(&mut self) {
        while self.store.stats().live_segments <= 2 {
            self.write(16 << 10);
        }
    }

    /// Waits for the checkpoint, and writes `step_bytes` in each step of 2 ms, or nothing.
    fn observe(&mut self, step_bytes: Option<usize>) -> Observed {
        let (began, before) = (Instant::now(), self.store.stats());
        let (mut written, mut burst) = (before.checkpoint_bytes, 0);
        loop {
            let stats = self.store.stats();
            burst = burst.max(stats.checkpoint_bytes - written);
            written = stats.checkpoint_bytes;
            assert!(stats.live_segments <= 3, "the checkpoint has throttled the client: {stats:?}");
            if stats.checkpoints > before.checkpoints {
                return Observed { duration: began.elapsed(), burst_percent: 100 * burst / written.max(1) };
            }
            step_bytes.into_iter().for_each(|bytes| self.write(bytes));
            thread::sleep(Duration::from_millis(2));
        }
    }
}

/// Observes a store's first checkpoint, while its state machine reports `space`.
fn first_checkpoint(step_bytes: Option<usize>, space: Space) -> Observed {
    simulate(move || {
        let mut client = Client::new(&MemoryDisk::new());
        client.fill_journal();
        client.store.space_report().set(space, Path::new("kv"), 0);
        let observed = client.observe(step_bytes);
        assert_eq!(client.store.stats().checkpoint_entries, IDLE_GROUPS);
        observed
    })
}

#[test]
fn a_checkpoint_of_many_small_keys_is_spread_out_while_clients_write() {
    let observed = first_checkpoint(Some(100), Space::Enough);
    assert!(observed.burst_percent <= 2, "{observed:?}");
    assert!((400..700).contains(&observed.duration.as_millis()), "{observed:?}");
}

#[test]
fn a_checkpoint_speeds_up_before_it_would_throttle_writes() {
    // The client fills a segment in about 130 ms.
    let observed = first_checkpoint(Some(16 << 10), Space::Enough);
    assert!(observed.duration < Duration::from_millis(130), "{observed:?}");
}

#[test]
fn a_checkpoint_speeds_up_once_the_store_is_idle() {
    let observed = first_checkpoint(None, Space::Enough);
    assert!(observed.duration < Duration::from_millis(130), "{observed:?}");
}

#[test]
fn a_checkpoint_speeds_up_when_the_state_machine_lacks_space() {
    let observed = first_checkpoint(Some(100), Space::Low);
    assert!(observed.duration < Duration::from_millis(130), "{observed:?}");
}

/// One checkpoint writes the idle groups' metadata in many batches, and deletes their old entries from sled. The next one copies
/// their new entries, and frees the segment that records the change.
#[test]
fn a_power_cut_during_a_paced_checkpoint_loses_nothing() {
    const CUTS: usize = 40;
    let (disk, began) = simulate(|| {
        let disk = MemoryDisk::recording();
        let mut client = Client::new(&disk);
        client.fill_journal();
        client.observe(None);
        let compact = |group| GroupWrite { compact: Some(meta(1, 1)), ..write(group) };
        let replace = |group| [append(group, 2, 1, 1, IDLE_ENTRY_BYTES), compact(group)];
        put(&client.store, idle_groups().flat_map(replace).collect()).unwrap();
        let began = disk.recorded();
        for _ in 0..2 {
            client.fill_journal();
            let observed = client.observe(Some(100));
            assert!(observed.duration > Duration::from_millis(200), "{observed:?}");
        }
        (disk, began)
    });
    for cut in 0..=CUTS {
        let at = began + (disk.recorded() - began) * cut / CUTS;
        let (store, _) = open_memory(&disk.after_power_cut(at, cut as u64).0, options()).unwrap();
        for group in idle_groups() {
            assert_eq!(all_entries(&store, group), [entry(group, 2, 1, IDLE_ENTRY_BYTES)], "cut at {at}");
        }
    }
}
