//! Header fields become a request (RFC 9113, section 8).

use http::uri::{Authority, PathAndQuery, Scheme};
use http::{HeaderName, HeaderValue, Method, Request, Uri, Version};

/// The only field of a gRPC call that differs from one call to the next.
pub(crate) const TIMEOUT: &[u8] = b"grpc-timeout";

/// Whether a field is about a connection of HTTP/1.1. HTTP/2 forbids those.
pub(crate) fn is_of_connection(name: &[u8]) -> bool {
    matches!(name, b"connection" | b"keep-alive" | b"proxy-connection" | b"transfer-encoding" | b"upgrade")
}

/// Appends a field of less than 64 KiB in a form in which equal lists of fields are equal bytes.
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

/// gRPC for Go in etcd's clients 3.4 and 3.5.0 names the host by a URL when an endpoint is asked by itself (`etcdctl endpoint status`
/// does). etcd takes that.
fn authority(said: &[u8]) -> Option<Authority> {
    let host = said.strip_prefix(b"http://").or_else(|| said.strip_prefix(b"https://"));
    host.unwrap_or(said).try_into().ok()
}

/// The request of fields that were [put](put_field); `None`: it is malformed.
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
            _ if is_of_connection(name) || (name == b"te" && value != b"trailers") => return None,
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
        (uri.scheme, uri.authority) = (Some(scheme), Some(authority(host)?));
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

    /// Fields as `name=value`, with a space between them.
    fn parsed(said: &str) -> Option<Request<()>> {
        let mut fields = Vec::new();
        for (name, value) in said.split(' ').filter_map(|field| field.split_once('=')) {
            put_field(&mut fields, name.as_bytes(), value.as_bytes());
        }
        parse(&fields)
    }

    const LEAST: &str = ":method=POST :scheme=http :path=/a";

    #[test]
    fn a_host_may_be_named_by_a_url() {
        for host in ["db.test:1", "http://db.test:1", "https://db.test:1"] {
            assert_eq!(parsed(&format!("{LEAST} :authority={host}")).unwrap().uri(), "http://db.test:1/a");
        }
        assert_eq!(parsed(LEAST).unwrap().uri(), "/a");
    }

    #[test]
    fn malformed_requests_are_none() {
        let more = [
            ":path=/b",
            ":status=200",
            ":authority=a/b",
            "a=b :authority=c",
            "Upper=case",
            "connection=close",
            "te=gzip",
            "a=line\nbreak",
            "=nameless",
        ];
        for more in more {
            assert!(parsed(&format!("{LEAST} {more}")).is_none(), "{more}");
        }
        for less in [":scheme=http :path=/a", ":method=GET :path=/a", ":method=GET :scheme=http :path="] {
            assert!(parsed(less).is_none(), "{less}");
        }
    }
}
