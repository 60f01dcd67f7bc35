//! Everyday causes of failure on a secure cluster with more stores than replicas. `status` or `explain` names each, and calls none
//! healthy.

use std::path::Path;
use std::time::{Duration, Instant};

use pontoon_harness::{Cli, Cluster, Open, case, retry};
use pontoon_tls::testing::Authority;
use pontoon_tls::{Certificate, ServerTls};
use serde_json::Value;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, copy_bidirectional};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio_stream::StreamExt as _;

/// The bytes after which a faulty proxy stops: more than handshakes and small calls need.
const PASSED_BYTES: u64 = 64 << 10;

/// The behaviour of a proxy towards one connection.
#[derive(Clone, Copy)]
enum Proxy {
    Forwards,
    Closes,
    Hangs,
    SpeaksHttp1,
    ClosesOnLargeRequests,
    DropsLargeResponses,
}

/// Starts a proxy that gives its connections to `backends` in turn, and returns its address.
async fn proxy(backends: &[(Proxy, &str)]) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = listener.local_addr().expect("bound").to_string();
    let backends: Vec<_> = backends.iter().map(|(kind, backend)| (*kind, (*backend).to_owned())).collect();
    tokio::spawn(async move {
        for (kind, backend) in backends.into_iter().cycle() {
            let Ok((client, _)) = listener.accept().await else { return };
            tokio::spawn(relay(kind, client, backend));
        }
    });
    address
}

async fn relay(
    kind: Proxy,
    mut client: impl AsyncRead + AsyncWrite + Unpin,
    backend: String,
) -> std::io::Result<()> {
    let (requests_max, responses_max) = match kind {
        Proxy::Forwards => {
            return copy_bidirectional(&mut client, &mut TcpStream::connect(backend).await?).await.map(drop);
        }
        Proxy::Closes => return Ok(()),
        Proxy::Hangs | Proxy::SpeaksHttp1 => {
            if matches!(kind, Proxy::SpeaksHttp1) {
                client.write_all(b"HTTP/1.1 400 Bad Request\r\ncontent-length: 0\r\n\r\n").await?;
            }
            return tokio::io::copy(&mut client, &mut tokio::io::sink()).await.map(drop);
        }
        Proxy::ClosesOnLargeRequests => (PASSED_BYTES, u64::MAX),
        Proxy::DropsLargeResponses => (u64::MAX, PASSED_BYTES),
    };
    let ((from_client, mut to_client), (from_store, mut to_store)) =
        (tokio::io::split(client), TcpStream::connect(backend).await?.into_split());
    let (mut requests, mut responses) = (from_client.take(requests_max), from_store.take(responses_max));
    let respond = async {
        tokio::io::copy(&mut responses, &mut to_client).await?;
        std::future::pending().await
    };
    tokio::select! {
        sent = tokio::io::copy(&mut requests, &mut to_store) => sent.map(drop),
        failed = respond => failed,
    }
}

/// Starts a proxy that terminates TLS with a trusted certificate, and forwards the plaintext.
async fn terminating_proxy(certificate: Certificate, backend: String) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = listener.local_addr().expect("bound").to_string();
    let tls = ServerTls::load(certificate, None).expect("usable files");
    tokio::spawn(async move {
        let mut clients = Box::pin(pontoon_tls::accept(listener, Some(tls)));
        while let Some(Ok(client)) = clients.next().await {
            tokio::spawn(relay(Proxy::Forwards, client, backend.clone()));
        }
    });
    address
}

/// Reserves an address on which nothing listens.
fn closed_port() -> (TcpSocket, String) {
    let socket = TcpSocket::new_v4().expect("a socket");
    socket.bind(([127, 0, 0, 1], 0).into()).expect("a port");
    let address = socket.local_addr().expect("bound").to_string();
    (socket, address)
}

fn file(cluster: &Cluster, name: &str) -> String {
    cluster.beside(name).display().to_string()
}

/// Runs `explain tenant` with flags that contain no spaces, and returns the text with its lines joined.
fn explain(cli: &Cli, flags: &str) -> String {
    let said =
        cli.run(&["explain", "tenant"].into_iter().chain(flags.split_whitespace()).collect::<Vec<_>>());
    eprintln!("$ pontoon explain tenant {flags}\n{said}");
    said.split_whitespace().collect::<Vec<_>>().join(" ")
}

/// Waits until `status` reports a problem with this name and severity that contains `phrase`.
async fn status_names(cli: &Cli, name: &str, severity: &str, phrase: &str) {
    retry(name, || async {
        let status = cli.json(&["status", "--problems"]);
        let is_it =
            |it: &Value| it["name"] == name && it["severity"] == severity && it.to_string().contains(phrase);
        let is_named = status["problems"].as_array().expect("a list").iter().any(is_it);
        assert!(!is_named || severity == "note" || status["healthy"] == false, "{status}");
        if is_named { Ok(()) } else { Err(status.to_string()) }
    })
    .await;
    eprintln!("$ pontoon status\n{}", cli.run(&["status"]));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_walk_names_the_first_step_of_a_clients_path_that_fails() {
    let cluster = Cluster::start_with_forwarding(&[]);
    let (admin, store, file) = (cluster.cli(0), cluster.endpoint(0), |name: &str| file(&cluster, name));
    let issue = |dir: &str, flags: &[&str]| {
        let issued =
            admin.json(&[&["keyspace", "credentials", "tenant", "--out-dir", &file(dir)], flags].concat());
        (format!("--credentials={}", file(dir)), issued["id"].as_str().expect("an id").to_owned())
    };
    let ((own, _), (revoked, id), (stranger, _)) =
        (issue("own", &[]), issue("revoked", &[]), issue("stranger", &["--common-name=nobody"]));
    admin.run(&["keyspace", "certificates", "revoke", "tenant", &id]);
    case!(a_working_path_is_confirmed_without_an_operator(&cluster, &own).await);

    let (foreign, dir) = (Authority::new("foreign"), cluster.beside(""));
    let foreign_ca = foreign.write(&dir).display().to_string();
    let with = |it: Certificate| {
        format!("{own} --client-cert={} --client-key={}", it.chain.display(), it.key.display())
    };
    let of_store = Certificate {
        chain: cluster.beside("client-ca/store.pem"),
        key: cluster.beside("client-ca/store.key"),
    };
    let tls = [("cert", "store.pem"), ("key", "store.key"), ("ca", "ca.pem")]
        .map(|(flag, name)| format!("--tls-{flag}={}", file(&format!("client-ca/{name}"))));
    let other =
        Cluster::start_open(Open::OwnSecurity, 1, &[&tls[0], &tls[1], &tls[2], "--cluster-token=other"]);
    let (_reserved, closed) = closed_port();
    let at = |endpoint: &str| format!("{own} --client-endpoints={endpoint}");
    let through = async |kind| at(&proxy(&[(kind, &store)]).await);
    let balanced =
        async |kind, backend: &str| at(&proxy(&[(Proxy::Forwards, &store), (kind, backend)]).await);
    let mismatched =
        Certificate { chain: cluster.beside("own/client.pem"), key: cluster.beside("revoked/client.key") };

    // Each row has the flags, the problem, and a phrase of its description.
    let rows = [
        (with(mismatched), "client-files-unusable", "do not belong together"),
        (with(foreign.issue_for(&dir, "expired", Duration::ZERO)), "client-files-unusable", "expired"),
        (at(&closed), "connection-failed", "is refused"),
        (at(&format!("{store},{closed}")), "connection-failed", "1 of 2 addresses fail"),
        (through(Proxy::Closes).await, "connection-failed", "and then closed"),
        (through(Proxy::Hangs).await, "connection-failed", "gets no answer"),
        (balanced(Proxy::Closes, "").await, "connection-failed", "5 of 10 connections fail"),
        (at(&format!("http://{store}")), "tls-failed", "the server speaks TLS, and the client does not"),
        (through(Proxy::SpeaksHttp1).await, "tls-failed", "the client speaks TLS, and the server does not"),
        (
            at(&store.replace("127.0.0.1", "tenant.localhost")),
            "tls-failed",
            "not valid for the name tenant.localhost",
        ),
        (
            format!("{own} --client-cacert={foreign_ca}"),
            "tls-failed",
            "does not verify the server's certificate",
        ),
        (at(&cluster.stores[1].peer_address()), "tls-failed", "the peer address of the store n2"),
        (format!("--client-cacert={}", file("own/ca.pem")), "tls-failed", "needs a client certificate"),
        (with(foreign.issue(&dir, "foreign", &[])), "tls-failed", "refuses the client's certificate"),
        (revoked, "tls-failed", "refuses the client's certificate"),
        (at(&terminating_proxy(of_store, store.clone()).await), "tls-failed", "a proxy terminates TLS"),
        (at(&format!("http://{}", proxy(&[(Proxy::SpeaksHttp1, "")]).await)), "not-a-store", "only HTTP/1"),
        (at(&other.endpoint(0)), "wrong-cluster", "leads to the cluster"),
        (balanced(Proxy::Forwards, &other.endpoint(0)).await, "wrong-cluster", "5 of 10 connections fail"),
        (format!("--client-endpoints={store}"), "wrong-keyspace", "reaches the keyspace default"),
        (stranger, "call-refused", "permission denied"),
        (format!("{own} --user=root:wrong"), "call-refused", "user name and password"),
        (through(Proxy::ClosesOnLargeRequests).await, "large-calls-fail", "a large request of"),
        (through(Proxy::DropsLargeResponses).await, "large-calls-fail", "a large response of"),
        (format!("{own} --large-bytes=3MiB"), "large-calls-fail", "--max-request-bytes"),
    ];
    // Some rows wait for the timeout, and a busy machine may exceed it in an earlier step.
    let cli = admin.clone().with_default_timeout();
    let mut missed = Vec::new();
    for (flags, name, phrase) in &rows {
        let args: Vec<_> = ["explain", "tenant", "--check", "--skip-client-ports"]
            .into_iter()
            .chain(flags.split(' '))
            .collect();
        let attempt = || {
            let (code, it, error) = cli.try_json(&args);
            eprintln!("{flags}\n  {}", it["cause"]);
            let is_named = it["cause"]["name"] == *name
                && it["cause"].to_string().contains(phrase)
                && matches!(code, Some(3 | 4));
            if is_named { Ok(()) } else { Err(format!("{name}, {phrase}: {code:?} {} {error}", it["cause"])) }
        };
        missed.extend(attempt().or_else(|_| attempt()).or_else(|_| attempt()).err());
    }
    assert!(missed.is_empty(), "{missed:#?}");
    let said = explain(&admin, &at(&format!("{closed},{store}")));
    assert!(said.contains("TCP FAILS") && said.contains("no step fails"), "{said}");
}

async fn a_working_path_is_confirmed_without_an_operator(cluster: &Cluster, own: &str) {
    let all: Vec<_> = (0..5).map(|i| format!("https://{}", cluster.endpoint(i))).collect();
    let flags = format!("{own} --client-endpoints={}", all.join(","));
    retry("a working path", || async {
        let said = explain(&cluster.cli(0), &flags);
        let is_confirmed =
            said.contains("a client's path works from here") && said.matches("no step fails").count() == 4;
        if is_confirmed { Ok(()) } else { Err(said) }
    })
    .await;

    let secret = cluster.cli(0).run(&["keyspace", "credentials", "tenant", "--print=secret"]);
    std::fs::write(cluster.beside("secret.yaml"), secret).expect("writes");
    let tenant = Cli::default().with_timeout("30s");
    let files = [("cacert", "ca.pem"), ("cert", "client.pem"), ("key", "client.key")]
        .map(|(flag, name)| format!("--{flag}={}", file(cluster, &format!("own/{name}"))));
    for flags in [
        format!("--credentials={}", file(cluster, "secret.yaml")),
        format!("{} --endpoints={}", files.join(" "), all[4]),
    ] {
        retry("a path without reports", || async {
            let said = explain(&tenant, &flags);
            let parts = [
                "tenant can be reached from here; the state",
                "large response 1.",
                "not checked: the stores' reports",
            ];
            if parts.iter().all(|part| said.contains(part)) { Ok(()) } else { Err(said) }
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn stores_report_their_history_and_a_verdict_states_its_gaps() {
    let mut cluster = Cluster::start_with_forwarding(&[]);
    let admin = cluster.cli(0);
    case!(a_silent_tenant_is_not_fine(&cluster).await);

    let (certificate, renewed) =
        (cluster.beside("client-ca/store.pem"), cluster.beside("client-ca/admin.pem"));
    let replace = |text: &[u8], path: &Path| {
        std::fs::write(path.with_extension("new"), text).expect("writes");
        std::fs::rename(path.with_extension("new"), path).expect("renames");
    };
    let original = std::fs::read(&certificate).expect("reads");
    replace(&std::fs::read(renewed).expect("reads"), &certificate);
    status_names(&admin, "reload-failed", "risk", "do not belong together").await;
    replace(&original, &certificate);
    cluster.run_until(0, &["status", "--problems"], |it| {
        it.is_some_and(|it| !it.to_string().contains("reload-failed"))
    });

    for kills in 1..=3 {
        cluster.kill(4);
        cluster.restart(4);
        match kills {
            1 => status_names(&admin, "store-crashed", "note", "n5 was killed or crashed once").await,
            2 => {}
            _ => status_names(&admin, "store-crash-loop", "risk", "n5 was killed or crashed 3 times").await,
        }
    }
    assert!(explain(&admin, "").contains("n5 was killed or crashed 3 times"));
    // The past holds up no maintenance.
    admin.run(&["store", "permit", "n5", "--holder=test", "--wait=60s"]);

    let (_reserved, closed) = closed_port();
    cluster.signal(4, "TERM");
    assert_eq!(cluster.wait_exit(4), Some(0));
    cluster
        .extra_mut()
        .extend([format!("--advertise-client={closed}"), "--max-request-bytes=2097152".to_owned()]);
    cluster.restart(4);
    status_names(&admin, "store-crashed", "note", "3 times").await;
    status_names(
        &admin,
        "client-port-unreachable",
        "risk",
        &format!("n5 advertises {closed}: the connection is refused"),
    )
    .await;
    status_names(&admin, "settings-differ", "risk", "2097152 on n5").await;
    assert!(!admin.run(&["status", "--problems", "--skip-client-ports"]).contains("client-port-unreachable"));

    [3, 4].into_iter().for_each(|store| cluster.signal(store, "STOP"));
    let explained = cluster.run_until(0, &["explain", "tenant"], |it| {
        it.is_some_and(|it| it["evidence"]["answered"][2] == "n3")
    });
    assert_eq!(explained["evidence"]["unanswered"], serde_json::json!(["n4", "n5"]), "{explained}");
    assert_ne!(explained["verdict"], "ok", "{explained}");
    assert!(explain(&admin, "").contains("not checked: the state and the clients of"));
    [3, 4].into_iter().for_each(|store| cluster.signal(store, "CONT"));
}

async fn a_silent_tenant_is_not_fine(cluster: &Cluster) {
    let (admin, began) = (cluster.cli(0), Instant::now());
    while began.elapsed() < Duration::from_secs(18) {
        cluster.put(0, "k", "v").await;
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
    retry("a recent success", || async {
        cluster.put(0, "k", "v").await;
        let explained = admin.json(&["explain", "tenant"]);
        let evidence = &explained["evidence"];
        let is_recent = evidence["served_ms_ago"].as_u64().is_some_and(|ms| ms < 15_000)
            && evidence["answered"][4] == "n5";
        if is_recent { Ok(()) } else { Err(explained.to_string()) }
    })
    .await;
    explain(&admin, "");
    tokio::time::sleep(Duration::from_secs(30)).await;
    // A walk does not count as the tenant's request.
    explain(&admin, "--by-name");
    let served = admin.json(&["explain", "tenant"])["evidence"]["served_ms_ago"].as_u64();
    assert!(served.is_some_and(|ms| ms >= 30_000), "{served:?}");
    explain(&admin, "");
    assert_eq!(admin.try_run(&["explain", "tenant", "--check"]).0, Some(3));
    status_names(&admin, "tenant-silent", "note", "the clients of tenant have gone silent").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_missing_backup_is_only_a_note_and_unreachable_client_ports_are_a_gap() {
    let (_reserved, closed) = closed_port();
    let cluster = Cluster::start_open(Open::OwnSecurity, 1, &[&format!("--advertise-client={closed}")]);
    let cli = cluster.cli(0);
    status_names(&cli, "no-backup", "note", "--backup-to").await;
    for (flags, first_line) in
        [(&["--skip-client-ports"][..], "healthy\n"), (&[], "no problem found, but no client port")]
    {
        retry(first_line, || async {
            let (code, said, _) = cli.try_run(&[&["status", "--check"], flags].concat());
            if code == Some(0) && said.starts_with(first_line) && said.contains("no continuous backup") {
                Ok(())
            } else {
                Err(said)
            }
        })
        .await;
    }
}
