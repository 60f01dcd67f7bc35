use pontoon_storage::Options;
use pontoon_storage::disk::memory::MemoryDisk;

use super::*;

const X: StoreId = StoreId(7);

fn open(disk: &MemoryDisk) -> LogStore {
    let mut options = Options::default();
    options.segment_bytes = 64 << 10;
    options.space_reserve_bytes = 64 << 10;
    LogStore::open_on(Arc::new(disk.clone()), options).expect("the disk is fine").0
}

fn begin(disk: &MemoryDisk) -> Arc<Lineages> {
    Arc::new(Lineages::begin(&open(disk), 99).expect("starts"))
}

fn claim(lineage: u64, start: u64, incarnation: u64, opened_at: u64, reached: u64) -> Option<Claim> {
    Some(Claim { identity: Identity { lineage, start, opened_at, in_doubt: false }, incarnation, reached })
}

fn refusal(lineages: &Lineages, claim: Option<Claim>) -> (bool, String) {
    let unwelcome = lineages.admit(X, claim).expect_err("it is refused");
    (unwelcome.final_, unwelcome.reason)
}

/// A peer accepts each successive start of one data directory, after each kind of crash.
#[test]
fn restarts_are_always_accepted() {
    let peer = begin(&MemoryDisk::new());
    assert_eq!(peer.admit(X, claim(5, 1, 0xa, 0, 3)), Ok(()));
    // The same process connects again, with a second connection or after a broken one.
    assert_eq!(peer.admit(X, claim(5, 1, 0xa, 0, 9)), Ok(()));
    peer.reached(X, 20);
    // The previous process was killed after it reported log batch 20 as durable. Batch 21 was durable too,
    // but never reported.
    assert_eq!(peer.admit(X, claim(5, 2, 0xb, 20, 21)), Ok(()));
    // The store has started several times without connecting to this peer.
    assert_eq!(peer.admit(X, claim(5, 9, 0xc, 30, 31)), Ok(()));
}

/// A corrupt last log record loses acknowledged data. The store declares the possible loss in its handshake,
/// and its peer still accepts it.
#[test]
fn a_store_in_doubt_is_accepted_with_a_shorter_log() {
    let in_doubt = |start, incarnation, opened_at, reached| {
        let identity = Identity { lineage: 5, start, opened_at, in_doubt: true };
        Some(Claim { identity, incarnation, reached })
    };
    let disk = MemoryDisk::new();
    let peer = begin(&disk);
    assert_eq!(peer.admit(X, claim(5, 1, 0xa, 0, 3)), Ok(()));
    peer.reached(X, 20);
    assert!(refusal(&peer, claim(5, 2, 0xb, 19, 19)).0, "less, and it does not say so");
    assert!(refusal(&peer, in_doubt(1, 0xb, 19, 19)).0, "a doubt does not make an older start right");
    assert_eq!(peer.admit(X, in_doubt(3, 0xb, 19, 20)), Ok(()));
    // A second connection of the same process is accepted, and so is the store's next start after it has
    // recovered.
    peer.reached(X, 22);
    assert_eq!(peer.admit(X, in_doubt(3, 0xb, 19, 20)), Ok(()));
    assert!(refusal(&peer, claim(5, 4, 0xc, 21, 21)).0);
    assert_eq!(peer.admit(X, claim(5, 4, 0xc, 22, 22)), Ok(()));
    // The store loses its log tail again. Its log is now shorter than the position that the peer recorded
    // before the first loss.
    assert_eq!(peer.admit(X, in_doubt(6, 0xd, 15, 15)), Ok(()));
    assert_eq!(peer.admit(X, claim(5, 7, 0xe, 16, 16)), Ok(()));
}

/// A power failure at any point never rolls back a start counter or a log position that was reported to a
/// peer.
#[test]
fn a_restart_after_any_power_cut_is_accepted() {
    let mut disk = MemoryDisk::recording();
    for round in 0..4_u64 {
        let log = open(&disk);
        let own = Lineages::begin(&log, 5).expect("starts").identity();
        let told = |reach: u64| disk.mark(own.start << 32 | reach);
        told(log.durable_batch().0);
        for _ in 0..3 {
            log.put_note("work", &[1; 100]).expect("writes");
            told(log.durable_batch().0);
        }
        drop(log);
        for at in 0..=disk.recorded() {
            let (cut, mark) = disk.after_power_cut(at, round + at as u64);
            let Some(mark) = mark else { continue };
            let heard =
                PeerRecord { lineage: 5, start: mark >> 32, incarnation: 1, reached: mark & 0xffff_ffff };
            let again = Lineages::begin(&open(&cut), 6).expect("starts").identity();
            let claim = Claim { identity: again, incarnation: 2, reached: again.opened_at };
            check_claim(Some(heard), Some(claim)).unwrap_or_else(|e| panic!("round {round}, cut {at}: {e}"));
        }
        disk = disk.after_power_cut(disk.recorded(), round).0;
        disk.record();
    }
}

/// Peers fence a process that reuses the start number of an earlier one.
#[test]
fn a_start_number_is_not_reused_if_the_last_record_is_damaged_repeatedly() {
    let (mut disk, mut previous) = (MemoryDisk::new(), 0);
    for round in 0..3 {
        let running = begin(&disk);
        let Identity { start, in_doubt, .. } = running.identity();
        assert_eq!(in_doubt, round > 0);
        assert!(start > previous, "start {start} follows start {previous}");
        previous = start;
        disk = disk.copy();
        disk.damage("journal-00000001.seg", |bytes| {
            *bytes.iter_mut().rfind(|byte| **byte != 0).expect("it has a record") ^= 0xff;
        });
    }
}

#[test]
fn a_wiped_directory_is_rejected_permanently() {
    let disk = MemoryDisk::new();
    let peer = begin(&disk);
    assert_eq!(peer.admit(X, claim(5, 3, 0xa, 10, 12)), Ok(()));
    let (is_final, reason) = refusal(&peer, claim(6, 1, 0xb, 0, 1));
    assert!(is_final && reason.contains("known is 0000000000000005"), "{reason}");
    assert_eq!(peer.refused().keys().collect::<Vec<_>>(), [&X]);
    // The rejection still holds after the peer restarts.
    drop(peer);
    let peer = begin(&disk);
    assert!(refusal(&peer, claim(6, 1, 0xb, 0, 1)).0);
    // The real directory is still accepted.
    assert_eq!(peer.admit(X, claim(5, 4, 0xc, 12, 13)), Ok(()));
    assert!(peer.refused().is_empty());
}

#[test]
fn an_older_copy_is_rejected_by_its_start_counter_or_log_position() {
    let disk = MemoryDisk::new();
    let peer = begin(&disk);
    assert_eq!(peer.admit(X, claim(5, 3, 0xa, 10, 12)), Ok(()));
    // Copies of the directory that were made before its second and before its third start are rejected.
    assert!(refusal(&peer, claim(5, 2, 0xb, 8, 9)).1.contains("its start 2, and start 3 is known"));
    assert!(refusal(&peer, claim(5, 3, 0xb, 9, 10)).1.contains("start 3 is known of another process"));
    // A copy that was made during the third start, before log batch 40, is rejected too.
    peer.reached(X, 40);
    let (is_final, reason) = refusal(&peer, claim(5, 4, 0xb, 39, 40));
    assert!(is_final && reason.contains("ended with batch 39") && reason.contains("batch 40"), "{reason}");
    // A restarted peer has forgotten the store's durable log position. It learns the position from the
    // store's next handshake, and persists it.
    drop(peer);
    let peer = begin(&disk);
    assert_eq!(peer.admit(X, claim(5, 3, 0xa, 10, 41)), Ok(()));
    drop(peer);
    let peer = begin(&disk);
    assert!(refusal(&peer, claim(5, 4, 0xb, 40, 41)).0);
    assert_eq!(peer.admit(X, claim(5, 4, 0xb, 41, 42)), Ok(()));
}

#[tokio::test]
async fn a_peers_log_position_is_persisted_when_its_connection_is_lost() {
    let disk = MemoryDisk::new();
    let log = open(&disk);
    let peer = Arc::new(Lineages::begin(&log, 1).expect("starts"));
    assert_eq!(peer.admit(X, claim(5, 3, 0xa, 10, 12)), Ok(()));
    peer.reached(X, 40);
    peer.lost(X);
    let noted =
        || log.note(&peer_record_key(X)).and_then(|note| decode_known(&note)).map(|known| known.reached);
    while noted() != Some(40) {
        tokio::task::yield_now().await;
    }
    // The record is readable before it is durable, so wait for a later write.
    log.put_note("after", &[]).expect("writes");
    let cut = disk.copy();
    assert!(refusal(&begin(&cut), claim(5, 4, 0xb, 39, 40)).0);
}

/// Suppose that one peer accepts the handshake of a copied data directory and another rejects it. The copy
/// has then never voted or acknowledged, so both peers must still accept the original directory.
#[test]
fn a_handshake_alone_does_not_change_the_record() {
    let disk = MemoryDisk::new();
    let peer = begin(&disk);
    assert_eq!(peer.meet(X, claim(5, 3, 0xa, 10, 12)), Ok(()), "the first that is heard of it");
    for incarnation in [0xb, 0xc] {
        assert_eq!(peer.meet(X, claim(5, 4, incarnation, 12, 13)), Ok(()));
    }
    assert_eq!(peer.admit(X, claim(5, 4, 0xc, 12, 13)), Ok(()), "it acts");
    assert!(peer.meet(X, claim(5, 4, 0xb, 12, 13)).is_err_and(|u| u.final_));
    // The first directory id that a peer sees for a store is persisted immediately, because this acceptance
    // may complete that store's first-start handshake.
    let y = StoreId(8);
    assert_eq!(peer.meet(y, claim(6, 1, 0xa, 0, 0)), Ok(()));
    assert!(begin(&disk.copy()).meet(y, claim(7, 1, 0xb, 0, 0)).is_err_and(|u| u.final_));
}

#[test]
fn a_peer_without_a_claim_is_accepted_only_while_unknown() {
    let peer = begin(&MemoryDisk::new());
    assert_eq!(peer.admit(X, None), Ok(()));
    assert_eq!(peer.admit(X, claim(5, 1, 0xa, 0, 0)), Ok(()), "it was upgraded");
    let (is_final, reason) = refusal(&peer, None);
    assert!(!is_final && reason.contains("older version"), "{reason}");
}

#[test]
fn rejections_are_not_final_before_the_first_start_handshake() {
    let disk = MemoryDisk::new();
    let log = open(&disk);
    create_lineage(&log, 1).expect("writes");
    create_lineage(&log, 2).expect("keeps the first");
    let new = Arc::new(Lineages::begin(&log, 3).expect("starts"));
    assert_eq!((new.identity().lineage, new.identity().start), (1, 1));
    assert!(!new.is_introduced());
    assert_eq!(new.admit(X, claim(5, 1, 0xa, 0, 0)), Ok(()));
    assert!(!refusal(&new, claim(6, 1, 0xb, 0, 0)).0);
}

#[tokio::test]
async fn the_first_start_handshake_needs_all_peers_and_is_durable() {
    let disk = MemoryDisk::new();
    let log = open(&disk);
    create_lineage(&log, 1).expect("writes");
    let new = Arc::new(Lineages::begin(&log, 1).expect("starts"));
    let others = BTreeMap::from([(StoreId(2), "n2".to_owned()), (StoreId(3), "n3".to_owned())]);
    new.accepted(StoreId(2));
    let waiting = tokio::spawn({
        let (new, others) = (Arc::clone(&new), others.clone());
        async move { new.introduce(&others).await }
    });
    tokio::task::yield_now().await;
    assert!(!waiting.is_finished() && !new.is_introduced());
    new.accepted(StoreId(3));
    waiting.await.expect("no panic").expect("writes");
    assert!(new.is_introduced());
    drop(new);
    log.close();
    assert!(begin(&disk).is_introduced());
}

#[tokio::test]
async fn registry_records_update_peers_and_fence_an_older_copy() {
    let disk = MemoryDisk::new();
    let peer = begin(&disk);
    let own = peer.identity();
    let me = StoreId(1);
    peer.learn(me, X, 5, 4);
    assert!(refusal(&peer, claim(5, 3, 0xa, 0, 0)).1.contains("start 4 is known"));
    assert!(refusal(&peer, claim(6, 9, 0xa, 0, 0)).1.contains("lineage"));
    assert_eq!(peer.admit(X, claim(5, 4, 0xa, 7, 7)), Ok(()));
    // Replaying older registry records does not lower the recorded start counter.
    peer.learn(me, X, 5, 1);
    assert!(refusal(&peer, claim(5, 4, 0xb, 7, 7)).1.contains("another process"));
    // The store keeps running if the registry has its current start counter. A higher counter shows that this
    // directory is an old copy, and fences the store.
    peer.learn(me, me, own.lineage, own.start);
    assert!(!peer.is_fenced());
    peer.learn(me, me, own.lineage, own.start + 1);
    assert!(peer.is_fenced());
    assert_eq!(peer.fenced().await.by, None);
    drop(peer);
    let again = Lineages::begin(&open(&disk), 1).expect_err("never again").to_string();
    assert!(again.contains("refused for good") && again.contains("older copy"), "{again}");
}

/// Stores that a recovery declared lost are rejected from the next start, whatever the old registry says.
#[test]
fn stores_declared_lost_stay_rejected_after_restarts() {
    let disk = MemoryDisk::new();
    assert_eq!(begin(&disk).removed(X), None);
    let log = open(&disk);
    give_up_stores(&log, &BTreeSet::from([X])).expect("noted");
    // Declaring the same store lost again changes nothing, and a second recovery adds to the set.
    give_up_stores(&log, &BTreeSet::from([X])).expect("noted");
    give_up_stores(&log, &BTreeSet::from([StoreId(9)])).expect("noted");
    drop(log);
    for _ in 0..2 {
        let lineages = begin(&disk);
        lineages.set_removed(BTreeMap::from([(StoreId(8), "kicked".to_owned())]));
        for (store, why) in
            [(X, "given up for lost"), (StoreId(9), "given up for lost"), (StoreId(8), "kicked")]
        {
            let told = lineages.removed(store).unwrap_or_default();
            assert!(told.contains(why), "{store}: {told:?}");
        }
        assert_eq!(lineages.removed(StoreId(1)), None);
    }
    let log = open(&disk);
    log.put_note("given-up", &[1, 2, 3]).expect("noted");
    assert!(matches!(give_up_stores(&log, &BTreeSet::from([X])), Err(LineageError::Unreadable { .. })));
}
