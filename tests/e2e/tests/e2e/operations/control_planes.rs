//! Runs the commands of the Kubernetes guide as written, and then tries one control plane's credentials on another and on the cluster.

use std::process::{Command, Output};

use pontoon_harness::{Background, free_ports, program, repository, text, three_ports};
use pontoon_proto::peer::v1::JoinRequest;
use pontoon_proto::peer::v1::membership_client::MembershipClient;
use pontoon_tls::{Certificate, ClientTls};
use tonic::transport::Endpoint;

fn page() -> String {
    let path = repository().join("docs/src/kubernetes.md");
    std::fs::read_to_string(path).expect("the page")
}

/// Returns the page's fenced code blocks in `language`.
fn blocks<'a>(page: &'a str, language: &str) -> Vec<&'a str> {
    let begins = format!("```{language}\n");
    page.split(&begins).skip(1).map(|rest| rest.split("```").next().unwrap_or_default()).collect()
}

fn done(command: &mut Command) -> Output {
    let output = command.output().expect("it runs");
    assert!(output.status.success(), "{command:?}: {}{}", text(&output.stdout), text(&output.stderr));
    output
}

/// Parses the `external` section of kubeadm's v1beta4 configuration: the endpoints, and the file paths by field name.
fn external(yaml: &str) -> (Vec<&str>, Vec<(&str, &str)>) {
    let lines: Vec<_> = yaml.lines().filter(|line| !line.trim().is_empty()).collect();
    let head = [
        "apiVersion: kubeadm.k8s.io/v1beta4",
        "kind: ClusterConfiguration",
        "etcd:",
        "  external:",
        "    endpoints:",
    ];
    assert_eq!(lines[..head.len()], head);
    let rest = &lines[head.len()..];
    let endpoints: Vec<_> = rest.iter().map_while(|line| line.strip_prefix("      - ")).collect();
    let files = rest[endpoints.len()..].iter();
    let files =
        files.map(|line| line.strip_prefix("    ").and_then(|line| line.split_once(": ")).expect("a field"));
    (endpoints, files.collect())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_page_on_kubernetes_gives_a_control_plane_its_etcd() {
    if !pontoon_testing::require_command(&["curl", "--version"], "curl") {
        return;
    }
    let page = page();
    let shell = blocks(&page, "sh");
    let [init, serve, log_in, credentials, kubeadm] = shell[..] else {
        panic!("{} blocks of commands", shell.len())
    };
    let directory = tempfile::tempdir().expect("a directory");
    let at = |file: &str| directory.path().join(file).display().to_string();
    let program = format!("pontoon() {{ '{}' --timeout 60s \"$@\"; }}\n", program());
    let run = |script: &str| {
        done(Command::new("sh").args(["-ec", &format!("{program}{script}")]).current_dir(directory.path()));
    };
    // All addresses are local, so the stores' files need not be copied to other machines. All other steps are
    // as in the guide.
    let ports = [(); 3].map(|()| three_ports());
    let local = |init: String, n: usize| {
        init.replace(&format!("10.0.0.{}", n + 1), &format!("127.0.0.1:{}", ports[n]))
    };
    run(&(0..3).fold(init.to_owned(), local));
    let mut stores = ["n1", "n2", "n3"].map(|name| {
        let serve = serve.replace("/etc/pontoon", &at(&format!("pontoon-cluster/stores/{name}")));
        Background::start(&serve.split_whitespace().skip(1).collect::<Vec<_>>())
    });
    stores.iter_mut().for_each(Background::wait_ready);
    run(&[log_in, credentials, &credentials.replace("control-a", "control-b")].join("\n"));
    let commands = shell.iter().map(|block| block.lines().count()).sum::<usize>();
    assert_eq!(commands, 5, "from empty machines to an API server");
    assert_eq!(credentials.lines().count() + kubeadm.lines().count(), 2, "for each further control plane");

    // The guide must show the command's real output, and where its files go.
    let printed =
        std::fs::read_to_string(at(kubeadm.split_whitespace().last().expect("a file"))).expect("written");
    let with_ports = |yaml: String, n: usize| {
        yaml.replace(&format!("n{}.db.example:2379", n + 1), &format!("n{}.db.example:{}", n + 1, ports[n]))
    };
    assert_eq!(printed, (0..3).fold(blocks(&page, "yaml")[0].to_owned(), with_ports));
    assert!(page.contains("`control-a-credentials` to `/etc/kubernetes/pki/pontoon`"));
    let copied =
        |to: &str| at(&to.trim_matches('"').replace("/etc/kubernetes/pki/pontoon", "control-a-credentials"));
    let (endpoints, files) = external(blocks(&page, "yaml")[0]);
    assert_eq!(files.iter().map(|(field, _)| *field).collect::<Vec<_>>(), ["caFile", "certFile", "keyFile"]);
    let [ca, cert, key] = [0, 1, 2].map(|n| copied(files[n].1));
    let curl = |host: &str, store: usize, path: &str, more: &[&str]| {
        let port = ports[store];
        let mut curl = Command::new("curl");
        // Over HTTP/2, a store that refuses a request before its body has arrived ends the stream with
        // RST_STREAM(NO_ERROR). curl 7.88 then fails instead of printing the response.
        curl.arg("--http1.1");
        curl.args(["-sS", "--max-time", "60", "--cacert", &ca, "--cert", &cert, "--key", &key]);
        curl.args(["--resolve", &format!("{host}:{port}:127.0.0.1")]).args(more);
        text(&done(curl.arg(format!("https://{host}:{port}{path}"))).stdout)
    };
    let ask = |host: &str, store: usize, path: &str, body: Option<&str>| {
        curl(host, store, path, &body.iter().flat_map(|body| ["-d", *body]).collect::<Vec<_>>())
    };
    assert_eq!(endpoints.len(), 3);
    for (store, endpoint) in endpoints.iter().enumerate() {
        let host =
            endpoint.strip_prefix("https://").and_then(|e| e.strip_suffix(":2379")).expect("an address");
        // kubeadm's first check: it requires version 3.5.24 or later.
        let version: serde_json::Value =
            serde_json::from_str(&ask(host, store, "/version", None)).expect("JSON");
        let version = version["etcdserver"].as_str().expect("a version").split('.');
        let version: Vec<u32> = version.map(|part| part.parse().expect("a number")).collect();
        assert!(version >= vec![3, 5, 24], "{version:?}");
        let put = ask(host, store, "/v3/kv/put", Some(r#"{"key":"Zm9v","value":"YmFy"}"#));
        assert!(put.contains(&format!(r#""revision":"{}""#, store + 2)), "all three are one keyspace: {put}");
    }

    // One control plane's credentials must not let it read, discover or change another control plane's
    // keyspace, or change the cluster.
    let (own, other) = ("control-a.n1.db.example", "control-b.n1.db.example");
    let peer_urls = format!(r#"{{"peerURLs":["https://127.0.0.1:{}"]}}"#, free_ports(1)[0]);
    for (host, path, body) in [
        (other, "/v3/kv/range", Some(r#"{"key":"Zm9v"}"#)),
        ("default.n1.db.example", "/v3/kv/put", Some(r#"{"key":"Zm9v"}"#)),
        (own, "/metrics", None),
        (own, "/v3/cluster/member/add", Some(&peer_urls)),
        (own, "/v3/cluster/member/remove", Some(r#"{"ID":"1"}"#)),
    ] {
        let refused = ask(host, 0, path, body);
        assert!(refused.contains("bound to the keyspaces control-a"), "{path}: {refused}");
    }
    // Naming another keyspace in the gRPC metadata gives the same error whether or not that keyspace exists,
    // and the member list names no other keyspace.
    let named = |name: &str| {
        let header = format!("Grpc-Metadata-Pontoon-Keyspace: {name}");
        curl(own, 0, "/v3/kv/range", &["-H", &header, "-d", r#"{"key":"Zm9v"}"#]).replace(name, "NAME")
    };
    assert!(named("control-b").contains("bound to the keyspaces control-a"));
    assert_eq!([named("control-b"), named("pontoon-audit")], [named("missing"), named("missing")]);
    let members = ask(own, 0, "/v3/cluster/member/list", Some("{}"));
    assert!(members.contains("clientURLs") && !members.contains("control-b"), "{members}");
    // A control plane's destructive calls affect only its own keyspace.
    let everything = r#"{"key":"AA==","range_end":"AA=="}"#;
    run(&format!("{log_in}pontoon put --keyspace control-b kept yes"));
    assert!(ask(own, 0, "/v3/kv/deleterange", Some(everything)).contains(r#""deleted":"1""#));
    assert!(
        ask(own, 0, "/v3/maintenance/alarm", Some(r#"{"action":"ACTIVATE","alarm":"NOSPACE"}"#))
            .contains("header")
    );
    run(&format!("{log_in}pontoon get --keyspace control-b kept\npontoon put --keyspace control-b more yes"));
    let tenant = Certificate { chain: cert.clone().into(), key: key.clone().into() };
    let tls =
        ClientTls::load(at("pontoon-cluster/ca/peer-ca.pem").into(), Some(tenant)).expect("usable files");
    let peer_port = Endpoint::from_shared(format!("http://127.0.0.1:{}", ports[0] + 1));
    let peer_port = pontoon_tls::lazy_channel(&peer_port.expect("an address"), Some(tls));
    MembershipClient::new(peer_port).join(JoinRequest::default()).await.expect_err("the handshake fails");
}
