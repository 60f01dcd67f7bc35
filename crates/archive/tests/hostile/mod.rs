//! Corrupts the backups of each release as the input says, then lists, verifies and restores them. `fuzz/` and
//! `fuzz.rs` share this module.

mod edit;

use std::collections::BTreeMap;
use std::path::Path;

use pontoon_archive::{
    BackupLocation, Catalogue, Download, Until, assemble, histories, list_backup, verify_backup,
};
use pontoon_bucket::Bucket;
use tokio::runtime::Runtime;

pub(crate) use edit::EDIT_BYTES;
use edit::Objects;

/// The golden backups, each with whether checksums cover all data that a restore reads.
const BACKUPS: [(&str, bool); 8] = [
    ("backup-1/continuous", false),
    ("backup-2/one-off", true),
    ("backup-2/continuous", true),
    ("backup-2-and-3/continuous", true),
    ("backup-3/one-off", true),
    // Today's format has the most kinds of objects, so it gets the most cases.
    ("backup-3/continuous", true),
    ("backup-3/continuous", true),
    ("backup-3/continuous", true),
];

/// The result of verifying a backup and restoring its groups.
struct Outcome {
    is_verified: bool,
    /// The latest state of each group that could be restored, by group id.
    restored: BTreeMap<u64, Vec<u8>>,
}

pub(crate) struct Backups {
    runtime: Runtime,
    intact: Vec<(Objects, Outcome)>,
}

impl Backups {
    /// Loads the backups from `crates/server/tests/golden`.
    pub(crate) fn load(golden: &Path) -> Self {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().expect("a runtime");
        let load = |(name, _): &(&str, bool)| {
            let objects = read_directory(&golden.join(name));
            let outcome = runtime.block_on(read_backup(&objects, 0));
            assert!(outcome.is_verified, "{name}");
            (objects, outcome)
        };
        Self { intact: BACKUPS.iter().map(load).collect(), runtime }
    }

    /// The first byte selects a backup, and whether edits forge the checksums. The second selects earlier restore
    /// points. The rest is a list of edits. Returns whether the result passed verification.
    ///
    /// # Panics
    /// A reader panics, or damage goes unnoticed.
    pub(crate) fn exercise(&self, data: &[u8]) -> bool {
        let [choice, point, edits @ ..] = data else { return false };
        let (backup, is_forged) = (usize::from(choice / 4) % BACKUPS.len(), choice % 4 > 0);
        let ((name, has_checksums), (objects, intact)) = (BACKUPS[backup], &self.intact[backup]);
        let (mut objects, apply) = (objects.clone(), if is_forged { edit::forge } else { edit::damage });
        edits.as_chunks().0.iter().for_each(|edit| apply(&mut objects, edit));
        let Outcome { is_verified, restored } = self.runtime.block_on(read_backup(&objects, *point));
        if has_checksums && !is_forged {
            let is_original = |(group, state)| intact.restored.get(group) == Some(state);
            assert!(restored.iter().all(is_original), "{name}: a damaged backup restores other data");
            assert!(
                !is_verified || restored == intact.restored,
                "{name}: a verified backup cannot be restored"
            );
        }
        is_verified
    }
}

fn read_directory(directory: &Path) -> Objects {
    let (mut objects, mut paths) = (Objects::new(), vec![directory.to_owned()]);
    while let Some(path) = paths.pop() {
        if path.is_dir() {
            paths.extend(path.read_dir().expect("a directory").map(|entry| entry.expect("an entry").path()));
        } else {
            let name = path.strip_prefix(directory).expect("below it").to_str().expect("UTF-8");
            objects.insert(name.to_owned(), std::fs::read(&path).expect("an object"));
        }
    }
    objects
}

async fn read_backup(objects: &Objects, point: u8) -> Outcome {
    let root = Bucket::in_memory(&"s3://bucket/prefix".parse().expect("a URL"), None);
    for (name, object) in objects {
        root.put(name, object.clone().into()).await.expect("stored");
    }
    let location = BackupLocation::Storage(root.clone());
    let is_listed = list_backup(&location, None).await.is_ok_and(|listing| listing.problems.is_empty());
    let is_verified = verify_backup(&location, None).await.is_ok_and(|listing| listing.problems.is_empty());
    assert!(is_listed || !is_verified, "listing finds a problem that verification misses");
    let mut restored = BTreeMap::new();
    for history in histories(&root).await.unwrap_or_default() {
        let history = root.below(&history.name);
        // Each golden backup covers less than a minute after its first catalogue.
        let start_ms = Catalogue::times(&history).await.ok().and_then(|times| times.first().copied());
        let time = Until::Time(start_ms.unwrap_or(0).saturating_add(250 * u64::from(point)));
        for until in [time, Until::Revision((point % 8).into()), Until::Now] {
            restored = restore(&history, until).await.unwrap_or_default();
        }
    }
    Outcome { is_verified, restored }
}

async fn restore(history: &Bucket, until: Until) -> Option<BTreeMap<u64, Vec<u8>>> {
    let groups = Catalogue::load(history, u64::MAX).await.ok()??.groups;
    let ids: Vec<_> = groups.iter().map(|group| group.id).collect();
    let (download, mut restored) = (Download::new(history, &ids, until).await.ok()?, BTreeMap::new());
    for group in &groups {
        if let Ok(Some(point)) = download.locate(group.id).await
            && let Ok(state) = assemble(history, group, &point, Vec::new()).await
        {
            restored.insert(group.id, state);
        }
    }
    Some(restored)
}
