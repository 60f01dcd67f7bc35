//! One store with a wrong wall clock causes no irreversible step.

use pontoon_harness::Cluster;
use serde_json::Value;

/// Runs a command at store `i` until it succeeds.
fn run(cluster: &Cluster, i: usize, args: &[&str]) -> Value {
    cluster.run_until(i, args, |output| output.is_some())
}

#[test]
fn a_clock_that_is_two_days_off_does_not_end_a_grace_period() {
    if !pontoon_testing::require(cfg!(debug_assertions), "a debug build") {
        return;
    }
    let mut cluster = Cluster::new(3, &[]).with_debug_server();
    cluster.spawn(1);
    cluster.spawn(2);
    // A fast clock matters on the leader of the registry, and a slow one on the store that records the deletion.
    for (name, shift, leader) in [("fast", "172800", "n1"), ("slow", "-172800", "n2")] {
        cluster.environment = vec![("PONTOON_CLOCK_SHIFT_SECONDS", shift)];
        cluster.restart(0);
        let names = cluster.beside("names");
        std::fs::write(&names, format!("{name}\nbrief")).expect("writes");
        run(&cluster, 1, &["keyspace", "create", "--from", names.to_str().expect("UTF-8")]);
        run(&cluster, 1, &["transfer-leadership", "meta", leader]);
        run(&cluster, usize::from(name == "fast"), &["keyspace", "delete", name, "--yes"]);

        // The purge of a later deletion shows that the leader has seen the first one.
        run(&cluster, 1, &["keyspace", "delete", "brief", "--yes", "--grace=1s"]);
        let list = cluster.run_until(1, &["keyspace", "list", "--deleted"], |list| {
            list.is_some_and(|list| !list.to_string().contains("brief"))
        });
        assert_eq!(list["deleted"][0]["name"], name, "{list}");
        run(&cluster, 1, &["keyspace", "undelete", name]);

        // A token would count as expired or as too long-lived, and a backup would be pruned by its wrong date.
        run(&cluster, 0, &["store", "token"]);
        run(&cluster, 1, &["transfer-leadership", name, "n1"]);
        let revision = run(&cluster, 1, &["put", "k", "v", "--keyspace", name])["revision"].clone();
        let dated = |list: &Value| {
            let group = list["groups"].as_array()?.iter().find(|group| group["name"] == name)?;
            let range = group["ranges"].as_array()?.last().filter(|it| it["last_revision"] == revision)?;
            humantime::parse_rfc3339(range["last_time"].as_str()?).ok()
        };
        let list = ["backup", "list", &cluster.backup_url()];
        let at = dated(&cluster.run_until(1, &list, |list| list.and_then(dated).is_some())).expect("dated");
        let error = at.elapsed().unwrap_or_else(|ahead| ahead.duration());
        assert!(error.as_secs() < 3600, "the {name} store's backup is dated {error:?} off");
        cluster.kill(0);
    }
}
