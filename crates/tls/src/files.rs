//! Reads certificates, keys and CAs from files.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustls::RootCertStore;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::CertifiedKey;

/// The paths of a certificate and its key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Certificate {
    /// The PEM file with the certificate, followed by its intermediate CAs.
    pub chain: PathBuf,
    /// The PEM file with the unencrypted private key (PKCS #8, PKCS #1 or SEC 1).
    pub key: PathBuf,
}

/// An error in the certificate files.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// A file is unreadable or invalid.
    #[error("{}: {what}", path.display())]
    File {
        /// The unreadable or invalid file.
        path: PathBuf,
        /// The problem with the file.
        what: String,
    },
    /// The certificate and the key do not match.
    #[error("{} and {}: {what}", chain.display(), key.display())]
    Pair {
        /// The certificate's file.
        chain: PathBuf,
        /// The key's file.
        key: PathBuf,
        /// The reason why the certificate and the key do not match.
        what: String,
    },
}

fn file_error(path: &Path, what: impl Into<String>) -> TlsError {
    TlsError::File { path: path.to_owned(), what: what.into() }
}

pub(crate) fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let found = CertificateDer::pem_file_iter(path)
        .and_then(Iterator::collect::<Result<Vec<_>, _>>)
        .map_err(|error| file_error(path, format!("cannot be read as PEM certificates: {error}")))?;
    if found.is_empty() {
        return Err(file_error(
            path,
            "holds no certificate; it must hold at least one in PEM (BEGIN CERTIFICATE)",
        ));
    }
    Ok(found)
}

/// Reads the CAs in a file.
pub(crate) fn authorities(path: &Path) -> Result<Arc<RootCertStore>, TlsError> {
    let mut roots = RootCertStore::empty();
    for certificate in certificates(path)? {
        roots.add(certificate).map_err(|error| {
            file_error(path, format!("holds a certificate that cannot be an authority: {error}"))
        })?;
    }
    Ok(Arc::new(roots))
}

impl Certificate {
    /// Reads the certificate and its private key, and checks that they belong together.
    pub(crate) fn read(&self) -> Result<Arc<CertifiedKey>, TlsError> {
        let chain = certificates(&self.chain)?;
        let key = PrivateKeyDer::from_pem_file(&self.key).map_err(|error| {
            file_error(&self.key, format!("cannot be read as a PEM private key: {error}"))
        })?;
        CertifiedKey::from_der(chain, key, &provider()).map(Arc::new).map_err(|error| TlsError::Pair {
            chain: self.chain.clone(),
            key: self.key.clone(),
            what: format!("do not belong together: {error}"),
        })
    }
}

pub(crate) fn provider() -> Arc<rustls::crypto::CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}
