//! Credentials that are revoked or expire between a request's headers and its message, or in the middle of a stream.

use std::time::Duration;

use http::uri::PathAndQuery;
use pontoon_harness::{Cli, Cluster, DynamicCodec, Open, PATIENCE, get_request, put_request, retry};
use pontoon_proto::etcdserverpb::kv_client::KvClient;
use pontoon_proto::etcdserverpb::lease_client::LeaseClient;
use pontoon_proto::etcdserverpb::watch_client::WatchClient;
use pontoon_proto::etcdserverpb::watch_request::RequestUnion;
use pontoon_proto::etcdserverpb::{LeaseGrantRequest, WatchCreateRequest, WatchRequest, WatchResponse};
use pontoon_proto::v1::admin_client::AdminClient;
use pontoon_proto::v1::keyspaces_client::KeyspacesClient;
use pontoon_proto::v1::{
    AddOperatorRequest, CreateKeyspaceRequest, ListKeyspacesRequest, ListStoresRequest, NewToken,
    OperatorRole, RetireManyRequest,
};
use pontoon_proto::v3lockpb::LockRequest;
use pontoon_proto::v3lockpb::lock_client::LockClient;
use prost_reflect::{DescriptorPool, DynamicMessage};
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinHandle;
use tokio_stream::StreamExt as _;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Code, Status, Streaming};

use super::{Ca, start_with_tls};

/// The part of its request that a call has sent before its credential is revoked or expires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Sent {
    Headers,
    /// The headers and the message, but not the end of the stream.
    Message,
}

/// A unary call whose request is not complete yet.
pub(super) struct Held {
    what: String,
    messages: mpsc::Sender<DynamicMessage>,
    unsent: Option<DynamicMessage>,
    response: JoinHandle<Result<(), Status>>,
}

impl Held {
    pub(super) async fn open(
        channel: &Channel,
        (cli, keyspace): (&Cli, &str),
        path: &'static str,
        message: &impl prost::Message,
        sent: Sent,
    ) -> Self {
        let (service, method) = path[1..].split_once('/').expect("a path");
        let pool = DescriptorPool::decode(pontoon_proto::DESCRIPTORS).expect("our own descriptors");
        let service = pool.get_service_by_name(service).expect("a service");
        let method = service.methods().find(|known| known.name() == method).expect("a method");
        let mut unsent =
            Some(DynamicMessage::decode(method.input(), &message.encode_to_vec()[..]).expect("its request"));
        let (messages, queued) = mpsc::channel(1);
        if let Some(message) = unsent.take_if(|_| sent == Sent::Message) {
            messages.try_send(message).expect("room");
        }
        // The request body is first polled after the headers were queued, so that poll signals that the call
        // has begun.
        let (begun, has_begun) = oneshot::channel();
        let signal = futures_util::stream::once(async move { begun.send(()) }).filter_map(|_| None);
        let request = cli.request(signal.chain(ReceiverStream::new(queued)), keyspace);
        let mut grpc = tonic::client::Grpc::new(channel.clone());
        let response = tokio::spawn(async move {
            grpc.ready().await.expect("connected");
            let codec = DynamicCodec(method.output());
            grpc.client_streaming(request, PathAndQuery::from_static(path), codec).await.map(drop)
        });
        if has_begun.await.is_err() {
            panic!("{path} for {keyspace:?} has ended at once: {:?}", response.await);
        }
        // Make a round trip on the same connection, to ensure that the store has read the held call's headers. A call to a closed
        // keyspace would make the store end the connection.
        let _ = AdminClient::new(channel.clone()).list_stores(ListStoresRequest::default()).await;
        Self { what: format!("{path} after {sent:?}"), messages, unsent, response }
    }

    /// Completes the request, and returns the call's name and status code.
    pub(super) async fn complete(self) -> (String, Code) {
        if let Some(message) = self.unsent {
            let _ = self.messages.send(message).await;
        }
        drop(self.messages);
        let response =
            tokio::time::timeout(PATIENCE, self.response).await.expect("a response").expect("no panic");
        (self.what, response.map_or_else(|status| status.code(), |()| Code::Ok))
    }
}

async fn assert_all_refused(calls: Vec<Held>) {
    let mut executed = Vec::new();
    for call in calls {
        let (what, code) = call.complete().await;
        if ![Code::PermissionDenied, Code::Unauthenticated, Code::NotFound].contains(&code) {
            executed.push((what, code));
        }
    }
    assert_eq!(executed, []);
}

pub(super) async fn watch(channel: Channel, cli: &Cli, keyspace: &str) -> Streaming<WatchResponse> {
    let create = WatchCreateRequest { key: "k".into(), ..WatchCreateRequest::default() };
    let create = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let requests = tokio_stream::once(create).chain(tokio_stream::pending());
    let mut events =
        WatchClient::new(channel).watch(cli.request(requests, keyspace)).await.expect("a watch").into_inner();
    assert!(events.message().await.expect("a response").is_some_and(|response| response.created));
    events
}

/// Waits for the end of a watch, which must not deliver an event before.
pub(super) async fn end(mut watch: Streaming<WatchResponse>) -> Code {
    let next = tokio::time::timeout(PATIENCE, watch.message()).await.expect("the watch ends");
    next.expect_err("no further response").code()
}

/// Waits until a store's registry has all earlier changes.
fn catch_up(cluster: &Cluster, admin: &Cli, i: usize) {
    Cli::at(&cluster.endpoint(i)).with_token(&admin.token).run(&["operator", "list"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_message_sent_after_its_credential_ended_is_refused() {
    // The keyspace will have one replica, so one of the two stores has to forward its requests to the other.
    let cluster = Cluster::start_open(Open::OwnSecurity, 2, &[]);
    let anonymous = Cli::at(&cluster.endpoint(0));
    let channels = [cluster.channel(0).await, cluster.channel(1).await];
    let create = |name: &str| CreateKeyspaceRequest { name: name.into(), replicas: 1 };
    const CREATE: &str = "/pontoon.v1.Admin/CreateKeyspace";
    let mut calls =
        vec![Held::open(&channels[0], (&anonymous, ""), CREATE, &create("late"), Sent::Headers).await];
    let admin = anonymous.add_admin();
    admin.run(&["keyspace", "create", "--closed", "--replicas=1", "tenant-a"]);
    admin.run(&["keyspace", "create", "--closed=false", "--replicas=1", "tenant-b"]);
    let bob = admin.login(&["operator", "add", "bob", "--role=admin"]);
    let owner = admin.login(&["operator", "add", "tess", "--role=owner", "--owns=tenant-a"]);
    let demoted = admin.login(&["operator", "add", "otto", "--role=operator"]);

    let token = NewToken { id: 7, sha256: vec![7; 32].into(), ends_ms: 0 };
    let role = OperatorRole::Admin.into();
    let add = AddOperatorRequest { name: "late".into(), role, token: Some(token), ..Default::default() };
    let kept = Held::open(
        &channels[0],
        (&admin, "tenant-a"),
        "/etcdserverpb.KV/Put",
        &put_request("kept", "v"),
        Sent::Message,
    )
    .await;
    for channel in &channels {
        calls.push(
            Held::open(channel, (&bob, ""), "/pontoon.v1.Operators/AddOperator", &add, Sent::Headers).await,
        );
        let list = ListKeyspacesRequest::default();
        calls.push(
            Held::open(channel, (&demoted, ""), "/pontoon.v1.Admin/ListKeyspaces", &list, Sent::Headers)
                .await,
        );
        for sent in [Sent::Headers, Sent::Message] {
            calls.push(
                Held::open(channel, (&owner, ""), "/etcdserverpb.KV/Put", &put_request("late", "v"), sent)
                    .await,
            );
            calls.push(
                Held::open(channel, (&owner, "tenant-a"), "/etcdserverpb.KV/Range", &get_request("k"), sent)
                    .await,
            );
            let delete =
                pontoon_proto::etcdserverpb::DeleteRangeRequest { key: "k".into(), ..Default::default() };
            calls.push(
                Held::open(channel, (&anonymous, "tenant-b"), "/etcdserverpb.KV/DeleteRange", &delete, sent)
                    .await,
            );
        }
    }
    admin.run(&["operator", "remove", "bob"]);
    admin.run(&["operator", "token", "revoke", &owner.token[4..20]]);
    admin.run(&["operator", "add", "otto", "--replace", "--role=owner", "--owns=tenant-b"]);
    admin.run(&["keyspace", "set", "tenant-b", "--closed"]);
    catch_up(&cluster, &admin, 1);
    assert_all_refused(calls).await;
    assert_eq!(kept.complete().await.1, Code::Ok, "a caller that keeps its rights");

    assert!(
        !admin.run(&["operator", "list"]).contains("late")
            && !admin.run(&["keyspace", "list"]).contains("late")
    );
    // A revoked login no longer selects its keyspace, and its requests must not fall back to `default`.
    let mut kv = KvClient::new(channels[0].clone());
    assert_eq!(
        kv.put(owner.request(put_request("late", "v"), "")).await.expect_err("revoked").code(),
        Code::Unauthenticated
    );
    for keyspace in ["tenant-a", "default"] {
        assert_eq!(
            kv.range(admin.request(get_request("late"), keyspace)).await.expect("an admin").get_ref().count,
            0
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn each_message_of_a_bulk_stream_is_authorized() {
    let cluster = Cluster::start_open(Open::OwnSecurity, 1, &[]);
    let admin = Cli::at(&cluster.endpoint(0)).add_admin();
    let operator = admin.login(&["operator", "add", "otto", "--role=operator"]);
    for name in ["first", "second"] {
        admin.run(&["keyspace", "create", name]);
    }
    let retire = |name: &str| RetireManyRequest { names: vec![name.into()], grace_ms: Some(0) };
    let (requests, queued) = mpsc::channel(1);
    requests.send(retire("first")).await.expect("room");
    let mut client = KeyspacesClient::new(cluster.channel(0).await);
    let responses = client.retire_many(operator.request(ReceiverStream::new(queued), "")).await;
    let mut responses = responses.expect("a stream").into_inner();
    assert!(responses.message().await.expect("authorized").is_some());
    admin.run(&["operator", "remove", "otto"]);
    requests.send(retire("second")).await.expect("the stream is open");
    assert_eq!(responses.message().await.expect_err("removed").code(), Code::Unauthenticated);
    assert!(admin.run(&["keyspace", "list"]).contains("second"));
}

#[tokio::test(flavor = "multi_thread")]
async fn streams_end_on_revocation_removal_and_expiry() {
    let cluster = Cluster::start_open(Open::OwnSecurity, 1, &[]);
    let (anonymous, channel) = (Cli::at(&cluster.endpoint(0)), cluster.channel(0).await);
    anonymous.run(&["keyspace", "create", "tenant-a"]);
    let before_any_operator = watch(channel.clone(), &anonymous, "tenant-a").await;
    let admin = anonymous.add_admin();
    admin.run(&["keyspace", "set", "tenant-a", "--closed"]);
    let owner = |name: &str| admin.login(&["operator", "add", name, "--role=owner", "--owns=tenant-a"]);
    let (revoked, removed) = (owner("rita"), owner("remy"));
    // These watch requests name no keyspace, so each goes to the keyspace that its logged-in user owns.
    let watches = [watch(channel.clone(), &revoked, "").await, watch(channel.clone(), &removed, "").await];
    let kept = watch(channel.clone(), &admin, "tenant-a").await;

    // Queue a lock request behind the admin's lock.
    for id in [1, 2] {
        let grant = admin.request(LeaseGrantRequest { ttl: 3600, id }, "tenant-a");
        LeaseClient::new(channel.clone()).lease_grant(grant).await.expect("a lease");
    }
    let lock = |lease| LockRequest { name: "lock".into(), lease };
    let mut locks = LockClient::new(channel.clone());
    locks.lock(admin.request(lock(1), "tenant-a")).await.expect("it is free");
    let request = revoked.request(lock(2), "");
    let waiting = tokio::spawn(async move { locks.lock(request).await });
    retry("the waiting lock", || async {
        let key =
            KvClient::new(channel.clone()).range(admin.request(get_request("lock/2"), "tenant-a")).await;
        if key.is_ok_and(|key| key.get_ref().count == 1) { Ok(()) } else { Err("no key".to_owned()) }
    })
    .await;

    admin.run(&["operator", "token", "revoke", &revoked.token[4..20]]);
    admin.run(&["operator", "remove", "remy"]);
    KvClient::new(channel.clone())
        .put(admin.request(put_request("k", "v"), "tenant-a"))
        .await
        .expect("an admin");
    for watch in watches.into_iter().chain([before_any_operator]) {
        assert_eq!(end(watch).await, Code::PermissionDenied);
    }
    let waited = tokio::time::timeout(PATIENCE, waiting).await.expect("the lock ends").expect("no panic");
    assert_eq!(waited.expect_err("revoked").code(), Code::PermissionDenied);
    let mut kept = kept;
    assert_eq!(kept.message().await.expect("it goes on").expect("an event").events.len(), 1);

    let expiring = admin.login(&["operator", "token", "new", "rita", "--valid-for=15s"]);
    let watch = watch(channel.clone(), &expiring, "").await;
    let held = Held::open(
        &channel,
        (&expiring, ""),
        "/etcdserverpb.KV/Put",
        &put_request("late", "v"),
        Sent::Headers,
    )
    .await;
    assert_eq!(end(watch).await, Code::PermissionDenied);
    assert_all_refused(vec![held]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_connection_ends_when_its_certificate_expires() {
    let (clients, peers) = (Ca::new("clients"), Ca::new("peers"));
    let cluster = start_with_tls(&clients, &peers);
    let certificate = clients.authority.issue_for(clients.directory.path(), "brief", Duration::from_secs(15));
    let channel = clients.channel(cluster.stores[0].client, &certificate);
    let watch = watch(channel.clone(), &Cli::at(""), "").await;
    end(watch).await;
    KvClient::new(channel).put(put_request("late", "v")).await.expect_err("the certificate has expired");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_fast_path_refuses_a_message_for_a_keyspace_that_was_closed_meanwhile() {
    let cluster = Cluster::start_open(Open::OwnSecurity, 1, &[]);
    let (anonymous, channel) = (Cli::at(&cluster.endpoint(0)), cluster.channel(0).await);
    let admin = anonymous.add_admin();
    admin.run(&["keyspace", "create", "tenant-a", "--closed=false"]);
    let mut kv = KvClient::new(channel.clone());
    kv.put(anonymous.request(put_request("k", "v"), "tenant-a")).await.expect("it is open");
    let (caller, mut calls) = ((&anonymous, "tenant-a"), Vec::new());
    for sent in [Sent::Headers, Sent::Message] {
        calls.push(Held::open(&channel, caller, "/etcdserverpb.KV/Range", &get_request("k"), sent).await);
        calls.push(
            Held::open(&channel, caller, "/etcdserverpb.KV/Put", &put_request("late", "v"), sent).await,
        );
    }
    admin.run(&["keyspace", "set", "tenant-a", "--closed"]);
    for call in calls {
        let (what, code) = call.complete().await;
        assert_ne!(code, Code::Ok, "{what}");
    }
    assert_eq!(
        kv.range(admin.request(get_request("late"), "tenant-a")).await.expect("an admin").get_ref().count,
        0
    );
}
