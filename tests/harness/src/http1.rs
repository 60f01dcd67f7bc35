//! A minimal HTTP/1.1 client that exposes responses exactly as received.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpStream;
use std::time::Duration;

use crate::wait::PATIENCE;

/// An HTTP response.
#[derive(Debug, Default)]
pub struct Answer {
    /// The status code.
    pub status: u16,
    /// Header names are in lower case.
    pub headers: Vec<(String, String)>,
    /// The body, with one element per chunk if it is chunked.
    pub parts: Vec<String>,
}

impl Answer {
    /// Returns the whole body.
    pub fn body(&self) -> String {
        self.parts.concat()
    }

    /// Returns the first header with this lower-case name.
    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.iter().find(|(known, _)| known == name).map(|(_, value)| value.as_str())
    }
}

/// A keep-alive connection.
#[derive(Debug)]
pub struct Connection {
    /// The socket.
    pub reader: BufReader<TcpStream>,
    host: String,
}

impl Connection {
    /// Connects to a loopback port.
    pub fn open(port: u16) -> Self {
        let stream = TcpStream::connect(("127.0.0.1", port)).expect("connects");
        stream.set_read_timeout(Some(PATIENCE)).expect("a time-out");
        stream.set_nodelay(true).expect("no delay");
        Self { reader: BufReader::new(stream), host: format!("127.0.0.1:{port}") }
    }

    /// Sets the `Host` header, which selects the keyspace.
    pub fn with_host(mut self, host: &str) -> Self {
        host.clone_into(&mut self.host);
        self
    }

    /// Sends `text` as it is.
    pub fn write(&mut self, text: &str) {
        self.reader.get_mut().write_all(text.as_bytes()).expect("sends");
    }

    /// Sends a request. Each line of `headers` ends with CRLF.
    pub fn send(&mut self, method: &str, path: &str, headers: &str, body: &str) {
        let (host, length) = (&self.host, body.len());
        self.write(&format!(
            "{method} {path} HTTP/1.1\r\nHost: {host}\r\n{headers}Content-Length: {length}\r\n\r\n{body}"
        ));
    }

    /// Sends a request, and reads the whole response.
    pub fn ask(&mut self, method: &str, path: &str, headers: &str, body: &str) -> Answer {
        self.send(method, path, headers, body);
        self.answer(usize::MAX)
    }

    /// Like [`Self::ask`], for a POST without further headers.
    pub fn post(&mut self, path: &str, body: &str) -> Answer {
        self.ask("POST", path, "", body)
    }

    fn line(&mut self) -> String {
        let mut line = String::new();
        self.reader.read_line(&mut line).expect("a line in time");
        line.trim_end().to_owned()
    }

    /// Reads a response, and at most `chunks_max` chunks if it is chunked.
    pub fn answer(&mut self, chunks_max: usize) -> Answer {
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
    pub fn chunk(&mut self) -> Option<String> {
        let length = usize::from_str_radix(&self.line(), 16).expect("a chunk's length");
        let mut chunk = vec![0; length + 2];
        self.reader.read_exact(&mut chunk).expect("a whole chunk");
        chunk.truncate(length);
        (length > 0).then(|| String::from_utf8(chunk).expect("text"))
    }

    /// Whether no data arrives within a short timeout.
    pub fn is_silent(&mut self) -> bool {
        let stream = self.reader.get_ref();
        stream.set_read_timeout(Some(Duration::from_millis(200))).expect("a time-out");
        let came = self.reader.fill_buf().map(<[u8]>::len);
        self.reader.get_ref().set_read_timeout(Some(PATIENCE)).expect("a time-out");
        came.is_err()
    }
}

/// Fetches a path over plain HTTP, and returns the status and the body.
pub fn page(endpoint: &str, path: &str) -> Result<(u16, String), String> {
    let request = format!("GET {path} HTTP/1.1\r\nHost: {endpoint}\r\nConnection: close\r\n\r\n");
    let mut answer = String::new();
    let mut exchange = || -> std::io::Result<()> {
        let mut stream = TcpStream::connect(endpoint)?;
        stream.write_all(request.as_bytes())?;
        stream.read_to_string(&mut answer).map(drop)
    };
    exchange().map_err(|error| error.to_string())?;
    let (head, body) = answer.split_once("\r\n\r\n").ok_or("no answer")?;
    let status = head.split(' ').nth(1).and_then(|code| code.parse().ok()).ok_or("no status")?;
    Ok((status, body.to_owned()))
}
