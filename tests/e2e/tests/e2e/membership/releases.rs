//! A finalized cluster keeps the previous release out.

use pontoon_proto::peer::features;
use pontoon_proto::peer::v1::peer_client::PeerClient;
use pontoon_proto::peer::v1::{Hello, HelloAck, LaneFrame, LaneKind, Refusal};

use pontoon_harness::{Cluster, Open, retry};

async fn greet(cluster: &Cluster, store: usize, hello: Hello) -> Result<HelloAck, String> {
    let address = format!("http://127.0.0.1:{}", cluster.stores[store].peer);
    let mut client = PeerClient::connect(address).await.map_err(|error| error.to_string())?;
    let frames = tokio_stream::once(LaneFrame { hello: Some(hello), ..LaneFrame::default() });
    let mut replies = client.lane(frames).await.map_err(|status| status.to_string())?.into_inner();
    replies
        .message()
        .await
        .ok()
        .flatten()
        .and_then(|reply| reply.hello_ack)
        .ok_or_else(|| "no reply".to_owned())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_returns_with_the_previous_release_is_refused() {
    let mut cluster = Cluster::start_open(Open::Plaintext, 2, &[]);
    // Even a refusal names the store and its cluster.
    let first = greet(&cluster, 0, Hello::default()).await.expect("a reply");
    let second = greet(&cluster, 1, Hello::default()).await.expect("a reply");
    let hello = Hello {
        protocol_version: 1,
        cluster: first.cluster,
        store: second.store,
        to_store: first.store,
        name: second.name,
        lane: LaneKind::Control.into(),
        features: features::SUPPORTED & !features::VERSION_0_5,
        ..Hello::default()
    };
    let reason = "the store n2 runs release 0.4, but the cluster version is 0.5";
    retry("the refusal", || async {
        let ack = greet(&cluster, 0, hello.clone()).await?;
        if ack.reason.contains(reason) { Ok(()) } else { Err(ack.reason) }
    })
    .await;

    // The registry has no quorum now, so the version comes from its checkpoint.
    cluster.put(0, "k", "v").await;
    cluster.kill(1);
    cluster.kill(0);
    cluster.spawn(0);
    let ack = retry("a reply", || greet(&cluster, 0, hello.clone())).await;
    assert!(ack.refusal() == Refusal::Version && ack.reason.contains(reason), "{ack:?}");
}
