//! A `keyspace restore` that is killed, or that runs twice at the same time.

use std::process::Stdio;
use std::time::{Duration, Instant};

use pontoon_harness::{Cluster, KEEP_HISTORY, PATIENCE, Task, latest_hash, pontoon, retry};
use pontoon_proto::etcdserverpb::RangeRequest;
use tokio::io::{AsyncReadExt as _, copy};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tonic::Request;

/// Starts a proxy that passes only the first `bytes` that a client sends on a connection, and then stalls. Returns its address.
fn stalling_proxy(to: String, bytes: u64) -> (String, Task) {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
    listener.set_nonblocking(true).expect("a socket");
    let address = listener.local_addr().expect("bound").to_string();
    let proxy = Task::spawn(async move {
        let (listener, mut connections) =
            (TcpListener::from_std(listener).expect("a socket"), JoinSet::new());
        while let Ok((mut client, _)) = listener.accept().await {
            let mut store = TcpStream::connect(&to).await.expect("connects");
            connections.spawn(async move {
                let ((requests, mut client), (mut responses, mut store)) = (client.split(), store.split());
                let mut requests = requests.take(bytes);
                let _ = tokio::join!(copy(&mut requests, &mut store), copy(&mut responses, &mut client));
            });
        }
    });
    (address, proxy)
}

/// Starts a restore that stalls after a quarter of the file, and kills it once the output of `describe` satisfies `enough`.
/// Returns that output.
pub(crate) fn kill_a_restore(
    cluster: &Cluster,
    name: &str,
    file: &str,
    enough: impl Fn(&str) -> bool,
) -> String {
    let (address, proxy) =
        stalling_proxy(cluster.endpoint(0), std::fs::metadata(file).expect("a file").len() / 4);
    let mut restoring = cluster
        .command()
        .args(["keyspace", "restore", name, "--from", file, "--timeout=10m", "--endpoints", &address])
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .expect("runs");
    let start = Instant::now();
    loop {
        let (code, out, _) = pontoon(cluster, &["keyspace", "describe", name]);
        if code == Some(0) && enough(&out) {
            restoring.kill().expect("kills");
            restoring.wait().expect("ends");
            drop(proxy);
            // Requests that were in flight at the kill may still arrive.
            std::thread::sleep(Duration::from_millis(500));
            return pontoon(cluster, &["keyspace", "describe", name]).1;
        }
        assert!(start.elapsed() < PATIENCE, "{out}");
        if let Some(status) = restoring.try_wait().expect("waits") {
            panic!("the restore ended with {status} before it was seen:\n{out}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_that_was_killed_is_run_again() {
    let cluster = Cluster::start(3, &[KEEP_HISTORY]);
    cluster.leader(&[0, 1, 2]).await;
    // Use large values, so that the restore has many chunks.
    let value = "x".repeat(500_000);
    for n in 0..100 {
        cluster.put(n % 3, &format!("k{n}"), &format!("{n} {value}")).await;
    }
    let file = cluster.beside("saved");
    let file = file.to_str().expect("a printable path");
    let (code, out, err) = pontoon(&cluster, &["keyspace", "save", "default", "--to", file]);
    assert_eq!(code, Some(0), "{out}{err}");
    let saved = latest_hash(&cluster, 0, "default").await;

    let left = kill_a_restore(&cluster, "copy", file, |out| {
        out.contains("chunks received") && !out.contains(" 0 chunks")
    });
    assert!(left.contains("not finished") && left.contains("run `keyspace restore` again"), "{left}");
    let range = RangeRequest { key: "k1".into(), ..RangeRequest::default() };
    let mut request = Request::new(range);
    request.metadata_mut().insert("pontoon-keyspace", "copy".parse().expect("ASCII"));
    let status = cluster.kv(1).await.range(request).await.expect_err("it is half there");
    assert_eq!(status.code(), tonic::Code::FailedPrecondition);
    assert!(status.message().contains("run `pontoon keyspace restore` again"), "{}", status.message());
    let (code, out, err) = pontoon(&cluster, &["keyspace", "restore", "copy", "--from", file]);
    assert_eq!(code, Some(0), "{out}{err}");
    assert!(err.contains("continuing the interrupted restore"), "{err}");
    assert_eq!(latest_hash(&cluster, 2, "copy").await, saved);
    let (_, out, _) = pontoon(&cluster, &["keyspace", "describe", "copy"]);
    assert!(!out.contains("restore"), "{out}");

    // A restore that was killed before it sent any data leaves an empty keyspace that was never written to.
    let (code, out, err) = pontoon(&cluster, &["keyspace", "create", "empty"]);
    assert_eq!(code, Some(0), "{out}{err}");
    let (code, out, err) = pontoon(&cluster, &["keyspace", "restore", "empty", "--from", file]);
    assert_eq!(code, Some(0), "{out}{err}");
    assert_eq!(latest_hash(&cluster, 1, "empty").await, saved);
    let (code, _, err) = pontoon(&cluster, &["keyspace", "restore", "empty", "--from", file]);
    assert!(code == Some(1) && err.contains("exists already"), "{err}");
    assert_eq!(latest_hash(&cluster, 1, "empty").await, saved);

    // A second restore does not disturb one that is still making progress.
    let mut first = cluster
        .command()
        .args([
            "keyspace",
            "restore",
            "both",
            "--from",
            file,
            "--timeout=60s",
            "--endpoints",
            &cluster.endpoint(0),
        ])
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .spawn()
        .expect("runs");
    retry("it has begun", || async {
        let (code, out, _) = pontoon(&cluster, &["keyspace", "describe", "both"]);
        let begun = out.lines().any(|line| line.starts_with("revision") && line.ends_with(" 101"));
        if code == Some(0) && begun { Ok(()) } else { Err(out) }
    })
    .await;
    let (code, out, err) = pontoon(&cluster, &["keyspace", "restore", "both", "--from", file]);
    assert_eq!(code, Some(1), "{out}{err}");
    assert!(first.wait().expect("ends").success());
    assert_eq!(latest_hash(&cluster, 0, "both").await, saved);
}
