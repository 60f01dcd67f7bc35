//! Verifies a store's own certificate as the other stores will, at start-up and before each reload.
//!
//! A missing extended key usage is always an error. Other defects are only logged at start-up, because a store may work despite
//! them: a single store can have a certificate of a public CA, and trust another CA for its clients. A reload must not add a defect.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

use rustls::pki_types::{ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::server::danger::ClientCertVerifier as _;

use crate::files::{Certificate, TlsError, authorities, certificates, file_error};
use crate::policy::TlsPolicy;
use crate::verify::{Usage, check_validity, describe, parse};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Defect {
    Validity,
    Chain,
    Host,
}

/// The check that a listener and its dialer share, so that both accept or reject the same files.
pub(crate) type SharedCheck = OnceLock<Arc<SelfCheck>>;

#[derive(Debug)]
pub(crate) struct SelfCheck {
    certificate: Certificate,
    pub(crate) authority: PathBuf,
    policy: TlsPolicy,
    /// Whether the other stores ask for this certificate when this store dials them.
    is_mutual: bool,
    /// The host by which the other stores dial this one.
    pub(crate) host: OnceLock<String>,
    /// The defects of the files in use.
    tolerated: Mutex<BTreeSet<Defect>>,
}

impl SelfCheck {
    pub(crate) fn new(
        certificate: Certificate,
        authority: PathBuf,
        policy: TlsPolicy,
        is_mutual: bool,
    ) -> Self {
        Self { certificate, authority, policy, is_mutual, host: OnceLock::new(), tolerated: Mutex::default() }
    }

    fn tolerated(&self) -> MutexGuard<'_, BTreeSet<Defect>> {
        self.tolerated.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Logs the files' defects, and tolerates them from now on.
    pub(crate) fn at_start(&self) -> Result<(), TlsError> {
        for (defect, what) in self.defects()? {
            if self.tolerated().insert(defect) {
                tracing::warn!("TLS: {}", file_error(&self.certificate.chain, what));
            }
        }
        Ok(())
    }

    /// Returns the result of `load`, unless the files have a defect that those in use do not have.
    pub(crate) fn guard<T>(
        check: &SharedCheck,
        load: impl FnOnce() -> Result<T, TlsError>,
    ) -> Result<T, TlsError> {
        let loaded = load()?;
        let Some(check) = check.get() else { return Ok(loaded) };
        let (defects, mut tolerated) = (check.defects()?, check.tolerated());
        if let Some((_, what)) = defects.iter().find(|(defect, _)| !tolerated.contains(defect)) {
            return Err(file_error(&check.certificate.chain, what));
        }
        *tolerated = defects.into_keys().collect();
        Ok(loaded)
    }

    fn defects(&self) -> Result<BTreeMap<Defect, String>, TlsError> {
        let path = &self.certificate.chain;
        let (chain, trusted) = (certificates(path)?, authorities(&self.authority, &self.policy)?);
        let parsed = chain.split_first().and_then(|(der, rest)| Some((der, parse(der)?, rest)));
        let (der, leaf, intermediates) =
            parsed.ok_or_else(|| file_error(path, "is not an X.509 certificate"))?;
        let usages = [(Usage::Server, "serverAuth", true), (Usage::Client, "clientAuth", self.is_mutual)];
        if let Some((_, name, _)) =
            usages.iter().find(|(usage, _, needed)| *needed && !usage.is_allowed_by(&leaf))
        {
            return Err(file_error(
                path,
                format!(
                    "lacks the extended key usage {name}; a store presents it both as a server and to the stores that it dials; \
                     reissue it with `extendedKeyUsage = serverAuth, clientAuth`"
                ),
            ));
        }
        let (mut defects, now) = (BTreeMap::new(), UnixTime::now());
        let verify_chain = || {
            trusted.verify_server_chain(der, intermediates, now)?;
            if self.is_mutual {
                trusted.verify_client_cert(der, intermediates, now).map(drop)
            } else {
                Ok(())
            }
        };
        if check_validity(&leaf, now).is_err() {
            let (from, to) = (leaf.validity().not_before, leaf.validity().not_after);
            let what = format!(
                "has expired or is not valid yet: it is valid from {from} to {to}; renew it, or correct the clock"
            );
            defects.insert(Defect::Validity, what);
        } else if let Err(error) = verify_chain() {
            let what = format!(
                "fails verification against {}, so other stores will reject it: {}; the CA file needs its root CA, and the \
                 certificate's file its intermediate CAs",
                self.authority.display(),
                describe(&error)
            );
            defects.insert(Defect::Chain, what);
        }
        let is_named = |host: &str| match (ParsedCertificate::try_from(der), ServerName::try_from(host)) {
            (Ok(leaf), Ok(name)) => rustls::client::verify_server_name(&leaf, &name).is_ok(),
            _ => false,
        };
        if let Some(host) = self.host.get().filter(|host| !is_named(host)) {
            let what = format!(
                "is not valid for the advertised host {host}, so other stores will reject it; add that subject alternative name"
            );
            defects.insert(Defect::Host, what);
        }
        Ok(defects)
    }
}
