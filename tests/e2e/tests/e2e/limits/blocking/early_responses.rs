//! Requests that are refused before they are read or decoded.

use pontoon_harness::{Cluster, Connection, Open, case, pontoon};
use pontoon_proto::etcdserverpb::{RequestOp, TxnRequest};

use super::cap::MemoryCap;

#[tokio::test(flavor = "multi_thread")]
async fn requests_are_refused_early() {
    let cluster = Cluster::start_open(Open::Plaintext, 1, &[]);
    case!(a_transaction_of_a_million_empty_operations_is_refused_undecoded(&cluster).await);
    case!(a_connection_stays_usable_after_an_early_refusal_or_says_that_it_closes(&cluster));
}

async fn a_transaction_of_a_million_empty_operations_is_refused_undecoded(cluster: &Cluster) {
    cluster.put(0, "k", "v").await;
    let cap = MemoryCap::new(cluster, 0, 48);
    let json = format!("{{\"success\":[{}{{}}]}}", "{},".repeat(900_000));
    let answer = Connection::open(cluster.stores[0].client).post("/v3/kv/txn", &json);
    assert!(answer.body().contains("too many operations"), "{}", answer.body());
    let txn = TxnRequest { success: vec![RequestOp::default(); 900_000], ..TxnRequest::default() };
    let refused = cluster.kv(0).await.txn(txn).await.expect_err("too long");
    assert!(refused.message().contains("too many operations"), "{refused}");
    cap.check();
}

fn a_connection_stays_usable_after_an_early_refusal_or_says_that_it_closes(cluster: &Cluster) {
    assert_eq!(pontoon(cluster, &["keyspace", "set", "default", "--requests=1/s"]).0, Some(0));
    let (port, mut refusals) = (cluster.stores[0].client, 0);
    let mut connection = Connection::open(port);
    while refusals < 3 {
        let answer = connection.post("/v3/kv/range", r#"{"key":"aw=="}"#);
        refusals += usize::from(answer.status == 429);
        if answer.header("connection") == Some("close") {
            connection = Connection::open(port);
        }
    }
    // This body never arrives, so only a refusal responds.
    let refusal = std::iter::repeat_with(|| {
        let mut connection = Connection::open(port);
        connection.write("POST /v3/kv/put HTTP/1.1\r\nhost: localhost\r\ncontent-length: 1000000\r\n\r\n");
        (!connection.is_silent()).then(|| connection.answer(usize::MAX))
    });
    let refusal = refusal.take(100).flatten().next().expect("a refusal");
    assert_eq!((refusal.status, refusal.header("connection")), (429, Some("close")));
}
