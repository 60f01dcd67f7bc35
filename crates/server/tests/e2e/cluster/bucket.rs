//! An in-memory S3 bucket for the continuous backup of one cluster.
//!
//! It implements only the requests that stores and `pontoon backup` send, and checks no signatures. It starts at once and
//! needs no Python, so every test can have one. The tests of the backup itself use a real server (`archive.rs`).

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::sync::{Arc, Mutex};

use axum::Router;
use axum::extract::{DefaultBodyLimit, State};
use axum::response::{IntoResponse as _, Response};
use bytes::Bytes;
use http::{Method, StatusCode, Uri, header};

use super::background::Task;

const NAME: &str = "backups";

/// A bucket on a loopback port. Dropping it stops the server.
pub(super) struct Bucket {
    port: u16,
    _server: Task,
}

impl Bucket {
    pub(super) fn start() -> Self {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
        listener.set_nonblocking(true).expect("a socket");
        let port = listener.local_addr().expect("bound").port();
        let router =
            Router::new().fallback(respond).layer(DefaultBodyLimit::disable()).with_state(Shared::default());
        let server = Task::spawn(async move {
            let listener = tokio::net::TcpListener::from_std(listener).expect("a socket");
            axum::serve(listener, router).await.expect("serves");
        });
        Self { port, _server: server }
    }

    pub(super) fn url(&self) -> String {
        format!("s3://{NAME}/cluster?endpoint=http://127.0.0.1:{}", self.port)
    }
}

type Shared = Arc<Mutex<Contents>>;
type Query = BTreeMap<String, String>;

#[derive(Default)]
struct Contents {
    objects: BTreeMap<String, Bytes>,
    /// The parts of each multipart upload, by upload id and part number.
    uploads: Vec<BTreeMap<usize, Bytes>>,
}

async fn respond(State(contents): State<Shared>, method: Method, uri: Uri, body: Bytes) -> Response {
    let pairs = uri.query().unwrap_or_default().split('&').map(|it| it.split_once('=').unwrap_or((it, "")));
    let query: Query = pairs.map(|(name, value)| (name.to_owned(), decode(value))).collect();
    let key = decode(uri.path()[1 + NAME.len()..].trim_start_matches('/'));
    let result = contents.lock().expect("no panic").execute(&method, key, &query, body);
    match result {
        Ok(body) => ([(header::ETAG, "\"1\"")], body).into_response(),
        Err(status) => status.into_response(),
    }
}

impl Contents {
    /// Executes a request, and returns the body of its response.
    fn execute(
        &mut self,
        method: &Method,
        key: String,
        query: &Query,
        body: Bytes,
    ) -> Result<Bytes, StatusCode> {
        let number = |name: &str| query.get(name).map(|text| text.parse::<usize>().expect("a number"));
        let mut xml = String::new();
        match (method.as_str(), number("uploadId")) {
            ("GET", None) if query.contains_key("list-type") => xml = self.list(query),
            ("GET", None) => return self.objects.get(&key).cloned().ok_or(StatusCode::NOT_FOUND),
            ("PUT", None) => _ = self.objects.insert(key, body),
            ("POST", None) if query.contains_key("delete") => {
                xml = self.delete(&String::from_utf8_lossy(&body));
            }
            ("POST", None) if query.contains_key("uploads") => {
                xml = format!("<Result><UploadId>{}</UploadId></Result>", self.uploads.len());
                self.uploads.push(BTreeMap::new());
            }
            ("PUT", Some(id)) => _ = self.uploads[id].insert(number("partNumber").expect("a part"), body),
            ("POST", Some(id)) => {
                let parts: Vec<_> = std::mem::take(&mut self.uploads[id]).into_values().collect();
                self.objects.insert(key, parts.concat().into());
                xml.push_str("<Result><ETag>1</ETag></Result>");
            }
            ("DELETE", Some(id)) => self.uploads[id].clear(),
            _ => return Err(StatusCode::METHOD_NOT_ALLOWED),
        }
        Ok(xml.into())
    }

    /// Lists all matching objects in one page.
    fn list(&self, query: &Query) -> String {
        let [prefix, after] =
            ["prefix", "start-after"].map(|name| query.get(name).map_or("", String::as_str));
        let (mut xml, mut directories) = (String::new(), BTreeSet::new());
        for (key, object) in self.objects.iter().filter(|(key, _)| key.as_str() > after) {
            let Some(rest) = key.strip_prefix(prefix) else { continue };
            if let Some((directory, _)) = query.get("delimiter").and_then(|it| rest.split_once(it.as_str())) {
                directories.insert(directory);
            } else {
                let time = "<LastModified>2026-01-01T00:00:00Z</LastModified>";
                let _ =
                    write!(xml, "<Contents><Key>{key}</Key><Size>{}</Size>{time}</Contents>", object.len());
            }
        }
        for directory in directories {
            let _ = write!(xml, "<CommonPrefixes><Prefix>{prefix}{directory}/</Prefix></CommonPrefixes>");
        }
        format!("<ListBucketResult>{xml}</ListBucketResult>")
    }

    fn delete(&mut self, request: &str) -> String {
        let mut xml = String::new();
        for (key, _) in request.split("<Key>").filter_map(|part| part.split_once("</Key>")) {
            self.objects.remove(key);
            let _ = write!(xml, "<Deleted><Key>{key}</Key></Deleted>");
        }
        format!("<DeleteResult>{xml}</DeleteResult>")
    }
}

/// Decodes the percent escapes of ASCII text.
fn decode(text: &str) -> String {
    let mut parts = text.split('%');
    let mut decoded = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        decoded.push(u8::from_str_radix(&part[..2], 16).expect("two hexadecimal digits").into());
        decoded.push_str(&part[2..]);
    }
    decoded
}
