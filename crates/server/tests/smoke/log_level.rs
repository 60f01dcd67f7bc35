//! The log level is changed while a store runs.

use pontoon_harness::{Cluster, pontoon, retry};

#[tokio::test(flavor = "multi_thread")]
async fn the_log_filter_changes_at_run_time_and_lines_name_groups_and_entries() {
    let cluster = Cluster::start(1, &[]);
    cluster.put(0, "w/x", "1").await;
    assert!(!cluster.log(0).contains("proposed"), "nobody asked for it");
    let (code, out, err) = pontoon(&cluster, &["log-level", "info,pontoon_node=trace"]);
    assert_eq!(code, Some(0), "{err}");
    assert!(out.contains(", was info"), "{out}");
    cluster.put(0, "w/y", "1").await;
    retry("a command with its group and its entry", || async {
        let log = cluster.log(0);
        let line = log.lines().rfind(|l| l.contains("command{group=1 id=") && l.contains("proposed"));
        // The log line must carry the tracing span of its request.
        line.map(drop).ok_or(log)
    })
    .await;
    let (code, _, err) = pontoon(&cluster, &["log-level", "pontoon_node=loud"]);
    assert_eq!(code, Some(1), "{err}");
    assert!(err.contains("loud") && err.contains("level"), "{err}");
    let (code, out, _) = pontoon(&cluster, &["log-level"]);
    assert!(code == Some(0) && out.starts_with("the log filter is info,"), "{out}");
    // Each change of the log filter is itself logged exactly once, and not at error level, even if the old or
    // the new filter would hide that line.
    let before = changed(&cluster, 2).await.lines().count();
    cluster.put(0, "w/z", "1").await;
    for (filter, times) in [("error", 3), ("info", 4)] {
        assert_eq!(pontoon(&cluster, &["log-level", filter]).0, Some(0));
        let log = changed(&cluster, times).await;
        assert!(!log.lines().skip(before).any(|line| line.contains("proposed")), "{log}");
    }
}

/// Waits until the log shows `times` filter changes, and returns it. Logging is asynchronous, so this also flushes earlier
/// lines.
async fn changed(cluster: &Cluster, times: usize) -> String {
    let log = retry("the last change", || async {
        let log = cluster.log(0);
        if log.matches("changing the log filter").count() >= times { Ok(log) } else { Err(log) }
    })
    .await;
    assert!(log.matches("changing the log filter").count() == times && !log.contains(" ERROR "), "{log}");
    log
}
