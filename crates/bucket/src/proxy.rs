//! HTTP proxies, as `HTTP_PROXY`, `HTTPS_PROXY`, `ALL_PROXY` and `NO_PROXY` configure them.

use std::io;
use std::net::IpAddr;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use http::{HeaderValue, Uri};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};

use crate::Env;

/// The size limit of a proxy's response to `CONNECT`.
const RESPONSE_BYTES_MAX: usize = 16 << 10;

/// The hosts that serve a machine's own credentials, as entries of `NO_PROXY`. A proxy cannot reach them, or would get its own
/// machine's credentials.
const CREDENTIAL_HOSTS: [&str; 3] = ["169.254.0.0/16", "fd00:ec2::/32", "metadata.google.internal"];
/// The variables that name further such hosts.
const CREDENTIAL_ENDPOINTS: [&str; 4] = [
    "AWS_CONTAINER_CREDENTIALS_FULL_URI",
    "AWS_EC2_METADATA_SERVICE_ENDPOINT",
    "GCE_METADATA_HOST",
    "IDENTITY_ENDPOINT",
];

/// One proxy. It has no `Debug`, because of its password.
#[derive(Clone)]
pub(crate) struct Proxy {
    /// `HOST:PORT`.
    pub(crate) address: String,
    pub(crate) authorization: Option<HeaderValue>,
}

impl Proxy {
    fn parse(url: &str) -> Option<Self> {
        let (scheme, rest) = url.trim().split_once("://").unwrap_or_else(|| ("http", url.trim()));
        let (login, host) = rest.rsplit_once('@').map_or((None, rest), |(login, host)| (Some(login), host));
        let uri: Uri =
            format!("http://{host}").parse().ok().filter(|_| scheme.eq_ignore_ascii_case("http"))?;
        let basic = |login| format!("Basic {}", BASE64_STANDARD.encode(percent_decoded(login))).parse().ok();
        let address = format!("{}:{}", uri.host()?, uri.port_u16().unwrap_or(80));
        Some(Self { address, authorization: login.and_then(basic) })
    }

    /// Asks the proxy at the other end of `stream` for a tunnel to `target`, which is `HOST:PORT`.
    pub(crate) async fn tunnel(
        &self,
        stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
        target: &str,
    ) -> io::Result<()> {
        let login = self.authorization.as_ref().and_then(|value| value.to_str().ok());
        let login = login.map(|value| format!("Proxy-Authorization: {value}\r\n")).unwrap_or_default();
        stream
            .write_all(format!("CONNECT {target} HTTP/1.1\r\nHost: {target}\r\n{login}\r\n").as_bytes())
            .await?;
        // Read single bytes, so that nothing of the tunnel is consumed.
        let mut response = Vec::new();
        while !response.ends_with(b"\r\n\r\n") && response.len() < RESPONSE_BYTES_MAX {
            response.push(stream.read_u8().await?);
        }
        let response = String::from_utf8_lossy(&response);
        let status = response.lines().next().unwrap_or_default();
        if status.split(' ').nth(1).is_some_and(|code| code.starts_with('2')) {
            return Ok(());
        }
        Err(io::Error::other(format!("the proxy {} refuses a tunnel to {target}: {status}", self.address)))
    }
}

fn percent_decoded(text: &str) -> Vec<u8> {
    let mut parts = text.split('%');
    let mut decoded = parts.next().unwrap_or_default().as_bytes().to_vec();
    for part in parts {
        match part.get(..2).and_then(|digits| u8::from_str_radix(digits, 16).ok()) {
            Some(byte) => decoded.extend([byte].iter().chain(&part.as_bytes()[2..])),
            None => decoded.extend([b'%'].iter().chain(part.as_bytes())),
        }
    }
    decoded
}

/// The proxy settings of the environment.
#[derive(Clone, Default)]
pub(crate) struct Proxies {
    http: Option<Proxy>,
    https: Option<Proxy>,
    exceptions: Vec<String>,
}

impl Proxies {
    /// Reads the variables. As in curl, the lower-case names take precedence.
    pub(crate) fn new(env: &Env<'_>) -> Result<Self, String> {
        let variable = |name: &str| env(&name.to_ascii_lowercase()).or_else(|| env(name));
        let proxy = |name: &str| match variable(name) {
            Some(url) => Proxy::parse(&url).map(Some).ok_or_else(|| {
                format!("{name} cannot be used; write http://HOST:PORT or http://USER:PASSWORD@HOST:PORT")
            }),
            // `ALL_PROXY` often names a SOCKS proxy that is meant for other programs.
            None => Ok(variable("ALL_PROXY").and_then(|url| Proxy::parse(&url))),
        };
        let exceptions = variable("NO_PROXY").unwrap_or_default().to_ascii_lowercase();
        let listed = exceptions.split([',', ' ']).filter(|entry| !entry.is_empty());
        let mut exceptions: Vec<_> = listed.chain(CREDENTIAL_HOSTS).map(str::to_owned).collect();
        exceptions.extend(CREDENTIAL_ENDPOINTS.into_iter().filter_map(|name| {
            let uri = env(name)?.parse::<Uri>().ok().filter(|uri| uri.scheme_str() != Some("https"))?;
            Some(host_and_port(&uri)?.1)
        }));
        Ok(Self { http: proxy("HTTP_PROXY")?, https: proxy("HTTPS_PROXY")?, exceptions })
    }

    /// Returns the proxy for a request.
    pub(crate) fn of(&self, uri: &Uri) -> Option<&Proxy> {
        let (host, with_port) = host_and_port(uri)?;
        let is_direct =
            self.exceptions.iter().any(|entry| is_excepted(&host, entry) || is_excepted(&with_port, entry));
        if uri.scheme_str() == Some("https") { &self.https } else { &self.http }
            .as_ref()
            .filter(|_| !is_direct)
    }
}

/// Returns `HOST` and `HOST:PORT`, in lower case and without brackets.
fn host_and_port(uri: &Uri) -> Option<(String, String)> {
    let host = uri.host()?.trim_matches(['[', ']']).to_ascii_lowercase();
    let default_port = if uri.scheme_str() == Some("https") { 443 } else { 80 };
    let with_port = format!("{host}:{}", uri.port_u16().unwrap_or(default_port));
    Some((host, with_port))
}

/// Whether an entry of `NO_PROXY` covers a host: `*`, a domain with its subdomains, an address or a network.
fn is_excepted(host: &str, entry: &str) -> bool {
    let domain = entry.trim_start_matches(['*', '.']).trim_matches(['[', ']']);
    let in_domain = host.strip_suffix(domain).is_some_and(|rest| rest.is_empty() || rest.ends_with('.'));
    entry == "*" || in_domain || in_network(host, entry)
}

fn in_network(host: &str, network: &str) -> bool {
    let Some((address, bits)) = network.split_once('/') else { return false };
    let (difference, width) = match (host.parse(), address.parse()) {
        (Ok(IpAddr::V4(a)), Ok(IpAddr::V4(b))) => ((a.to_bits() ^ b.to_bits()).leading_zeros(), 32),
        (Ok(IpAddr::V6(a)), Ok(IpAddr::V6(b))) => ((a.to_bits() ^ b.to_bits()).leading_zeros(), 128),
        _ => return false,
    };
    bits.parse::<u32>().is_ok_and(|bits| bits <= width && difference >= bits)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_variables_select_a_proxy_by_scheme_and_host() {
        let variables = [
            ("HTTP_PROXY", "plain.test:3128"),
            ("https_proxy", "http://ann:p%40ss@secure.test/"),
            ("IDENTITY_ENDPOINT", "http://identity.test:41741/msi/token"),
            ("NO_PROXY", ".corp.test, 10.0.0.0/8,one.test:9000"),
        ];
        let env =
            |name: &str| variables.iter().find(|(known, _)| *known == name).map(|(_, it)| (*it).to_owned());
        let proxies = Proxies::new(&env).expect("valid");
        for (url, expected) in [
            ("http://s3.test", Some("plain.test:3128")),
            ("https://s3.test", Some("secure.test:80")),
            ("https://s3.corp.test", None),
            ("https://mycorp.test", Some("secure.test:80")),
            ("http://10.1.2.3:9000", None),
            ("http://one.test:9000", None),
            ("http://identity.test:41741/msi/token?resource=x", None),
            ("http://identity.test", Some("plain.test:3128")),
            ("http://one.test", Some("plain.test:3128")),
        ] {
            assert_eq!(
                proxies.of(&url.parse().expect("a URL")).map(|it| it.address.as_str()),
                expected,
                "{url}"
            );
        }
        assert_eq!(proxies.https.and_then(|it| it.authorization).expect("a login"), "Basic YW5uOnBAc3M=");
        assert!(Proxies::new(&|_| Some("socks5://proxy.test".into())).is_err());
    }

    #[tokio::test]
    async fn a_tunnel_begins_after_the_response_and_a_refusal_is_reported() {
        let proxy = Proxy::parse("proxy.test:3128").expect("valid");
        for (status, is_open) in [("200 OK", true), ("407 Proxy Authentication Required", false)] {
            let (mut near, mut far) = tokio::io::duplex(1024);
            far.write_all(format!("HTTP/1.1 {status}\r\n\r\nx").as_bytes()).await.expect("fits");
            let opened = proxy.tunnel(&mut near, "s3.test:443").await;
            assert_eq!(
                opened.map_err(|error| error.to_string().contains(status)),
                if is_open { Ok(()) } else { Err(true) }
            );
            assert_eq!(near.read_u8().await.expect("left"), b'x');
        }
    }
}
