//! A TCP proxy that makes a link slow.

use std::io;
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until};

/// Starts a proxy that adds `delay` to all bytes on their way to `target`. Returns its address.
pub(crate) async fn delayed(target: String, delay: Duration) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let address = listener.local_addr().expect("it is bound").to_string();
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            tokio::spawn(relay(client, target.clone(), delay));
        }
    });
    address
}

async fn relay(client: TcpStream, target: String, delay: Duration) -> io::Result<()> {
    let (mut from_client, mut to_client) = client.into_split();
    let (mut from_target, mut to_target) = TcpStream::connect(target).await?.into_split();
    let (sender, mut in_flight) = mpsc::unbounded_channel();
    let receive = async {
        let mut bytes = Vec::with_capacity(64 << 10);
        while from_client.read_buf(&mut bytes).await? > 0 {
            let _ = sender.send((Instant::now() + delay, bytes.split_off(0)));
        }
        Ok(())
    };
    let deliver = async {
        while let Some((due, bytes)) = in_flight.recv().await {
            sleep_until(due).await;
            to_target.write_all(&bytes).await?;
        }
        Ok(())
    };
    tokio::select! {
        ended = receive => ended,
        ended = deliver => ended,
        ended = tokio::io::copy(&mut from_target, &mut to_client) => ended.map(drop),
    }
}
