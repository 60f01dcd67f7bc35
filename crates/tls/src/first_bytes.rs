//! Describes what a client has sent first, as evidence for a failed handshake. It never repeats the bytes, which may be secrets.

use bytes::Buf as _;

/// The TLS extension that lists a client's versions (RFC 8446, section 4.2.1).
const SUPPORTED_VERSIONS: u16 = 43;

/// The protocol of a client's first bytes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum FirstBytes {
    /// A TLS record, with the versions of its `ClientHello` if that is complete.
    Tls(Vec<u16>),
    Http(&'static str),
    Other(&'static str),
}

fn skip(bytes: &mut &[u8], count: usize) -> Option<()> {
    *bytes = bytes.get(count..)?;
    Some(())
}

/// Reads the versions of a `ClientHello` that fits one record (RFC 8446, section 4.1.2).
fn versions(mut hello: &[u8]) -> Option<Vec<u16>> {
    skip(&mut hello, 9)?;
    let legacy = hello.try_get_u16().ok()?;
    skip(&mut hello, 32)?;
    // The session id, the cipher suites and the compression methods.
    for length_bytes in [1, 2, 1] {
        let length = hello.try_get_uint(length_bytes).ok()?;
        skip(&mut hello, length as usize)?;
    }
    hello = hello.get(2..).unwrap_or_default();
    while let (Ok(kind), Ok(length)) = (hello.try_get_u16(), hello.try_get_u16()) {
        if kind == SUPPORTED_VERSIONS {
            let (listed, _) = hello.get(1..length.into())?.as_chunks();
            return Some(listed.iter().copied().map(u16::from_be_bytes).collect());
        }
        skip(&mut hello, length.into())?;
    }
    Some(vec![legacy])
}

impl FirstBytes {
    pub(crate) fn of(bytes: &[u8]) -> Self {
        let starts = |prefixes: &[&str]| prefixes.iter().any(|prefix| bytes.starts_with(prefix.as_bytes()));
        match bytes {
            [22, 3, ..] => Self::Tls(versions(bytes).unwrap_or_default()),
            _ if starts(&["PRI * HTTP/2"]) => Self::Http("HTTP/2"),
            _ if starts(&["GET ", "HEAD ", "POST ", "PUT ", "OPTIONS "]) => Self::Http("HTTP/1"),
            _ if starts(&["PROXY ", "\r\n\r\n\0\r\nQUIT"]) => Self::Other("a header of the PROXY protocol"),
            _ if starts(&["CONNECT "]) => Self::Other("a request for an HTTP proxy"),
            _ => Self::Other("neither TLS nor HTTP"),
        }
    }

    /// Returns a clause.
    pub(crate) fn describe(&self) -> String {
        match self {
            Self::Http(version) => format!("its first bytes were {version} without TLS"),
            Self::Other(what) => format!("its first bytes were {what}"),
            Self::Tls(versions) => {
                let known = versions.iter().filter(|version| (0x301..=0x304).contains(*version)).take(4);
                match Vec::from_iter(known.map(|version| format!("1.{}", version - 0x301))) {
                    names if names.is_empty() => "it offered no known TLS version".to_owned(),
                    names => format!("it offered TLS {}", names.join(", ")),
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn protocols_and_versions_are_named_and_no_truncation_panics() {
        let start = [&[22, 3, 1, 0, 0, 1, 0, 0, 0, 3, 2][..], &[0; 32], &[0, 0, 2, 0, 47, 1, 0]].concat();
        let hello = [&start[..], &[0, 0, 0, 0, 0, 1, 9, 0, 43, 0, 7, 6, 10, 10, 3, 4, 3, 3]].concat();
        for (bytes, expected) in [
            (&start[..], "it offered TLS 1.1"),
            (&hello, "it offered TLS 1.3, 1.2"),
            (b"GET /secret HTTP/1.1", "its first bytes were HTTP/1 without TLS"),
            (b"PROXY TCP4 10.0.0.1", "its first bytes were a header of the PROXY protocol"),
        ] {
            assert_eq!(FirstBytes::of(bytes).describe(), expected);
        }
        assert!((0..hello.len()).all(|length| !FirstBytes::of(&hello[..length]).describe().contains("1.3")));
    }
}
