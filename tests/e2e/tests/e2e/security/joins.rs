//! The peer port and membership: who may join, and what a tenant's certificate cannot do.

use std::process::Command;

use pontoon_harness::{Cli, Cluster, Open, free_ports, retry, text};
use pontoon_proto::etcdserverpb::cluster_client::ClusterClient;
use pontoon_proto::etcdserverpb::{
    MemberAddRequest, MemberListRequest, MemberRemoveRequest, MemberUpdateRequest,
};
use pontoon_proto::peer::v1::membership_client::MembershipClient;
use pontoon_proto::peer::v1::{JoinOutcome, JoinReply, JoinRequest};
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status};

use super::{Ca, start_with_tls};

const TENANT_A: &str = "pontoon://keyspace/tenant-a";

/// Asks to join as the store `intruder`.
async fn join(channel: Channel) -> Result<JoinReply, Status> {
    join_with(channel, "").await
}

async fn join_with(channel: Channel, token: &str) -> Result<JoinReply, Status> {
    let address = format!("127.0.0.1:{}", free_ports(1)[0]);
    let request = JoinRequest {
        protocol_version: 1,
        cluster: 0,
        store: 77,
        lineage: 77,
        name: "intruder".into(),
        peer_address: address.clone(),
        client_address: address,
    };
    let mut request = tonic::Request::new(request);
    request.metadata_mut().insert("authorization", token.parse().expect("ASCII"));
    MembershipClient::new(channel).join(request).await.map(tonic::Response::into_inner)
}

fn assert_needs_credential(reply: &JoinReply) {
    assert_eq!(reply.outcome(), JoinOutcome::Retry, "{reply:?}");
    assert!(reply.reason.contains("pontoon store add") && reply.stores.is_empty(), "{reply:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn with_an_admin_only_an_announced_store_joins() {
    let mut cluster = Cluster::start_open(Open::OwnSecurity, 1, &[]);
    let anonymous = Cli::at(&cluster.endpoint(0));
    let admin = anonymous.add_admin();
    let peer_port = Endpoint::from_shared(format!("http://127.0.0.1:{}", cluster.stores[0].peer));
    let peer_port = peer_port.expect("an address").connect_lazy();
    assert_needs_credential(&join(peer_port.clone()).await.expect("a reply"));
    admin.record("Membership/Join", "intruder", "Unauthenticated").await;

    // A new store that is started too early waits, and joins once an admin has announced its address.
    cluster.add(1);
    cluster.spawn_joining(1, &[0]);
    let address = format!("127.0.0.1:{}", cluster.stores[1].peer);
    retry("the refusal in its log", || async {
        let log = cluster.log(1);
        if log.contains(&format!("pontoon store add {address}")) { Ok(()) } else { Err(log) }
    })
    .await;
    assert!(anonymous.fail(&["store", "add", &address]).contains("log in"));
    admin.run(&["store", "add", &address]);
    cluster.wait_ready(1);
    admin.record("MemberAdd", &address, "Ok").await;
    admin.record("Membership/Join", "n2", "Ok").await;

    // The admin's `MemberAdd` admitted one store at one address, and cannot be used for a second join.
    assert_needs_credential(&join(peer_port).await.expect("a reply"));
    assert!(!admin.run(&["store", "list"]).contains("intruder"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_join_token_lets_one_store_in() {
    let mut cluster = Cluster::start_open(Open::OwnSecurity, 1, &[]);
    let admin = Cli::at(&cluster.endpoint(0)).add_admin();
    let bob = admin.login(&["operator", "add", "bob", "--role=admin"]);
    let expired = admin.login(&["store", "token", "--valid-for=2s"]);
    let expiry = tokio::time::sleep(std::time::Duration::from_secs(2));
    let (revoked, of_removed) = (admin.login(&["store", "token"]), bob.login(&["store", "token"]));
    admin.run(&["operator", "token", "revoke", &revoked.token[4..20]]);
    admin.run(&["operator", "remove", "bob"]);
    let of_demoted = admin.login(&["operator", "add", "eve", "--role=admin"]).login(&["store", "token"]);
    admin.run(&["operator", "add", "eve", "--role=viewer", "--replace"]);
    assert!(admin.fail(&["store", "token", "--valid-for=2d"]).contains("at most 24h"));

    let file = cluster.beside("join.token");
    admin.run(&["store", "token", &format!("--save-token={}", file.display())]);
    let used = std::fs::read_to_string(&file).expect("a token").trim().to_owned();
    assert!(admin.clone().with_token(&used).fail(&["keyspace", "list"]).contains("the token is unknown"));
    cluster.extra_mut().push(format!("--join-token-file={}", file.display()));
    cluster.add(1);
    cluster.spawn_joining(1, &[0]);
    cluster.wait_ready(1);
    assert!(!admin.record("Membership/Join", "n2", "Ok").await.to_string().contains(&used));

    expiry.await;
    let peer_port = Endpoint::from_shared(format!("http://127.0.0.1:{}", cluster.stores[0].peer));
    let peer_port = peer_port.expect("an address").connect_lazy();
    for token in [&used, &expired.token, &revoked.token, &of_removed.token, &of_demoted.token, &admin.token] {
        assert_needs_credential(&join_with(peer_port.clone(), token).await.expect("a reply"));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_certificate_of_the_peer_ca_is_a_credential_to_join() {
    let (clients, peers) = (Ca::new("clients"), Ca::new("peers"));
    let mut cluster = start_with_tls(&clients, &peers);
    let admin = clients.cli(&cluster.endpoint(0)).add_admin();
    let port = cluster.stores[0].peer;
    join(peers.channel(port, &clients.issue("alice", &[])))
        .await
        .expect_err("a certificate of the clients' CA");
    cluster.add(1);
    cluster.spawn_joining(1, &[0]);
    cluster.wait_ready(1);
    admin.record("Membership/Join", "n2", "Ok").await;
}

/// Peers and clients share one CA, and at first no admin exists, so no login is required. A tenant's
/// certificate is bound to its keyspace, and that alone must keep the tenant from acting as a peer or changing
/// the membership.
#[tokio::test(flavor = "multi_thread")]
async fn a_bound_certificate_is_no_peer_and_changes_no_members() {
    let ca = Ca::new("shared");
    let cluster = start_with_tls(&ca, &ca);
    let (cli, store) = (ca.cli(&cluster.endpoint(0)), &cluster.stores[0]);
    for name in ["tenant-a", "tenant-b"] {
        cli.run(&["keyspace", "create", name]);
    }
    let tenant = ca.issue("tenant", &[TENANT_A]);

    let mut members = ClusterClient::new(ca.channel(store.client, &tenant));
    let listed = members.member_list(cli.request(MemberListRequest::default(), "tenant-a")).await;
    let id = listed.expect("its own members").into_inner().members[0].id;
    let peer_ur_ls = vec![format!("http://127.0.0.1:{}", free_ports(1)[0])];
    let add = MemberAddRequest { peer_ur_ls: peer_ur_ls.clone(), is_learner: false };
    let refusals = [
        members.member_add(cli.request(add, "tenant-a")).await.map(drop),
        members
            .member_update(cli.request(MemberUpdateRequest { id, peer_ur_ls }, "tenant-a"))
            .await
            .map(drop),
        members.member_remove(cli.request(MemberRemoveRequest { id }, "tenant-a")).await.map(drop),
    ];
    for refusal in refusals {
        assert_eq!(refusal.map_err(|status| status.code()), Err(Code::PermissionDenied));
    }

    let mut curl = Command::new("curl");
    curl.args(["-s", "--max-time", "60", "-H", "pontoon-keyspace: tenant-a", "--cacert"]).arg(&ca.file);
    curl.arg("--cert").arg(&tenant.chain).arg("--key").arg(&tenant.key);
    match curl.arg(format!("https://127.0.0.1:{}/metrics", store.client)).output() {
        Ok(page) => {
            assert!(text(&page.stdout).contains("the metrics cover all keyspaces"), "{}", text(&page.stdout));
        }
        Err(_) => pontoon_testing::skip("curl, for its check of /metrics"),
    }

    join(ca.channel(store.peer, &tenant)).await.expect_err("the peer port hangs up");
    // Once an admin exists, a client certificate that is not restricted to a keyspace does not authorize
    // membership changes either.
    let admin = cli.add_admin();
    assert_needs_credential(&join(ca.channel(store.peer, &ca.issue("alice", &[]))).await.expect("a reply"));
    assert!(!admin.run(&["store", "list"]).contains("intruder"));
}
