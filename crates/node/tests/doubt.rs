//! Tests a store whose last log record is damaged, with a real log store and real connections.

use crate::support;

use pontoon_raft_core::types::{LogIndex, StoreId};
use pontoon_storage::disk::Disk;
use pontoon_storage::disk::memory::MemoryDisk;
use support::{Cluster, GROUP, until};

/// The size of a segment's header. A preallocated spare segment contains nothing else.
const SEGMENT_HEAD_BYTES: usize = 4096;

/// Modifies the end of a store's last record. `change` gets the segment and the offset of the record's last byte.
fn change_end(disk: &MemoryDisk, change: impl FnOnce(&mut [u8], usize)) {
    let names = disk.list().expect("it is in memory");
    let last =
        |bytes: &[u8]| bytes.iter().rposition(|byte| *byte != 0).filter(|at| *at >= SEGMENT_HEAD_BYTES);
    let used =
        |name: &String| name.starts_with("journal") && last(&disk.read(name).expect("listed")).is_some();
    let newest = names.into_iter().filter(used).max().expect("there is a journal");
    disk.damage(&newest, |bytes| {
        let at = last(bytes).expect("it is used");
        change(bytes, at);
    });
}

/// Flips bits in the last byte of the store's last log record, as a disk might after the record was acknowledged.
fn damage_last_record(disk: &MemoryDisk) {
    change_end(disk, |bytes, last| bytes[last] ^= 0x55);
}

/// Simulates a power cut during a write: the start of another record follows the last complete one.
fn tear_unfinished_record(disk: &MemoryDisk) {
    change_end(disk, |bytes, last| {
        let begin = (last / 8 + 1) * 8;
        bytes[begin..begin + 12].copy_from_slice(b"PTJ1torntorn");
    });
}

#[tokio::test(flavor = "multi_thread")]
async fn a_corrupt_last_record_is_recovered_before_the_store_counts() {
    let mut cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let (victim, other) = ((leader + 1) % 3, (leader + 2) % 3);
    // Stop the other follower, so that every commit depends on the victim's acknowledgement, including the
    // record that the victim then loses.
    let kept = cluster.kill(other).await;
    for n in 0..20 {
        cluster.propose(leader, &format!("command {n}")).await;
    }
    let acknowledged = cluster.agreed(victim, leader, "command 19").await;
    let before = cluster.stores[victim].node.log().group(GROUP).expect("it is open").last_index;
    let disk = cluster.kill(victim).await;
    damage_last_record(&disk);
    cluster.restart(victim, disk).await;
    let node = cluster.stores[victim].node.clone();
    assert!(node.in_doubt() && node.log().in_doubt());
    assert!(node.log().group(GROUP).expect("it is open").last_index <= before);

    // Two of three stores are up, but one may have lost acknowledged entries and does not count yet, so
    // nothing commits.
    assert!(cluster.try_propose(leader, "too early").await.is_err(), "only one store counts");
    let status = node.group_status(GROUP).await.expect("it is open");
    assert!(status.core.in_doubt && node.in_doubt(), "{:?}", status.core);

    cluster.restart(other, kept).await;
    until("the doubt is settled", || async { (!node.in_doubt()).then_some(()) }).await;
    assert!(!node.log().in_doubt());
    assert!(!node.group_status(GROUP).await.expect("it is open").core.in_doubt);
    // The recovered store counts again: it forms a quorum without the other follower.
    cluster.kill(other).await;
    cluster.propose(victim, "after").await;
    let applied = cluster.applied(victim);
    assert_eq!(applied[..acknowledged.len()], acknowledged, "nothing that was acknowledged is lost");
    assert_eq!(applied.last().expect("there is a last").as_ref(), b"after");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_entirely_in_doubt_recovers_when_all_stores_are_up() {
    let mut cluster = Cluster::start(3).await;
    for n in 0..10 {
        cluster.propose(0, &format!("command {n}")).await;
    }
    cluster.agreed(0, 1, "command 9").await;
    let acknowledged = cluster.agreed(0, 2, "command 9").await;
    let mut disks = Vec::new();
    for at in 0..3 {
        disks.push(cluster.kill(at).await);
    }
    // One store loses its last record. The others had a write in flight when the power failed.
    damage_last_record(&disks[0]);
    for disk in &disks[1..] {
        tear_unfinished_record(disk);
    }
    let third = disks.pop().expect("three");
    for (at, disk) in disks.into_iter().enumerate() {
        cluster.restart(at, disk).await;
    }
    assert!(cluster.stores[0].node.in_doubt() && cluster.stores[1].node.in_doubt());
    assert!(cluster.try_propose(0, "too early").await.is_err(), "two in doubt are no quorum");
    cluster.restart(2, third).await;
    let after = bytes::Bytes::from_static(b"after");
    cluster.propose(0, "after").await;
    for store in &cluster.stores {
        until("every doubt is settled", || async { (!store.node.in_doubt()).then_some(()) }).await;
        let progress = store.node.progress(GROUP).expect("it is open");
        assert!(progress.0 > LogIndex::ZERO && store.id != StoreId(0));
    }
    for at in 0..3 {
        until("everybody has everything", || async { cluster.applied(at).contains(&after).then_some(()) })
            .await;
        assert_eq!(cluster.applied(at)[..acknowledged.len()], acknowledged);
    }
    cluster.stop().await;
}

/// The leader has lost its state, one follower needs a snapshot, and the other is in doubt. Nothing commits until the leader steps
/// down. The simulation found this.
#[tokio::test(flavor = "multi_thread")]
async fn a_leader_without_its_state_yields_to_a_replica_in_doubt() {
    let mut cluster = Cluster::start_with(3, |config| {
        (config.compact_after_entries, config.keep_bytes, config.keep_bytes_for_slow_follower) = (5, 0, 0);
    })
    .await;
    let in_doubt = cluster.leader().await;
    let (stateless, lagging) = ((in_doubt + 1) % 3, (in_doubt + 2) % 3);
    let lagging_disk = cluster.kill(lagging).await;
    // A log is compacted only if that frees a MiB.
    let padding = "x".repeat(60_000);
    for n in 0..20 {
        cluster.propose(in_doubt, &format!("command {n}: {padding}")).await;
    }
    // The tests' state machine is in memory, so only a replica that has installed a snapshot compacts its log.
    let node = cluster.stores[stateless].node.clone();
    node.try_replace_state(GROUP, "a test").await.expect("there are others");
    until("compaction", || async {
        cluster.propose(in_doubt, "more").await;
        let first = node.log().group(GROUP).expect("it is open").first_index;
        (node.lost_states().is_empty() && first > LogIndex(15)).then_some(())
    })
    .await;

    let damaged_disk = cluster.kill(in_doubt).await;
    damage_last_record(&damaged_disk);
    node.try_replace_state(GROUP, "a test").await.expect("there are others");
    cluster.restart(lagging, lagging_disk).await;
    until("the replica without state leads", || async { node.leads(GROUP).then_some(()) }).await;
    cluster.restart(in_doubt, damaged_disk).await;
    assert!(cluster.stores[in_doubt].node.in_doubt());

    cluster.propose(in_doubt, "after").await;
    cluster.agreed(stateless, in_doubt, "after").await;
    cluster.agreed(lagging, in_doubt, "after").await;
    cluster.stop().await;
}
