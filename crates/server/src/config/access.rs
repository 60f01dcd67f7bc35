//! The flags that restrict access to the client ports.

use std::net::IpAddr;
use std::path::PathBuf;

use clap::Args;
use pontoon_common::{HostPort, OperatorToken, UsageError};
use pontoon_registry::check_operator_name;

/// The flags of `pontoon serve` about access. `--cors` and `--host-whitelist` have etcd's names.
#[derive(Args, Clone, Debug)]
pub(crate) struct AccessArgs {
    /// If the cluster never had an admin, add one that logs in with client certificates of this common name, and close `default` if it is unused
    #[arg(long, value_name = "NAME", value_parser = operator_name)]
    pub(crate) initial_admin: Option<String>,

    /// Allow listeners beyond loopback without TLS or client certificates, and let remote callers administer a cluster that has no admin
    #[arg(long)]
    pub(crate) insecure: bool,

    /// Allow --metrics-listen beyond loopback without client certificates; the metrics reveal the names of keyspaces
    #[arg(long)]
    pub(crate) open_metrics: bool,

    /// Has no effect. `pontoon init` of release 0.4 wrote it into every store's configuration file
    #[arg(long = "close-new-keyspaces", hide = true)]
    _close_new_keyspaces: bool,

    /// Join with the token in this file, from `pontoon store token`; a store that is already a member ignores it
    #[arg(long, value_name = "FILE")]
    join_token_file: Option<PathBuf>,

    /// Origins of web pages that may use the client ports, such as `https://ui.example`; `*`: all; `none`: no foreign one
    #[arg(long, value_name = "ORIGIN,..", value_delimiter = ',', default_value = "none", value_parser = origin)]
    pub(crate) cors: Vec<String>,

    /// Host names allowed in HTTP requests without TLS, to prevent DNS rebinding; `*.DOMAIN`: all subdomains; `*`: all
    /// [default: IP addresses, localhost, the stores' advertised hosts, and keyspaces' aliases]
    #[arg(long, value_name = "HOST,..", value_delimiter = ',', value_parser = host)]
    pub(crate) host_whitelist: Vec<String>,
}

impl AccessArgs {
    /// Reads the token of `--join-token-file`.
    pub(crate) fn join_token(&self) -> Result<Option<OperatorToken>, UsageError> {
        let Some(path) = &self.join_token_file else { return Ok(None) };
        let unusable = |why: String| {
            UsageError::new(format!(
                "--join-token-file {}: {why}; `pontoon store token --save-token FILE` writes one",
                path.display()
            ))
        };
        let text = pontoon_platform::text::read(path).map_err(|error| unusable(error.to_string()))?;
        OperatorToken::parse(text.trim()).map(Some).ok_or_else(|| unusable("it holds no token".to_owned()))
    }

    /// Checks the flags against `--tls-client-auth`.
    pub(crate) fn checked(self, client_auth: bool) -> Result<Self, UsageError> {
        if self.initial_admin.is_some() && !client_auth {
            return Err(UsageError::new(
                "--initial-admin is given without --tls-client-auth; that admin logs in with a client certificate; give both",
            ));
        }
        Ok(self)
    }
}

fn operator_name(name: &str) -> Result<String, String> {
    check_operator_name(name).map(|()| name.to_owned())
}

/// Parses a web origin into the form in which browsers send it. The value `none` is accepted too, and matches
/// no browser's origin.
fn origin(text: &str) -> Result<String, String> {
    let text = text.trim().trim_end_matches('/').to_ascii_lowercase();
    if text == "*" || text == "none" {
        return Ok(text);
    }
    match text.split_once("://") {
        Some((scheme, host)) if !scheme.is_empty() && !host.is_empty() && !host.contains(['/', '*', ' ']) => {
            let default_port = match scheme {
                "http" => ":80",
                "https" => ":443",
                _ => "",
            };
            Ok(text.strip_suffix(default_port).unwrap_or(&text).to_owned())
        }
        _ => Err("an origin is SCHEME://HOST[:PORT] without a path or wildcard, such as https://ui.example; or `*`, or `none`".into()),
    }
}

/// Parses a host name or an IP address.
fn host(text: &str) -> Result<String, String> {
    let text = text.trim().trim_end_matches('.').to_ascii_lowercase();
    if let Ok(address) = text.trim_matches(['[', ']']).parse::<IpAddr>() {
        return Ok(address.to_string());
    }
    let name = text.strip_prefix("*.").unwrap_or(&text);
    if text == "*"
        || !name.is_empty() && name.bytes().all(|b| b.is_ascii_alphanumeric() || b".-_".contains(&b))
    {
        return Ok(text);
    }
    Err(match text.parse::<HostPort>() {
        Ok(address) => format!("a host is allowed on every port; give {} without the port", address.host()),
        Err(_) => "a host is a name, an IP address, `*.DOMAIN` or `*`, without a scheme or a port".into(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_are_normalized_or_refused() {
        assert_eq!(origin("HTTPS://UI.example:443/").as_deref(), Ok("https://ui.example"));
        assert_eq!(origin("http://localhost:8080").as_deref(), Ok("http://localhost:8080"));
        for bad in ["ui.example", "https://ui.example/page", "https://*.example", ""] {
            assert!(origin(bad).is_err(), "{bad}");
        }
        assert_eq!(host("[::1]").as_deref(), Ok("::1"));
        assert_eq!(host("*.DB.example.").as_deref(), Ok("*.db.example"));
        assert!(host("db.example:2379").expect_err("a port").contains("without the port"));
        for bad in ["http://db.example", "*db.example", ""] {
            assert!(host(bad).is_err(), "{bad}");
        }
    }
}
