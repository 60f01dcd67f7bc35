//! Changes of the election timeout, which are replicated through the Raft log.

use pontoon_harness::{Cluster, pontoon, retry};
use serde_json::Value;

/// Returns the election timeout that store `i` uses for the keyspace named `default`.
async fn timer(cluster: &Cluster, i: usize) -> u64 {
    let answer = retry("status", || async {
        let (_, out, _) =
            cluster.cli(i).with_default_timeout().try_run(&["status", "--group", "default", "--output=json"]);
        serde_json::from_str::<Value>(&out).map_err(|e| e.to_string())
    })
    .await;
    answer["election_timer_ms"].as_u64().expect("a number")
}

async fn wait_for_timer(cluster: &Cluster, millis: u64) {
    for i in 0..cluster.stores.len() {
        retry("the timer", || async {
            match timer(cluster, i).await {
                now if now == millis => Ok(()),
                now => Err(format!("store {i} has {now} ms")),
            }
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_election_timeout_at_most_doubles_per_change_and_persists() {
    let mut cluster = Cluster::start(3, &[]);
    cluster.leader(&[0, 1, 2]).await;
    let change = |cluster: &Cluster, to: &str| pontoon(cluster, &["change-election-timer", "default", to]);
    let (code, out, err) = change(&cluster, "2s");
    assert_eq!(
        (code, out.as_str()),
        (Some(0), "default: the election timer is 2000 ms, was 1000 ms\n"),
        "{err}"
    );
    wait_for_timer(&cluster, 2000).await;
    let (code, _, err) = change(&cluster, "5s");
    assert_eq!(code, Some(1), "{err}");
    assert!(
        err.contains("may at most double per change: 2000 to 5000 ms") && err.lines().count() == 1,
        "{err}"
    );
    let (code, _, err) = pontoon(&cluster, &["change-election-timer", "nobody", "2s"]);
    assert_eq!(code, Some(1), "{err}");
    // The timeout can be lowered by any amount in one step, and repeating the change has no effect.
    for _ in 0..2 {
        let (code, _, err) = change(&cluster, "300ms");
        assert_eq!(code, Some(0), "{err}");
    }
    wait_for_timer(&cluster, 300).await;
    for i in 0..3 {
        cluster.kill(i);
    }
    cluster.restart_all();
    cluster.put(0, "a", "b").await;
    wait_for_timer(&cluster, 300).await;
}
