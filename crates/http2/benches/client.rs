//! Compares this crate's client with tonic's `Channel`, as a store uses them to forward small calls.
//!
//!     cargo bench -p pontoon-http2 --bench client
//!
//! Both send encoded messages of 256 bytes over one loopback connection to an echo server on another thread.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use http::{HeaderMap, HeaderValue, header};
use http_body_util::{BodyExt as _, Full};
use pontoon_http2::{Answer, Call, Client, EncodedHead, Handler, Request, Rules};
use rustix::time::{ClockId, clock_gettime};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::{Builder, Runtime};
use tonic::transport::Endpoint;
use tower::ServiceExt as _;

const PATH: &str = "/etcdserverpb.KV/Put";
const MESSAGE: Bytes = Bytes::from_static(&[0; 256]);
const CALLS: usize = 12_800;
const ROUNDS: usize = 5;

struct Echo;

impl Handler for Echo {
    type Head = ();

    fn head(&self, _: http::Request<()>) {}

    fn call(&self, _: &Arc<()>, request: Request, answer: Answer) -> Call {
        Call::Apart(Box::pin(answer.send(http::Response::new(request.body))))
    }
}

fn runtime() -> Runtime {
    Builder::new_current_thread().enable_all().build().expect("a runtime")
}

fn start_server() -> SocketAddr {
    let runtime = runtime();
    let listener = runtime.block_on(TcpListener::bind("127.0.0.1:0")).expect("a port");
    let address = listener.local_addr().expect("bound");
    std::thread::spawn(move || {
        runtime.block_on(async {
            while let Ok((socket, _)) = listener.accept().await {
                socket.set_nodelay(true).expect("a socket");
                tokio::spawn(pontoon_http2::serve(socket, Echo, Rules::default(), std::future::pending()));
            }
        });
    });
    address
}

/// Returns the calling thread's CPU time for one call.
async fn cost(callers: usize, call: &impl AsyncFn() -> Bytes) -> Duration {
    let cpu_time = || Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).expect("positive");
    let before = cpu_time();
    let caller = async |_| {
        for _ in 0..CALLS / callers {
            assert_eq!(call().await, MESSAGE);
        }
    };
    join_all((0..callers).map(caller)).await;
    (cpu_time() - before) / CALLS as u32
}

#[expect(clippy::print_stdout, reason = "the benchmark prints its table")]
async fn compare(address: SocketAddr) {
    let headers =
        HeaderMap::from_iter([(header::CONTENT_TYPE, HeaderValue::from_static("application/grpc"))]);
    let head = EncodedHead::new(PATH, &headers);
    let socket = TcpStream::connect(address).await.expect("connected");
    socket.set_nodelay(true).expect("a socket");
    let client = Client::connect(async { std::io::Result::Ok(socket) });
    let ours = async || {
        let reply = client.call(&head, None, Full::new(MESSAGE)).await.expect("a response");
        reply.into_response().collect().await.expect("a body").to_bytes()
    };
    let channel = Endpoint::try_from(format!("http://{address}")).expect("a URL").connect_lazy();
    let tonic = async || {
        let mut request =
            http::Request::post(PATH).body(tonic::body::Body::new(Full::new(MESSAGE))).expect("valid");
        request.headers_mut().clone_from(&headers);
        let response = channel.clone().oneshot(request).await.expect("a response");
        response.collect().await.expect("a body").to_bytes()
    };
    println!("| calls in flight | this client's CPU per call | tonic's |\n|--:|--:|--:|");
    for callers in [1, 64] {
        let (mut own, mut other) = (Vec::new(), Vec::new());
        for _ in 0..ROUNDS {
            own.push(cost(callers, &ours).await);
            other.push(cost(callers, &tonic).await);
        }
        own.sort();
        other.sort();
        println!("| {callers} | {:.1?} | {:.1?} |", own[ROUNDS / 2], other[ROUNDS / 2]);
    }
}

fn main() {
    runtime().block_on(compare(start_server()));
}
