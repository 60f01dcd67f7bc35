//! Idempotent writes on real processes. If the response to an applied write is lost, the retry returns the original response
//! without executing again: on the same store, on another store, and after a kill.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use pontoon_client::{Client, Keyspace};
use pontoon_harness::{Cluster, once};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

/// A proxy between a client and a store. On demand it drops the store's responses, and then breaks the connections.
struct Proxy {
    address: String,
    losing: Arc<AtomicBool>,
    lost_bytes: Arc<AtomicUsize>,
    /// Connections close when this value changes.
    breaks: watch::Sender<u64>,
}

impl Proxy {
    async fn start(store: String) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = listener.local_addr().expect("bound").to_string();
        let (losing, lost_bytes) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicUsize::new(0)));
        let breaks = watch::Sender::new(0);
        let (flag, lost, signal) = (Arc::clone(&losing), Arc::clone(&lost_bytes), breaks.clone());
        tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                let Ok(server) = TcpStream::connect(&store).await else { continue };
                let (mut from_client, mut to_client) = client.into_split();
                let (mut from_server, mut to_server) = server.into_split();
                let (flag, lost, mut broken) = (Arc::clone(&flag), Arc::clone(&lost), signal.subscribe());
                tokio::spawn(async move {
                    let there = tokio::io::copy(&mut from_client, &mut to_server);
                    let back = async {
                        let mut buffer = vec![0; 16 << 10];
                        while let Ok(n @ 1..) = from_server.read(&mut buffer).await {
                            if flag.load(Ordering::SeqCst) {
                                lost.fetch_add(n, Ordering::SeqCst);
                            } else if to_client.write_all(&buffer[..n]).await.is_err() {
                                return;
                            }
                        }
                    };
                    tokio::select! { _ = there => {}, () = back => {}, _ = broken.changed() => {} }
                });
            }
        });
        Self { address, losing, lost_bytes, breaks }
    }

    fn lose(&self) {
        self.losing.store(true, Ordering::SeqCst);
    }

    /// Closes all connections. New connections work normally.
    fn mend(&self) {
        self.losing.store(false, Ordering::SeqCst);
        self.breaks.send_modify(|n| *n += 1);
    }
}

/// Sends a write while the proxy drops responses, waits until another store shows its effect, runs the test's
/// action, and returns the write's result.
async fn lose_one(
    cluster: &Cluster,
    keyspace: &Keyspace,
    proxy: &Proxy,
    key: &str,
    witness: usize,
    happen: impl AsyncFnOnce(),
) {
    proxy.lose();
    let before = proxy.lost_bytes.load(Ordering::SeqCst);
    let call = tokio::spawn({
        let (keyspace, request) = (keyspace.clone(), once(key));
        async move { keyspace.txn(request).await }
    });
    let revision = loop {
        let shown = cluster.range(witness, key, true).await;
        if let Some(kv) = shown.kvs.first() {
            break kv.mod_revision;
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    };
    // The write is applied. Wait until the proxy has dropped its response.
    while proxy.lost_bytes.load(Ordering::SeqCst) == before {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    assert!(!call.is_finished(), "its answer was lost");
    happen().await;
    let answer = call.await.expect("no panic").expect("an answer");
    assert!(answer.succeeded, "{key}: the second attempt was executed");
    assert_eq!(answer.header.expect("a header").revision, revision, "{key}: the first answer");
    let keys = cluster.range(witness, key, false).await;
    let keys: Vec<_> = keys.kvs.iter().map(|kv| (kv.key.clone(), kv.version)).collect();
    assert_eq!(keys, [(key.to_owned().into(), 1)], "executed once");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_write_whose_response_is_lost_is_executed_once() {
    let mut cluster = Cluster::start(3, &[]);
    cluster.put(0, "warm", "up").await;
    let proxy = Proxy::start(cluster.endpoint(0)).await;
    let tenant = cluster.tenant(0);
    let client = |remotes: &[String]| {
        let mut config = tenant.client_config(remotes);
        // Cap the reconnect back-off, which grows with short-lived connections and is not under test.
        config.backoff_max = Duration::from_secs(1);
        Client::new(config).expect("a client").default_keyspace()
    };

    // The store whose response was lost also serves the client's retry.
    let keyspace = client(std::slice::from_ref(&proxy.address));
    keyspace.put("first", "of all").await.expect("written");
    for round in 0..4 {
        let key = format!("same/{round}");
        lose_one(&cluster, &keyspace, &proxy, &key, 1, async || proxy.mend()).await;
    }

    // The first store is killed, so another store serves the retry. It has the response from applying the log.
    let keyspace = client(&[proxy.address.clone(), cluster.endpoint(1)]);
    keyspace.put("first", "of these").await.expect("written");
    lose_one(&cluster, &keyspace, &proxy, "other", 1, async || {
        cluster.signal(0, "KILL");
        proxy.mend();
    })
    .await;
    assert_eq!(keyspace.session().remote.as_deref(), Some(&*cluster.endpoint(1)));

    // After a restart, all stores still have the saved response for retries of the write. The first store is
    // already dead; this call reaps its process.
    cluster.kill(0);
    cluster.kill(1);
    cluster.kill(2);
    cluster.restart_all();
    let (_, hash) = cluster.equal_hashes().await;
    assert_ne!(hash, 0);
}
