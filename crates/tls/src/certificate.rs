//! Reads the identity from a client certificate.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;

use rustls::pki_types::CertificateDer;
use x509_parser::extensions::GeneralName;
use x509_parser::prelude::{FromDer as _, X509Certificate};

/// The prefix of the subject alternative names (URIs) that restrict a certificate to a keyspace.
pub(crate) const KEYSPACE_URI: &str = "pontoon://keyspace/";

/// The identity in a verified certificate.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct PeerCertificate {
    /// The subject's common name: in etcd, the user's name. The last one, if there are several.
    pub common_name: Option<Arc<str>>,
    /// The keyspaces that the certificate's owner may use; empty means all. They come from alternative names
    /// of the form `pontoon://keyspace/NAME`, or are the keyspaces that accept the certificate
    /// ([`crate::KeyspaceTrust`]).
    pub keyspaces: BTreeSet<String>,
}

impl PeerCertificate {
    /// The identity in a certificate that cannot be parsed. It fails closed: the certificate may have been meant for certain
    /// keyspaces, so it is restricted to a nonexistent one.
    pub(crate) fn unreadable() -> Self {
        Self { common_name: None, keyspaces: BTreeSet::from([String::new()]) }
    }

    pub(crate) fn of(certificate: &X509Certificate<'_>) -> Self {
        let common_name = certificate.subject().iter_common_name().last().and_then(|name| name.as_str().ok());
        let names = match certificate.subject_alternative_name() {
            Ok(Some(names)) => names.value.general_names.as_slice(),
            Ok(None) => &[],
            Err(_) => return Self::unreadable(),
        };
        let keyspaces = names
            .iter()
            .filter_map(|name| match name {
                GeneralName::URI(uri) => uri.strip_prefix(KEYSPACE_URI).map(str::to_owned),
                _ => None,
            })
            .collect();
        Self { common_name: common_name.map(Arc::from), keyspaces }
    }

    /// Whether the certificate's owner may use the keyspace.
    #[must_use]
    pub fn may_use(&self, keyspace: &str) -> bool {
        self.keyspaces.is_empty() || self.keyspaces.contains(keyspace)
    }
}

/// Returns the validity period of the certificate in `chain` that expires first, in seconds since 1970; `None` if none can
/// be parsed.
pub(crate) fn validity(chain: &[CertificateDer<'_>]) -> Option<Range<i64>> {
    let validity = |der: &CertificateDer<'_>| {
        let (_, certificate) = X509Certificate::from_der(der).ok()?;
        let validity = certificate.validity();
        Some(validity.not_before.timestamp()..validity.not_after.timestamp())
    };
    chain.iter().filter_map(validity).min_by_key(|validity| validity.end)
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, DnType, DnValue, KeyPair};

    use super::*;

    /// If a certificate has several common names, Go's x509 package uses the last one, and so does etcd.
    #[test]
    fn of_several_common_names_the_last_one_counts() {
        let mut params = CertificateParams::new([]).expect("no names");
        params.distinguished_name.push(DnType::CommonName, "alice");
        // Add the common name again by its OID, so that rcgen keeps both values instead of replacing the
        // first.
        let again = DnType::CustomDnType(vec![2, 5, 4, 3]);
        params.distinguished_name.push(again, DnValue::Utf8String("bob".to_owned()));
        let certificate = params.self_signed(&KeyPair::generate().expect("a key")).expect("signs");
        let read = PeerCertificate::of(&X509Certificate::from_der(certificate.der()).expect("DER").1);
        assert_eq!(read.common_name.as_deref(), Some("bob"));
    }

    #[test]
    fn a_chain_expires_with_its_earliest_certificate() {
        let certificate = |year| {
            let mut params = CertificateParams::new([]).expect("no names");
            params.not_before = rcgen::date_time_ymd(year - 10, 1, 1);
            params.not_after = rcgen::date_time_ymd(year, 1, 1);
            let signed = params.self_signed(&KeyPair::generate().expect("a key")).expect("signs");
            signed.der().clone()
        };
        let chain = [certificate(2040), certificate(2030), certificate(2050)];
        assert_eq!(validity(&chain), Some(1_577_836_800..1_893_456_000));
        assert_eq!(validity(&[]), None);
    }
}
