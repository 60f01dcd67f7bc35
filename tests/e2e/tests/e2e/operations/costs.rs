//! The tenants' accounts, on a secure cluster with more stores than replicas.

use pontoon_harness::{Cluster, Task, addressed, put_request, retry};
use pontoon_proto::etcdserverpb::RangeRequest;

/// Adds up a metric of a tenant's account over all stores.
fn total(cluster: &Cluster, metric: &str, tenant: &str) -> f64 {
    let series = format!("pontoon_tenant_{metric}{{tenant=\"{tenant}\",");
    let pages =
        (0..cluster.stores.len()).map(|i| cluster.admin(i).page("/metrics?of=tenants").expect("a page").1);
    let value = |line: &str| line.strip_prefix(&series)?.rsplit(' ').next()?.parse::<f64>().ok();
    pages.map(|page| page.lines().filter_map(value).sum::<f64>()).sum()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_forwarded_call_counts_once_and_a_shard_counts_for_its_parent() {
    let cluster = Cluster::start_with_forwarding(&[]);
    let cli = cluster.cli(0);
    cli.done(&["keyspace", "create", "shop"]);
    cli.done(&["keyspace", "create", "shop-events", "--shard-of=shop"]);
    for i in (0..5).cycle().take(50) {
        let kv = cluster.admin(i).kv().await;
        for keyspace in ["shop", "shop-events"] {
            let put = || async {
                kv.clone()
                    .put(addressed(put_request("k", [7; 1000]), keyspace))
                    .await
                    .map_err(|it| it.to_string())
            };
            retry("put", put).await;
        }
    }
    let read = |metric: &str| total(&cluster, metric, "shop");
    retry("the accounts are settled", || async {
        let is_settled = read("calls_total") >= 100.0 && read("replicated_bytes_total") >= 300_000.0;
        is_settled.then_some(()).ok_or_else(|| format!("{} calls", read("calls_total")))
    })
    .await;
    // Two of five stores forward, so counting those calls twice would give 140.
    assert!((100.0..115.0).contains(&read("calls_total")), "{}", read("calls_total"));
    assert!(
        (100_000.0..120_000.0).contains(&read("received_bytes_total")),
        "{}",
        read("received_bytes_total")
    );
    assert!(read("cpu_seconds_total") > 0.0 && read("stored_bytes") >= 6000.0);
    assert!(total(&cluster, "calls_total", "shop-events") < 1.0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_tenant_that_only_lists_ranks_above_a_writer() {
    let cluster = Cluster::start_with_forwarding(&[]);
    let (cli, kv) = (cluster.cli(0), cluster.admin(0).kv().await);
    cli.done(&["keyspace", "create", "lister"]);
    for n in 0..64 {
        let put = || async {
            let request =
                addressed(put_request(&format!("k{n}"), pontoon_harness::noise(64 << 10)), "lister");
            kv.clone().put(request).await.map_err(|it| it.to_string())
        };
        retry("put", put).await;
    }
    let mut lists = kv.max_decoding_message_size(usize::MAX);
    let _lister = Task::spawn(async move {
        let all = RangeRequest { key: "k".into(), range_end: "l".into(), ..RangeRequest::default() };
        loop {
            let _ = lists.range(addressed(all.clone(), "lister")).await;
        }
    });
    retry("top ranks the lister first by its lists alone", || async {
        cluster.put(1, "k", "v").await;
        let top = cli.json(&["top", "--interval=200ms"]);
        let (first, is_ranked) = (&top["tenants"][0], top["groups"][0]["group"] == "lister");
        let has_only_listed = first["replicated_bytes_per_second"].as_f64() < Some(1000.0);
        let is_first = first["tenant"] == "lister" && is_ranked && has_only_listed;
        is_first.then_some(()).ok_or_else(|| top["tenants"].to_string())
    })
    .await;
    let status = cli.run(&["status"]).split_whitespace().collect::<Vec<_>>().join(" ");
    assert!(status.contains("most CPU: lister"), "{status}");
    let cost = &cli.json(&["explain", "lister"])["cost"];
    assert!(
        cost["sent_bytes_per_second"].as_f64() > Some(1e5) && cost["connections"].as_u64() >= Some(1),
        "{cost}"
    );
}
