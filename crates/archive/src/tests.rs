//! Seeded tests of the format, on a bucket in memory. `PONTOON_SEED=N` chooses other cases.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use futures_util::TryStreamExt as _;
use pontoon_bucket::Bucket;
use pontoon_kv::archive::Moment;
use pontoon_kv::internal::log::CONTROLLED_LOG_MAGIC;
use pontoon_proto::v1::LogEntry;
use pontoon_registry::Registry;
use pontoon_testing::Random;
use prost::Message as _;
use ring::digest::{SHA256, digest};

use crate::format::batch::{self, Builder};
use crate::format::envelope::tests::bucket;
use crate::format::envelope::{Header, PieceWriter, wrap};
use crate::format::keys;
use crate::format::segment::{self, Method, Segment, Summary};
use crate::format::timeline::Sample;
use crate::reader::survey::check_unless_erased;
use crate::store::continuous::bucket_view::BucketView;
use crate::store::continuous::pruning;
use crate::{Catalogue, Download, Inventory, Kind, Piece, SavedGroup, Until, assemble, verify_batches};

fn seeded() -> Random {
    Random(std::env::var("PONTOON_SEED").map_or(1, |seed| seed.parse().expect("a number")))
}

async fn names(bucket: &Bucket) -> Vec<String> {
    bucket.list("", None).map_ok(|listed| listed.name).try_collect().await.expect("listed")
}

/// The file of a log with the entries after `after`, up to `last`.
fn log_file(group: u64, after: u64, last: u64) -> Vec<u8> {
    let entry = |index| LogEntry { index, id: Bytes::new(), data: format!("{group}/{index}").into() };
    let entries = (after + 1..=last).flat_map(|index| entry(index).encode_length_delimited_to_vec());
    CONTROLLED_LOG_MAGIC.iter().copied().chain(entries).collect()
}

/// Describes a backup of a log, taken at `second`. It has the entries after `after` up to `last`, and is a full copy if `after` is `None`.
fn backup((after, last): (Option<u64>, u64), second: u64) -> (Piece, Header) {
    let (moment, at_ms) = (|index| Moment { term: 1, index }, 1000 * second);
    let (kind, revision) = (if after.is_some() { Kind::Complete } else { Kind::Whole }, last.cast_signed());
    let piece = Piece {
        at: moment(last),
        revision,
        compact_revision: -1,
        at_ms,
        after: after.map(moment).unwrap_or_default(),
        kind,
    };
    let timeline = vec![Sample { from_ms: at_ms, at_ms, revision, index: last }];
    (piece, Header { timeline, ..Header::default() })
}

/// Adds that [`backup`] to the batch.
fn add(batch: &mut Builder, group: u64, (after, last): (Option<u64>, u64), second: u64) {
    let (piece, header) = backup((after, last), second);
    batch.add(group, piece, &header, &log_file(group, after.unwrap_or(0), last));
}

async fn put(bucket: &Bucket, segment: Segment, number: u64, batch: Builder) {
    let name = segment.batch(number as u8);
    if batch.len() > 0 {
        bucket.put(&name, batch.finish(&name)).await.expect("stored");
    }
}

async fn restored(bucket: &Bucket, group: u64, until: Until) -> Result<Vec<u8>, String> {
    let point =
        crate::locate(bucket, group, until).await.map_err(|error| error.to_string())?.ok_or("nothing")?;
    let group = SavedGroup { id: group, is_log: true, ..SavedGroup::default() };
    assemble(bucket, &group, &point, Vec::new()).await.map_err(|error| error.to_string())
}

/// Simulates two stores that back up five logs, and start a new segment (run of batches) every five seconds.
/// Logs 4 and 5 stop changing. Log 5 then gets a final full copy; log 4 does not, as if it had lost its
/// quorum.
#[tokio::test]
async fn pruning_levels_off_and_keeps_every_point_of_the_retention() {
    const KEEP: u64 = 40;
    let (bucket, mut random) = (bucket(), seeded());
    // The last index of each log at each second.
    let (mut history, mut counts) = (BTreeMap::<(u64, u64), u64>::new(), Vec::new());
    for second in 10..400 {
        let segment = |writer| Segment { start_ms: 1000 * (second - second % 5), writer, is_cold: false };
        let mut batches = [Builder::default(), Builder::default()];
        for group in 1..=5 {
            let (before, batch) =
                (history.get(&(group, second - 1)).copied(), &mut batches[random.below(2) as usize]);
            let is_idle = group >= 4 && second > 30;
            let last = before.unwrap_or(1) + if is_idle { 0 } else { random.below(3) };
            history.insert((group, second), last);
            if before != Some(last) {
                add(batch, group, (before, last), second);
            }
            if before.is_some() && !is_idle && second % 30 == group {
                add(batch, group, (None, last), second);
            }
            if (group, second) == (5, 60) {
                let mut cold = Builder::default();
                add(&mut cold, group, (None, last), second);
                add(&mut cold, 1, (None, history[&(1, second)]), second);
                put(&bucket, Segment { is_cold: true, ..segment(0) }, 0, cold).await;
            }
        }
        for (writer, batch) in (0..).zip(batches) {
            put(&bucket, segment(writer), second % 5, batch).await;
            // Leave about a quarter of the segments without an index, as a store that crashes does.
            if second % 5 == 4 && random.below(4) > 0 {
                segment(writer).write_index(&bucket).await.expect("indexed");
            }
        }
        if second % 30 != 29 || second < KEEP + 10 {
            continue;
        }
        let bucket_view = prune(&bucket, 1000 * (second - KEEP)).await;
        counts.push(segment::list(&bucket).await.expect("listed").len());
        // The second listing has read its cutoff before any pruning.
        let inventories = [Inventory::load(&bucket).await, Inventory::list(&bucket, 0).await];
        for group in 1..=5 {
            for inventory in &inventories {
                let survey = inventory.as_ref().expect("loaded").survey(group).await.expect("listed");
                assert!(
                    survey.ranges.len() == 1 && survey.is_latest_restorable,
                    "{group} at {second}: {survey:?}"
                );
            }
            assert_eq!(bucket_view.tip(group).map(|tip| tip.at.index), Some(history[&(group, second)]));
            for then in [second - KEEP, second - random.below(KEEP), second] {
                let expected = log_file(group, 0, history[&(group, then)]);
                assert_eq!(
                    restored(&bucket, group, Until::Time(1000 * then)).await,
                    Ok(expected),
                    "{group} at {then}"
                );
            }
        }
    }
    // Each of the two stores starts a segment (run of batches) every 5 s, and needs it for the retention plus
    // up to 35 s, the time between full copies. The idle logs keep up to 11 more from being pruned.
    assert!(counts.iter().all(|count| *count as u64 <= 2 * (KEEP + 35) / 5 + 11), "{counts:?}");
    let cold = bucket.get(&Segment { start_ms: 60_000, writer: 0, is_cold: true }.batch(0)).await;
    let cold = cold.expect("read").expect("log 5 needs it");
    assert!(!cold.windows(3).any(|window| window == b"1/1"), "it has the stale copy of log 1");
    // The batches of second 20 still exist, because the idle log 4 needs them. They also hold expired backups
    // of log 1, which a restore must refuse to use.
    let stale = restored(&bucket, 1, Until::Time(20_000)).await;
    assert!(stale.as_ref().is_err_and(|error| error.contains("does not reach back")), "{stale:?}");
}

#[tokio::test]
async fn a_copy_that_is_pruned_during_a_verification_is_no_problem() {
    let (bucket, group) = (bucket(), SavedGroup { id: 1, is_log: true, ..SavedGroup::default() });
    let [_, _, newest] = put_copies(&bucket).await;
    let survey = crate::survey(&bucket, 1).await.expect("listed");
    prune(&bucket, 2500).await;
    assert_eq!(survey.verify_objects(&bucket, &group).await, [""; 0]);

    bucket.delete(vec![newest.clone()]).await.expect("deleted");
    let problems = survey.verify_objects(&bucket, &group).await;
    assert!(matches!(&problems[..], [problem] if problem.contains(&newest)), "{problems:?}");
}

#[tokio::test]
async fn a_group_that_is_erased_during_a_verification_is_no_problem() {
    let (bucket, group) =
        (keys::tests::bucket("a").below("h"), SavedGroup { id: 1, is_log: true, ..SavedGroup::default() });
    let key = keys::obtain(&bucket, 1).await.expect("created").key;
    let (piece, header) = backup((None, 1), 1);
    let batch = Segment { start_ms: 1000, writer: 0, is_cold: true }.batch(0);
    for (name, header) in [(&batch, batch::streamed(1, piece, &header)), (&piece.copy(1), header)] {
        let mut writer = PieceWriter::new(&bucket, name, header, Some(&key), 0);
        let written = writer.write(log_file(1, 0, 1).into()).await;
        writer.end(written).await.expect("stored");
    }
    let survey = crate::survey(&bucket, 1).await.expect("listed");
    let count_problems = async || {
        let of_batch = check_unless_erased(&bucket, &batch, &BTreeSet::new()).await.err();
        (survey.verify_objects(&bucket, &group).await.len(), of_batch.iter().count())
    };
    assert_eq!(count_problems().await, (0, 0));
    bucket.destroy_data_keys(1).await.expect("lost");
    assert_eq!(count_problems().await, (1, 1));
    keys::erase(&bucket, 1).await.expect("erased");
    assert_eq!(count_problems().await, (0, 0));
}

/// Stores full copies of log 1 at the seconds 1, 2 and 3, each as an object of its own. Returns their names.
async fn put_copies(bucket: &Bucket) -> [String; 3] {
    let mut names = Vec::new();
    for second in 1..=3 {
        let (piece, header) = backup((None, second), second);
        let name = piece.copy(1);
        bucket.put(&name, wrap(&name, &header, &log_file(1, 0, second))).await.expect("stored");
        names.push(name);
    }
    names.try_into().expect("three names")
}

async fn prune(bucket: &Bucket, cutoff_ms: u64) -> BucketView {
    let bucket_view = BucketView::check(bucket, u64::MAX, Duration::ZERO).await.expect("loaded");
    // With the default registry, pruning treats no group as deleted.
    pruning::prune(bucket, &Registry::default(), &bucket_view, cutoff_ms).await.expect("pruned");
    bucket_view
}

#[tokio::test]
async fn a_missing_batch_is_a_gap_although_the_index_names_it() {
    let bucket = bucket();
    let (segment, _) = segment_with_uploads(&bucket, 0).await;
    segment.write_index(&bucket).await.expect("indexed");
    bucket.delete(vec![segment.batch(2)]).await.expect("deleted");
    assert!(restored(&bucket, 1, Until::Now).await.is_err_and(|error| error.contains("are missing")));
    assert_eq!(restored(&bucket, 1, Until::Time(2000)).await, Ok(log_file(1, 0, 2)));
    assert!(!crate::survey(&bucket, 1).await.expect("listed").is_latest_restorable);
    assert_eq!(BucketView::check(&bucket, u64::MAX, Duration::ZERO).await.expect("loaded").tip(1), None);
}

/// Returns a segment with four batches of one log, and the summary of the first `recorded` of them.
async fn segment_with_uploads(bucket: &Bucket, recorded: u64) -> (Segment, Summary) {
    let (segment, mut uploaded) = (Segment { start_ms: 1000, writer: 1, is_cold: false }, Summary::default());
    for number in 0..4 {
        if number == recorded {
            uploaded = segment.summary(bucket, Method::CheckedIndex).await.expect("read");
        }
        let mut batch = Builder::default();
        add(&mut batch, 1, (Some(number).filter(|after| *after > 0), number + 1), number + 1);
        put(bucket, segment, number, batch).await;
    }
    if recorded == 4 {
        uploaded = segment.summary(bucket, Method::CheckedIndex).await.expect("read");
    }
    (segment, uploaded)
}

#[tokio::test]
async fn an_index_covers_the_stored_batches_whatever_their_writer_remembers() {
    // The cases: a restart, a failed upload that was stored, no fault, and a deleted batch.
    for (recorded, deleted, last) in [(0, None, 4), (3, None, 4), (4, None, 4), (4, Some(3), 3)] {
        let bucket = bucket();
        let (segment, uploaded) = segment_with_uploads(&bucket, recorded).await;
        bucket
            .delete(deleted.map(|number| segment.batch(number)).into_iter().collect())
            .await
            .expect("deleted");
        segment.write_index_of(&bucket, uploaded).await.expect("indexed");
        let index = bucket.get(&segment.index()).await.expect("read");
        let tip = BucketView::load(&bucket, u64::MAX).await.expect("loaded").tip(1);
        assert_eq!(tip.map(|tip| tip.at.index), Some(last), "{recorded} recorded");
        segment.write_index(&bucket).await.expect("indexed");
        assert_eq!(index, bucket.get(&segment.index()).await.expect("read"), "{recorded} recorded");
    }
}

#[tokio::test]
async fn a_header_of_any_size_is_read_and_a_damaged_one_is_reported() {
    let segment = Segment { start_ms: 1000, writer: 1, is_cold: false };
    // The larger header does not fit in the first, ranged download.
    for groups in [500, 5000] {
        let (bucket, mut batch) = (bucket(), Builder::default());
        (1..=groups).for_each(|group| add(&mut batch, group, (None, 50), 1));
        put(&bucket, segment, 0, batch).await;
        let read = async || segment.summary(&bucket, Method::CheckedIndex).await.expect("read");
        assert!(read().await.groups.into_keys().eq(1..=groups));
        let intact = bucket.get(&segment.batch(0)).await.expect("read").expect("a batch");
        let mut changed = intact.to_vec();
        changed[1000] ^= 1;
        for damaged in [Bytes::new(), intact.slice(..1000), changed.into()] {
            bucket.put(&segment.batch(0), damaged).await.expect("stored");
            assert_eq!(read().await.damaged_batches.len(), 1);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn the_check_pauses_before_each_batch_without_an_index() {
    const PAUSE: Duration = Duration::from_secs(1);
    let bucket = bucket();
    let (segment, uploaded) = segment_with_uploads(&bucket, 4).await;
    let check = async || {
        let began = tokio::time::Instant::now();
        let tip = BucketView::check(&bucket, u64::MAX, PAUSE).await.expect("checked").tip(1);
        (tip.map(|tip| tip.at.index), began.elapsed())
    };
    assert_eq!(check().await, (Some(4), 4 * PAUSE));
    segment.write_index_of(&bucket, uploaded).await.expect("indexed");
    assert_eq!(check().await, (Some(4), Duration::ZERO));
}

async fn load(bucket: &Bucket, directory: &Path) {
    let mut paths = vec![directory.to_owned()];
    while let Some(path) = paths.pop() {
        match std::fs::read_dir(&path) {
            Ok(entries) => paths.extend(entries.map(|entry| entry.expect("an entry").path())),
            Err(_) => {
                let name = path.strip_prefix(directory).expect("below it").to_str().expect("printable");
                bucket.put(name, std::fs::read(&path).expect("an object").into()).await.expect("stored");
            }
        }
    }
}

/// Reads a backup in every supported way. Returns the latest state of each group, and whether verification
/// found no problem.
async fn read_all(history: &Bucket) -> (Option<Vec<Vec<u8>>>, bool) {
    let Ok(Some(Catalogue { groups, .. })) = Catalogue::load(history, u64::MAX).await else {
        return (None, false);
    };
    let ids: Vec<_> = groups.iter().map(|group| group.id).collect();
    let mut states = None;
    for until in [Until::Revision(3), Until::Time(crate::now_ms()), Until::Now] {
        let restore = async {
            let (download, mut states) = (Download::new(history, &ids, until).await.ok()?, Vec::new());
            for group in &groups {
                states.push(
                    assemble(history, group, &download.locate(group.id).await.ok()??, Vec::new())
                        .await
                        .ok()?,
                );
            }
            Some(states)
        };
        states = restore.await;
    }
    if let Ok(bucket_view) = BucketView::load(history, u64::MAX).await {
        ids.iter().for_each(|id| _ = crate::store::continuous::source::Progress::find(&bucket_view, *id, 1));
    }
    let verified = async {
        let inventory = Inventory::load(history).await.ok()?;
        let mut is_intact =
            inventory.problems().is_empty() && verify_batches(history, None).await.ok()?.damaged.is_empty();
        for group in &groups {
            is_intact &=
                inventory.survey(group.id).await.ok()?.verify_objects(history, group).await.is_empty();
        }
        Some(is_intact)
    };
    (states, verified.await == Some(true))
}

/// Recomputes the header checksum and the final checksum of a mutated backup object, so that the mutation
/// passes the integrity checks and reaches the decoders.
fn reseal(name: &str, object: &mut [u8]) -> Option<()> {
    let end = 9 + u32::from_le_bytes(object.get(5..9)?.try_into().ok()?) as usize;
    let check = digest(&SHA256, object.get(9..end)?);
    object.get_mut(end..end + 8)?.copy_from_slice(&check.as_ref()[..8]);
    let (body, sum) = object.split_at_mut(object.len().checked_sub(32)?);
    sum.copy_from_slice(digest(&SHA256, &[name.as_bytes(), body].concat()).as_ref());
    Some(())
}

#[tokio::test]
async fn mutated_objects_are_detected_and_never_panic() {
    let (mut random, root) = (seeded(), bucket());
    load(&root, &Path::new(env!("CARGO_MANIFEST_DIR")).join("../server/tests/golden/backup-3/continuous"))
        .await;
    let history = root.below(&crate::histories(&root).await.expect("a history")[0].name);
    let (expected, is_intact) = read_all(&history).await;
    assert!(expected.is_some() && is_intact);
    let mut names = names(&history).await;
    names.retain(|name| name != "IDENTITY" && !name.starts_with("catalogue/"));
    for case in 0..600 {
        let name = &names[random.below(names.len() as u64) as usize];
        let intact = history.get(name).await.expect("read").expect("an object");
        let (mut object, at) = (intact.to_vec(), random.below(intact.len() as u64) as usize);
        match random.below(4) {
            0 => object.truncate(at),
            1 => _ = object.splice(at..at, [0xff; 9]),
            _ => object[at] ^= 1 + random.below(255) as u8,
        }
        let is_resealed = case % 3 > 0 && reseal(name, &mut object).is_some();
        history.put(name, object.into()).await.expect("stored");
        let (states, is_intact) = read_all(&history).await;
        assert!(is_resealed || (!is_intact && (states.is_none() || states == expected)), "{name} at {at}");
        history.put(name, intact).await.expect("stored");
    }
}
