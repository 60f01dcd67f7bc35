//! The client whose path `explain` walks: its endpoints, its TLS files and its login.

use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use clap::Args;
use pontoon_common::diagnosis::time;
use pontoon_common::{Endpoint, HostPort, UsageError, now_ms};
use pontoon_proto::v1::HealthResponse;
use pontoon_tls::{Certificate, ClientTls, Summary};
use serde::Deserialize;
use tempfile::TempDir;

use super::{Failure, Fault, Outcome, Step};
use crate::login::Login;
use crate::{Global, units};

/// The names of the CA, the certificate and the key: as `keyspace credentials` writes them, and in a Kubernetes Secret.
const FILES: [&str; 3] = ["ca.pem", "client.pem", "client.key"];
const SECRET_FILES: [&str; 3] = ["ca.crt", "tls.crt", "tls.key"];
const SECRET_ENDPOINTS: &str = "endpoints";
/// Just below etcd's default limit on a request, and above the 1 MiB at which many proxies stop.
const LARGE_BYTES: u32 = 1400 << 10;
const LARGE_BYTES_MAX: u32 = 16 << 20;

/// The flags of `explain` that describe a client.
#[derive(Args, Debug)]
#[command(next_help_heading = "Try a client's path from this machine")]
pub(crate) struct PathArgs {
    /// The client's files: a directory from `keyspace credentials`, a mounted Secret, or the file of `--print secret`
    #[arg(long, value_name = "DIR|FILE")]
    credentials: Option<PathBuf>,
    /// The client's endpoints, as in its configuration [default: those in the Secret, or --endpoints]
    #[arg(long, alias = "client-endpoint", value_name = "URL,..", value_delimiter = ',', value_parser = Target::parse)]
    client_endpoints: Vec<Target>,
    /// The client's CA bundle [default: that of --credentials, or --cacert]
    #[arg(long, value_name = "FILE")]
    client_cacert: Option<PathBuf>,
    /// The client's certificate [default: that of --credentials; --cert if no client file is given]
    #[arg(long, value_name = "FILE", requires = "client_key")]
    client_cert: Option<PathBuf>,
    /// The private key of --client-cert
    #[arg(long, value_name = "FILE", requires = "client_cert")]
    client_key: Option<PathBuf>,
    /// Log in as this user of the keyspace, or as an owner with its token as the password
    #[arg(long, value_name = "NAME:PASSWORD")]
    user: Option<String>,
    /// Name the keyspace in each request, as Pontoon's own clients do. etcd's clients select it by host, port or certificate
    #[arg(long)]
    by_name: bool,
    /// A key that the client must be allowed to read; it need not exist [default: health]
    #[arg(long, value_name = "KEY", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    read_key: Option<String>,
    /// The size of the large request and the large response, at most 16MiB; 0 omits them [default: 1400KiB]
    #[arg(long, value_name = "SIZE", value_parser = large_bytes)]
    large_bytes: Option<u32>,
}

fn large_bytes(text: &str) -> Result<u32, String> {
    let bytes = u32::try_from(units::size(text)?).ok().filter(|bytes| *bytes <= LARGE_BYTES_MAX);
    bytes.ok_or_else(|| "give at most 16MiB".to_owned())
}

/// An endpoint as a client has it.
#[derive(Clone, Debug)]
pub(crate) struct Target {
    /// Whether its scheme is `https`; `None` without a scheme. As in etcd's client, `http` turns TLS off.
    is_tls: Option<bool>,
    pub(super) address: HostPort,
}

impl Target {
    fn parse(text: &str) -> Result<Self, String> {
        let (is_tls, address) = match text.trim().split_once("://") {
            None => (None, text.trim()),
            Some((scheme, rest)) if scheme.eq_ignore_ascii_case("https") => (Some(true), rest),
            Some((scheme, rest)) if scheme.eq_ignore_ascii_case("http") => (Some(false), rest),
            Some((scheme, _)) => {
                return Err(format!("the scheme {scheme} is not supported; give https://HOST:PORT"));
            }
        };
        Ok(Self { is_tls, address: address.trim_end_matches('/').parse()? })
    }
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let scheme = self.is_tls.map_or("", |is_tls| if is_tls { "https://" } else { "http://" });
        write!(f, "{scheme}{}", self.address)
    }
}

/// A client's TLS files.
#[derive(Debug, Default)]
pub(super) struct Files {
    ca: Option<PathBuf>,
    certificate: Option<Certificate>,
    /// Holds the files of a Secret's manifest. Only this user can read the directory.
    _unpacked: Option<TempDir>,
}

impl Files {
    pub(super) fn has_certificate(&self) -> bool {
        self.certificate.is_some()
    }

    /// Checks the files, and returns the TLS settings for `target` with a description of the client's identity.
    pub(super) fn load(&self, target: &Target) -> Outcome<(Option<ClientTls>, String)> {
        let failure = |what: String, next: &str| Failure::new(Step::Files, Fault::Files, what, next);
        let ca = match (&self.ca, target.is_tls) {
            (_, Some(false)) => return Ok((None, "none, because the endpoint is http://".to_owned())),
            (None, None) if self.certificate.is_none() => return Ok((None, "none".to_owned())),
            (None, _) => {
                let what = "TLS needs the CA of the stores' certificates, and none is given".to_owned();
                return Err(failure(what, "give the client's --credentials or --client-cacert"));
            }
            (Some(ca), _) => ca,
        };
        let tls = ClientTls::load(ca.clone(), self.certificate.clone()).map_err(|error| {
            failure(error.to_string(), "give the client a CA, a certificate and a key from the same run of `pontoon keyspace credentials`")
        })?;
        let Some(Certificate { chain, .. }) = &self.certificate else {
            return Ok((Some(tls), "a CA, and no client certificate".to_owned()));
        };
        let read = std::fs::read(chain).ok().and_then(|pem| Summary::read_pem(&pem));
        let Some((leaf, _)) = read.as_ref().and_then(|chain| chain.first()) else {
            return Ok((Some(tls), chain.display().to_string()));
        };
        if let Some(invalid) = invalidity(leaf) {
            let next = "check this machine's clock, or issue a new certificate: `pontoon keyspace credentials NAME --renew`";
            return Err(failure(format!("the client certificate {} {invalid}", chain.display()), next));
        }
        let (id, left) = (hex::encode(&leaf.key[..8]), time(leaf.ends_ms.saturating_sub(now_ms())));
        Ok((Some(tls), format!("certificate {id} of {:?}, valid for {left}", leaf.common_name)))
    }
}

/// Says why a certificate is not valid by this machine's clock; `None` if it is valid.
pub(super) fn invalidity(certificate: &Summary) -> Option<String> {
    match now_ms() {
        now if now > certificate.ends_ms => Some(format!("expired {} ago", time(now - certificate.ends_ms))),
        now if now < certificate.begins_ms => {
            Some(format!("is not valid yet, and becomes valid in {}", time(certificate.begins_ms - now)))
        }
        _ => None,
    }
}

/// The settings of a client.
#[derive(Debug)]
pub(crate) struct Client {
    pub(super) targets: Vec<Target>,
    pub(super) files: Files,
    pub(super) user: Option<(String, String)>,
    pub(super) login: Login,
    pub(super) by_name: bool,
    pub(super) read_key: Option<String>,
    pub(super) large_bytes: u32,
}

impl PathArgs {
    /// Returns whether the user has asked for a walk.
    pub(crate) fn is_given(&self) -> bool {
        self.has_client()
            || self.by_name
            || self.user.is_some()
            || self.read_key.is_some()
            || self.large_bytes.is_some()
    }

    /// Returns whether the flags give a client's own files or endpoints.
    fn has_client(&self) -> bool {
        [&self.credentials, &self.client_cacert, &self.client_cert].iter().any(|file| file.is_some())
            || !self.client_endpoints.is_empty()
    }

    /// Returns the described client. Without files and endpoints, that is the caller itself, which names the keyspace.
    pub(crate) fn client(&self, global: &Global) -> anyhow::Result<Client> {
        let (mut files, mut targets) =
            self.credentials.as_deref().map(read_credentials).transpose()?.unwrap_or_default();
        let pair = |chain: &Option<PathBuf>, key: &Option<PathBuf>| {
            Some(Certificate { chain: chain.clone()?, key: key.clone()? })
        };
        let has_files = self.credentials.is_some() || self.client_cacert.is_some();
        let own = pair(&global.cert, &global.key).filter(|_| !has_files && global.cacert.is_some());
        files.ca = self.client_cacert.clone().or(files.ca).or_else(|| global.cacert.clone());
        files.certificate = pair(&self.client_cert, &self.client_key).or(files.certificate).or(own);
        if !self.client_endpoints.is_empty() {
            targets.clone_from(&self.client_endpoints);
        }
        let user = self.user.as_deref().map(|user| user.split_once(':').unwrap_or((user, "")));
        Ok(Client {
            targets,
            files,
            user: user.map(|(name, password)| (name.to_owned(), password.to_owned())),
            login: if self.has_client() || user.is_some() { Login::default() } else { Login::new(global)? },
            by_name: self.by_name || !self.has_client(),
            read_key: self.read_key.clone(),
            large_bytes: self.large_bytes.unwrap_or(LARGE_BYTES),
        })
    }
}

impl Client {
    /// Returns the flags with which to ask the admin API. A tenant has no settings for it, so the client's stand in.
    pub(crate) fn for_admin_api(&self, global: &Global) -> Global {
        let mut global = global.clone();
        let is_default = global.endpoints == [Endpoint::Network(HostPort::loopback(2379))];
        if global.cacert.is_none() && is_default && !self.targets.is_empty() {
            global.endpoints = self.targets.iter().map(|target| target.address.clone().into()).collect();
        }
        if global.cacert.is_none() && self.targets.iter().all(|target| target.is_tls != Some(false)) {
            global.cacert.clone_from(&self.files.ca);
            (global.cert, global.key) = self.files.certificate.clone().map(|it| (it.chain, it.key)).unzip();
        }
        global
    }

    /// Gives a client without endpoints the command's own, or the stores' client addresses if those are Unix sockets.
    pub(crate) fn default_to(&mut self, global: &Global, health: Option<&HealthResponse>) {
        let target = |address| Target { is_tls: None, address };
        if self.targets.is_empty() {
            self.targets.extend(global.endpoints.iter().filter_map(|endpoint| match endpoint {
                Endpoint::Network(address) => Some(target(address.clone())),
                Endpoint::Unix(_) => None,
            }));
        }
        if self.targets.is_empty() {
            let stores = health.into_iter().flat_map(|health| &health.stores);
            self.targets.extend(stores.filter_map(|store| store.client.parse().ok()).map(target));
        }
    }
}

/// Reads `--credentials`, and returns the files with the endpoints that a Secret has.
fn read_credentials(path: &Path) -> anyhow::Result<(Files, Vec<Target>)> {
    let unusable = |why: &str| {
        UsageError::new(format!(
            "--credentials {}: {why}; give what `pontoon keyspace credentials` has written, or --client-cacert, --client-cert and \
             --client-key",
            path.display()
        ))
    };
    let mut unpacked = None;
    if !path.is_dir() {
        let text = pontoon_platform::text::read(path).map_err(|error| unusable(&error.to_string()))?;
        // The parser's error would quote the file, which holds a private key.
        let secrets: Vec<Secret> = serde_saphyr::from_multiple(&text)
            .map_err(|_| unusable("it is not the manifest of a Secret with `stringData`"))?;
        let dir = unpacked.insert(tempfile::tempdir().context("cannot create a temporary directory")?);
        for field in SECRET_FILES.into_iter().chain([SECRET_ENDPOINTS]) {
            if let Some(value) = secrets.iter().find_map(|secret| secret.string_data.get(field)) {
                std::fs::write(dir.path().join(field), value).context("cannot write a temporary file")?;
            }
        }
    }
    let dir = unpacked.as_ref().map_or(path, TempDir::path);
    let mut layouts = [FILES, SECRET_FILES].into_iter().map(|names| names.map(|name| dir.join(name)));
    let Some([ca, chain, key]) = layouts.find(|files| files.iter().any(|file| file.exists())) else {
        return Err(unusable("it has neither client.pem nor tls.crt, as a file or in `stringData`").into());
    };
    let endpoints = match pontoon_platform::text::read(&dir.join(SECRET_ENDPOINTS)) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => String::new(),
        read => read.map_err(|error| unusable(&format!("its endpoints cannot be read: {error}")))?,
    };
    let targets =
        endpoints.split(',').filter(|it| !it.trim().is_empty()).map(Target::parse).collect::<Result<_, _>>();
    let targets = targets.map_err(|why| unusable(&format!("its endpoints are invalid: {why}")))?;
    let files = Files {
        ca: Some(ca).filter(|ca| ca.exists()),
        certificate: Some(Certificate { chain, key }),
        _unpacked: unpacked,
    };
    Ok((files, targets))
}

/// The manifest of a Kubernetes Secret, in the form that `keyspace credentials` prints.
#[derive(Deserialize)]
struct Secret {
    #[serde(default, rename = "stringData")]
    string_data: BTreeMap<String, String>,
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_certificate_is_invalid_before_and_after_its_period() {
        let issued = pontoon_tls::issue::pinned("a", "a", Duration::from_secs(600)).expect("issued");
        let (mut certificate, _) = Summary::read_pem(issued.certificate.as_bytes()).expect("PEM").remove(0);
        assert_eq!(invalidity(&certificate), None);
        certificate.begins_ms = certificate.ends_ms;
        assert!(invalidity(&certificate).is_some_and(|why| why.starts_with("is not valid yet")));
        certificate.ends_ms = 0;
        assert!(invalidity(&certificate).is_some_and(|why| why.starts_with("expired")));
    }
}
