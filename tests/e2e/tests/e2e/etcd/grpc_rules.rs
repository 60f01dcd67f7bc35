//! Tests that a store follows the rules of gRPC and HTTP in the same way as etcd.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::process::{Command, Stdio};

use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use http::HeaderMap;
use pontoon_harness::{Cluster, Connection, Open, PATIENCE, addressed, case, json, put_request};
use pontoon_proto::etcdserverpb::request_op::Request as Op;
use pontoon_proto::etcdserverpb::watch_client::WatchClient;
use pontoon_proto::etcdserverpb::watch_request::RequestUnion;
use pontoon_proto::etcdserverpb::{RangeRequest, RequestOp, TxnRequest, WatchCreateRequest, WatchRequest};
use prost::Message;
use tonic::{Code, Status};

const PUT: &str = "/etcdserverpb.KV/Put";
const TXN: &str = "/etcdserverpb.KV/Txn";
const WATCH: &str = "/etcdserverpb.Watch/Watch";
const GZIP: (&str, &str) = ("grpc-encoding", "gzip");

fn framed(flag: u8, payload: &[u8]) -> Vec<u8> {
    [&[flag], &(payload.len() as u32).to_be_bytes()[..], payload].concat()
}

fn plain(message: &impl Message) -> Vec<u8> {
    framed(0, &message.encode_to_vec())
}

fn gzipped(message: &impl Message) -> Vec<u8> {
    let mut gzip =
        Command::new("gzip").stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("gzip runs");
    gzip.stdin.take().expect("piped").write_all(&message.encode_to_vec()).expect("writes");
    framed(1, &gzip.wait_with_output().expect("gzip ends").stdout)
}

fn watch_of(key: &'static str) -> WatchRequest {
    let create = WatchCreateRequest { key: key.into(), ..WatchCreateRequest::default() };
    WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }
}

#[derive(Debug)]
struct Reply {
    http: u16,
    status: Status,
    messages: usize,
}

/// Makes one call. `headers` replace the defaults; `:method` sets the method.
async fn call(
    cluster: &Cluster,
    store: usize,
    path: &str,
    headers: &[(&'static str, &str)],
    body: Vec<u8>,
) -> Reply {
    let socket = cluster.admin(store).dial().await.expect("connects");
    let (client, connection) = h2::client::handshake(socket).await.expect("speaks HTTP/2");
    tokio::spawn(connection);
    let request =
        http::Request::post(format!("http://localhost{path}")).header("content-type", "application/grpc");
    let mut request = request.body(()).expect("a request");
    for &(name, value) in headers {
        match name {
            ":method" => *request.method_mut() = value.parse().expect("a method"),
            _ => _ = request.headers_mut().insert(name, value.parse().expect("a value")),
        }
    }
    let (response, mut stream) =
        client.ready().await.expect("ready").send_request(request, false).expect("sends");
    // Ignore the error: the store may have responded and closed the stream already.
    let _ = stream.send_data(Bytes::from(body), true);
    let reply = async {
        let (head, mut body) = response.await.expect("a response").into_parts();
        let (mut bytes, mut trailers) = (Vec::new(), HeaderMap::new());
        if !head.headers.contains_key("grpc-status") {
            while let Some(data) = body.data().await {
                bytes.extend_from_slice(&data.expect("no reset"));
            }
            trailers = body.trailers().await.expect("no reset").unwrap_or_default();
        }
        let (mut rest, mut messages) = (&bytes[..], 0);
        while let Some((&[_, length @ ..], after)) = rest.split_first_chunk::<5>() {
            (rest, messages) = (&after[u32::from_be_bytes(length) as usize..], messages + 1);
        }
        let status = Status::from_header_map(&head.headers).or_else(|| Status::from_header_map(&trailers));
        Reply { http: head.status.as_u16(), status: status.expect("a gRPC status"), messages }
    };
    tokio::time::timeout(PATIENCE, reply).await.expect("the call ends")
}

/// Starts two stores and the keyspace `one` with one replica, so that one of the stores forwards its calls.
async fn with_forwarding() -> Cluster {
    let cluster = Cluster::start(2, &[]);
    cluster.leader(&[0, 1]).await;
    json(&cluster, &["keyspace", "create", "--replicas=1", "one"]);
    for store in 0..2 {
        cluster.keys(store, "one").put("k", "ready").await;
    }
    cluster
}

#[tokio::test(flavor = "multi_thread")]
async fn gzip_and_stream_deadlines_work_directly_and_forwarded() {
    let cluster = with_forwarding().await;
    let one = ("pontoon-keyspace", "one");
    for store in 0..2 {
        let bytes = 100_000 + store;
        let reply =
            call(&cluster, store, PUT, &[one, GZIP], gzipped(&put_request("k", vec![b'v'; bytes]))).await;
        assert_eq!(reply.status.code(), Code::Ok, "{reply:?}");
        let get = addressed(RangeRequest { key: "k".into(), ..RangeRequest::default() }, "one");
        let found = cluster.kv(store).await.range(get).await.expect("reads").into_inner();
        assert_eq!(found.kvs[0].value, put_request("k", vec![b'v'; bytes]).value);

        // Message size limits apply to the uncompressed size.
        let reply =
            call(&cluster, store, PUT, &[one, GZIP], gzipped(&put_request("k", vec![b'v'; 3 << 20]))).await;
        assert!(reply.status.message().contains("larger than max"), "{reply:?}");

        let requests = [gzipped(&watch_of("a")), plain(&watch_of("b")), gzipped(&watch_of("c"))].concat();
        let reply = call(&cluster, store, WATCH, &[one, GZIP, ("grpc-timeout", "3S")], requests).await;
        assert_eq!((reply.messages, reply.status.code()), (3, Code::DeadlineExceeded), "{reply:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn malformed_and_unusual_calls_are_treated_as_by_etcd() {
    let cluster = Cluster::start_open(Open::Plaintext, 1, &[]);
    case!(malformed_calls_are_refused_without_effect_or_error_log(&cluster).await);
    case!(an_unparsable_authority_means_the_default_keyspace(&cluster).await);
}

async fn malformed_calls_are_refused_without_effect_or_error_log(cluster: &Cluster) {
    cluster.put(0, "other", "v").await;
    let good = || plain(&put_request("k", vec![b'v'; 1]));
    let cases: [(_, &[_], _, _, _); 15] = [
        (PUT, &[(":method", "GET")], good(), 405, Code::Internal),
        (PUT, &[(":method", "PUT")], good(), 405, Code::Internal),
        (PUT, &[("content-type", "application/grpc-web")], good(), 415, Code::InvalidArgument),
        (PUT, &[("content-type", "text/plain")], good(), 415, Code::InvalidArgument),
        (PUT, &[("grpc-timeout", "soon")], good(), 400, Code::Internal),
        (PUT, &[("grpc-encoding", "snappy")], good(), 200, Code::Unimplemented),
        (PUT, &[GZIP], framed(1, b"this is not gzip, at any length"), 200, Code::InvalidArgument),
        (PUT, &[GZIP], gzipped(&put_request("k", vec![b'v'; 1]))[..12].to_vec(), 200, Code::InvalidArgument),
        (PUT, &[], gzipped(&put_request("k", vec![b'v'; 1])), 200, Code::Internal),
        (PUT, &[], framed(7, b""), 200, Code::Internal),
        (PUT, &[], framed(0, &[255]), 200, Code::Internal),
        (PUT, &[], good()[..7].to_vec(), 200, Code::Internal),
        (PUT, &[], Vec::new(), 200, Code::Internal),
        ("/etcdserverpb.Lease/LeaseGrant", &[], framed(0, &[255]), 200, Code::Internal),
        (WATCH, &[], framed(0, &[255]), 200, Code::Internal),
    ];
    for (n, (path, headers, body, http, code)) in cases.into_iter().enumerate() {
        let reply = call(cluster, 0, path, headers, body).await;
        assert_eq!((reply.http, reply.status.code()), (http, code), "case {n}: {reply:?}");
    }
    let body = String::from_utf8(good()).expect("ASCII");
    let over_http1 = Connection::open(cluster.stores[0].client).ask(
        "POST",
        PUT,
        "Content-Type: application/grpc\r\n",
        &body,
    );
    assert_eq!(over_http1.status, 404);
    assert_eq!(cluster.range(0, "k", false).await.count, 0);
    assert!(!cluster.log(0).contains(" ERROR "), "{}", cluster.log(0));

    let headers = [("content-type", "application/grpc+proto"), ("grpc-encoding", "identity")];
    assert_eq!(call(cluster, 0, PUT, &headers, good()).await.status.code(), Code::Ok);
}

async fn an_unparsable_authority_means_the_default_keyspace(cluster: &Cluster) {
    cluster.put(0, "other", "v").await;
    let frame = |kind: u8, flags: u8, stream: u8, payload: &[u8]| {
        [&[0, 0, payload.len() as u8, kind, flags, 0, 0, 0, stream], payload].concat()
    };
    let field = |name: &str, value: &str| {
        [&[0, name.len() as u8], name.as_bytes(), &[value.len() as u8], value.as_bytes()].concat()
    };
    // Unusual `:authority` values, as CoreDNS 1.8.4 and grpcio send them.
    for (n, authority) in
        ["#initially=[127.0.0.1:2379]", "127.0.0.1:2379,127.0.0.1:22379"].into_iter().enumerate()
    {
        // 0x83 and 0x86 are POST and http in HPACK's static table.
        let fields = [
            vec![0x83, 0x86],
            field(":path", PUT),
            field(":authority", authority),
            field("content-type", "application/grpc"),
        ];
        let request = [
            frame(4, 0, 0, &[]),
            frame(1, 4, 1, &fields.concat()),
            frame(0, 1, 1, &plain(&put_request("host", vec![b'v'; n]))),
        ]
        .concat();
        let mut socket = TcpStream::connect(cluster.endpoint(0)).expect("connects");
        socket.set_read_timeout(Some(PATIENCE)).expect("a socket");
        socket.write_all(&[&b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"[..], &request].concat()).expect("writes");
        let mut head = [0; 9];
        while head[8] != 1 {
            socket.read_exact(&mut head).expect("a frame");
            socket.read_exact(&mut vec![0; head[2].into()]).expect("its payload");
        }
        assert_eq!(head[3], 1, "the response begins with HEADERS");
        assert_eq!(cluster.range(0, "host", false).await.kvs[0].version, n as i64 + 1);
    }
}

/// Builds `count` nested transactions, with one put in the innermost.
fn chain(count: usize) -> TxnRequest {
    let around = |op| TxnRequest { success: vec![RequestOp { request: Some(op) }], ..TxnRequest::default() };
    (1..count).fold(around(Op::RequestPut(put_request("k", vec![b'v'; 1]))), |inner, _| {
        around(Op::RequestTxn(inner))
    })
}

#[tokio::test(flavor = "multi_thread")]
async fn transactions_nest_as_deeply_as_their_operations_allow_on_all_replicas() {
    let cluster = Cluster::start_open(Open::Plaintext, 3, &[]);
    cluster.put(0, "other", "v").await;
    let reply = call(&cluster, 0, TXN, &[], plain(&chain(128))).await;
    assert_eq!((reply.status.code(), reply.messages), (Code::Ok, 1), "{reply:?}");
    for count in [129, 200] {
        let reply = call(&cluster, 0, TXN, &[], plain(&chain(count))).await;
        assert_eq!(reply.status.message(), "etcdserver: too many operations in txn request");
    }
    let text = r#"{"success":[{"request_txn":"#.repeat(127)
        + r#"{"success":[{"request_put":{"key":"aw=="}}]}"#
        + &"}]}".repeat(127);
    let answer = Connection::open(cluster.stores[0].client).post("/v3/kv/txn", &text);
    assert_eq!(
        (answer.status, answer.body().matches("response_txn").count()),
        (200, 127),
        "{}",
        answer.body()
    );
    for store in 0..3 {
        assert_eq!(cluster.range(store, "k", false).await.kvs[0].version, 2);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_forwarded_watch_ends_with_unavailable_when_its_upstream_store_dies() {
    let mut cluster = with_forwarding().await;
    let described = json(&cluster, &["keyspace", "describe", "one"]);
    let upstream = usize::from(described["replicas"][0] != json(&cluster, &["sid"])["store"]);

    let requests = stream::iter([watch_of("k")]).chain(stream::pending());
    let mut client = WatchClient::new(cluster.channel(1 - upstream).await);
    let mut events = client.watch(addressed(requests, "one")).await.expect("opens").into_inner();
    assert!(events.message().await.expect("no error").expect("a response").created);

    cluster.kill(upstream);
    let ended = tokio::time::timeout(PATIENCE, events.message()).await.expect("the stream ends");
    let status = ended.expect_err("the upstream store is gone");
    assert_eq!(status.code(), Code::Unavailable, "{status:?}");
}
