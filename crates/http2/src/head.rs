//! Builds a request from its header fields (RFC 9113, section 8).

use http::uri::{Authority, PathAndQuery, Scheme};
use http::{HeaderName, HeaderValue, Method, Request, Uri, Version};

/// The name of the header that differs from one gRPC call to the next, whatever the service.
pub(crate) const TIMEOUT: &[u8] = b"grpc-timeout";

/// Returns whether a field is one of HTTP/1.1's connection-specific fields, which HTTP/2 forbids.
pub(crate) fn is_connection_specific(name: &[u8]) -> bool {
    matches!(name, b"connection" | b"keep-alive" | b"proxy-connection" | b"transfer-encoding" | b"upgrade")
}

/// Appends a header field of less than 64 KiB to `fields`. The encoding is canonical, so equal header lists
/// have equal bytes and can be looked up in a cache.
pub(crate) fn put_field(fields: &mut Vec<u8>, name: &[u8], value: &[u8]) {
    for text in [name, value] {
        fields.extend_from_slice(&(text.len() as u16).to_le_bytes());
        fields.extend_from_slice(text);
    }
}

fn take_text<'a>(fields: &mut &'a [u8]) -> Option<&'a [u8]> {
    let (length, rest) = fields.split_first_chunk()?;
    *fields = rest;
    fields.split_off(..usize::from(u16::from_le_bytes(*length)))
}

/// Parses `:authority`. gRPC clients do not always send a host there, and etcd ignores the field:
///
/// - etcd's clients 3.4 and 3.5.0 send a URL for a single endpoint, and `#initially=[…]` otherwise;
/// - gRPC's C core sends the whole address list of an `ipv4:` target.
///
/// If the value is a URL, its host is used. Any other unparsable value is treated as absent.
fn authority(value: &[u8]) -> Option<Authority> {
    let host = value.strip_prefix(b"http://").or_else(|| value.strip_prefix(b"https://"));
    host.unwrap_or(value).try_into().ok()
}

/// Parses the value of `content-length`.
pub(crate) fn content_length(value: &[u8]) -> Option<u64> {
    str::from_utf8(value).ok().filter(|text| !text.starts_with('+'))?.parse().ok()
}

/// Returns whether a field may appear in trailers. Pseudo-header fields may not.
pub(crate) fn is_valid_trailer(name: &[u8], value: &[u8]) -> bool {
    HeaderName::from_lowercase(name).is_ok()
        && HeaderValue::from_bytes(value).is_ok()
        && !is_connection_specific(name)
}

/// Builds the request from fields written by [`put_field`]. Returns `None` if the request is malformed.
pub(crate) fn parse(mut fields: &[u8]) -> Option<Request<()>> {
    let mut request = Request::new(());
    let [mut method, mut scheme, mut host, mut path] = [None; 4];
    while !fields.is_empty() {
        let (name, value) = (take_text(&mut fields)?, take_text(&mut fields)?);
        let pseudo = match name {
            b":method" => &mut method,
            b":scheme" => &mut scheme,
            b":authority" => &mut host,
            b":path" => &mut path,
            _ if is_connection_specific(name) || (name == b"te" && value != b"trailers") => return None,
            _ => {
                let name = HeaderName::from_lowercase(name).ok()?;
                request.headers_mut().try_append(name, HeaderValue::from_bytes(value).ok()?).ok()?;
                continue;
            }
        };
        if pseudo.replace(value).is_some() || !request.headers().is_empty() {
            return None;
        }
    }
    let mut uri = http::uri::Parts::default();
    let scheme = Scheme::try_from(scheme?).ok()?;
    if let Some(host) = host {
        // Control characters are malformed in every field.
        HeaderValue::from_bytes(host).ok()?;
        uri.authority = authority(host);
        uri.scheme = uri.authority.is_some().then_some(scheme);
    }
    uri.path_and_query = Some(PathAndQuery::try_from(path.filter(|path| !path.is_empty())?).ok()?);
    *request.uri_mut() = Uri::from_parts(uri).ok()?;
    *request.method_mut() = Method::from_bytes(method?).ok()?;
    *request.version_mut() = Version::HTTP_2;
    Some(request)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses a request from space-separated `name=value` header fields.
    fn parsed(said: &str) -> Option<Request<()>> {
        let mut fields = Vec::new();
        for (name, value) in said.split(' ').filter_map(|field| field.split_once('=')) {
            put_field(&mut fields, name.as_bytes(), value.as_bytes());
        }
        parse(&fields)
    }

    const MINIMAL: &str = ":method=POST :scheme=http :path=/a";

    #[test]
    fn a_host_may_be_named_by_a_url() {
        for host in ["db.test:1", "http://db.test:1", "https://db.test:1"] {
            assert_eq!(parsed(&format!("{MINIMAL} :authority={host}")).unwrap().uri(), "http://db.test:1/a");
        }
        assert_eq!(parsed(MINIMAL).unwrap().uri(), "/a");
    }

    #[test]
    fn an_unparsable_authority_counts_as_absent() {
        let hosts = [
            "#initially=[127.0.0.1:2379]",
            "10.0.0.1:1,10.0.0.2:2",
            "10.0.0.1:1%2C10.0.0.2:2",
            "/run/a.sock",
            "",
        ];
        for host in hosts {
            assert_eq!(parsed(&format!("{MINIMAL} :authority={host}")).expect(host).uri(), "/a");
        }
    }

    #[test]
    fn malformed_requests_are_none() {
        let more = [
            ":path=/b",
            ":status=200",
            ":authority=line\nbreak",
            "a=b :authority=c",
            "Upper=case",
            "connection=close",
            "te=gzip",
            "a=line\nbreak",
            "=nameless",
        ];
        for more in more {
            assert!(parsed(&format!("{MINIMAL} {more}")).is_none(), "{more}");
        }
        for less in [":scheme=http :path=/a", ":method=GET :path=/a", ":method=GET :scheme=http :path="] {
            assert!(parsed(less).is_none(), "{less}");
        }
    }
}
