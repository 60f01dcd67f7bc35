//! The subset of HTTP/1.1 that an S3 client uses: every body has a `Content-Length`.

use std::collections::BTreeMap;
use std::io::{self, BufRead, Write};

pub(super) struct Request {
    pub(super) method: String,
    /// The decoded path, without its leading slash.
    pub(super) path: String,
    pub(super) query: BTreeMap<String, String>,
    /// The headers, by their names in lower case.
    pub(super) headers: BTreeMap<String, String>,
    pub(super) body: Vec<u8>,
}

impl Request {
    /// Returns `None` if the client has closed the connection.
    pub(super) fn read(reader: &mut impl BufRead) -> io::Result<Option<Self>> {
        let mut head = Vec::new();
        loop {
            let mut line = String::new();
            if reader.read_line(&mut line)? == 0 || !line.ends_with('\n') {
                return Ok(None);
            } else if line == "\r\n" {
                break;
            }
            head.push(line);
        }
        let mut words = head.first().map_or("", String::as_str).split(' ');
        let (method, target) = words.next().zip(words.next()).ok_or(io::ErrorKind::InvalidData)?;
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        let query = query.split('&').map(|pair| pair.split_once('=').unwrap_or((pair, "")));
        let headers = head[1..].iter().filter_map(|line| line.split_once(':'));
        let headers: BTreeMap<_, _> =
            headers.map(|(name, value)| (name.to_ascii_lowercase(), value.trim().to_owned())).collect();
        let length = headers.get("content-length").map_or(Ok(0), |length| length.parse());
        let mut body = vec![0; length.map_err(io::Error::other)?];
        reader.read_exact(&mut body)?;
        Ok(Some(Self {
            method: method.to_owned(),
            path: decode(path.trim_start_matches('/')),
            query: query.map(|(name, value)| (name.to_owned(), decode(value))).collect(),
            headers,
            body,
        }))
    }
}

/// Decodes percent escapes.
fn decode(text: &str) -> String {
    percent_encoding::percent_decode_str(text).decode_utf8().expect("UTF-8").into_owned()
}

pub(super) struct Response {
    status: &'static str,
    headers: String,
    body: Vec<u8>,
}

impl Response {
    pub(super) fn new(status: &'static str, body: impl Into<Vec<u8>>) -> Self {
        Self { status, headers: String::new(), body: body.into() }
    }

    pub(super) fn with(self, name: &str, value: &str) -> Self {
        Self { headers: format!("{}{name}: {value}\r\n", self.headers), ..self }
    }

    pub(super) fn write(&self, mut stream: impl Write, is_head: bool) -> io::Result<()> {
        let head = format!(
            "HTTP/1.1 {}\r\n{}Content-Length: {}\r\n\r\n",
            self.status,
            self.headers,
            self.body.len()
        );
        stream.write_all(&[head.as_bytes(), if is_head { &[] } else { &self.body }].concat())
    }
}
