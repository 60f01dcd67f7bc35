//! A cluster from `pontoon init` in use: its backup, its operators, its probes, its growth and its renewals.

use std::path::PathBuf;

use pontoon_harness::{Background, Cli, Stage, page, retry, text, three_ports, until};

struct Files(tempfile::TempDir);

impl Files {
    fn new() -> Self {
        Self(tempfile::tempdir().expect("a directory"))
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn read(&self, name: &str) -> String {
        std::fs::read_to_string(self.path(name)).expect(name)
    }

    fn init(&self) -> Cli {
        Cli::default().with_flags(["init".into(), format!("--out-dir={}", self.0.path().display())])
    }

    fn admin(&self) -> Cli {
        Cli::from_config(&self.path("admin/pontoon.toml"))
    }

    fn store(&self, name: &str) -> Cli {
        let config = self.path(&format!("stores/{name}/pontoon.toml"));
        Cli::default().with_flags(["serve".into(), format!("--config={}", config.display())])
    }

    /// Starts stores that replace a lost one after two seconds, and waits until they are ready.
    fn start<const N: usize>(&self, names: [&str; N]) -> [Background; N] {
        let mut stores =
            names.map(|name| Background::spawn(self.store(name).command(&["--rebuild-after=2s"])));
        stores.iter_mut().for_each(Background::wait_ready);
        stores
    }
}

fn on_loopback(name: &str) -> String {
    format!("{name}=127.0.0.1:{}", three_ports())
}

async fn until_succeeds(cli: &Cli, args: &[&str]) -> String {
    retry(&args.join(" "), || async {
        let output = cli.output(args);
        let printed = text(&output.stdout);
        if output.status.success() { Ok(printed) } else { Err(printed + &text(&output.stderr)) }
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn init_sets_up_a_backup_that_the_admin_can_restore() {
    let (files, stage) = (Files::new(), Stage::new());
    let url = stage.server.url("first");
    assert!(files.init().fail(&[&on_loopback("n1"), "--backup-to=/a/directory"]).contains("s3://"));
    assert!(files.init().run(&[&on_loopback("n1"), "--backup-to", &url]).contains("backup.key elsewhere"));
    let mut store =
        Background::spawn(files.store("n1").with_environment(stage.server.environment()).command(&[]));
    store.wait_ready();
    let admin = files.admin().with_environment(stage.server.environment());
    admin.run(&["keyspace", "create", "a"]);
    admin.run(&["put", "k", "kept", "--keyspace=a"]);
    until_succeeds(&admin, &["restore", &url, "--keyspace=a", "--as=b", "--at=2"]).await;
    assert!(admin.run(&["get", "k", "--keyspace=b"]).contains("kept"));
    // The backup is encrypted, and the admin's key does not disturb commands that read no backup.
    Cli::default().with_environment(stage.server.environment()).fail(&["backup", "verify", &url]);
    admin.run(&["keyspace", "rewind", "a", "--at=2", "--dry-run"]);
}

#[test]
fn a_backup_is_added_later_and_reaches_new_stores_with_the_same_key() {
    let files = Files::new();
    assert!(files.init().run(&["n1=10.0.0.1", "n2=10.0.0.2"]).contains("has no backup"));
    let url = "s3://bucket/prefix?region=eu-west-1";
    let copies_key = |steps: &str| steps.matches("/admin/backup.key to /etc/pontoon").count();
    let steps = files.init().run(&["--backup-to", url]);
    assert!(steps.contains("store permit n2") && copies_key(&steps) == 2, "{steps}");
    let key = files.read("admin/backup.key");
    let steps = files.init().run(&["--add", "n3=10.0.0.3"]);
    assert!(!steps.contains("has no backup") && copies_key(&steps) == 1, "{steps}");
    assert!(files.init().run(&["--backup-to", url]).contains("up to date"));
    for store in ["n1", "n2", "n3"] {
        let config = files.read(&format!("stores/{store}/pontoon.toml"));
        for line in [
            format!("backup_to = \"{url}\"").as_str(),
            "encryption_key = \"/etc/pontoon/backup.key\"",
            "metrics_listen = \"0.0.0.0:2381\"",
            "metrics_client_ca = \"/etc/pontoon/ca.pem\"",
        ] {
            assert!(config.lines().any(|it| it == line), "{line}: {config}");
        }
    }
    // The files of a renewal replace no key that was rotated on the stores' machines.
    assert!(!files.init().run(&["--renew"]).contains("backup.key"));
    assert_eq!(pontoon_harness::files(files.0.path(), "backup.key"), [files.path("admin/backup.key")]);
    assert_eq!(files.read("admin/backup.key"), key);
    std::fs::write(files.path("stores/n1/backup.key"), key).expect("written as by release 0.4");
    assert!(files.init().run(&["--renew"]).contains("n1/* except backup.key"));
}

#[test]
fn a_store_is_added_after_a_refused_load_balancer_file_is_moved_away() {
    let (files, add) = (Files::new(), ["--add", "n3=10.0.0.3"]);
    files.init().run(&["n1=10.0.0.1", "n2=10.0.0.2"]);
    std::fs::write(files.path("haproxy.cfg"), "frontend etcd\n").expect("written");
    let contents = || {
        let paths = pontoon_harness::files(files.0.path(), "").into_iter();
        paths.map(|path| (std::fs::read(&path).expect("a file"), path)).collect::<Vec<_>>()
    };
    let before = contents();
    assert!(files.init().fail(&add).contains("move the file away"));
    assert!(contents() == before, "the refused command has changed a file");

    std::fs::remove_file(files.path("haproxy.cfg")).expect("removed");
    let steps = files.init().run(&add);
    assert_eq!(steps.matches("its configuration has changed").count(), 2, "{steps}");
    assert!(steps.contains("to your load balancer") && !files.path("haproxy.cfg").exists(), "{steps}");
    assert!(files.read("prometheus/stores/n3.json").contains("10.0.0.3:2379"));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_operator_connects_with_the_files_of_operator_add_alone() {
    let (files, elsewhere) = (Files::new(), Files::new());
    files.init().run(&[&on_loopback("n1")]);
    let (_store, admin) = (files.start(["n1"]), files.admin());
    let out_dir = |name: &str| format!("--out-dir={}", files.path(name).display());
    let (code, _, warnings) = admin.try_run(&["operator", "add", "bob", "--role=viewer", &out_dir("bob")]);
    assert_eq!((code, warnings.as_str()), (Some(0), ""));
    assert!(admin.fail(&["operator", "add", "eve", "--role=viewer", &out_dir("bob")]).contains("not empty"));
    admin.fail(&["operator", "token", "new", "nobody", &out_dir("nobody")]);
    assert!(!files.path("nobody").exists());

    std::fs::rename(files.path("bob"), elsewhere.path("bob")).expect("moved");
    let bob = Cli::from_config(&elsewhere.path("bob/pontoon.toml"));
    bob.run(&["keyspace", "list"]);
    assert!(bob.fail(&["keyspace", "create", "a"]).contains("viewer"));

    // The certificate alone is no login, and a token alone does not connect.
    let without = |settings: &[&str]| {
        let config = elsewhere.read("bob/pontoon.toml");
        let lines = config.lines().filter(|line| !settings.iter().any(|it| line.starts_with(it)));
        std::fs::write(elsewhere.path("bob/less.toml"), lines.collect::<Vec<_>>().join("\n"))
            .expect("written");
        Cli::from_config(&elsewhere.path("bob/less.toml")).with_timeout("5s")
    };
    let anonymous = without(&["token_file"]);
    assert!(anonymous.fail(&["keyspace", "list"]).contains("log in"));
    assert!(without(&["cert", "key"]).fail(&["keyspace", "list"]).contains("--cert"));
    let (_, _, advice) = admin.try_run(&["operator", "add", "eve", "--role=viewer"]);
    assert!(advice.contains("operator token new eve --out-dir"), "{advice}");

    // The certificate ends with its token.
    admin.run(&["keyspace", "set", "default", "--closed=false"]);
    without(&["token_file"]).run(&["put", "k", "v"]);
    admin.run(&["operator", "remove", "bob"]);
    without(&["token_file"]).fail(&["put", "k", "v"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn probes_need_no_certificate_although_the_metrics_do() {
    let (files, port) = (Files::new(), three_ports());
    files.init().run(&[&format!("n1=127.0.0.1:{port}")]);
    let ca = format!("--metrics-client-ca={}", files.path("ca/ca.pem").display());
    let mut store = Background::spawn(files.store("n1").command(&[&ca]));
    store.wait_ready();
    let metrics = format!("127.0.0.1:{}", port + 2);
    until_succeeds(&Cli::default(), &["probe", "--readyz", "--metrics-listen", &metrics]).await;
    for path in ["/livez", "/readyz/serving", "/readyz?verbose"] {
        assert_eq!(page(&metrics, path), Ok((200, "ok\n".to_owned())), "{path}");
    }
    for path in ["/metrics", "/", "/health", "/livez/../metrics"] {
        let (status, body) = page(&metrics, path).expect("a response");
        assert!(status >= 400 && !body.contains("pontoon_"), "{path}: {status} {body}");
    }
}

/// Removes n1, and gives n2 an empty disk. Its files must get it back into the cluster.
async fn retire_n1_and_replace_n2(files: &Files, n1: Background, n2: Background) {
    let admin = files.admin();
    until_succeeds(&admin, &["put", "k", "kept"]).await;
    until_succeeds(&admin, &["kick", "n1", "--yes"]).await;
    drop(n1);
    until_succeeds(&admin, &["store", "can-stop", "n2"]).await;
    drop(n2);
    std::fs::remove_dir_all(files.path("stores/n2/data")).expect("removed");
    let _n2 = files.start(["n2"]);
    // A founder prints its `ready` line before the cluster refuses its directory.
    let config = files.read("stores/n2/pontoon.toml");
    let address =
        config.lines().find_map(|line| line.strip_prefix("advertise_client = ")).expect("an address");
    let at_n2 = admin.with_endpoints(address.trim_matches('"')).with_timeout("2s");
    assert!(until_succeeds(&at_n2, &["get", "k"]).await.contains("kept"));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_added_store_replaces_its_disk_after_the_founder_has_gone() {
    let files = Files::new();
    files.init().run(&[&on_loopback("n1")]);
    let [n1] = files.start(["n1"]);
    files.init().run(&["--add", &on_loopback("n2")]);
    files.init().run(&["--add", &on_loopback("n3"), &on_loopback("n4")]);
    let [n2, _n3, _n4] = files.start(["n2", "n3", "n4"]);
    retire_n1_and_replace_n2(&files, n1, n2).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_founder_replaces_its_disk_after_the_other_founders_have_gone() {
    let files = Files::new();
    files.init().run(&[&on_loopback("n1"), &on_loopback("n2")]);
    let [n1, n2] = files.start(["n1", "n2"]);
    files.init().run(&["--add", &on_loopback("n3"), &on_loopback("n4")]);
    let _added = files.start(["n3", "n4"]);
    retire_n1_and_replace_n2(&files, n1, n2).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn keep_renewing_replaces_certificates_only_when_they_are_due() {
    let (short, long) = (Files::new(), Files::new());
    let certificates = |files: &Files| ["stores/n1/peer.pem", "admin/admin.pem"].map(|name| files.read(name));
    short.init().run(&["n1=10.0.0.1", "--valid-for=3s"]);
    long.init().run(&["n1=10.0.0.1"]);
    let (mut last, kept) = (certificates(&short), certificates(&long));
    let _running = [&long, &short].map(|files| Background::spawn(files.init().command(&["--keep-renewing"])));
    for _ in 0..2 {
        until("a renewal", || certificates(&short).iter().zip(&last).all(|(now, last)| now != last)).await;
        last = certificates(&short);
    }
    assert_eq!(certificates(&long), kept);
}
