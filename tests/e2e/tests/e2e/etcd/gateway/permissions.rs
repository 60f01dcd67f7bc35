//! The permissions of each API path while authentication is enabled. They match etcd 3.6.14, and 3.7 for `auth/status`.

use std::collections::BTreeSet;

use pontoon_harness::{Cluster, Connection, Open, repository};
use serde_json::Value;

use super::log_in;
use Who::{Anybody, Owners, Root, Users};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Who {
    Anybody,
    /// Any authenticated user.
    Users,
    /// Only users with permission for the keys that the call affects. The test's user bob lacks that
    /// permission.
    Owners,
    Root,
}

/// Each API path, with a request body and the callers that may use it. The key `x` is attached to lease 5, and
/// the user bob has access only to the prefix `r/`.
const CALLS: &[(&str, &str, Who)] = &[
    ("kv/range", r#"{"key":"eA=="}"#, Owners),
    ("kv/put", r#"{"key":"eA==","lease":5}"#, Owners),
    ("kv/deleterange", r#"{"key":"eQ=="}"#, Owners),
    ("kv/txn", r#"{"success":[{"request_range":{"key":"eA=="}}]}"#, Owners),
    ("kv/compaction", r#"{"revision":1}"#, Root),
    ("lease/grant", r#"{"TTL":60,"ID":5}"#, Users),
    ("lease/keepalive", r#"{"ID":5}"#, Owners),
    ("lease/timetolive", r#"{"ID":5}"#, Users),
    ("kv/lease/timetolive", r#"{"ID":5,"keys":true}"#, Owners),
    ("lease/leases", "{}", Owners),
    ("kv/lease/leases", "{}", Owners),
    ("cluster/member/list", "{}", Users),
    ("cluster/member/add", r#"{"peerURLs":["nonsense"]}"#, Root),
    ("cluster/member/remove", r#"{"ID":7}"#, Root),
    ("cluster/member/update", r#"{"ID":7,"peerURLs":["http://127.0.0.1:1"]}"#, Root),
    ("cluster/member/promote", r#"{"ID":7}"#, Root),
    ("maintenance/alarm", "{}", Users),
    ("maintenance/alarm", r#"{"action":"DEACTIVATE","memberID":7,"alarm":"NOSPACE"}"#, Root),
    ("maintenance/status", "{}", Users),
    ("maintenance/defragment", "{}", Root),
    ("maintenance/hash", "{}", Root),
    ("maintenance/hashkv", "{}", Root),
    ("maintenance/snapshot", "{}", Root),
    ("maintenance/transfer-leadership", r#"{"targetID":7}"#, Root),
    ("maintenance/downgrade", r#"{"action":"CANCEL"}"#, Root),
    ("auth/status", "{}", Anybody),
    ("auth/authenticate", r#"{"name":"bob","password":"y"}"#, Anybody),
    ("auth/user/add", r#"{"name":"n","password":"n"}"#, Root),
    ("auth/user/get", r#"{"name":"root"}"#, Root),
    ("auth/user/list", "{}", Root),
    ("auth/user/changepw", r#"{"name":"n","password":"m"}"#, Root),
    ("auth/role/add", r#"{"name":"m"}"#, Root),
    ("auth/role/get", r#"{"role":"m"}"#, Root),
    ("auth/role/list", "{}", Root),
    ("auth/role/grant", r#"{"name":"m","perm":{"key":"eA=="}}"#, Root),
    ("auth/role/revoke", r#"{"role":"m","key":"eA=="}"#, Root),
    ("auth/user/grant", r#"{"user":"n","role":"m"}"#, Root),
    ("auth/user/revoke", r#"{"name":"n","role":"m"}"#, Root),
    ("auth/user/delete", r#"{"name":"n"}"#, Root),
    ("auth/role/delete", r#"{"role":"m"}"#, Root),
    ("lock/lock", r#"{"name":"eA==","lease":5}"#, Owners),
    ("lock/unlock", r#"{"key":"eQ=="}"#, Owners),
    ("election/campaign", r#"{"name":"eg==","lease":5}"#, Owners),
    ("election/proclaim", r#"{"leader":{"name":"eg==","key":"ei81","rev":1,"lease":5}}"#, Owners),
    ("election/leader", r#"{"name":"eg=="}"#, Owners),
    ("election/observe", r#"{"name":"eg=="}"#, Owners),
    ("election/resign", r#"{"leader":{"name":"eg==","key":"ei81","rev":1,"lease":5}}"#, Owners),
    ("watch", r#"{"create_request":{"key":"eA=="}}"#, Owners),
    ("lease/revoke", r#"{"ID":5}"#, Owners),
    ("kv/lease/revoke", r#"{"ID":5}"#, Users),
    ("auth/enable", "{}", Root),
    ("auth/disable", "{}", Root),
];

/// The paths in the `.proto` files.
fn paths() -> BTreeSet<String> {
    let directory = repository().join("proto/proto/etcd");
    let files = ["etcdserverpb/rpc.proto", "v3lockpb/lock.proto", "v3electionpb/election.proto"];
    let text =
        files.map(|file| std::fs::read_to_string(directory.join(file)).expect("a proto file")).concat();
    let posts = text.split("post: \"/v3/").skip(1);
    posts.filter_map(|rest| rest.split('"').next()).map(str::to_owned).collect()
}

/// Whether the call passes authorization, regardless of its result.
fn passes(port: u16, path: &str, body: &str, token: Option<&str>) -> bool {
    let mut connection = Connection::open(port);
    let headers = token.map_or_else(String::new, |token| format!("Authorization: {token}\r\n"));
    connection.send("POST", &format!("/v3/{path}"), &headers, body);
    let answer = connection.answer(1).body();
    let refusals = ["user name is empty", "permission denied"];
    !refusals.iter().any(|refusal| answer.contains(refusal))
}

/// Creates root, the user bob with access to `r/`, and a lease with a key outside that prefix. Then sends the requests in
/// `more`, and enables authentication.
fn ask_for_users(port: u16, more: &[(&str, &str)]) {
    let first = [
        ("auth/role/add", r#"{"name":"root"}"#),
        ("auth/role/add", r#"{"name":"r"}"#),
        (
            "auth/role/grant",
            r#"{"name":"r","perm":{"permType":"READWRITE","key":"ci8=","range_end":"cjA="}}"#,
        ),
        ("auth/user/add", r#"{"name":"root","password":"x"}"#),
        ("auth/user/add", r#"{"name":"bob","password":"y"}"#),
        ("auth/user/grant", r#"{"user":"root","role":"root"}"#),
        ("auth/user/grant", r#"{"user":"bob","role":"r"}"#),
        ("lease/grant", r#"{"TTL":600,"ID":5}"#),
        ("kv/put", r#"{"key":"eA==","lease":5}"#),
    ];
    for (path, body) in first.iter().chain(more).chain(&[("auth/enable", "{}")]) {
        let done = Connection::open(port).post(&format!("/v3/{path}"), body);
        assert_eq!(done.status, 200, "{path}: {done:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn each_call_needs_the_permission_that_etcd_requires() {
    let listed: BTreeSet<_> = CALLS.iter().map(|(path, ..)| (*path).to_owned()).collect();
    assert_eq!(listed, paths(), "each path has its line");
    let store = Cluster::start_open(Open::Plaintext, 1, &[]);
    store.leader(&[0]).await;
    let port = store.stores[0].client;
    ask_for_users(port, &[]);
    let mut wrong = Vec::new();
    let (bob, root) = (log_in(port, None, "bob"), log_in(port, None, "root"));
    for (path, body, who) in CALLS {
        let callers = [(Anybody, None), (Users, Some(&bob)), (Root, Some(&root))];
        for (caller, token) in callers {
            let passes = passes(port, path, body, token.map(String::as_str));
            if passes != (caller >= *who) {
                wrong.push(format!(
                    "{path} {body}: {caller:?} {}",
                    if passes { "passes" } else { "is refused" }
                ));
            }
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    // A user can access its own keys, and the leases that they are attached to.
    Connection::open(port).post("/v3/auth/enable", "{}");
    let bob = log_in(port, None, "bob");
    for (path, body) in [
        ("lease/grant", r#"{"TTL":600,"ID":6}"#),
        ("kv/put", r#"{"key":"ci9h","lease":6}"#),
        ("lease/keepalive", r#"{"ID":6}"#),
        ("lease/timetolive", r#"{"ID":6,"keys":true}"#),
        ("lease/leases", "{}"),
        ("auth/user/get", r#"{"name":"bob"}"#),
        ("auth/role/get", r#"{"role":"r"}"#),
        ("lease/revoke", r#"{"ID":6}"#),
    ] {
        let headers = format!("Authorization: {bob}\r\n");
        let answer = Connection::open(port).ask("POST", &format!("/v3/{path}"), &headers, body);
        assert_eq!(
            answer.status,
            200,
            "{path}: {}",
            serde_json::from_str::<Value>(&answer.body()).expect("JSON")
        );
    }
}

/// A follower forwards lease calls to the leader on behalf of its caller. A client that claims to be such a store gains no
/// rights.
#[tokio::test(flavor = "multi_thread")]
async fn lease_permissions_apply_on_every_store() {
    let cluster = Cluster::start_open(Open::Plaintext, 3, &[]);
    cluster.leader(&[0, 1, 2]).await;
    let port = cluster.stores[0].client;
    let own = [("lease/grant", r#"{"TTL":600,"ID":6}"#), ("kv/put", r#"{"key":"ci9h","lease":6}"#)];
    ask_for_users(port, &own);
    let bob = format!("Authorization: {}\r\n", log_in(port, None, "bob"));
    let root = format!("Authorization: {}\r\n", log_in(port, None, "root"));
    let (denied, empty) = ("etcdserver: permission denied", "etcdserver: user name is empty");
    for store in &cluster.stores {
        for (who, lease, expected) in [
            (&bob, 6, r#""TTL":""#),
            (&root, 5, r#""TTL":""#),
            (&bob, 5, denied),
            (&String::new(), 5, empty),
            (&String::new(), 6, empty),
        ] {
            for path in ["lease/keepalive", "lease/timetolive"] {
                let body = format!(r#"{{"ID":{lease},"keys":true}}"#);
                let ask = |headers: &str| {
                    let path = format!("/v3/{path}");
                    Connection::open(store.client).ask("POST", &path, headers, &body).body()
                };
                let answer = ask(who);
                assert!(answer.contains(expected), "{} {path} {body} {who:?}: {answer}", store.name);
                if expected == denied || expected == empty {
                    let answer = ask(&format!("{who}Grpc-Metadata-Pontoon-As-Leader: 1\r\n"));
                    assert!(!answer.contains(r#""TTL""#), "{} {path} {body} {who:?}: {answer}", store.name);
                }
            }
        }
    }
}
