//! A backup to a bucket has a key unless the operator has declined one, and no store uploads with another key.

use std::path::PathBuf;

use pontoon_archive::histories;
use pontoon_bucket::Key;
use pontoon_harness::{Cli, Cluster, Stage, files, retry};

use super::disaster::write;
use super::text;

/// A cluster whose stores read their keys from one file when they start.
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

    /// Sets the keys and the further flags of the stores that start from now on.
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
        self.configure(keys, flags);
        self.stop();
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
    scene.configure("ba", &[]);
    scene.cluster.kill(2);
    scene.cluster.restart(2);
    for store in [0, 1] {
        pontoon_harness::until("the new key", || scene.cluster.log(store).contains("key has changed")).await;
    }
    scene.cli().done(&["backup", "rekey", &scene.url, &scene.key_flag("ba")]);
    scene.cluster.kill(2);
    scene.uploads("b").await;
}
