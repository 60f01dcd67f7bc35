//! An HTTP/2 client that can leave requests unfinished and responses unread. It obeys the server's flow-control windows.

use std::collections::{HashMap, HashSet};
use std::io::{BufReader, Read as _, Write as _};
use std::net::TcpStream;

use pontoon_harness::PATIENCE;

const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const WINDOW_UPDATE: u8 = 8;
const END_STREAM: u8 = 1;
const ACK: u8 = 1;
const END_HEADERS: u8 = 4;
const FRAME_BYTES: usize = 16 << 10;

/// The stream window that a store announces. The client relies on it and never sends more on a stream.
pub(crate) const STREAM_WINDOW_BYTES: usize = 2 << 20;

/// Encodes a message with its gRPC prefix.
pub(crate) fn message(message: &impl prost::Message) -> Vec<u8> {
    [&[0], &(message.encoded_len() as u32).to_be_bytes()[..], &message.encode_to_vec()].concat()
}

pub(crate) struct RawClient {
    socket: BufReader<TcpStream>,
    next_stream: u32,
    connection_window: usize,
    pending_settings: usize,
    /// Streams whose response headers have arrived.
    pub(crate) responded: HashSet<u32>,
    /// Streams that the server has reset, with the error code.
    pub(crate) reset: HashMap<u32, u8>,
}

impl RawClient {
    /// Connects with a stream window of zero, so that the server can send no response body.
    pub(crate) fn connect(address: &str) -> Self {
        let mut socket = TcpStream::connect(address).expect("connects");
        socket.set_read_timeout(Some(PATIENCE)).expect("a socket");
        socket.set_write_timeout(Some(PATIENCE)).expect("a socket");
        socket.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").expect("writes");
        let mut client = Self {
            socket: BufReader::new(socket),
            next_stream: 1,
            connection_window: 65_535,
            pending_settings: 0,
            responded: HashSet::new(),
            reset: HashMap::new(),
        };
        client.sync();
        client
    }

    fn write(&mut self, kind: u8, flags: u8, stream: u32, payload: &[u8]) {
        let length = (payload.len() as u32).to_be_bytes();
        let frame = [&length[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat();
        self.socket.get_mut().write_all(&frame).expect("the store reads the connection");
    }

    /// Waits for the next frame and records it.
    pub(crate) fn read(&mut self) {
        let mut head = [0; 9];
        self.socket.read_exact(&mut head).expect("the store sends a frame");
        let [a, b, c, kind, flags, stream @ ..] = head;
        let mut payload = vec![0; u32::from_be_bytes([0, a, b, c]) as usize];
        self.socket.read_exact(&mut payload).expect("a complete frame");
        match (kind, u32::from_be_bytes(stream)) {
            (HEADERS, stream) => _ = self.responded.insert(stream),
            (RST_STREAM, stream) => _ = self.reset.insert(stream, payload[3]),
            (SETTINGS, _) if flags == ACK => self.pending_settings -= 1,
            (WINDOW_UPDATE, 0) => {
                self.connection_window +=
                    u32::from_be_bytes(payload.try_into().expect("four bytes")) as usize;
            }
            _ => {}
        }
    }

    /// Returns when the server has read all that was sent.
    pub(crate) fn sync(&mut self) {
        self.write(SETTINGS, 0, 0, &[0, 4, 0, 0, 0, 0]);
        self.pending_settings += 1;
        while self.pending_settings > 0 {
            self.read();
        }
    }

    /// Sends the headers of a gRPC call, and returns its stream.
    pub(crate) fn open(&mut self, path: &str, keyspace: &str) -> u32 {
        self.open_with("POST", path, &[("content-type", "application/grpc"), ("pontoon-keyspace", keyspace)])
    }

    /// Sends the headers of any request, and returns its stream.
    pub(crate) fn open_with(&mut self, method: &str, path: &str, headers: &[(&str, &str)]) -> u32 {
        let mut block = Vec::new();
        for (name, value) in [(":method", method), (":scheme", "http"), (":path", path)].iter().chain(headers)
        {
            // An HPACK literal. A length of 127 or more continues in protobuf's varint format.
            block.push(0);
            for text in [name, value] {
                block.push(text.len().min(127) as u8);
                if let Some(rest) = text.len().checked_sub(127) {
                    prost::encoding::encode_varint(rest as u64, &mut block);
                }
                block.extend_from_slice(text.as_bytes());
            }
        }
        let stream = self.next_stream;
        self.next_stream += 2;
        self.write(HEADERS, END_HEADERS, stream, &block);
        stream
    }

    /// Sends a complete gRPC request.
    pub(crate) fn call(&mut self, path: &str, keyspace: &str, request: &impl prost::Message) {
        let stream = self.open(path, keyspace);
        self.send(stream, &message(request));
        self.end(stream);
    }

    /// Waits until the server has responded to, or reset, every stream.
    pub(crate) fn await_responses(&mut self) {
        for stream in (1..self.next_stream).step_by(2) {
            while !self.responded.contains(&stream) && !self.reset.contains_key(&stream) {
                self.read();
            }
        }
    }

    /// Sends body bytes without ending the stream. Stops early if the server resets the stream.
    pub(crate) fn send(&mut self, stream: u32, bytes: &[u8]) {
        for frame in bytes.chunks(FRAME_BYTES) {
            while self.connection_window < frame.len() {
                self.read();
            }
            if self.reset.contains_key(&stream) {
                return;
            }
            self.connection_window -= frame.len();
            self.write(DATA, 0, stream, frame);
        }
    }

    pub(crate) fn end(&mut self, stream: u32) {
        self.write(DATA, END_STREAM, stream, &[]);
    }
}
