//! Proxies in front of the stores' client listeners, which can block the requests that stores forward to each other. All
//! stores dial the same proxy, so the source of a connection is looked up in `/proc`.

use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

use super::cluster::STORES;

const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// A matrix indexed by `[from][to]`: whether data from one store to another is held back, as if TCP kept
/// retransmitting it.
type Lost = [[AtomicBool; STORES]; STORES];

/// One proxy in front of each store's client listener.
#[derive(Debug)]
pub(crate) struct ClientProxies {
    /// The addresses that the stores advertise to clients.
    pub(crate) addresses: Vec<SocketAddr>,
    lost: Arc<Lost>,
    /// The proxy tasks, which are aborted on drop.
    _open: JoinSet<()>,
}

impl ClientProxies {
    /// Starts a proxy for each client address.
    pub(crate) async fn to(clients: &[String]) -> anyhow::Result<Self> {
        let (mut addresses, mut open, lost) = (Vec::new(), JoinSet::new(), Arc::<Lost>::default());
        for (store, client) in clients.iter().enumerate() {
            let listener = TcpListener::bind("127.0.0.1:0").await?;
            addresses.push(listener.local_addr()?);
            let (target, clients, lost) =
                (client.parse::<SocketAddr>()?, clients.to_owned(), Arc::clone(&lost));
            open.spawn(keep_open(listener, target, store, clients, lost));
        }
        Ok(Self { addresses, lost, _open: open })
    }

    /// Blocks or unblocks data from store `from` to store `to`, regardless of which one opened the connection.
    pub(crate) fn set_lost(&self, from: usize, to: usize, lost: bool) {
        self.lost[from][to].store(lost, Ordering::Relaxed);
    }
}

async fn keep_open(
    listener: TcpListener,
    target: SocketAddr,
    store: usize,
    clients: Vec<String>,
    lost: Arc<Lost>,
) {
    let mut connections = JoinSet::new();
    while let Ok((near, from)) = listener.accept().await {
        let (clients, lost) = (clients.clone(), Arc::clone(&lost));
        connections.spawn(async move {
            let caller = tokio::task::spawn_blocking(move || caller(from, &clients)).await;
            let Ok(far) = TcpStream::connect(target).await else { return };
            if near.set_nodelay(true).is_err() || far.set_nodelay(true).is_err() {
                return;
            }
            let ((near_from, near_to), (far_from, far_to)) = (near.into_split(), far.into_split());
            // Connections that do not come from a store are never blocked.
            let never = AtomicBool::new(false);
            let (there, back) = match caller {
                Ok(Some(caller)) => (&lost[caller][store], &lost[store][caller]),
                _ => (&never, &never),
            };
            tokio::select! {
                () = carry(near_from, far_to, there) => {}
                () = carry(far_from, near_to, back) => {}
            }
        });
        while connections.try_join_next().is_some() {}
    }
}

async fn carry(mut from: OwnedReadHalf, mut to: OwnedWriteHalf, lost: &AtomicBool) {
    let mut buffer = vec![0; 16 << 10];
    while let Ok(n @ 1..) = from.read(&mut buffer).await {
        while lost.load(Ordering::Relaxed) {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        if to.write_all(&buffer[..n]).await.is_err() {
            return;
        }
    }
}

/// Finds the store whose process owns the socket with the local address `from`. The store is identified by
/// the client address on that process's command line.
fn caller(from: SocketAddr, clients: &[String]) -> Option<usize> {
    let socket = PathBuf::from(format!("socket:[{}]", inode(from).ok()??));
    std::fs::read_dir("/proc").ok()?.flatten().find_map(|process| {
        let command = std::fs::read(process.path().join("cmdline")).ok()?;
        let named = |client: &String| command.split(|byte| *byte == 0).any(|word| word == client.as_bytes());
        let store = clients.iter().position(named)?;
        has_open(&process.path(), &socket).then_some(store)
    })
}

fn has_open(process: &Path, file: &Path) -> bool {
    let open = std::fs::read_dir(process.join("fd"));
    open.is_ok_and(|open| {
        open.flatten().any(|open| std::fs::read_link(open.path()).is_ok_and(|to| to == file))
    })
}

/// The inode of the socket with this local address.
fn inode(local: SocketAddr) -> io::Result<Option<String>> {
    let SocketAddr::V4(local) = local else { return Ok(None) };
    // `/proc/net/tcp` writes `127.0.0.1:80` as `0100007F:0050`.
    let name = format!("{:08X}:{:04X}", u32::from_ne_bytes(local.ip().octets()), local.port());
    let sockets = std::fs::read_to_string("/proc/net/tcp")?;
    Ok(sockets.lines().find_map(|line| {
        let mut fields = line.split_whitespace().skip(1);
        fields.next().filter(|local| *local == name)?;
        fields.nth(7).map(str::to_owned)
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_connection_is_attributed_to_the_process_that_opened_it() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let near = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let local = near.local_addr().unwrap();
        let own = std::env::args().next().unwrap();
        assert_eq!(caller(local, &["no such word".to_owned(), own.clone()]), Some(1));
        drop(near);
        drop(listener);
        assert_eq!(caller(local, &[own]), None);
    }
}
