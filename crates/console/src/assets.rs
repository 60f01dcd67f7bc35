//! The static files of `assets/`, embedded in the binary.

use std::fmt::Write as _;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};

use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};

/// The content security policy: the page may load only its own files and call only its own store, and cannot parse strings as markup.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
                      base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; \
                      trusted-types 'none'";

struct Asset {
    name: &'static str,
    kind: &'static str,
    bytes: &'static [u8],
}

macro_rules! assets {
    ($($name:literal $kind:literal)*) => {
        &[$(Asset { name: $name, kind: $kind, bytes: include_bytes!(concat!("../assets/", $name)) }),*]
    };
}

const ASSETS: &[Asset] = assets! {
    "index.html" "text/html; charset=utf-8"
    "style.css" "text/css; charset=utf-8"
    "mark.svg" "image/svg+xml"
    "js/actions.js" "text/javascript; charset=utf-8"
    "js/api.js" "text/javascript; charset=utf-8"
    "js/app.js" "text/javascript; charset=utf-8"
    "js/chart.js" "text/javascript; charset=utf-8"
    "js/credentials.js" "text/javascript; charset=utf-8"
    "js/dialog.js" "text/javascript; charset=utf-8"
    "js/dom.js" "text/javascript; charset=utf-8"
    "js/format.js" "text/javascript; charset=utf-8"
    "js/kubernetes.js" "text/javascript; charset=utf-8"
    "js/login.js" "text/javascript; charset=utf-8"
    "js/parts.js" "text/javascript; charset=utf-8"
    "js/restore.js" "text/javascript; charset=utf-8"
    "js/settings.js" "text/javascript; charset=utf-8"
    "js/pages/audit.js" "text/javascript; charset=utf-8"
    "js/pages/backups.js" "text/javascript; charset=utf-8"
    "js/pages/events.js" "text/javascript; charset=utf-8"
    "js/pages/history.js" "text/javascript; charset=utf-8"
    "js/pages/keys.js" "text/javascript; charset=utf-8"
    "js/pages/keyspace.js" "text/javascript; charset=utf-8"
    "js/pages/keyspaces.js" "text/javascript; charset=utf-8"
    "js/pages/links.js" "text/javascript; charset=utf-8"
    "js/pages/moves.js" "text/javascript; charset=utf-8"
    "js/pages/operators.js" "text/javascript; charset=utf-8"
    "js/pages/overview.js" "text/javascript; charset=utf-8"
    "js/pages/store.js" "text/javascript; charset=utf-8"
    "js/pages/usage.js" "text/javascript; charset=utf-8"
};

/// The ETag of a file. It only has to be stable within one build.
fn tag(bytes: &[u8]) -> String {
    let mut hasher = DefaultHasher::new();
    bytes.hash(&mut hasher);
    let mut tag = String::new();
    let _ = write!(tag, "\"{:016x}\"", hasher.finish());
    tag
}

/// Serves a file. The empty name stands for `index.html`.
pub(crate) fn serve(name: &str, headers: &HeaderMap) -> Response {
    let name = if name.is_empty() { "index.html" } else { name };
    let Some(asset) = ASSETS.iter().find(|asset| asset.name == name) else {
        return (StatusCode::NOT_FOUND, "there is no such file; the console begins at /console/\n")
            .into_response();
    };
    let tag = tag(asset.bytes);
    let known = headers.get_all(header::IF_NONE_MATCH).iter().filter_map(|value| value.to_str().ok());
    let is_known =
        known.flat_map(|value| value.split(',')).any(|one| one.trim().trim_start_matches("W/") == tag);
    let mut response =
        if is_known { StatusCode::NOT_MODIFIED.into_response() } else { asset.bytes.into_response() };
    let response_headers = response.headers_mut();
    response_headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(asset.kind));
    if let Ok(tag) = HeaderValue::from_str(&tag) {
        response_headers.insert(header::ETAG, tag);
    }
    // Always revalidate: after an upgrade, the same address serves other files.
    response_headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-cache"));
    add_security_headers(response_headers);
    response
}

/// Adds the security headers that every response carries.
pub(crate) fn add_security_headers(headers: &mut HeaderMap) {
    headers.insert(header::CONTENT_SECURITY_POLICY, HeaderValue::from_static(POLICY));
    headers.insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    headers.insert(header::REFERRER_POLICY, HeaderValue::from_static("no-referrer"));
    headers.insert("cross-origin-resource-policy", HeaderValue::from_static("same-origin"));
    headers.insert("cross-origin-opener-policy", HeaderValue::from_static("same-origin"));
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::path::Path;

    use super::*;

    fn files(dir: &Path, within: &str, found: &mut BTreeSet<String>) {
        for entry in std::fs::read_dir(dir).expect("a directory").map(|entry| entry.expect("an entry")) {
            let name = format!("{within}{}", entry.file_name().to_str().expect("UTF-8"));
            if entry.path().is_dir() {
                files(&entry.path(), &format!("{name}/"), found);
            } else {
                found.insert(name);
            }
        }
    }

    #[test]
    fn every_file_is_served_and_its_references_exist() {
        let mut found = BTreeSet::new();
        files(&Path::new(env!("CARGO_MANIFEST_DIR")).join("assets"), "", &mut found);
        let served: BTreeSet<_> = ASSETS.iter().map(|asset| asset.name.to_owned()).collect();
        assert_eq!(served, found);
        let page = std::str::from_utf8(ASSETS[0].bytes).expect("UTF-8");
        for named in page.split(['"']).filter(|part| part.ends_with(".js") || part.ends_with(".css")) {
            assert!(served.contains(named), "{named}");
        }
    }

    #[test]
    fn nothing_comes_from_outside_and_no_text_becomes_markup() {
        for asset in ASSETS {
            let text = std::str::from_utf8(asset.bytes).expect("UTF-8");
            let text = text.replace("http://www.w3.org/2000/svg", "");
            for forbidden in [
                "http://",
                "https://",
                "innerHTML",
                "outerHTML",
                "insertAdjacentHTML",
                "eval(",
                "document.write",
            ] {
                assert!(!text.contains(forbidden), "{} has {forbidden}", asset.name);
            }
        }
    }

    #[test]
    fn a_matching_etag_gets_not_modified() {
        let first = serve("", &HeaderMap::new());
        assert_eq!(first.status(), StatusCode::OK);
        let tag = first.headers()[header::ETAG].clone();
        let again = HeaderMap::from_iter([(header::IF_NONE_MATCH, tag)]);
        assert_eq!(serve("", &again).status(), StatusCode::NOT_MODIFIED);
        assert_eq!(serve("style.css", &again).status(), StatusCode::OK);
        assert_eq!(serve("../Cargo.toml", &HeaderMap::new()).status(), StatusCode::NOT_FOUND);
    }
}
