//! The TLS flags and their validation.

use std::path::PathBuf;

use clap::Args;
use pontoon_common::UsageError;
use pontoon_gateway::{TlsConfig, TlsFiles};
use pontoon_tls::{Certificate, PolicyError, TlsPolicy, TlsVersion};

/// The flags of `pontoon serve` about TLS; without any, everything is plaintext.
#[derive(Args, Clone, Debug, Default)]
#[command(next_help_heading = "TLS")]
pub(crate) struct TlsArgs {
    /// Serve clients over TLS with this certificate (PEM, with the chain); also presented to other stores' client listeners
    #[arg(long, value_name = "FILE")]
    pub(crate) tls_cert: Option<PathBuf>,

    /// Private key of --tls-cert (PEM)
    #[arg(long, value_name = "FILE")]
    pub(crate) tls_key: Option<PathBuf>,

    /// CA certificates for verifying the certificates of stores and clients (PEM)
    #[arg(long, value_name = "FILE")]
    pub(crate) tls_ca: Option<PathBuf>,

    /// Require clients to present a certificate signed by --tls-ca
    #[arg(long)]
    pub(crate) tls_client_auth: bool,

    /// Use mutual TLS between stores with this certificate (PEM, with the chain)
    #[arg(long, value_name = "FILE")]
    pub(crate) tls_peer_cert: Option<PathBuf>,

    /// Private key of --tls-peer-cert (PEM)
    #[arg(long, value_name = "FILE")]
    pub(crate) tls_peer_key: Option<PathBuf>,

    /// CA certificates for verifying other stores' peer certificates (PEM)
    #[arg(long, value_name = "FILE")]
    pub(crate) tls_peer_ca: Option<PathBuf>,

    /// Do not trust a CA that has issued another CA of the same file, as a root has in the chain of an intermediate CA
    #[arg(long)]
    tls_ignore_parent_cas: bool,

    /// Lowest TLS version for clients and peers: TLS1.2 or TLS1.3 [default: TLS1.2]
    #[arg(long, value_name = "VERSION", value_parser = version)]
    tls_min_version: Option<VersionOrDefault>,

    /// Highest TLS version for clients and peers [default: TLS1.3]
    #[arg(long, value_name = "VERSION", value_parser = version)]
    tls_max_version: Option<VersionOrDefault>,

    /// Allow only these cipher suites, by their IANA names; a list without suites of TLS 1.3 restricts only TLS 1.2
    #[arg(long, value_name = "SUITE,..", value_delimiter = ',')]
    cipher_suites: Vec<String>,

    /// Serve --metrics-listen over TLS, with --tls-cert; /livez and /readyz also answer in plaintext
    #[arg(long)]
    pub(crate) metrics_tls: bool,

    /// Serve --metrics-listen over TLS, and require a client certificate that this CA has signed (PEM); /livez and /readyz
    /// also answer in plaintext, without one
    #[arg(long, value_name = "FILE")]
    pub(crate) metrics_client_ca: Option<PathBuf>,
}

/// A version flag's value. It is `None` if the value is empty, which etcd takes as the default.
#[derive(Clone, Copy, Debug)]
struct VersionOrDefault(Option<TlsVersion>);

fn version(text: &str) -> Result<VersionOrDefault, PolicyError> {
    Some(text).filter(|text| !text.is_empty()).map(str::parse).transpose().map(VersionOrDefault)
}

/// The TLS settings of the metrics listener.
#[derive(Clone, Debug)]
pub(crate) struct MetricsTls {
    pub(crate) certificate: Certificate,
    pub(crate) client_authority: Option<PathBuf>,
}

impl TlsArgs {
    /// Returns the allowed versions and cipher suites, and logs the listed suites that are never offered.
    pub(super) fn policy(&self) -> Result<TlsPolicy, UsageError> {
        let or = |flag: Option<VersionOrDefault>, default| flag.and_then(|flag| flag.0).unwrap_or(default);
        let versions =
            or(self.tls_min_version, TlsVersion::V1_2)..=or(self.tls_max_version, TlsVersion::V1_3);
        let policy = TlsPolicy::new(versions, &self.cipher_suites).map_err(|error| {
            UsageError::new(format!("--tls-min-version, --tls-max-version and --cipher-suites: {error}"))
        })?;
        if cfg!(feature = "aws-lc-rs") {
            tracing::info!("TLS uses {}", pontoon_tls::crypto_library());
        }
        if !policy.skipped().is_empty() {
            tracing::warn!(
                "--cipher-suites: {} are never offered, because they lack forward secrecy or an AEAD cipher, or FIPS \
                 mode excludes them",
                policy.skipped().join(", ")
            );
        }
        if policy != TlsPolicy::default() && self.tls_cert.is_none() && self.tls_peer_cert.is_none() {
            tracing::warn!(
                "the TLS versions and cipher suites have no effect without --tls-cert or --tls-peer-cert"
            );
        }
        Ok(policy.ignoring_parent_cas(self.tls_ignore_parent_cas))
    }

    /// Returns the settings of the metrics listener, if it has TLS. `has_listener` is whether there is one.
    pub(super) fn metrics(&self, has_listener: bool) -> Result<Option<MetricsTls>, UsageError> {
        let flag = match (&self.metrics_client_ca, self.metrics_tls) {
            (Some(_), _) => "--metrics-client-ca",
            (None, true) => "--metrics-tls",
            (None, false) => return Ok(None),
        };
        if !has_listener {
            return Err(UsageError::new(format!(
                "{flag} is given without --metrics-listen; give both, or neither"
            )));
        }
        let Some((chain, key)) = self.tls_cert.clone().zip(self.tls_key.clone()) else {
            return Err(UsageError::new(format!(
                "{flag} is given without --tls-cert, whose certificate that listener presents; give --tls-cert, --tls-key and --tls-ca too"
            )));
        };
        Ok(Some(MetricsTls {
            certificate: Certificate { chain, key },
            client_authority: self.metrics_client_ca.clone(),
        }))
    }
}

/// Builds the TLS configuration from the flags.
///
/// # Errors
/// Only some of the flags that belong together are given; the error names them.
pub(crate) fn tls_config(args: TlsArgs) -> Result<TlsConfig, UsageError> {
    let clients = side(["--tls-cert", "--tls-key", "--tls-ca"], [args.tls_cert, args.tls_key, args.tls_ca])?;
    let peers = side(
        ["--tls-peer-cert", "--tls-peer-key", "--tls-peer-ca"],
        [args.tls_peer_cert, args.tls_peer_key, args.tls_peer_ca],
    )?;
    if args.tls_client_auth && clients.is_none() {
        return Err(UsageError::new(
            "--tls-client-auth is given without --tls-cert; client certificates need TLS; give --tls-cert, \
             --tls-key and --tls-ca too",
        ));
    }
    Ok(TlsConfig { clients, client_auth: args.tls_client_auth, peers })
}

fn side(flags: [&str; 3], files: [Option<PathBuf>; 3]) -> Result<Option<TlsFiles>, UsageError> {
    let [chain, key, authority] = files;
    match (chain, key, authority) {
        (None, None, None) => Ok(None),
        (Some(chain), Some(key), Some(authority)) => {
            Ok(Some(TlsFiles { certificate: Certificate { chain, key }, authority }))
        }
        (chain, key, authority) => {
            let given = [chain.is_some(), key.is_some(), authority.is_some()];
            let of = |there: bool| {
                let named =
                    flags.iter().zip(given).filter(|(_, given)| *given == there).map(|(flag, _)| *flag);
                named.collect::<Vec<_>>().join(" and ")
            };
            Err(UsageError::new(format!(
                "{} without {}; TLS needs a certificate, its key and the CA that signs the other side's certificates; give all three",
                of(true),
                of(false)
            )))
        }
    }
}
