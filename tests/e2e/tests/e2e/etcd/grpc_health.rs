//! The gRPC health service.

use bytes::Bytes;

use pontoon_harness::{Cluster, Open};

/// The gRPC messages with the status SERVING and NOT_SERVING.
const SERVING: [u8; 7] = [0, 0, 0, 0, 2, 8, 1];
const NOT_SERVING: [u8; 7] = [0, 0, 0, 0, 2, 8, 2];

/// Calls `method` for the whole store, and returns the response's body.
async fn call(cluster: &Cluster, method: &str) -> h2::RecvStream {
    let socket = tokio::net::TcpStream::connect(cluster.endpoint(0)).await.expect("connects");
    let (mut client, connection) = h2::client::handshake(socket).await.expect("HTTP/2");
    tokio::spawn(connection);
    let request = http::Request::post(format!("http://localhost/grpc.health.v1.Health/{method}"))
        .header("content-type", "application/grpc")
        .header("te", "trailers");
    let (response, mut body) =
        client.send_request(request.body(()).expect("valid"), false).expect("a stream");
    body.send_data(Bytes::from_static(&[0; 5]), true).expect("sends");
    response.await.expect("a response").into_body()
}

async fn next(body: &mut h2::RecvStream) -> Bytes {
    body.data().await.expect("a message").expect("no error")
}

#[tokio::test(flavor = "multi_thread")]
async fn a_store_is_healthy_from_its_first_write_until_it_stops() {
    let cluster = Cluster::start_open(Open::Plaintext, 1, &["--founding-delay=0s"]);
    cluster.put(0, "k", "v").await;
    assert_eq!(next(&mut call(&cluster, "Check").await).await, SERVING[..]);
    let mut watch = call(&cluster, "Watch").await;
    assert_eq!(next(&mut watch).await, SERVING[..]);
    cluster.signal(0, "TERM");
    assert_eq!(next(&mut watch).await, NOT_SERVING[..]);
}
