//! A call's trace id reaches the log of each store that handles it.

use pontoon_harness::{Cluster, pontoon_at, put_request, retry};

#[tokio::test(flavor = "multi_thread")]
async fn calls_on_one_connection_keep_their_own_trace_ids_when_they_are_forwarded() {
    let cluster = Cluster::start_with_forwarding(&[]);
    let replicas = cluster.replicas().await;
    let outside = (0..5).find(|i| !replicas.contains(i)).expect("a store without a replica");
    for i in replicas.iter().copied().chain([outside]) {
        let (code, _, err) = pontoon_at(&cluster, i, &["log-level", "info,pontoon_gateway=trace"]);
        assert_eq!(code, Some(0), "{err}");
    }
    let kv = cluster.tenant(outside).kv().await;
    // A small message is forwarded whole, and a large one as a stream.
    for (n, bytes) in [1, 1, 1, 100_000, 100_000].into_iter().enumerate() {
        let trace = format!("{:032x}", 0xabc0 + n);
        retry("a traced put", || async {
            let mut request = tonic::Request::new(put_request("k", vec![0; bytes]));
            let parent = format!("00-{trace}-b7ad6b7169203331-01").parse().expect("a header value");
            request.metadata_mut().insert("traceparent", parent);
            kv.clone().put(request).await.map_err(|status| status.to_string())
        })
        .await;
        retry("the trace id at both stores", || async {
            let has_it = |i: &usize| cluster.log(*i).contains(&format!("trace={trace}"));
            (has_it(&outside) && replicas.iter().any(has_it)).then_some(()).ok_or_else(|| trace.clone())
        })
        .await;
    }
}
