//! Takes the tunnels, which carry other stores' calls, out of the connections of the peer listener.

use std::io;

use futures_util::StreamExt as _;
use futures_util::stream::{self, BoxStream};
use pontoon_tls::ClientStream;
use pontoon_transport::Transport;
use pontoon_transport::internal::TUNNEL_FIRST_BYTE;
use tokio::sync::mpsc;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tokio_util::sync::CancellationToken;

type Connections = BoxStream<'static, io::Result<ClientStream>>;
/// The listener's connection limit bounds these queues.
type Queue = mpsc::UnboundedSender<io::Result<ClientStream>>;

/// The authenticated tunnels of a peer listener. [`ClientServer::serve_tunnels`](crate::ClientServer::serve_tunnels) serves them.
#[derive(Debug)]
pub struct Tunnels(mpsc::UnboundedReceiver<io::Result<ClientStream>>);

impl Tunnels {
    /// Splits the connections of a peer listener into its tunnels and all others, which are for
    /// [`serve_peers`](crate::serve_peers). The listener closes when the others are dropped.
    pub fn split(mut connections: Connections, transport: Transport) -> (Self, Connections) {
        let ((tunnels, accepted), (others, rest)) = (mpsc::unbounded_channel(), mpsc::unbounded_channel());
        tokio::spawn(async move {
            loop {
                let connection = tokio::select! {
                    biased;
                    () = others.closed() => return,
                    connection = connections.next() => connection,
                };
                match connection {
                    Some(Ok(it)) => {
                        _ = tokio::spawn(sort(it, transport.clone(), tunnels.clone(), others.clone()));
                    }
                    Some(Err(_)) => {}
                    None => return,
                }
            }
        });
        (Self(accepted), UnboundedReceiverStream::new(rest).boxed())
    }

    /// Returns the tunnels that are accepted before `stop`. Later ones are refused in their handshake.
    pub(super) fn until(self, stop: CancellationToken) -> Connections {
        let next = |(mut tunnels, stop): (Self, CancellationToken)| async move {
            let tunnel = match stop.run_until_cancelled(tunnels.0.recv()).await {
                Some(tunnel) => tunnel,
                None => {
                    tunnels.0.close();
                    tunnels.0.try_recv().ok()
                }
            };
            Some((tunnel?, (tunnels, stop)))
        };
        stream::unfold((self, stop), next).boxed()
    }
}

async fn sort(mut connection: ClientStream, transport: Transport, tunnels: Queue, others: Queue) {
    match connection.peek().await {
        Ok(TUNNEL_FIRST_BYTE) => {}
        Ok(_) => return drop(others.send(Ok(connection))),
        Err(_) => return,
    }
    let Some(removed) = transport.accept_tunnel(&mut connection, !tunnels.is_closed()).await else { return };
    // The certificate is the other store's, and says nothing about the callers.
    let mut revoke = connection.detach_identity();
    if tunnels.send(Ok(connection)).is_ok() && removed.run_until_cancelled(revoke.closed()).await.is_none() {
        let _ = revoke.send(());
    }
}
