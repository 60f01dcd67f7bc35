//! Executes S3 requests on directories.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::fs::{self, File, Metadata};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

use super::http::{Request, Response};

/// While the root has a file of this name, objects have version ids. No older version is kept.
const VERSIONED: &str = "versioned";
const OK: &str = "200 OK";
/// The most entries in one page of a listing, as in S3.
const PAGE_ENTRIES: usize = 1000;

pub(super) struct Buckets {
    root: PathBuf,
    /// The parts of each multipart upload, by upload id and part number.
    uploads: Mutex<Vec<BTreeMap<usize, Vec<u8>>>>,
    next_file: AtomicU64,
}

fn error(status: &'static str, code: &str) -> Response {
    Response::new(status, format!("<Error><Code>{code}</Code><Message>{code}</Message></Error>"))
}

fn etag(file: &Metadata) -> String {
    format!("\"{:x}-{:x}-{:x}\"", file.len(), file.mtime(), file.mtime_nsec())
}

impl Buckets {
    pub(super) fn new(root: &Path) -> Self {
        Self { root: root.to_owned(), uploads: Mutex::default(), next_file: AtomicU64::new(0) }
    }

    pub(super) fn respond(&self, request: Request) -> Response {
        self.execute(request).unwrap_or_else(|failure| match failure.kind() {
            ErrorKind::NotFound | ErrorKind::NotADirectory | ErrorKind::IsADirectory => {
                error("404 Not Found", "NoSuchKey")
            }
            ErrorKind::AlreadyExists => error("412 Precondition Failed", "PreconditionFailed"),
            _ => error("500 Internal Server Error", "InternalError"),
        })
    }

    fn execute(&self, Request { method, path, query, headers, body }: Request) -> io::Result<Response> {
        let (bucket, file) =
            (self.root.join(path.split('/').next().unwrap_or_default()), self.root.join(&path));
        if !bucket.is_dir() {
            return Ok(error("404 Not Found", "NoSuchBucket"));
        }
        let number = |name: &str| query.get(name).map(|text| text.parse::<usize>().expect("a number"));
        let (uploads, is_new) =
            (|| self.uploads.lock().expect("no panic"), headers.contains_key("if-none-match"));
        Ok(match (&method[..], number("uploadId")) {
            ("GET", None) if query.contains_key("list-type") => Response::new(OK, list(&bucket, &query)?),
            ("GET" | "HEAD", None) => {
                let response = get(&file, headers.get("range"))?;
                if self.root.join(VERSIONED).exists() {
                    response.with("x-amz-version-id", "1")
                } else {
                    response
                }
            }
            ("PUT", None) => Response::new(OK, "").with("ETag", &self.put(&file, &body, is_new)?),
            ("POST", None) if query.contains_key("delete") => Response::new(OK, delete(&bucket, &body)),
            ("POST", None) if query.contains_key("uploads") => {
                let mut uploads = uploads();
                uploads.push(BTreeMap::new());
                Response::new(OK, format!("<Result><UploadId>{}</UploadId></Result>", uploads.len() - 1))
            }
            ("PUT", Some(id)) => {
                uploads()[id].insert(number("partNumber").expect("a part"), body);
                Response::new(OK, "").with("ETag", "\"part\"")
            }
            ("POST", Some(id)) => {
                let parts: Vec<_> = std::mem::take(&mut uploads()[id]).into_values().collect();
                if parts.is_empty() {
                    return Ok(error("404 Not Found", "NoSuchUpload"));
                }
                Response::new(
                    OK,
                    format!("<Result><ETag>{}</ETag></Result>", self.put(&file, &parts.concat(), is_new)?),
                )
            }
            ("DELETE", Some(id)) => {
                uploads()[id].clear();
                Response::new("204 No Content", "")
            }
            _ => error("405 Method Not Allowed", "MethodNotAllowed"),
        })
    }

    /// Stores an object atomically, and returns its ETag. With `is_new`, fails if the object exists.
    fn put(&self, file: &Path, bytes: &[u8], is_new: bool) -> io::Result<String> {
        let incoming =
            self.root.join(format!(".incoming-{}", self.next_file.fetch_add(1, Ordering::Relaxed)));
        fs::write(&incoming, bytes)?;
        let etag = etag(&fs::metadata(&incoming)?);
        fs::create_dir_all(file.parent().expect("it is in a bucket"))?;
        let stored = if is_new { fs::hard_link(&incoming, file) } else { fs::rename(&incoming, file) };
        let _ = fs::remove_file(incoming);
        stored.map(|()| etag)
    }
}

/// Reads an object, or the part that a header such as `bytes=0-99` names.
fn get(path: &Path, range: Option<&String>) -> io::Result<Response> {
    let file = File::open(path)?;
    let metadata = file.metadata()?;
    let (length, range) =
        (metadata.len(), range.and_then(|range| range.strip_prefix("bytes=")?.split_once('-')));
    let (from, to) = range.map_or((0, length), |(first, last)| {
        (
            first.parse().expect("an offset"),
            last.parse().map_or(length, |last: u64| length.min(last.saturating_add(1))),
        )
    });
    if range.is_some() && from >= length {
        return Ok(error("416 Range Not Satisfiable", "InvalidRange"));
    }
    let mut bytes = vec![0; usize::try_from(to - from).expect("it fits in memory")];
    file.read_exact_at(&mut bytes, from)?;
    let response = match range {
        Some(_) => Response::new("206 Partial Content", bytes)
            .with("Content-Range", &format!("bytes {from}-{}/{length}", to - 1)),
        None => Response::new(OK, bytes),
    };
    Ok(response.with("ETag", &etag(&metadata)))
}

/// Adds the files below `directory`, which is empty or ends with a slash, to `found`. Skips those that vanish meanwhile.
fn walk(bucket: &Path, directory: &str, found: &mut BTreeMap<String, Metadata>) {
    for entry in fs::read_dir(bucket.join(directory)).into_iter().flatten().flatten() {
        let key = format!("{directory}{}", entry.file_name().to_string_lossy());
        match entry.metadata() {
            Ok(metadata) if metadata.is_dir() => walk(bucket, &format!("{key}/"), found),
            Ok(metadata) => _ = found.insert(key, metadata),
            Err(_) => {}
        }
    }
}

fn list(bucket: &Path, query: &BTreeMap<String, String>) -> io::Result<String> {
    let [prefix, delimiter, start_after, token] =
        ["prefix", "delimiter", "start-after", "continuation-token"]
            .map(|name| query.get(name).map_or("", String::as_str));
    let mut found = BTreeMap::new();
    walk(bucket, &prefix[..prefix.rfind('/').map_or(0, |at| at + 1)], &mut found);
    // A common prefix has no metadata.
    let mut entries = BTreeMap::new();
    for (key, metadata) in
        found.iter().filter(|(key, _)| key.starts_with(prefix) && key.as_str() > start_after)
    {
        match key[prefix.len()..].find(delimiter).filter(|_| !delimiter.is_empty()) {
            Some(at) => entries.insert(&key[..prefix.len() + at + delimiter.len()], None),
            None => entries.insert(key.as_str(), Some(metadata)),
        };
    }
    entries.retain(|key, _| *key > token);
    let (mut objects, mut rest) = (String::new(), String::new());
    for (key, metadata) in entries.iter().take(PAGE_ENTRIES) {
        let _ = match metadata {
            Some(file) => write!(
                objects,
                "<Contents><Key>{key}</Key><Size>{}</Size><LastModified>{}</LastModified></Contents>",
                file.len(),
                humantime::format_rfc3339_millis(file.modified()?)
            ),
            None => write!(rest, "<CommonPrefixes><Prefix>{key}</Prefix></CommonPrefixes>"),
        };
    }
    if let Some(last) = entries.keys().nth(PAGE_ENTRIES - 1).filter(|_| entries.len() > PAGE_ENTRIES) {
        let _ = write!(rest, "<NextContinuationToken>{last}</NextContinuationToken>");
    }
    Ok(format!("<ListBucketResult>{objects}{rest}</ListBucketResult>"))
}

fn delete(bucket: &Path, request: &[u8]) -> String {
    let mut deleted = String::new();
    for (key, _) in
        String::from_utf8_lossy(request).split("<Key>").filter_map(|part| part.split_once("</Key>"))
    {
        // S3 also reports a missing object as deleted.
        let _ = fs::remove_file(bucket.join(key));
        let _ = write!(deleted, "<Deleted><Key>{key}</Key></Deleted>");
    }
    format!("<DeleteResult>{deleted}</DeleteResult>")
}
