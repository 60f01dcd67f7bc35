//! Commands that lose data or may create a second writer refuse to run in a script without `--yes`.

use pontoon_harness::{Stage, retry, shipped};

use super::disaster::{read, write};
use super::standby::until_followed;

#[tokio::test(flavor = "multi_thread")]
async fn a_script_does_not_restore_beside_a_promoted_standby() {
    let stage = Stage::new();
    let url = stage.server.url("b");
    let mut primary = stage.cluster(1, &["--backup-to", &url, "--backup-interval=200ms"]).started();
    let standby = stage.cluster(1, &["--standby-of", &url]).started();
    primary.cli(0).done(&["keyspace", "create", "a"]);
    let revision = write(&primary, "a", "k", "old").await.expect("writes");
    shipped(&stage, &primary, ("keyspace", "a"), revision).await;
    until_followed(&standby, "a", revision);
    // The lost primary never records its fence.
    primary.kill(0);
    standby.cli(0).refused(&["standby", "promote", "--force"], "--yes");
    write(&standby, "a", "k", "early").await.expect_err("nothing is promoted");
    standby.cli(0).done(&["standby", "promote", "--force", "--yes"]);
    write(&standby, "a", "k", "new").await.expect("writes");

    let other = stage.cluster(1, &[]).started();
    let cli = other.cli(0);
    let commands: [&[&str]; 3] = [
        &["restore", &url],
        &["restore", &url, "--keyspace=a"],
        &["keyspace", "restore", "a", "--from", &url],
    ];
    for command in commands {
        let (code, _, error) = cli.try_run(command);
        assert!(
            code == Some(2) && error.contains("may serve") && error.contains("--yes"),
            "{code:?}: {error}"
        );
        cli.refused(&["keyspace", "describe", "a"], "no keyspace");
    }
    cli.done(&["restore", &url, "--keyspace=a", "--as=copy"]);
    cli.done(&["restore", &url, "--yes"]);
    assert_eq!(read(&other, "a", "k").await.expect("reads"), "old");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_script_does_not_restore_a_keyspace_to_a_time_before_it_moved_away() {
    let stage = Stage::new();
    let url = stage.server.url("b");
    let home = stage.cluster(1, &["--backup-to", &url, "--backup-interval=200ms"]).started();
    let [target, other] = [(); 2].map(|()| stage.cluster(1, &[]).started());
    home.cli(0).done(&["keyspace", "create", "a"]);
    let revision = write(&home, "a", "k", "old").await.expect("writes");
    shipped(&stage, &home, ("keyspace", "a"), revision).await;
    let then = retry("a restore point", || async {
        let now = pontoon_archive::format_time(pontoon_common::now_ms());
        let (code, _, error) =
            other.cli(0).try_json(&["restore", &url, "--keyspace=a", "--at", &now, "--dry-run"]);
        if code == Some(0) { Ok(now) } else { Err(error) }
    })
    .await;
    home.cli(0).done(&["keyspace", "move", "a", "--to", &target.endpoint(0)]);
    retry("the fence in the backup", || async {
        let (_, _, notes) = other.cli(0).try_json(&["restore", &url, "--keyspace=a", "--dry-run"]);
        if notes.contains("may serve a") { Ok(()) } else { Err(notes) }
    })
    .await;
    other.cli(0).refused(&["restore", &url, "--keyspace=a", "--at", &then], "--yes");
}
