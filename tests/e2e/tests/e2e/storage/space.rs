//! Disk use follows the live data, sizes are reported as they are, and a full disk is recoverable.

use std::fs::{self, File};
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use futures_util::future::join_all;
use pontoon_harness::{
    Cluster, KEEP_HISTORY, addressed, json, metric, noise, pontoon, pontoon_at, problem, retry,
    until_repaired,
};
use pontoon_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use pontoon_proto::etcdserverpb::{
    CompactionRequest, DefragmentRequest, DeleteRangeRequest, MoveLeaderRequest,
};
use serde_json::Value;
use tonic::Code;

use super::single_store::offline;
use crate::membership::zones::{create, tenants};

const MIB: u64 = 1 << 20;

/// The size of a store's segment files.
fn on_disk(cluster: &Cluster, store: usize) -> u64 {
    let files = fs::read_dir(cluster.data_dir(store).join("kv/segments")).expect("a directory");
    files.filter_map(|file| Some(file.ok()?.metadata().ok()?.len())).sum()
}

async fn until_below(cluster: &Cluster, store: usize, bytes: u64) {
    retry("the space is returned", || async {
        let used = on_disk(cluster, store);
        if used < bytes { Ok(()) } else { Err(format!("{used} bytes are used")) }
    })
    .await;
}

/// Writes `count` values of 500 kB to `keys` keys of each keyspace in turn.
async fn fill(cluster: &Cluster, keyspaces: &[&str], keys: usize, count: usize) {
    let value = noise(500_000);
    for n in 0..count {
        for keyspace in keyspaces {
            let attempt = || async {
                cluster
                    .keys(0, keyspace)
                    .try_put(&format!("k/{}", n % keys), &value)
                    .await
                    .map(drop)
                    .map_err(|e| e.to_string())
            };
            retry("a put", attempt).await;
        }
    }
}

/// Deletes all keys of the default keyspace through `store`, and compacts.
async fn drain(cluster: &Cluster, store: usize) {
    let revision = retry("a deletion", || async {
        let all = DeleteRangeRequest { key: "k/".into(), range_end: "k0".into(), prev_kv: false };
        let deleted = cluster.kv(store).await.delete_range(all).await.map_err(|e| e.to_string())?;
        Ok(deleted.into_inner().header.expect("a header").revision)
    })
    .await;
    retry("a compaction", || async {
        match cluster.kv(store).await.compact(CompactionRequest { revision, physical: false }).await {
            Err(error) if error.code() != Code::OutOfRange => Err(error.to_string()),
            _ => Ok(()),
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn overwrites_under_automatic_compaction_do_not_grow_the_directory() {
    let cluster = Cluster::start(1, &["--auto-compaction-retention", "1s"]);
    fill(&cluster, &["default"], 10, 300).await;
    until_below(&cluster, 0, 40 * MIB).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn sizes_match_the_files_and_deleted_data_leaves_the_disk() {
    let cluster = Cluster::start(1, &[KEEP_HISTORY]);
    json(&cluster, &["keyspace", "create", "other"]);
    // Interleave the writes, so that the keyspaces share every segment file.
    fill(&cluster, &["default", "other"], 20, 40).await;
    retry("a checkpoint", || async {
        let (reported, used) = (metric(&cluster, 0, "pontoon_state_physical_bytes"), on_disk(&cluster, 0));
        let matches = reported.is_some_and(|bytes| (used..=used + 8 * MIB).contains(&(bytes as u64)));
        if matches && used > 40_000_000 { Ok(()) } else { Err(format!("{reported:?} and {used}")) }
    })
    .await;
    let described = json(&cluster, &["keyspace", "describe", "other"]);
    assert_eq!(described["keys"], 20);
    for field in ["logical_bytes", "physical_bytes", "db_size_bytes"] {
        assert!(
            described[field].as_u64().is_some_and(|bytes| bytes / 2_000_000 == 10),
            "{field}: {described}"
        );
    }
    let store = &json(&cluster, &["status"])["stores"][0];
    assert!(
        store["logical_bytes"].as_u64() > Some(40_000_000) && store["reclaimable_bytes"].is_u64(),
        "{store}"
    );
    let used = metric(&cluster, 0, r#"pontoon_keyspace_quota_used_ratio{keyspace="other"}"#);
    assert!(used.is_some_and(|fraction| (0.009..0.01).contains(&fraction)), "{used:?}");

    json(&cluster, &["keyspace", "delete", "other", "--grace", "0", "--yes"]);
    until_below(&cluster, 0, 22_000_000).await;
    drain(&cluster, 0).await;
    MaintenanceClient::new(cluster.channel(0).await)
        .defragment(DefragmentRequest {})
        .await
        .expect("defragments");
    assert!(on_disk(&cluster, 0) < MIB, "Defragment has not waited: {} bytes", on_disk(&cluster, 0));
}

/// A small file system, unmounted when dropped.
struct SmallDisk(PathBuf);

impl SmallDisk {
    /// Returns `None` without the permission to mount.
    fn mount(at: &Path, mib: u64) -> Option<Self> {
        fs::create_dir_all(at).expect("a directory");
        let mount = Command::new("mount")
            .args(["-t", "tmpfs", "-o", &format!("size={mib}m"), "tmpfs"])
            .arg(at)
            .output();
        mount.is_ok_and(|mount| mount.status.success()).then(|| Self(at.to_owned()))
    }

    /// Mounts an image of the smallest size that XFS allows. Returns `None` without the program `mkfs`, or the permission to mount.
    fn mount_image(mkfs: &str, at: &Path, image: &Path) -> Option<Self> {
        fs::create_dir_all(at).expect("a directory");
        File::create(image).and_then(|file| file.set_len(320 * MIB)).expect("an image");
        let succeeds = |command: &mut Command| command.output().is_ok_and(|it| it.status.success());
        let is_mounted = succeeds(Command::new(mkfs).arg(image))
            && succeeds(Command::new("mount").args(["-o", "loop"]).arg(image).arg(at));
        is_mounted.then(|| Self(at.to_owned()))
    }

    /// Takes all free space but `left` bytes.
    fn fill(&self, left: u64) {
        let mut file = File::options().create(true).append(true).open(self.0.join("filler")).expect("a file");
        let free = || rustix::fs::statvfs(&self.0).map_or(0, |disk| disk.f_bavail * disk.f_frsize);
        while free() > left && file.write_all(&[7; 1 << 16]).is_ok() {}
    }

    fn free(&self) {
        fs::remove_file(self.0.join("filler")).expect("the disk was filled");
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("--lazy").arg(&self.0).output();
    }
}

async fn until_rejected(cluster: &Cluster) {
    retry("a rejection", || async {
        match cluster.keys(0, "default").try_put("probe", "v").await {
            Err(error) if error.code() == Code::ResourceExhausted && error.message().contains("no space") => {
                Ok(())
            }
            other => Err(format!("{other:?}")),
        }
    })
    .await;
}

/// Only the `kv` directory is on the small disks. The Raft log has plenty of space, so the key-value engine
/// must detect the shortage itself.
#[tokio::test(flavor = "multi_thread")]
async fn deleting_and_compacting_recover_from_full_disks_without_a_restart() {
    let mut cluster = Cluster::new(3, &[KEEP_HISTORY, "--memory-budget", "16MiB"]);
    cluster.restart_all();
    let mut disks = Vec::new();
    for store in 0..3 {
        cluster.kill(store);
        let Some(disk) = SmallDisk::mount(&cluster.data_dir(store).join("kv"), 256) else {
            return pontoon_testing::skip("root, to mount a tmpfs");
        };
        disks.push(disk);
    }
    cluster.restart_all();
    json(&cluster, &["keyspace", "create", "other"]);
    fill(&cluster, &["default", "other"], 100, 80).await;
    for store in 0..3 {
        MaintenanceClient::new(cluster.channel(store).await)
            .defragment(DefragmentRequest {})
            .await
            .expect("defragments");
    }

    // Leave 60 MiB free. The store rejects writes below its reserve of 72 MiB, and resumes them at 88 MiB.
    disks.iter().for_each(|disk| disk.fill(60 * MIB));
    until_rejected(&cluster).await;
    // Delete and compact through a follower, so that forwarding on a full disk is covered.
    drain(&cluster, (cluster.leader(&[0, 1, 2]).await + 1) % 3).await;
    cluster.put(0, "after", "a compaction").await;
    // A store cleans until writes resume, which takes at least 20 MiB of its 80 MB. The remaining garbage is within the
    // routine allowance, and may stay.
    for store in 0..3 {
        until_below(&cluster, store, 60_000_000).await;
    }

    // Deleting a keyspace needs an audit record, which must be writable on a full disk.
    retry("the ballast", || async {
        disks
            .iter()
            .all(|disk| disk.0.join("BALLAST").exists())
            .then_some(())
            .ok_or_else(|| "missing".to_owned())
    })
    .await;
    // Fill all disks at once, as another process could. The followers may then detect the lack of space before
    // the leader does.
    disks.iter().for_each(|disk| disk.fill(16 * MIB));
    until_rejected(&cluster).await;
    disks.iter().for_each(|disk| disk.fill(0));
    json(&cluster, &["keyspace", "delete", "other", "--grace", "0", "--yes"]);
    for (store, disk) in disks.iter().enumerate() {
        until_below(&cluster, store, MIB).await;
        disk.free();
    }
    cluster.put(0, "after", "a deletion").await;
    assert!((0..3).all(|store| !cluster.log(store).contains("has hit a fatal error")));
}

/// A full store declines a leadership transfer. Each attempt pauses the group's writes, and takes the place of a useful one.
#[tokio::test(flavor = "multi_thread")]
async fn the_balancer_offers_no_leadership_to_a_store_with_a_full_disk() {
    /// The balancer begins transfers after three checks, which are 2 s apart.
    const BALANCES_WITHIN: Duration = Duration::from_secs(8);
    let mut cluster = Cluster::new(3, &[KEEP_HISTORY]);
    let Some(disk) = SmallDisk::mount(cluster.data_dir(2), 384) else {
        return pontoon_testing::skip("root, to mount a tmpfs");
    };
    cluster.restart_all();
    let names = create(&cluster, 24);
    let (code, _, err) =
        pontoon_at(&cluster, 2, &["log-level", "info,pontoon_node::shard::heartbeats=debug"]);
    assert_eq!(code, Some(0), "{err}");

    disk.fill(48 * MIB);
    let full = format!("{:016x}", cluster.store_id(2).await);
    let check_leads = async |expected: bool| {
        join_all(names.iter().map(|name| cluster.keys(0, name).try_put("k", "v"))).await;
        let list = json(&cluster, &["keyspace", "list"]);
        let leads = tenants(&list).any(|keyspace| keyspace["leader"] == full);
        if leads == expected { Ok(()) } else { Err(list.to_string()) }
    };
    retry("the full store to lead no keyspace", || check_leads(false)).await;
    let ignored = || cluster.log(2).matches("ignored a message").count();
    retry("the transfers to the full store to end", || async {
        let before = ignored();
        tokio::time::sleep(BALANCES_WITHIN).await;
        if ignored() == before { Ok(()) } else { Err(format!("it has ignored {} transfers", ignored())) }
    })
    .await;

    let before = ignored();
    retry("the full store to decline", || async {
        let (code, out, err) = pontoon(&cluster, &["transfer-leadership", &names[0], &full]);
        assert_ne!(code, Some(0), "{out}");
        if format!("{out}{err}").contains("has declined the leadership") { Ok(()) } else { Err(err) }
    })
    .await;
    assert!(ignored() > before, "the log shows each declined transfer");
    let (target_id, mut errors) = (cluster.store_id(2).await, Vec::new());
    for store in 0..2 {
        let mut maintenance = MaintenanceClient::new(cluster.channel(store).await);
        let moved = maintenance.move_leader(addressed(MoveLeaderRequest { target_id }, &names[0])).await;
        errors.push(moved.expect_err("the target cannot lead").message().to_owned());
    }
    errors.sort();
    assert_eq!(errors, ["etcdserver: bad leader transferee", "etcdserver: not leader"]);
    let before = ignored();
    for name in &names[1..9] {
        assert_ne!(json(&cluster, &["transfer-leadership", name])["leader"], full);
    }
    assert!(ignored() > before, "the full store has the lowest id, so a leader tries it first");
    disk.free();
    retry("the store to lead again", || check_leads(true)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_repair_that_does_not_fit_waits_for_space_and_says_so() {
    let mut cluster = Cluster::new(1, &[KEEP_HISTORY, "--memory-budget", "16MiB", "--scrub-interval=1s"]);
    cluster.restart_all();
    cluster.kill(0);
    let Some(disk) = SmallDisk::mount(&cluster.data_dir(0).join("kv"), 256) else {
        return pontoon_testing::skip("root, to mount a tmpfs");
    };
    cluster.restart_all();
    json(&cluster, &["keyspace", "create", "other"]);
    // The log is not compacted at this size, so the store can rebuild the state alone.
    fill(&cluster, &["default"], 16, 16).await;
    cluster.signal(0, "TERM");
    assert_eq!(cluster.wait_exit(0), Some(0));
    let files = fs::read_dir(cluster.data_dir(0).join("kv/segments")).expect("a directory");
    let largest = files
        .map(|file| file.expect("a file").path())
        .max_by_key(|file| file.metadata().expect("a file").len());
    let largest = largest.expect("a segment");
    let mut bytes = fs::read(&largest).expect("reads");
    bytes[250_000] ^= 3;
    fs::write(largest, bytes).expect("writes");
    // That is 5 MiB more than the reserve.
    disk.fill(77 * MIB);
    cluster.restart_all();
    retry("the advice", || async {
        let advises = |problem: &Value| problem.to_string().contains("too full for the repair");
        problem(&cluster, "data-damaged").filter(advises).ok_or_else(|| cluster.log(0))
    })
    .await;
    cluster.keys(0, "other").try_put("k", "v").await.expect("other keyspaces have space");
    assert!(!cluster.log(0).contains("setting a damaged state aside"));
    disk.free();
    until_repaired(&cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_repair_whose_checkpoint_finds_the_disk_full_is_saved_once_there_is_space() {
    const VALUE: &str = "a value in a damaged page";
    let mut cluster = Cluster::new(1, &[KEEP_HISTORY, "--scrub-interval=off"]);
    cluster.restart_all();
    cluster.kill(0);
    let Some(disk) = SmallDisk::mount(&cluster.data_dir(0).join("kv"), 256) else {
        return pontoon_testing::skip("root, to mount a tmpfs");
    };
    let stop = |cluster: &mut Cluster| {
        cluster.signal(0, "TERM");
        assert_eq!(cluster.wait_exit(0), Some(0));
    };
    cluster.restart_all();
    cluster.put(0, "k", VALUE).await;
    stop(&mut cluster);
    for file in fs::read_dir(cluster.data_dir(0).join("kv/segments")).expect("a directory") {
        let file = file.expect("a file").path();
        let mut bytes = fs::read(&file).expect("reads");
        if let Some(at) = bytes.windows(VALUE.len()).position(|it| it == VALUE.as_bytes()) {
            bytes[at..at + VALUE.len()].fill(0);
            fs::write(file, bytes).expect("writes");
        }
    }
    cluster.restart_all();
    // The engine frees its ballast when the disk is full, so that space must be taken too.
    retry("a full disk", || async {
        disk.fill(0);
        let has_ballast = cluster.data_dir(0).join("kv/BALLAST").exists();
        if has_ballast { Err("the ballast is left".to_owned()) } else { Ok(()) }
    })
    .await;
    disk.fill(0);
    assert_eq!(cluster.range(0, "k", false).await.kvs[0].value, VALUE);
    retry("a failed checkpoint", || async {
        let log = cluster.log(0);
        let has_failed = log.contains("found a damaged page") && log.contains("cannot checkpoint");
        if has_failed { Ok(()) } else { Err(log) }
    })
    .await;

    disk.free();
    until_repaired(&cluster).await;
    stop(&mut cluster);
    let (_, verified) = offline(&cluster, 0, &["verify"]);
    assert!(verified.contains("no damage in"), "{verified}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs mkfs.xfs and mkfs.btrfs, and root to mount a loop device; `just small-disk` runs it"]
async fn a_store_starts_on_a_full_xfs_or_btrfs_disk() {
    for mkfs in ["mkfs.xfs", "mkfs.btrfs"] {
        starts_on_a_full_disk(mkfs).await;
    }
}

async fn starts_on_a_full_disk(mkfs: &str) {
    let mut cluster = Cluster::new(1, &[]);
    let disk =
        SmallDisk::mount_image(mkfs, cluster.data_dir(0), &cluster.beside("image")).expect("it is mounted");
    cluster.restart_all();
    cluster.put(0, "k", "v").await;
    retry("the ballast", || async { fs::metadata(disk.0.join("kv/BALLAST")).map_err(|it| it.to_string()) })
        .await;
    cluster.kill(0);
    disk.fill(0);
    cluster.restart(0);
    assert_eq!(cluster.range(0, "k", false).await.count, 1);
    disk.free();
    cluster.put(0, "after", "v").await;
}
