//! A backup to a bucket has a key unless the operator has declined one, and no store uploads with another key.

use std::collections::BTreeMap;
use std::path::PathBuf;

use pontoon_archive::histories;
use pontoon_bucket::Key;
use pontoon_harness::{Cli, Cluster, Stage, files, hash, retry, until};

use super::disaster::{read, write};
use super::standby::until_followed;
use super::text;

/// A cluster whose stores read their keys from one file.
struct Scene {
    cluster: Cluster,
    stage: Stage,
    url: String,
    key_file: PathBuf,
    flags: Vec<String>,
}

/// Returns a key file with one key for each hexadecimal digit of `keys`.
fn key_lines(keys: &str) -> String {
    keys.chars().map(|digit| digit.to_string().repeat(64) + "\n").collect()
}

/// Waits until the continuous backup has everything that was acknowledged so far.
pub(super) async fn until_restorable(cluster: &Cluster) {
    let (cli, now) = (cluster.cli(0), super::now());
    retry("the restorable time", || async {
        let (_, status, error) = cli.try_json(&["status"]);
        // The time in the status has whole seconds.
        let is_later = |time: &str| time[..19] > now[..19];
        status["backup"]["restorable_time"]
            .as_str()
            .filter(|time| is_later(time))
            .map(drop)
            .ok_or_else(|| format!("{status} {error}"))
    })
    .await;
}

impl Scene {
    fn new(stores: usize, flags: &[&str]) -> Self {
        let stage = Stage::new();
        let url = stage.server.url("b");
        let mut cluster =
            stage.cluster(stores, &[&["--backup-to", &url, "--backup-interval=100ms"], flags].concat());
        cluster.environment.retain(|(name, _)| *name != "PONTOON_UNENCRYPTED");
        let (key_file, flags) = (cluster.beside("key"), cluster.extra_mut().clone());
        Self { cluster, stage, url, key_file, flags }
    }

    fn cli(&self) -> Cli {
        self.cluster.cli(0)
    }

    /// Sets the keys of all stores, and the further flags of those that start from now on.
    fn configure(&mut self, keys: &str, flags: &[&str]) {
        std::fs::write(&self.key_file, key_lines(keys)).expect("written");
        let key = (!keys.is_empty()).then(|| format!("--encryption-key={}", text(&self.key_file)));
        let flags = flags.iter().map(|flag| (*flag).to_owned());
        *self.cluster.extra_mut() = self.flags.iter().cloned().chain(key).chain(flags).collect();
    }

    fn stop(&mut self) {
        if self.cluster.runs(0) {
            self.cluster.kill(0);
        }
    }

    fn restart(&mut self, keys: &str, flags: &[&str]) {
        self.stop();
        self.configure(keys, flags);
        self.cluster.restart_all();
    }

    /// Returns the flag with which a command has these keys.
    fn key_flag(&self, keys: &str) -> String {
        let file = self.cluster.beside(&format!("key-{keys}"));
        std::fs::write(&file, key_lines(keys)).expect("written");
        format!("--encryption-key={}", text(&file))
    }

    fn id(&self, key: &str) -> String {
        Key::load(self.key_flag(key).trim_start_matches("--encryption-key=").as_ref()).expect("a key").id()
    }

    async fn write(&self) -> i64 {
        retry("a write", || async {
            write(&self.cluster, "default", "k", "v").await.map_err(|it| it.to_string())
        })
        .await
    }

    /// Writes a key, and waits until `keys` can read it in the newest history.
    async fn uploads(&self, keys: &str) {
        let (revision, key) = (self.write().await, self.key_flag(keys));
        retry("the upload", || async {
            let newest =
                histories(&self.stage.bucket("b")).await.expect("listed").pop().ok_or("no history")?;
            let (_, listed, error) =
                self.cli().try_json(&["backup", "list", &self.url, &key, "--history", &newest.name]);
            let last = listed["groups"][0]["ranges"].as_array().and_then(|ranges| ranges.last());
            last.is_some_and(|range| range["last_revision"] == revision).then_some(()).ok_or(error)
        })
        .await;
    }

    /// Returns the contents of the objects whose paths contain `part`.
    fn objects(&self, part: &str) -> BTreeMap<PathBuf, Vec<u8>> {
        let read = |path: PathBuf| Some((path.clone(), std::fs::read(path).ok()?));
        files(&self.stage.server.objects(), part).into_iter().filter_map(read).collect()
    }

    /// Restarts the only store, and checks that it serves, adds nothing to the bucket, and says why.
    async fn refuses(&mut self, keys: &str, flags: &[&str], why: &str) {
        self.stop();
        let before = files(&self.stage.server.objects(), "/b/");
        self.restart(keys, flags);
        self.write().await;
        retry("the problem", || async {
            let problems = self.cli().try_json(&["status"]).1["problems"].to_string();
            (problems.contains("backup-key-refused") && problems.contains(why)).then_some(()).ok_or(problems)
        })
        .await;
        assert_eq!(files(&self.stage.server.objects(), "/b/"), before);
    }
}

#[test]
fn plaintext_reaches_a_bucket_only_on_request() {
    let mut scene = Scene::new(1, &[]);
    let is_refused = |scene: &mut Scene| {
        scene.configure("", &[]);
        scene.cluster.spawn(0);
        assert_eq!(scene.cluster.wait_exit(0), Some(2));
        assert!(scene.cluster.log(0).contains("--unencrypted"), "{}", scene.cluster.log(0));
    };
    is_refused(&mut scene);
    scene.restart("", &["--unencrypted"]);
    let url = scene.stage.server.url("one-off");
    scene.cli().refused(&["backup", &url], "--unencrypted");
    assert_eq!(files(&scene.stage.server.objects(), "/one-off/"), [] as [PathBuf; 0]);
    scene.cli().done(&["backup", &url, "--unencrypted"]);
    scene.stop();
    is_refused(&mut scene);
}

async fn a_missing_or_retired_key_uploads_nothing(flags: &[&str], retired: &str) -> Scene {
    let mut scene = Scene::new(1, flags);
    scene.restart("a", &[]);
    scene.uploads("a").await;
    let missing = format!("encrypted with the key {}", scene.id("a"));
    scene.refuses("", &[], &missing).await;
    scene.refuses("", &["--unencrypted"], &missing).await;
    scene.refuses("c", &[], &missing).await;

    scene.restart("ba", &[]);
    scene.uploads("ba").await;
    scene.stop();
    scene.cli().done(&["backup", "rekey", &scene.url, &scene.key_flag("ba")]);
    scene.refuses("a", &[], retired).await;
    scene.restart("b", &[]);
    scene.uploads("b").await;
    assert_eq!(histories(&scene.stage.bucket("b")).await.expect("listed").len(), 1);

    scene.restart("c", &["--abandon-key", &scene.id("b")]);
    scene.uploads("c").await;
    scene.refuses("b", &[], retired).await;
    scene
}

#[tokio::test(flavor = "multi_thread")]
async fn the_registry_keeps_out_a_missing_or_retired_key() {
    let mut scene = a_missing_or_retired_key_uploads_nothing(&[], "is retired").await;
    std::fs::remove_dir_all(scene.stage.server.objects().join("b")).expect("emptied");
    let missing = format!("encrypted with the key {}", scene.id("c"));
    scene.refuses("", &["--unencrypted"], &missing).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_bucket_keeps_out_a_missing_or_retired_key_before_the_upgrade_is_finalized() {
    a_missing_or_retired_key_uploads_nothing(&["--finalize-after=off"], "does not have").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn running_stores_follow_the_first_one_to_a_new_key() {
    let mut scene = Scene::new(3, &[]);
    scene.restart("ab", &[]);
    scene.uploads("a").await;
    // A store that has not begun to upload would start with the new key.
    for store in [0, 1] {
        until("the first key", || scene.cluster.log(store).contains("are backed up to")).await;
    }
    *scene.cluster.extra_mut() = [scene.flags.clone(), vec![scene.key_flag("ba")]].concat();
    scene.cluster.kill(2);
    scene.cluster.restart(2);
    for store in [0, 1] {
        until("the new key", || scene.cluster.log(store).contains("key has changed")).await;
    }
    scene.cli().done(&["backup", "rekey", &scene.url, &scene.key_flag("ba")]);
    scene.cluster.kill(2);
    scene.uploads("b").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_store_that_missed_the_replacement_of_its_key_uploads_nothing_without_a_quorum() {
    let mut scene = Scene::new(3, &[]);
    scene.restart("a", &[]);
    scene.uploads("a").await;
    // A store that starts in a finalized cluster has the key's record in its own registry before it uploads.
    scene.cli().done(&["upgrade", "finalize"]);
    scene.cluster.kill(2);
    let starts = |scene: &Scene| scene.cluster.log(2).matches("are backed up to").count();
    let earlier = starts(&scene);
    scene.cluster.restart(2);
    until("the first key", || starts(&scene) > earlier).await;
    scene.cluster.signal(2, "TERM");
    assert_eq!(scene.cluster.wait_exit(2), Some(0));
    // The first history stays in the bucket, so the store could continue it.
    scene.configure("b", &["--abandon-key", &scene.id("a")]);
    [0, 1].into_iter().for_each(|store| scene.cluster.kill(store));
    [0, 1].into_iter().for_each(|store| scene.cluster.spawn(store));
    scene.uploads("b").await;
    [0, 1].into_iter().for_each(|store| scene.cluster.kill(store));

    let before = files(&scene.stage.server.objects(), "/b/");
    scene.configure("a", &[]);
    scene.cluster.spawn(2);
    let missing = format!("encrypted with the key {}", scene.id("b"));
    until("the refusal", || scene.cluster.log(2).contains(&missing)).await;
    assert_eq!(files(&scene.stage.server.objects(), "/b/"), before);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rotation_needs_no_restart_and_rewrites_no_data() {
    let mut scene = Scene::new(1, &[]);
    scene.restart("a", &[]);
    let key = format!("--encryption-key={}", text(&scene.key_file));
    let standby = scene.stage.cluster(1, &["--standby-of", &scene.url, &key]).started();
    let cli = scene.cli();
    cli.done(&["keyspace", "create", "early"]);
    let first = write(&scene.cluster, "early", "k", "first").await.expect("writes");
    until_followed(&standby, "early", first);
    // A piece above 4 MiB is streamed into an object of its own.
    for key in ["1", "2", "3", "4", "5"] {
        write(&scene.cluster, "early", key, &key.repeat(1 << 20)).await.expect("writes");
    }
    cli.done(&["keyspace", "clone", "early", "large"]);
    until_followed(&standby, "large", first + 5);
    assert_ne!(scene.objects("/copies/").len(), 0);

    // A file that is being written, or is wrong, changes nothing.
    std::fs::write(&scene.key_file, "half a key").expect("written");
    until("the complaint", || scene.cluster.log(0).contains("previous backup keys stay in use")).await;
    scene.configure("ba", &[]);
    until("the new key", || scene.cluster.log(0).contains("key has changed")).await;
    let data = |scene: &Scene| {
        BTreeMap::from_iter(["/batches/", "/copies/"].into_iter().flat_map(|it| scene.objects(it)))
    };
    let before = data(&scene);
    let report = cli.done(&["backup", "rekey", &scene.url, &scene.key_flag("ba")]);
    assert!(report["data_keys"].as_u64() >= Some(2), "{report}");
    // Only `default` may have had an upload before the new cluster got its version.
    let after = data(&scene);
    assert!(before.iter().filter(|(path, old)| after[*path] != **old).count() <= 1 && before.len() > 1);

    scene.configure("b", &[]);
    for cluster in [&scene.cluster, &standby] {
        let only_new = format!("[\"{}\"]", scene.id("b"));
        until("the removal of the old key", || cluster.log(0).contains(&only_new)).await;
    }
    cli.done(&["keyspace", "create", "late"]);
    for name in ["early", "late"] {
        until_followed(&standby, name, write(&scene.cluster, name, "k", "second").await.expect("writes"));
    }
    assert_eq!(histories(&scene.stage.bucket("b")).await.expect("listed").len(), 1);
    cli.done(&["backup", "verify", &scene.url, &key]);
    cli.refused(&["backup", "verify", &scene.url, &scene.key_flag("a")], &scene.id("b"));
    cli.done(&["restore", &scene.url, &key, "--keyspace=early", "--as=copy", &format!("--at={first}")]);
    assert_eq!(read(&scene.cluster, "copy", "k").await.expect("reads"), "first");
    cli.done(&["restore", &scene.url, &key, "--keyspace=large", "--as=large-copy"]);
    assert!(read(&scene.cluster, "large-copy", "5").await.expect("reads") == "5".repeat(1 << 20));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_export_has_one_tenant_under_its_own_key() {
    let mut scene = Scene::new(1, &[]);
    scene.restart("a", &[]);
    let (cli, cluster_key, own_key) = (scene.cli(), scene.key_flag("a"), scene.key_flag("e"));
    for name in ["tenant", "tenant-events", "neighbour"] {
        cli.done(&["keyspace", "create", name]);
        write(&scene.cluster, name, "k", &format!("first of {name}")).await.expect("writes");
    }
    cli.done(&["keyspace", "set", "tenant-events", "--shard-of=tenant"]);
    cli.done(&["log", "create", "orders"]);
    let indexes =
        ["one", "two"].map(|data| cli.done(&["log", "append", "orders", data])["index"].to_string());
    cli.done(&["log", "trim", "orders", "--through", &indexes[0]]);
    write(&scene.cluster, "tenant", "k", "second").await.expect("writes");
    until_restorable(&scene.cluster).await;

    let new = scene.stage.cluster(1, &[]).started();
    let export = |name: &str, key: &str| {
        let (to, key) =
            (text(&scene.cluster.beside(name)).to_owned(), key.replace("--encryption-key", "--to-key"));
        let args = ["backup", "export", &scene.url, &cluster_key, "--keyspace", name, "--to", &to, &key];
        (cli.try_json(&args), to.clone())
    };
    let ((code, _, error), _) = export("tenant", &cluster_key);
    assert!(code == Some(2) && error.contains("a key of its own"), "{error}");
    for (name, expected) in [("tenant", &["tenant", "tenant-events"][..]), ("orders", &["orders"])] {
        let ((code, _, error), to) = export(name, &own_key);
        assert_eq!(code, Some(0), "{error}");
        let listed = cli.done(&["backup", "verify", &to, &own_key]);
        assert!(
            listed["groups"].as_array().expect("a list").iter().map(|it| &it["name"]).eq(expected),
            "{listed}"
        );
        cli.refused(&["backup", "verify", &to, &cluster_key], &scene.id("e"));
        new.cli(0).done(&["restore", &to, &own_key, "--bump-revision=0"]);
    }
    cli.refused(&["backup", "verify", &scene.url, &own_key], &scene.id("a"));
    assert_eq!(read(&new, "tenant-events", "k").await.expect("reads"), "first of tenant-events");
    assert_eq!(hash(&new, "tenant", 0).await, hash(&scene.cluster, "tenant", 0).await);
    assert_eq!(
        new.cli(0).done(&["log", "read", "orders"])["entries"],
        cli.done(&["log", "read", "orders"])["entries"]
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn verify_names_a_lost_data_key_and_the_stores_repair_it() {
    let mut scene = Scene::new(1, &["--backup-keep=8s"]);
    scene.restart("a", &[]);
    let (cli, key, url) = (scene.cli(), scene.key_flag("a"), scene.url.clone());
    let id = cli.done(&["keyspace", "create", "tenant"])["id"].as_str().expect("an id").to_owned();
    write(&scene.cluster, "tenant", "k", "v").await.expect("writes");
    until_restorable(&scene.cluster).await;
    let keys = |scene: &Scene| files(&scene.stage.server.objects(), &format!("/keys/{id}/"));

    // A running store has the key in memory.
    let [lost] = &keys(&scene)[..] else { panic!("one store creates one key") };
    std::fs::remove_file(lost).expect("deleted");
    until("the key's return", || lost.exists()).await;
    cli.done(&["backup", "verify", &url, &key]);

    scene.stop();
    std::fs::remove_file(lost).expect("deleted");
    let (code, _, error) = cli.try_json(&["backup", "verify", &url, &key]);
    assert!(code == Some(1) && error.contains(&format!("data key keys/{id}/")), "{error}");
    scene.restart("a", &[]);
    let restore = ["restore", &url, &key, "--keyspace=tenant", "--as=copy"];
    scene.cluster.run_until(0, &restore, |restored| restored.is_some());
    assert_eq!(read(&scene.cluster, "copy", "k").await.expect("reads"), "v");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_running_backup_gets_data_keys_without_a_gap_once_the_upgrade_is_finalized() {
    let mut scene = Scene::new(1, &["--finalize-after=off"]);
    scene.restart("a", &[]);
    let (cli, key, one_off) = (scene.cli(), scene.key_flag("a"), scene.stage.server.url("one-off"));
    let mut revisions = Vec::new();
    for value in ["before", "during", "after"] {
        if value == "during" {
            cli.done(&["backup", &one_off, &key]);
            assert!(scene.objects("/keys/").is_empty(), "release 0.4 must read both backups");
            cli.done(&["upgrade", "finalize"]);
        }
        revisions.push((value, write(&scene.cluster, "default", "k", value).await.expect("writes")));
        until_restorable(&scene.cluster).await;
    }
    assert_eq!(scene.objects("/keys/").len(), 2, "the history and `default` have a key each");
    let listed = cli.done(&["backup", "verify", &scene.url, &key]);
    assert_eq!(listed["groups"][0]["ranges"].as_array().map(Vec::len), Some(1), "{listed}");
    for (value, revision) in revisions {
        cli.done(&[
            "restore",
            &scene.url,
            &key,
            "--keyspace=default",
            "--as",
            value,
            &format!("--at={revision}"),
        ]);
        assert_eq!(read(&scene.cluster, value, "k").await.expect("reads"), value);
    }
}
