//! Watching over WebSocket.

use std::io::{Read as _, Write as _};

use pontoon_harness::{Cluster, Connection, Open};
use serde_json::Value;

fn send(connection: &mut Connection, kind: u8, text: &str) {
    let mask = [1, 2, 3, 4];
    assert!(text.len() < 126, "the length fits in seven bits");
    let mut frame = vec![0x80 | kind, 0x80 | text.len() as u8];
    frame.extend_from_slice(&mask);
    frame.extend(text.bytes().zip(mask.iter().cycle()).map(|(byte, mask)| byte ^ mask));
    connection.reader.get_mut().write_all(&frame).expect("sends");
}

fn next(connection: &mut Connection) -> (u8, Vec<u8>) {
    let mut head = [0; 2];
    connection.reader.read_exact(&mut head).expect("a frame");
    let length = if head[1] == 126 {
        let mut long = [0; 2];
        connection.reader.read_exact(&mut long).expect("a length");
        usize::from(u16::from_be_bytes(long))
    } else {
        usize::from(head[1])
    };
    let mut payload = vec![0; length];
    connection.reader.read_exact(&mut payload).expect("a whole frame");
    (head[0] & 0x0f, payload)
}

fn result(connection: &mut Connection) -> Value {
    let (kind, payload) = next(connection);
    assert_eq!(kind, 1, "text");
    let value: Value = serde_json::from_slice(&payload).expect("JSON");
    value["result"].clone()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watch_over_websocket_takes_further_requests() {
    let store = Cluster::start_open(Open::Plaintext, 1, &[]);
    store.leader(&[0]).await;
    let port = store.stores[0].client;
    let mut socket = Connection::open(port);
    // The handshake key is the example from RFC 6455.
    let headers = "Connection: keep-alive, Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\n\
                   Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n";
    socket.write(&format!("GET /v3/watch HTTP/1.1\r\nHost: a\r\n{headers}\r\n"));
    let upgraded = socket.answer(0);
    let proof = upgraded.header("sec-websocket-accept");
    assert_eq!((upgraded.status, proof), (101, Some("s3pPLMBiTxaQ9kYGzzhZRbK+xOo=")));

    send(&mut socket, 1, r#"{"create_request":{"key":"Zm9v"}}"#);
    assert_eq!(result(&mut socket)["created"], true);
    Connection::open(port).post("/v3/kv/put", r#"{"key":"Zm9v","value":"YmFy"}"#);
    assert_eq!(result(&mut socket)["events"][0]["kv"]["value"], "YmFy");
    send(&mut socket, 1, r#"{"progress_request":{}}"#);
    let progress = result(&mut socket);
    assert_eq!(
        (progress["watch_id"].clone(), progress["header"]["revision"].clone()),
        ("-1".into(), "2".into())
    );
    send(&mut socket, 9, "there?");
    assert_eq!(next(&mut socket), (10, b"there?".to_vec()));
    send(&mut socket, 1, r#"{"cancel_request":{"watch_id":0}}"#);
    assert_eq!(result(&mut socket)["canceled"], true);
    send(&mut socket, 8, "\u{3}\u{0}");
    assert_eq!(next(&mut socket).0, 8, "it says good-bye");
}
