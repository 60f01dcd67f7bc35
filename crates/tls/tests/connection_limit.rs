//! Connection limits, the preface timeout, and the detection of dead clients.

use std::io::ErrorKind;
use std::time::Duration;

use pontoon_tls::{ClientStream, ConnectionLimit, accept, accept_within};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio_stream::StreamExt as _;

async fn listener() -> (TcpListener, std::net::SocketAddr) {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = listener.local_addr().expect("an address");
    (listener, address)
}

async fn next(
    connections: &mut (impl tokio_stream::Stream<Item = std::io::Result<ClientStream>> + Unpin),
) -> ClientStream {
    connections.next().await.expect("listens").expect("a connection")
}

#[tokio::test]
async fn a_connection_over_the_limit_is_closed_until_a_slot_is_free() {
    let (listener, address) = listener().await;
    let limit = ConnectionLimit::new(2);
    let mut connections = accept_within(listener, None, limit.clone());
    let mut clients = Vec::new();
    let mut served = Vec::new();
    for _ in 0..2 {
        clients.push(TcpStream::connect(address).await.expect("connects"));
        served.push(next(&mut connections).await);
    }
    let mut late = TcpStream::connect(address).await.expect("connects");
    // The client over the connection limit sees either a close or a reset.
    let end = late.read_u8().await.expect_err("the limit is reached").kind();
    assert!(matches!(end, ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset), "{end}");
    assert_eq!((limit.open(), limit.refused()), (2, 1));
    served.pop();
    let _again = TcpStream::connect(address).await.expect("connects");
    let _served = next(&mut connections).await;
    assert_eq!((limit.open(), limit.refused()), (2, 1));
}

/// The paused clock jumps to the next deadline whenever all tasks are idle.
#[tokio::test(start_paused = true)]
async fn a_client_without_a_preface_times_out() {
    let (listener, address) = listener().await;
    let mut connections = accept(listener, None);
    for said in ["", "PRI * HTTP/2.0\r\n", "GET /metrics HTTP/1.1\r\nhost: a\r\n"] {
        let mut client = TcpStream::connect(address).await.expect("connects");
        client.write_all(said.as_bytes()).await.expect("writes");
        let mut connection = next(&mut connections).await;
        let mut heard = Vec::new();
        let end = connection.read_to_end(&mut heard).await.expect_err("the time is over");
        assert_eq!((end.kind(), heard.as_slice()), (ErrorKind::TimedOut, said.as_bytes()));
    }
    // After its first request header, a client may stay idle indefinitely.
    let mut client = TcpStream::connect(address).await.expect("connects");
    client.write_all(b"GET / HTTP/1.1\r\n\r\n").await.expect("writes");
    let mut connection = next(&mut connections).await;
    let mut heard = [0; 18];
    connection.read_exact(&mut heard).await.expect("the request header");
    assert!(tokio::time::timeout(Duration::from_secs(3600), connection.read_u8()).await.is_err());
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn tcp_keep_alive_detects_dead_clients_within_minutes() {
    let (listener, address) = listener().await;
    let mut connections = accept(listener, None);
    let _client = TcpStream::connect(address).await.expect("connects");
    let _connection = next(&mut connections).await;
    // Read the kernel's timer state, which `ss` shows as `timer:(keepalive,29sec,0)`.
    let port = format!(":{:04X}", address.port());
    let table = std::fs::read_to_string("/proc/net/tcp").expect("Linux");
    let established = table.lines().filter_map(|line| {
        let fields: Vec<_> = line.split_whitespace().collect();
        (fields[1].ends_with(&port) && fields[3] == "01").then(|| fields[5].to_owned())
    });
    let timers: Vec<_> = established.collect();
    let (kind, rest) = timers[0].split_once(':').expect("a timer");
    let ticks = u64::from_str_radix(rest, 16).expect("ticks of 10 ms");
    assert_eq!(kind, "02", "the keep-alive timer: {timers:?}");
    assert!(ticks <= 3000, "{timers:?}");
}
