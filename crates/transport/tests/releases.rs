//! Peers of earlier releases: refused in both directions, also once they are connected.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use pontoon_proto::peer::features;
use pontoon_proto::peer::v1 as pb;
use pontoon_proto::peer::v1::peer_client::PeerClient;
use pontoon_proto::peer::v1::peer_server::{Peer, PeerServer};
use pontoon_raft_core::types::StoreId;
use pontoon_transport::internal::require_release;
use pontoon_transport::{Direction, Lane, LinkErrorKind, incoming, server_builder};
use prost::Message as _;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use crate::common::{CLUSTER, Server, Store, TIMEOUT, eventually};
use crate::hello::{RawStream, hello, runtime};

const RELEASE_0_4: u64 = features::SUPPORTED & !features::VERSION_0_5;
const RELEASE_0_3: u64 = RELEASE_0_4 & !features::VERSION_0_4;

const UNSUPPORTED: &str =
    "the store n2 runs release 0.3, which does not work with 0.5; upgrade every store to 0.4 first";
const FINALIZED: &str =
    "the store n2 runs release 0.4, but the cluster version is 0.5; start that store with release 0.5";

const OTHER: StoreId = StoreId(0xa);

fn hello_of(features: u64) -> pb::Hello {
    pb::Hello { name: "n2".to_owned(), lane: pb::LaneKind::Control.into(), features, ..hello(OTHER.0, 0xb) }
}

fn acceptor() -> Store {
    let store = Store::start(Server::Tonic, 0xb);
    store.transport.set_peer(OTHER, "127.0.0.1:1");
    store
}

#[test]
fn a_lane_from_an_earlier_release_is_closed_and_refused() {
    let store = acceptor();
    runtime().block_on(async {
        let refusal = async |features| {
            let (_, ack) = RawStream::greet(&store, hello_of(features)).await;
            (ack.refusal(), ack.reason)
        };
        assert_eq!(refusal(RELEASE_0_3).await, (pb::Refusal::Version, UNSUPPORTED.to_owned()));
        require_release(&store.transport, 4);
        let (mut connected, ack) = RawStream::greet(&store, hello_of(RELEASE_0_4)).await;
        assert_eq!(ack.refusal(), pb::Refusal::Unspecified);
        require_release(&store.transport, 5);
        // An idle stream would end by itself only after nine seconds.
        assert_eq!(tokio::time::timeout(std::time::Duration::from_secs(5), connected.over()).await, Ok(true));
        require_release(&store.transport, 4);
        assert_eq!(refusal(RELEASE_0_4).await, (pb::Refusal::Version, FINALIZED.to_owned()));
        assert_eq!(refusal(features::SUPPORTED).await.0, pb::Refusal::Unspecified);
    });
}

#[test]
fn a_tunnel_from_an_earlier_release_is_closed_and_refused() {
    let store = acceptor();
    runtime().block_on(async {
        let open = async |features| {
            let ((mut dialer, mut accepted), hello) =
                (tokio::io::duplex(4096), hello_of(features).encode_to_vec());
            let length = u16::try_from(hello.len()).unwrap().to_be_bytes();
            let opening = [b"TUNNEL pontoon/1\r\n\r\n", &0xb_u64.to_be_bytes()[..], &length, &hello].concat();
            dialer.write_all(&opening).await.unwrap();
            let stop = store.transport.accept_tunnel(&mut accepted, true).await;
            let mut reason = vec![0; dialer.read_u16().await.unwrap().into()];
            dialer.read_exact(&mut reason).await.unwrap();
            stop.ok_or_else(|| String::from_utf8(reason).unwrap())
        };
        assert_eq!(open(RELEASE_0_3).await.unwrap_err(), UNSUPPORTED);
        let (previous, current) =
            (open(RELEASE_0_4).await.unwrap(), open(features::SUPPORTED).await.unwrap());
        assert!(!previous.is_cancelled());
        require_release(&store.transport, 5);
        assert!(previous.is_cancelled() && !current.is_cancelled());
        assert_eq!(open(RELEASE_0_4).await.unwrap_err(), FINALIZED);
    });
}

/// A peer that accepts every lane, as the earlier releases do, and advertises these features.
struct Uncritical(Arc<AtomicU64>);

#[tonic::async_trait]
impl Peer for Uncritical {
    type LaneStream = ReceiverStream<Result<pb::LaneReply, Status>>;

    async fn lane(
        &self,
        request: Request<Streaming<pb::LaneFrame>>,
    ) -> Result<Response<Self::LaneStream>, Status> {
        let ((replies, stream), mut frames) = (mpsc::channel(16), request.into_inner());
        let mut hello_ack = Some(pb::HelloAck {
            protocol_version: 1,
            cluster: CLUSTER,
            store: OTHER.0,
            name: "n2".to_owned(),
            features: self.0.load(Ordering::SeqCst),
            ..pb::HelloAck::default()
        });
        tokio::spawn(async move {
            while let Ok(Some(frame)) = frames.message().await {
                let reply =
                    pb::LaneReply { hello_ack: hello_ack.take(), pong: frame.ping, ..Default::default() };
                let _ = replies.send(Ok(reply)).await;
            }
        });
        Ok(Response::new(ReceiverStream::new(stream)))
    }

    async fn snapshot(
        &self,
        _: Request<Streaming<pb::SnapshotFrame>>,
    ) -> Result<Response<pb::SnapshotResult>, Status> {
        Ok(Response::new(pb::SnapshotResult::default()))
    }
}

#[test]
fn an_earlier_release_gets_no_lane_and_no_call_until_it_is_upgraded() {
    let (runtime, features) = (runtime(), Arc::new(AtomicU64::new(RELEASE_0_3)));
    let listener = runtime.block_on(tokio::net::TcpListener::bind("127.0.0.1:0")).unwrap();
    let (address, service) =
        (listener.local_addr().unwrap(), PeerServer::new(Uncritical(Arc::clone(&features))));
    runtime.spawn(server_builder().add_service(service).serve_with_incoming(incoming(listener)));
    let store = Store::start(Server::Tonic, 0xb);
    store.transport.set_peer(OTHER, address.to_string());
    let call = |is_tunnel: bool| {
        runtime.block_on(async {
            let channel =
                if is_tunnel { store.transport.tunnel(OTHER) } else { store.transport.channel(OTHER) };
            let mut client = PeerClient::new(channel);
            let called = tokio::time::timeout(TIMEOUT, client.snapshot(tokio_stream::empty())).await.unwrap();
            called.map(drop).map_err(|status| format!("{status:?}"))
        })
    };
    let is_refused = |reason: &str| {
        eventually(reason, || {
            [Lane::Control, Lane::Log].into_iter().all(|lane| {
                let link = store.link(OTHER, lane, Direction::Outbound).unwrap();
                let error = (link.last_error_kind, link.last_error.as_deref());
                !link.connected && error == (Some(LinkErrorKind::Rejected), Some(reason))
            })
        });
        for is_tunnel in [false, true] {
            let error = call(is_tunnel).unwrap_err();
            assert!(error.contains(reason), "{error}");
        }
    };
    is_refused(UNSUPPORTED);
    assert!(store.host.with(|log| log.up.is_empty()));

    features.store(RELEASE_0_4, Ordering::SeqCst);
    store.wait_up(OTHER);
    assert_eq!(call(false), Ok(()));
    require_release(&store.transport, 5);
    is_refused(FINALIZED);

    features.store(features::SUPPORTED, Ordering::SeqCst);
    store.wait_up(OTHER);
    assert_eq!(call(false), Ok(()));
}
