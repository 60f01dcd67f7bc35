//! Later runs of `pontoon init`: `--renew`, `--rotate-ca` and `--add`.

use std::path::Path;

use pontoon_harness::{Background, Cli, retry, text, three_ports};
use pontoon_tls::Summary;

fn init(dir: &Path) -> Cli {
    Cli::default().with_flags(["init".into(), format!("--out-dir={}", dir.display())])
}

fn certificate(dir: &Path, store: &str) -> Summary {
    let pem = std::fs::read(dir.join("stores").join(store).join("store.pem")).expect("written");
    Summary::read_pem(&pem).expect("PEM").remove(0).0
}

#[test]
fn later_runs_keep_the_names_and_the_lifetime() {
    let home = tempfile::tempdir().expect("a directory");
    let (dir, init) = (home.path(), init(home.path()));
    init.run(&[
        "n1=10.0.0.1",
        "n2=10.0.0.2",
        "--domain=db.example",
        "--san=lb.example,fd00::1",
        "--valid-for=30d",
    ]);
    let first = certificate(dir, "n2");
    assert_eq!(first.hosts, ["10.0.0.2", "*.n2.db.example", "*.db.example", "lb.example", "fd00::1"]);
    for args in
        [&["--renew"][..], &["--renew", "n1=10.0.0.1"], &["--rotate-ca=trust"], &["--rotate-ca=switch"]]
    {
        let before = certificate(dir, "n2").key;
        init.run(args);
        let now = certificate(dir, "n2");
        assert!(now.key != before && now.hosts == first.hosts, "{args:?}: {now:?}");
        assert_eq!(now.ends_ms - now.begins_ms, first.ends_ms - first.begins_ms);
    }
    init.run(&["--renew", "--san=new.example", "--drop-san=lb.example,fd00::1"]);
    init.run(&["--add", "n3=10.0.0.3"]);
    assert_eq!(certificate(dir, "n3").hosts, ["10.0.0.3", "*.n3.db.example", "*.db.example", "new.example"]);
    assert!(init.fail(&["--add", "n1=10.0.0.1"]).contains("n1 exists"));
    assert!(init.fail(&["--add", "n4=10.0.0.1"]).contains("two stores would use"));
    assert!(init.fail(&["--renew", "n4=10.0.0.4"]).contains("--add"));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_added_store_joins_the_running_cluster() {
    let home = tempfile::tempdir().expect("a directory");
    let (dir, init) = (home.path(), init(home.path()));
    init.run(&[&format!("n1=127.0.0.1:{}", three_ports())]);
    let first = Background::serve(&dir.join("stores/n1/pontoon.toml"));
    let admin = Cli::from_config(&dir.join("admin/pontoon.toml"));
    admin.run(&["put", "k", "kept"]);
    let second = format!("127.0.0.1:{}", three_ports());
    for _ in 0..2 {
        init.run(&["--add", &format!("n2={second}")]);
    }
    let _second = Background::serve(&dir.join("stores/n2/pontoon.toml"));
    assert!(admin.run(&["get", "k", &format!("--endpoints={second}")]).contains("kept"));
    let config = std::fs::read_to_string(dir.join("admin/pontoon.toml")).expect("written");
    assert_eq!(config.matches(&second).count(), 1, "{config}");

    // The founder's configuration lists the new store, so that it does not found the cluster again.
    let founder = dir.join("stores/n1/pontoon.toml");
    let config = std::fs::read_to_string(&founder).expect("written");
    let peer = format!(
        "127.0.0.1:{}",
        second.rsplit(':').next().and_then(|port| port.parse::<u16>().ok()).expect("a port") + 1
    );
    assert!(
        config.ends_with(&format!("\ninitial_cluster_state = \"auto\"\npeers = [\"{peer}\"]\n")),
        "{config}"
    );
    drop(first);
    let _first = Background::serve(&founder);
    // Two stores have no quorum until they reconnect, and a link that broke within its first second backs off.
    let value = retry("a read after the restart", || async {
        let output = admin.output(&["get", "k"]);
        if output.status.success() { Ok(text(&output.stdout)) } else { Err(text(&output.stderr)) }
    });
    assert!(value.await.contains("kept"));

    // The admin's directory works wherever it is copied or mounted.
    std::fs::rename(dir.join("admin"), dir.join("moved")).expect("renamed");
    assert!(Cli::from_config(&dir.join("moved/pontoon.toml")).run(&["get", "k"]).contains("kept"));
}
