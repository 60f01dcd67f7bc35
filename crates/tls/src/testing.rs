//! Generates CAs and certificates for tests. Requires the feature `testing`.

use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair, SanType};

use crate::Certificate;
use crate::issue::new_key;

/// A CA for tests.
#[derive(Debug)]
pub struct Authority(CertifiedIssuer<'static, KeyPair>);

impl Authority {
    /// Creates a CA with a new key.
    ///
    /// # Panics
    /// The system has no random numbers.
    #[must_use]
    pub fn new(name: &str) -> Self {
        let mut params = CertificateParams::new([]).expect("no names");
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        Self(CertifiedIssuer::self_signed(params, new_key().expect("a key")).expect("signs"))
    }

    /// Writes the CA's certificate to `ca.pem` in the directory.
    ///
    /// # Panics
    /// The file cannot be written.
    #[must_use]
    pub fn write(&self, directory: &Path) -> PathBuf {
        let path = directory.join("ca.pem");
        std::fs::write(&path, self.0.pem()).expect("writes");
        path
    }

    /// Writes a certificate for this machine, with a common name and further alternative names (URIs), to `NAME.pem` and
    /// `NAME.key` in the directory.
    ///
    /// # Panics
    /// A name is not ASCII, or a file cannot be written.
    #[must_use]
    pub fn issue(&self, directory: &Path, name: &str, uris: &[&str]) -> Certificate {
        self.issue_with(directory, name, uris, None)
    }

    /// Like [`Authority::issue`], for a certificate that expires after `lifetime`.
    ///
    /// # Panics
    /// See [`Authority::issue`].
    #[must_use]
    pub fn issue_for(&self, directory: &Path, name: &str, lifetime: Duration) -> Certificate {
        self.issue_with(directory, name, &[], Some(lifetime))
    }

    fn issue_with(
        &self,
        directory: &Path,
        name: &str,
        uris: &[&str],
        lifetime: Option<Duration>,
    ) -> Certificate {
        let hosts = ["localhost".to_owned(), "127.0.0.1".to_owned()];
        let mut params = CertificateParams::new(hosts).expect("names");
        params.distinguished_name.push(DnType::CommonName, name);
        if let Some(lifetime) = lifetime {
            let now = SystemTime::now().duration_since(UNIX_EPOCH).expect("after 1970");
            params.not_after = rcgen::date_time_ymd(1970, 1, 1) + now + lifetime;
        }
        for uri in uris {
            params.subject_alt_names.push(SanType::URI((*uri).try_into().expect("ASCII")));
        }
        let key = new_key().expect("a key");
        let certificate = params.signed_by(&key, &self.0).expect("signs");
        let file = |extension| directory.join(format!("{name}.{extension}"));
        let files = Certificate { chain: file("pem"), key: file("key") };
        std::fs::write(&files.chain, certificate.pem()).expect("writes");
        std::fs::write(&files.key, key.serialize_pem()).expect("writes");
        files
    }
}
