//! HTTP proxies, as `HTTP_PROXY`, `HTTPS_PROXY`, `ALL_PROXY` and `NO_PROXY` configure them.

use http::Uri;
use hyper_util::client::proxy::matcher::Matcher;
use reqwest::Url;

use crate::Env;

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

/// Parses a proxy's URL, in which `http://` is optional.
fn parse(url: &str) -> Option<Url> {
    let scheme = if url.contains("://") { "" } else { "http://" };
    Url::parse(&format!("{scheme}{}", url.trim())).ok().filter(|url| url.scheme() == "http")
}

/// The proxy settings of the environment. They have no `Debug`, because of the proxies' passwords.
pub(crate) struct Proxies {
    http: Option<Url>,
    https: Option<Url>,
    matcher: Matcher,
    /// The exceptions as text, for those of the form `HOST:PORT`, which `matcher` does not support.
    exceptions: Vec<String>,
}

impl Proxies {
    /// Reads the variables. As in curl, the lower-case names take precedence.
    pub(crate) fn new(env: &Env<'_>) -> Result<Self, String> {
        let variable = |name: &str| env(&name.to_ascii_lowercase()).or_else(|| env(name));
        let proxy = |name: &str| match variable(name) {
            Some(url) => parse(&url).map(Some).ok_or_else(|| {
                format!("{name} cannot be used; write http://HOST:PORT or http://USER:PASSWORD@HOST:PORT")
            }),
            // `ALL_PROXY` often names a SOCKS proxy that is meant for other programs.
            None => Ok(variable("ALL_PROXY").and_then(|url| parse(&url))),
        };
        let (http, https) = (proxy("HTTP_PROXY")?, proxy("HTTPS_PROXY")?);
        let listed = variable("NO_PROXY").unwrap_or_default().to_ascii_lowercase();
        let listed = listed.split([',', ' ']).map(|entry| entry.trim_start_matches("*."));
        let mut exceptions: Vec<_> = listed.chain(CREDENTIAL_HOSTS).map(str::to_owned).collect();
        exceptions.extend(CREDENTIAL_ENDPOINTS.into_iter().filter_map(|name| {
            host_and_port(&env(name)?.parse::<Uri>().ok().filter(|uri| uri.scheme_str() != Some("https"))?)
        }));
        let [to_http, to_https] = [&http, &https].map(|url| url.as_ref().map_or("", Url::as_str));
        let matcher = Matcher::builder().http(to_http).https(to_https).no(exceptions.join(",")).build_lossy();
        Ok(Self { http, https, matcher, exceptions })
    }

    /// Returns the proxy for a request.
    pub(crate) fn of(&self, uri: &Uri) -> Option<&Url> {
        self.matcher.intercept(uri)?;
        let proxy = if uri.scheme_str() == Some("https") { &self.https } else { &self.http };
        proxy.as_ref().filter(|_| host_and_port(uri).is_none_or(|it| !self.exceptions.contains(&it)))
    }
}

/// Returns `HOST:PORT`, in lower case.
fn host_and_port(uri: &Uri) -> Option<String> {
    let default_port = if uri.scheme_str() == Some("https") { 443 } else { 80 };
    Some(format!("{}:{}", uri.host()?.to_ascii_lowercase(), uri.port_u16().unwrap_or(default_port)))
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
            ("NO_PROXY", ".corp.test, 10.0.0.0/8,one.test:9000 *.lab.test"),
        ];
        let env =
            |name: &str| variables.iter().find(|(known, _)| *known == name).map(|(_, it)| (*it).to_owned());
        let proxies = Proxies::new(&env).expect("valid");
        for (url, expected) in [
            ("http://s3.test", Some("plain.test:3128")),
            ("https://s3.test", Some("secure.test:80")),
            ("https://s3.corp.test", None),
            ("https://mycorp.test", Some("secure.test:80")),
            ("https://s3.lab.test", None),
            ("http://10.1.2.3:9000", None),
            ("http://one.test:9000", None),
            ("http://identity.test:41741/msi/token?resource=x", None),
            ("http://identity.test", Some("plain.test:3128")),
            ("http://one.test", Some("plain.test:3128")),
        ] {
            let proxy = proxies.of(&url.parse().expect("a URL"));
            let address = proxy.and_then(|proxy| host_and_port(&proxy.as_str().parse().ok()?));
            assert_eq!(address.as_deref(), expected, "{url}");
        }
        assert!(Proxies::new(&|_| Some("socks5://proxy.test".into())).is_err());
    }
}
