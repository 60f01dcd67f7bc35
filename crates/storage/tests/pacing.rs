//! Tests of the checkpoint thread's pace, in simulated time.

use std::io::ErrorKind;
use std::rc::Rc;
use std::time::Duration;

use pontoon_platform::simulation::{self, Connecting, Environment};
use pontoon_platform::thread;
use pontoon_platform::time::Instant;
use pontoon_storage::disk::memory::MemoryDisk;
use pontoon_storage::{GroupWrite, Options};

use crate::common::*;

const IDLE_GROUPS: u64 = 1000;
const SEGMENT_BYTES: u64 = 1 << 20;

struct Instantaneous;

impl Environment for Instantaneous {
    fn random(&self) -> u64 {
        0x9e37_79b9_7f4a_7c15
    }

    fn scheduling_delay(&self) -> Duration {
        Duration::ZERO
    }

    fn connect(&self, _: &str) -> Connecting {
        Box::pin(async { Err(ErrorKind::Unsupported.into()) })
    }
}

/// What a client saw of a checkpoint that moved two keys of each idle group.
#[derive(Debug)]
struct Observed {
    duration: Duration,
    /// The most bytes that the checkpoint wrote between two steps of the client, as a percentage of all.
    burst_percent: u64,
}

/// Runs a checkpoint beside a client that writes `step_bytes` in each step of 2 ms, or nothing.
fn checkpoint_beside(step_bytes: Option<usize>) -> Observed {
    let mut options = Options::default();
    (options.segment_bytes, options.live_segments_max, options.space_reserve_bytes) = (SEGMENT_BYTES, 2, 0);
    let (store, _) = open_memory(&MemoryDisk::new(), options).unwrap();
    let idle = (2..2 + IDLE_GROUPS).flat_map(|group| [create(group), append(group, 1, 1, 1, 50)]);
    put(&store, idle.chain([create(1)]).collect()).unwrap();
    let mut last = 0;
    let mut write = |bytes| {
        last += 1;
        let compact = GroupWrite { compact: Some(meta(last, 1)), ..write(1) };
        put(&store, vec![append(1, last, 1, 1, bytes), compact]).unwrap();
    };
    while store.stats().live_segments <= 2 {
        write(16 << 10);
    }
    let (began, mut written, mut burst) = (Instant::now(), 0, 0);
    loop {
        let stats = store.stats();
        burst = burst.max(stats.checkpoint_bytes - written);
        written = stats.checkpoint_bytes;
        assert!(stats.live_segments <= 3, "the checkpoint has throttled the client: {stats:?}");
        if stats.checkpoints > 0 {
            assert_eq!(stats.checkpoint_entries, IDLE_GROUPS);
            return Observed { duration: began.elapsed(), burst_percent: 100 * burst / written };
        }
        step_bytes.into_iter().for_each(&mut write);
        thread::sleep(Duration::from_millis(2));
    }
}

fn observe(step_bytes: Option<usize>) -> Observed {
    simulation::run(Rc::new(Instantaneous), async {
        let (done, observed) = tokio::sync::oneshot::channel();
        thread::Builder::new().spawn(move || drop(done.send(checkpoint_beside(step_bytes)))).unwrap();
        let observed = tokio::time::timeout(Duration::from_secs(60), observed).await;
        observed.expect("the test hangs").expect("the test has panicked")
    })
}

#[test]
fn a_checkpoint_of_many_small_keys_is_spread_out_while_clients_write() {
    let observed = observe(Some(100));
    assert!(observed.burst_percent <= 2, "{observed:?}");
    assert!((400..700).contains(&observed.duration.as_millis()), "{observed:?}");
}

#[test]
fn a_checkpoint_speeds_up_before_it_would_throttle_writes() {
    // The client fills a segment in about 130 ms.
    let observed = observe(Some(16 << 10));
    assert!(observed.duration < Duration::from_millis(130), "{observed:?}");
}

#[test]
fn a_checkpoint_speeds_up_once_the_store_is_idle() {
    let observed = observe(None);
    assert!(observed.duration < Duration::from_millis(130), "{observed:?}");
}
