//! Compares reports and histories with a brute-force model.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use pontoon_node::state_machine::{Admitted, Committed, StateMachine as _};
use pontoon_proto::etcdserverpb::{CompactionRequest, DeleteRangeRequest, PutRequest};
use pontoon_proto::keyspace::v1::{HistoryRequest, KeyVersion, UsageResponse};
use pontoon_raft_core::types::{EntryId, GroupId, Term};
use xxhash_rust::xxh3::xxh3_64;

use super::report::{Budgets, Window, usage};
use super::sample::Budget;
use super::{Shape, history};
use crate::command::{Command, RestoreStep, with_author};
use crate::mvcc::author::{self, ClientIdentity};
use crate::mvcc::frames::{Parser, TAG_VERSION};
use crate::{Engine, EngineOptions, Keyspace, KeyspaceMachine};

/// A put or a deletion in the test's reference model. A deletion has no value.
struct Change {
    revision: i64,
    key: Vec<u8>,
    value_len: Option<usize>,
    user: Option<String>,
}

/// A keyspace, and every change that was made to it.
struct World {
    machine: KeyspaceMachine,
    engine: Engine,
    dir: tempfile::TempDir,
    changes: Vec<Change>,
    /// The index of each live key's last change.
    live: BTreeMap<Vec<u8>, usize>,
    revision: i64,
    queued: Vec<Bytes>,
}

fn random(n: u64, below: u64) -> u64 {
    xxh3_64(&n.to_be_bytes()) % below
}

fn apply(machine: &mut KeyspaceMachine, commands: impl IntoIterator<Item = Bytes>) {
    let mut index = machine.applied();
    let entry = |command| {
        index = index.next();
        Committed {
            index,
            term: Term(1),
            id: EntryId(index.0.into()),
            command: Some(command),
            wants_reply: false,
        }
    };
    let batch: Vec<_> = commands.into_iter().map(entry).collect();
    machine.apply(&batch).unwrap();
}

impl World {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let engine = Engine::open(dir.path(), &EngineOptions::default()).unwrap();
        let machine = engine.open_keyspace(GroupId(1)).unwrap();
        Self {
            machine,
            engine,
            dir,
            changes: Vec::new(),
            live: BTreeMap::new(),
            revision: 1,
            queued: Vec::new(),
        }
    }

    /// Queues a put, or a deletion if there is no value.
    fn write(&mut self, key: &[u8], value_len: Option<usize>, user: Option<String>) {
        let owned = Bytes::copy_from_slice(key);
        let command = match value_len {
            Some(len) => {
                self.live.insert(key.to_vec(), self.changes.len());
                Command::Put(PutRequest {
                    key: owned,
                    value: vec![b'v'; len].into(),
                    ..PutRequest::default()
                })
            }
            None if self.live.remove(key).is_none() => return,
            None => Command::DeleteRange(DeleteRangeRequest { key: owned, ..DeleteRangeRequest::default() }),
        };
        let authored =
            |user| with_author(&author::of_client(Some(user), &ClientIdentity::default()), &command.encode());
        self.queued.push(user.as_deref().map_or_else(|| command.encode(), authored));
        self.revision += 1;
        self.changes.push(Change { revision: self.revision, key: key.to_vec(), value_len, user });
    }

    fn flush(&mut self) {
        apply(&mut self.machine, self.queued.drain(..));
    }

    fn compact(&mut self, revision: i64) {
        self.queued.push(Command::Compact(CompactionRequest { revision, physical: false }).encode());
        self.flush();
    }

    /// A report whose window is ten seconds long and begins after `since`.
    fn usage(&mut self, prefix: &[u8], depth: u32, since: i64, budgets: Budgets) -> UsageResponse {
        self.flush();
        let shape =
            Shape { prefix: Bytes::copy_from_slice(prefix), depth, children_max: 10, separator: b'/' };
        let window = Window { revision: since, duration: Duration::from_secs(10) };
        usage(&self.machine.keyspace().read_snapshot().unwrap(), &shape, window, budgets).unwrap()
    }

    /// Returns a prefix's totals in the reference model: its keys, live bytes, history bytes, and writes
    /// after the revision `since`.
    fn count(&self, prefix: &[u8], since: i64) -> [u64; 4] {
        let mut sums = [0; 4];
        for (at, change) in self.changes.iter().enumerate().filter(|(_, c)| c.key.starts_with(prefix)) {
            let is_live = self.live.get(&change.key) == Some(&at);
            sums[0] += u64::from(is_live);
            sums[if is_live { 1 } else { 2 }] += (change.key.len() + change.value_len.unwrap_or(0)) as u64;
            sums[3] += u64::from(change.revision > since);
        }
        sums
    }

    /// The revisions, deletion flags and users of a key's versions that a compaction retains, newest first.
    fn retained(&self, key: &[u8], compacted: i64) -> Vec<(i64, bool, Option<String>)> {
        let mut versions = Vec::new();
        for change in self.changes.iter().rev().filter(|change| change.key == key) {
            if change.revision >= compacted || change.value_len.is_some() {
                versions.push((change.revision, change.value_len.is_none(), change.user.clone()));
            }
            if change.revision <= compacted {
                break;
            }
        }
        versions
    }
}

fn listed(report: &UsageResponse) -> Vec<&str> {
    report.prefixes.iter().map(|row| std::str::from_utf8(&row.prefix).unwrap()).collect()
}

#[test]
fn a_small_keyspace_is_counted_exactly() {
    let mut world = World::new();
    let parts: [&[u8]; 7] = [b"/", b"a", b"a/", b"b/", b"\xff", b"\xff/", b"\0"];
    for n in 0..1500 {
        let key: Vec<_> =
            (0..=random(n, 4)).flat_map(|at| parts[random(n << 8 | at, 7) as usize]).copied().collect();
        world.write(&key, (random(n + 9000, 4) > 0).then(|| random(n, 300) as usize), None);
    }
    for prefix in [&b""[..], b"a", b"a/", b"\xff", b"\xff\xff", b"absent"] {
        let report = world.usage(prefix, 3, 700, Budgets::DEFAULT);
        assert_eq!((&report.prefixes[0].prefix[..], report.margin_bytes), (prefix, 0));
        assert!(report.prefixes.len() > 1 || prefix == b"absent");
        for row in &report.prefixes {
            let found =
                [row.keys, row.live_bytes, row.history_bytes, (row.writes_per_second * 10.0).round() as u64];
            assert_eq!(found, world.count(&row.prefix, 700), "{:?}", row.prefix);
            assert!(row.live_bytes_exact && row.prefix.starts_with(prefix) && row.depth <= 3);
        }
        let mut writes: BTreeMap<&[u8], u64> = BTreeMap::new();
        for change in world.changes.iter().filter(|c| c.revision > 700 && c.key.starts_with(prefix)) {
            *writes.entry(&change.key).or_default() += 1;
        }
        let mut expected: Vec<_> = writes.into_iter().collect();
        expected.sort_by_key(|(_, writes)| std::cmp::Reverse(*writes));
        expected.truncate(10);
        let hot =
            report.hot_keys.iter().map(|hot| (&hot.key[..], (hot.writes_per_second * 10.0).round() as u64));
        assert_eq!(hot.collect::<Vec<_>>(), expected);
    }
}

#[test]
fn a_large_keyspace_is_estimated_within_the_stated_margin() {
    let mut world = World::new();
    world.write(b"/registry/tiny/one", Some(5), None);
    for n in 0..6000 {
        world.write(format!("/registry/pods/ns{}/p{n}", n % 500).as_bytes(), Some(100), None);
        // These writes repeat with a period that divides the sampling stride, which would bias a sampler that
        // used fixed offsets.
        world.write(b"/registry/leases/node", Some(200), None);
        if n % 300 == 0 {
            world.write(format!("/registry/secrets/s{n}").as_bytes(), Some(50_000), None);
            world.write(format!("/registry/events/e{n}").as_bytes(), Some(20_000), None);
            world.write(format!("/registry/events/e{n}").as_bytes(), None, None);
        }
    }
    world.flush();
    // Write a checkpoint, so that the sample reads pages from disk and not only from memory.
    world.machine.sync().unwrap();
    let small = Budget { scan_records: 100, draws: 1024, bytes: 1 << 30 };
    let budgets = Budgets { keys: small, versions: small, writes: small, counted_keys: 500 };
    let report = world.usage(b"", 2, 1, budgets);
    let expected = ["leases", "secrets", "pods", "events", "tiny"].map(|name| format!("/registry/{name}/"));
    assert_eq!(listed(&report)[2..], expected);
    assert!(report.margin_bytes > 0 && report.margin_bytes < report.size_bytes / 30);
    for report in [&report, &world.usage(b"/registry/pods/", 1, 1, budgets)] {
        for row in &report.prefixes {
            let [keys, live, history, writes] = world.count(&row.prefix, 1);
            assert_eq!((row.keys, row.live_bytes_exact), (keys, keys <= 500), "{row:?}");
            assert!(
                row.live_bytes.abs_diff(live) <= if row.live_bytes_exact { 0 } else { report.margin_bytes }
            );
            assert!(row.history_bytes.abs_diff(history) <= report.margin_bytes, "{row:?}: {history}");
            assert!((row.writes_per_second - writes as f64 / 10.0).abs() < 50.0, "{row:?}: {writes}");
        }
    }
    let hot: Vec<_> = report.hot_keys.iter().map(|hot| &hot.key[..]).collect();
    assert_eq!(hot, [b"/registry/leases/node"]);

    // A sample that its byte budget ends early is still unbiased.
    let versions = Budget { bytes: 1 << 20, ..small };
    let early = world.usage(b"", 0, 1, Budgets { versions, ..budgets });
    assert!(early.versions.unwrap().size < 200);
    assert!(early.prefixes[0].history_bytes.abs_diff(world.count(b"", 1)[2]) <= early.margin_bytes);

    // A compaction within the measured time window does not lower the reported write rate of a hot key.
    world.compact(world.revision - 60);
    let compacted = world.usage(b"", 0, 1, budgets);
    assert!((compacted.hot_keys[0].writes_per_second - 600.0).abs() < 50.0, "{compacted:?}");
    assert!(compacted.writes.is_some_and(|writes| writes.size < writes.population), "it is labelled");
}

const KEYS: [&[u8]; 3] = [b"k", b"k\0", b"kk"];

/// Writes and deletes three keys. Most writes have an author.
fn world_with_authors() -> World {
    let mut world = World::new();
    for n in 0..400 {
        let value_len = (random(n, 3 + n / 10) > 0).then_some(3);
        world.write(KEYS[random(n + 1000, 3) as usize], value_len, (n % 5 > 0).then(|| format!("user{n}")));
    }
    world.flush();
    world
}

/// Reads a key's whole history in pages of seven.
fn versions(keyspace: &Keyspace, key: &[u8]) -> Vec<KeyVersion> {
    let mut all: Vec<KeyVersion> = Vec::new();
    loop {
        let before_revision = all.last().map_or(0, |last| last.revision);
        let request = HistoryRequest {
            key: Bytes::copy_from_slice(key),
            before_revision,
            limit: 7,
            value_bytes_max: 2,
        };
        let page =
            history::page(&keyspace.read_snapshot().unwrap(), &keyspace.control(), &request, usize::MAX)
                .unwrap();
        assert!(page.versions.len() == 7 || !page.more);
        all.extend(page.versions);
        if !page.more {
            return all;
        }
    }
}

fn summary(keyspace: &Keyspace, key: &[u8]) -> Vec<(i64, bool, Option<String>)> {
    versions(keyspace, key).into_iter().map(|v| (v.revision, v.deleted, v.author.map(|a| a.user))).collect()
}

#[tokio::test]
async fn history_lists_the_retained_versions_before_and_after_their_removal() {
    let mut world = world_with_authors();
    let keyspace = world.machine.keyspace();
    let newest = &versions(&keyspace, b"k")[0];
    assert_eq!((&newest.value[..], newest.value_bytes), (&b"vv"[..], 3));
    let deletions = world.changes.iter().filter(|change| change.value_len.is_none());
    let at_deletion = deletions.map(|change| change.revision).find(|revision| *revision > 30).unwrap();
    let check = |world: &World, compacted| {
        KEYS.iter().for_each(|key| assert_eq!(summary(&keyspace, key), world.retained(key, compacted)));
    };
    check(&world, -1);
    let size = keyspace.size_bytes();
    for compacted in [at_deletion, at_deletion + 1, 200, world.revision] {
        world.compact(compacted);
        check(&world, compacted);
        keyspace.compacted(compacted).await;
        check(&world, compacted);
    }
    assert!(keyspace.size_bytes() < size / 50, "authors are removed with their versions");
}

#[test]
fn authors_survive_a_snapshot_and_a_restart_and_are_marked_after_a_restore() {
    let mut world = world_with_authors();
    let mut reader = world.machine.snapshot().unwrap();
    let chunks: Vec<_> = std::iter::from_fn(|| reader.read().unwrap()).collect();
    drop(reader);
    let expected = versions(&world.machine.keyspace(), b"k");

    let (mut replica, index) = (world.engine.open_keyspace(GroupId(2)).unwrap(), world.machine.applied());
    let mut sink = replica.stage(index).unwrap();
    chunks.iter().for_each(|chunk| sink.write(chunk.clone()).unwrap());
    sink.finish().unwrap();
    replica.activate(index).unwrap();
    assert_eq!(versions(&replica.keyspace(), b"k"), expected);
    assert_eq!(replica.keyspace().hash().unwrap(), world.machine.keyspace().hash().unwrap());
    assert_eq!(replica.keyspace().recent_window().0, world.revision, "a snapshot is not a burst of writes");

    let (mut parser, mut frames) = (Parser::default(), BytesMut::new());
    parser.feed(&chunks.concat());
    parser.header().unwrap();
    while let Some(frame) = parser.next().unwrap().filter(|frame| frame.tag == TAG_VERSION) {
        frames.extend_from_slice(&frame.bytes);
    }
    let mut restored = world.engine.open_keyspace(GroupId(3)).unwrap();
    let steps = [
        RestoreStep::Begin { revision: world.revision, compact_revision: -1, attempt: 1 },
        RestoreStep::Piece { number: 0, frames: frames.freeze() },
        RestoreStep::End { pieces: 1 },
    ];
    apply(&mut restored, steps.map(|step| Command::Restore(step).encode()));
    assert_eq!(restored.keyspace().recent_window().0, world.revision, "nor is a restore");
    let put = Command::encode_put(&PutRequest { key: "k".into(), ..PutRequest::default() });
    apply(&mut restored, [with_author(&author::of_lease_expiry(), &put)]);

    let World { machine, engine, dir, .. } = world;
    drop((machine, replica, restored, engine));
    let engine = Engine::open(dir.path(), &EngineOptions::default()).unwrap();
    assert_eq!(versions(&engine.open_keyspace(GroupId(1)).unwrap().keyspace(), b"k"), expected);
    let mut found = versions(&engine.open_keyspace(GroupId(3)).unwrap().keyspace(), b"k");
    assert!(!found.remove(0).author.unwrap().restored, "written after the restore");
    for author in found.iter_mut().filter_map(|version| version.author.as_mut()) {
        assert!(std::mem::take(&mut author.restored));
    }
    assert_eq!(found, expected);
}

#[test]
fn an_author_changes_neither_what_frees_space_nor_the_next_command() {
    let mut world = World::new();
    let Admitted::Some(frees_space) = world.machine.admitted_on_full_disk() else {
        panic!("it has a filter")
    };
    world.write(b"k", Some(1), Some("ann".into()));
    world.write(b"k", None, Some("ann".into()));
    assert_eq!(world.queued.iter().map(frees_space).collect::<Vec<_>>(), [false, true]);
    for len in 0..12 {
        let (index, command) = (pontoon_node::LogIndex(1), Some(world.queued[0].slice(..len)));
        let truncated = Committed { index, term: Term(1), id: EntryId(1), command, wants_reply: false };
        let stop = World::new().machine.apply(&[truncated]).expect_err("the command is incomplete");
        assert!(stop.source.is_some_and(|cause| cause.is::<pontoon_node::internal::UnknownCommand>()));
    }
    world.write(b"k", Some(1), None);
    world.flush();
    assert_eq!(summary(&world.machine.keyspace(), b"k"), world.retained(b"k", -1));
}
