//! A TCP proxy, as a load balancer or as a link that can be cut or slowed.

use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;

#[derive(Clone, Copy, Debug, Default)]
struct Faults {
    is_cut: bool,
    /// The delay of each byte from a client.
    per_byte: Duration,
}

/// Sends each new connection to the next of its targets. Dropping it closes its connections.
#[derive(Debug)]
pub struct Proxy {
    /// `host:port` of its listener.
    pub address: String,
    targets: Arc<Mutex<Vec<String>>>,
    faults: watch::Sender<Faults>,
    _listener: JoinSet<()>,
}

impl Proxy {
    /// Listens on a free loopback port.
    pub async fn start(targets: Vec<String>) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = listener.local_addr().expect("an address").to_string();
        let (targets, (faults, current_faults), mut task) =
            (Arc::new(Mutex::new(targets)), watch::channel(Faults::default()), JoinSet::new());
        let current = Arc::clone(&targets);
        task.spawn(async move {
            let mut connections = JoinSet::new();
            for turn in 0..usize::MAX {
                let (client, _) = listener.accept().await.expect("a connection");
                let targets = current.lock().expect("not poisoned");
                connections.spawn(relay(
                    client,
                    targets[turn % targets.len()].clone(),
                    current_faults.clone(),
                ));
            }
        });
        Self { address, targets, faults, _listener: task }
    }

    /// Sets the targets of new connections.
    pub fn route(&self, targets: Vec<String>) {
        *self.targets.lock().expect("not poisoned") = targets;
    }

    /// Holds all bytes back without closing a connection, as a partition does, or lets them pass again.
    pub fn cut(&self, is_cut: bool) {
        self.faults.send_modify(|faults| faults.is_cut = is_cut);
    }

    /// Delays each byte that a client sends. Every connection has that rate to itself.
    pub fn slow_down(&self, per_byte: Duration) {
        self.faults.send_modify(|faults| faults.per_byte = per_byte);
    }
}

async fn relay(mut client: TcpStream, target: String, mut faults: watch::Receiver<Faults>) {
    let current = faults.clone();
    let mut copy = std::pin::pin!(async {
        let mut server = TcpStream::connect(target).await?;
        client.set_nodelay(true)?;
        server.set_nodelay(true)?;
        let ((mut requests, mut to_client), (mut responses, mut to_server)) =
            (client.split(), server.split());
        let up = async {
            let mut buffer = vec![0; 8 << 10];
            while let read @ 1.. = requests.read(&mut buffer).await? {
                to_server.write_all(&buffer[..read]).await?;
                let delay = current.borrow().per_byte * read as u32;
                if !delay.is_zero() {
                    tokio::time::sleep(delay).await;
                }
            }
            to_server.shutdown().await
        };
        let down = async {
            tokio::io::copy(&mut responses, &mut to_client).await?;
            to_client.shutdown().await
        };
        io::Result::Ok(tokio::try_join!(up, down)?)
    });
    loop {
        let is_cut = faults.borrow_and_update().is_cut;
        tokio::select! {
            _ = &mut copy, if !is_cut => return,
            changed = faults.changed() => if changed.is_err() { return },
        }
    }
}
