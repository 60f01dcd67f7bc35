//! Reads certificates, keys and CAs from files.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::CertifiedKey;

use crate::crypto::{SUPPORTED, provider};
use crate::policy::TlsPolicy;
use crate::summary::Summary;
use crate::verify::{Authorities, is_supported_key, parse};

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

pub(crate) fn file_error(path: &Path, what: impl Into<String>) -> TlsError {
    TlsError::File { path: path.to_owned(), what: what.into() }
}

fn read_pem(path: &Path) -> Result<Vec<u8>, TlsError> {
    pontoon_platform::text::read(path)
        .map(String::into_bytes)
        .map_err(|error| file_error(path, format!("cannot be read: {error}")))
}

pub(crate) fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let found = CertificateDer::pem_slice_iter(&read_pem(path)?)
        .collect::<Result<Vec<_>, _>>()
        .map_err(|error| file_error(path, format!("cannot be read as PEM certificates: {error}")))?;
    if found.is_empty() {
        return Err(file_error(
            path,
            "holds no certificate; it must hold at least one in PEM (BEGIN CERTIFICATE)",
        ));
    }
    Ok(found)
}

/// Reads the CAs in a file. A bundle may include CAs with unsupported keys, but not only those.
pub(crate) fn authorities(path: &Path, policy: &TlsPolicy) -> Result<Arc<Authorities>, TlsError> {
    let mut found = certificates(path)?;
    if policy.ignores_parent_cas {
        let intermediates = found.iter().filter_map(|ca| Summary::read(ca)).filter(|ca| !ca.is_root);
        let parents: Vec<_> = intermediates.filter_map(|ca| ca.issuer_digests.first().copied()).collect();
        found.retain(|ca| {
            Summary::read(ca).is_none_or(|ca| !parents.iter().any(|it| ca.subject_digests.contains(it)))
        });
    }
    if found.iter().all(|ca| parse(ca).is_some_and(|ca| !is_supported_key(ca.public_key()))) {
        return Err(file_error(path, format!("holds only CAs whose keys are not supported; {SUPPORTED}")));
    }
    Authorities::new(found).map(Arc::new).map_err(|error| {
        file_error(path, format!("holds a certificate that cannot be an authority: {error}"))
    })
}

impl Certificate {
    /// Reads the certificate and its private key, and checks that they belong together.
    pub(crate) fn read(&self) -> Result<Arc<CertifiedKey>, TlsError> {
        let (chain, pem) = (certificates(&self.chain)?, read_pem(&self.key)?);
        let key = PrivateKeyDer::from_pem_slice(&pem).map_err(|error| {
            let is_encrypted = String::from_utf8_lossy(&pem).contains("ENCRYPTED");
            let why = if is_encrypted {
                "it is encrypted; decrypt it with `openssl pkey`".into()
            } else {
                error.to_string()
            };
            file_error(&self.key, format!("cannot be read as a PEM private key: {why}"))
        })?;
        let key = provider().key_provider.load_private_key(key).map_err(|_| {
            file_error(
                &self.key,
                format!("holds a private key that is damaged or not supported; {SUPPORTED}"),
            )
        })?;
        // rustls has the same comparison, but cannot parse X.509 v1.
        let leaf = chain.first().and_then(|leaf| parse(leaf));
        let leaf = leaf.ok_or_else(|| file_error(&self.chain, "is not an X.509 certificate"))?;
        if key.public_key().is_some_and(|public| public.as_ref() != leaf.public_key().raw) {
            return Err(TlsError::Pair {
                chain: self.chain.clone(),
                key: self.key.clone(),
                what: "do not belong together: the first certificate is for another key".to_owned(),
            });
        }
        Ok(Arc::new(CertifiedKey::new(chain, key)))
    }
}
