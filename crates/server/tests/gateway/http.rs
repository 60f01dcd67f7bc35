//! A minimal HTTP/1.1 client that exposes responses exactly as received.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpStream;
use std::time::Duration;

use pontoon_harness::PATIENCE;

/// An HTTP response.
#[derive(Debug, Default)]
pub(crate) struct Answer {
    pub(crate) status: u16,
    /// Header names are in lower case.
    pub(crate) headers: Vec<(String, String)>,
    /// The body, with one element per chunk if it is chunked.
    pub(crate) parts: Vec<String>,
}

impl Answer {
    pub(crate) fn body(&self) -> String {
        self.parts.concat()
    }

    pub(crate) fn header(&self, name: &str) -> Option<&str> {
        self.headers.iter().find(|(known, _)| known == name).map(|(_, value)| value.as_str())
    }
}

/// A keep-alive connection.
pub(crate) struct Connection {
    pub(crate) reader: BufReader<TcpStream>,
    host: String,
}

impl Connection {
    pub(crate) fn open(port: u16) -> Self {
        let stream = TcpStream::connect(("127.0.0.1", port)).expect("connects");
        stream.set_read_timeout(Some(PATIENCE)).expect("a time-out");
        stream.set_nodelay(true).expect("no delay");
        Self { reader: BufReader::new(stream), host: format!("127.0.0.1:{port}") }
    }

    /// Sets the `Host` header, which selects the keyspace.
    pub(crate) fn with_host(mut self, host: &str) -> Self {
        host.clone_into(&mut self.host);
        self
    }

    pub(crate) fn write(&mut self, text: &str) {
        self.reader.get_mut().write_all(text.as_bytes()).expect("sends");
    }

    /// Sends a request. Each line of `headers` ends with CRLF.
    pub(crate) fn send(&mut self, method: &str, path: &str, headers: &str, body: &str) {
        let (host, length) = (&self.host, body.len());
        self.write(&format!(
            "{method} {path} HTTP/1.1\r\nHost: {host}\r\n{headers}Content-Length: {length}\r\n\r\n{body}"
        ));
    }

    pub(crate) fn ask(&mut self, method: &str, path: &str, headers: &str, body: &str) -> Answer {
        self.send(method, path, headers, body);
        self.answer(usize::MAX)
    }

    pub(crate) fn post(&mut self, path: &str, body: &str) -> Answer {
        self.ask("POST", path, "", body)
    }

    fn line(&mut self) -> String {
        let mut line = String::new();
        self.reader.read_line(&mut line).expect("a line in time");
        line.trim_end().to_owned()
    }

    /// Reads a response, and at most `chunks_max` chunks if it is chunked.
    pub(crate) fn answer(&mut self, chunks_max: usize) -> Answer {
        let mut answer = Answer::default();
        let status = self.line();
        answer.status = status.split(' ').nth(1).and_then(|code| code.parse().ok()).unwrap_or_default();
        assert!(status.starts_with("HTTP/1.1 ") && answer.status > 0, "{status:?} is no status line");
        loop {
            let line = self.line();
            let Some((name, value)) = line.split_once(": ") else { break };
            answer.headers.push((name.to_ascii_lowercase(), value.to_owned()));
        }
        if answer.header("transfer-encoding") == Some("chunked") {
            while answer.parts.len() < chunks_max {
                let Some(chunk) = self.chunk() else { break };
                answer.parts.push(chunk);
            }
        } else if let Some(length) = answer.header("content-length") {
            let mut body = vec![0; length.parse().expect("a length")];
            self.reader.read_exact(&mut body).expect("the whole body");
            answer.parts.push(String::from_utf8(body).expect("text"));
        }
        answer
    }

    /// The next chunk; `None` at the end.
    pub(crate) fn chunk(&mut self) -> Option<String> {
        let length = usize::from_str_radix(&self.line(), 16).expect("a chunk's length");
        let mut chunk = vec![0; length + 2];
        self.reader.read_exact(&mut chunk).expect("a whole chunk");
        chunk.truncate(length);
        (length > 0).then(|| String::from_utf8(chunk).expect("text"))
    }

    /// Whether no data arrives within a short timeout.
    pub(crate) fn is_silent(&mut self) -> bool {
        let stream = self.reader.get_ref();
        stream.set_read_timeout(Some(Duration::from_millis(200))).expect("a time-out");
        let came = self.reader.fill_buf().map(<[u8]>::len);
        self.reader.get_ref().set_read_timeout(Some(PATIENCE)).expect("a time-out");
        came.is_err()
    }
}
