//! The TLS flags and their validation.

use std::path::PathBuf;

use clap::Args;
use pontoon_cluster::UsageError;
use pontoon_gateway::{TlsConfig, TlsFiles};
use pontoon_tls::Certificate;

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
