//! Holds a watch, a lease and a place in a lock's queue with the crate `etcd-client`, which resumes no stream.
//!
//! Its arguments, output and exit code are those of `python_client.py`.

use std::time::Duration;

use etcd_client::{Certificate, Client, ConnectOptions, Error, Identity, LockOptions, TlsOptions};
use tokio::time::{sleep, timeout};

const PATIENCE: Duration = Duration::from_secs(60);

fn credential(name: &str) -> Vec<u8> {
    std::fs::read(std::env::var(format!("ETCDCTL_{name}")).expect("a path")).expect("a PEM file")
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Error> {
    let [_, address, prefix] = &std::env::args().collect::<Vec<_>>()[..] else {
        panic!("the arguments are HOST:PORT and a key prefix");
    };
    let tls = TlsOptions::new()
        .ca_certificate(Certificate::from_pem(credential("CACERT")))
        .identity(Identity::from_pem(credential("CERT"), credential("KEY")));
    let options = ConnectOptions::new().with_tls(tls);
    let mut client = Client::connect([format!("https://{address}")], Some(options)).await?;

    let (key, lock) = (format!("{prefix}/busy"), format!("{prefix}/lock"));
    let mut events = client.watch(key.clone(), None).await?;
    assert!(events.message().await?.expect("a confirmation").created());
    let watcher = tokio::spawn(async move {
        let mut version = 0;
        loop {
            let response = events.message().await.expect("the watch works").expect("it is open");
            assert!(!response.canceled(), "{response:?}");
            for kv in response.events().iter().filter_map(|event| event.kv()) {
                version += 1;
                assert_eq!(kv.version(), version);
                if kv.value() == b"last" {
                    return version;
                }
            }
        }
    });
    let other = client.lease_grant(3600, None).await?.id();
    let holder = client.lock(lock.clone(), Some(LockOptions::new().with_lease(other))).await?;
    let lease = client.lease_grant(10, None).await?.id();
    let (mut keeper, mut renewals) = client.lease_keep_alive(lease).await?;
    let keep_alive = tokio::spawn(async move {
        loop {
            keeper.keep_alive().await.expect("the stream is open");
            let renewal = renewals.message().await.expect("the keep-alive works").expect("it is open");
            assert!(renewal.ttl() > 0, "the lease is lost");
            sleep(Duration::from_secs(3)).await;
        }
    });
    let mut waiting = client.clone();
    let waiter = tokio::spawn(async move { waiting.lock(lock, Some(LockOptions::new().with_lease(lease))).await });
    println!("ready");

    let (input, mut failed_puts) = (std::thread::spawn(|| std::io::stdin().lines().count()), 0);
    while !input.is_finished() {
        failed_puts += usize::from(client.put(key.clone(), "", None).await.is_err());
        sleep(Duration::from_millis(500)).await;
    }

    client.put(key, "last", None).await?;
    let events = timeout(PATIENCE, watcher).await.expect("the last event").expect("all events");
    assert!(!keep_alive.is_finished() && !waiter.is_finished(), "a call has ended");
    client.unlock(holder.key()).await?;
    timeout(PATIENCE, waiter).await.expect("the waiter gets the lock").expect("no panic")?;
    eprintln!("etcd-client: {events} events, {failed_puts} failed puts");
    Ok(())
}
