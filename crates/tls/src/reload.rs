//! A listener's certificates, reloaded when their files change.

use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;

use arc_swap::{ArcSwap, ArcSwapOption};
use rustls::ServerConfig;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::sign::SingleCertAndKey;

use crate::certificate::validity;
use crate::connect::ClientTls;
use crate::files::{Certificate, TlsError, authorities, file_error};
use crate::key_exchange::{FirstCurve, ServerConfigs};
use crate::policy::TlsPolicy;
use crate::reloader::Reloader;
use crate::self_check::{SelfCheck, SharedCheck};
use crate::summary::{Sha256, Summary};
use crate::trust::{KeyspaceTrust, SharedTrust, Verifier, roots_of};
use crate::verify::{Authorities, NEEDS_V3, parse_v1};

/// A listener's TLS configuration: its certificate and, if clients must present one, their CAs. Cheap to clone; a reload
/// updates all clones.
#[derive(Clone, Debug)]
pub struct ServerTls {
    server: Arc<Server>,
    audience: Audience,
    /// Whether the listener also yields connections that do not begin with a TLS handshake.
    pub(crate) allows_plaintext: bool,
}

/// The kind of client that a listener serves.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Audience {
    Clients,
    Peers,
    Monitors,
}

#[derive(Debug)]
struct Server {
    certificate: Certificate,
    client_authority: Option<PathBuf>,
    policy: TlsPolicy,
    trust: SharedTrust,
    check: SharedCheck,
    now: ArcSwap<Loaded>,
    /// The error of the last reload, if that has failed.
    reload_error: ArcSwapOption<String>,
}

/// A listener's TLS configuration, as loaded from its certificate, key and CA files.
#[derive(Debug)]
struct Loaded {
    configs: ServerConfigs,
    verifier: Option<Arc<Verifier>>,
    /// The listener's own certificate, without its chain.
    leaf: Option<CertificateDer<'static>>,
    /// The hosts among that certificate's alternative names.
    hosts: Vec<String>,
    valid: Range<i64>,
    /// The public keys of the CAs in `client_authority`.
    authority_keys: Vec<Vec<u8>>,
    /// The validity period of the CA in `client_authority` that expires last.
    authority_valid: Option<Range<i64>>,
    authorities: AuthorityKeys,
}

/// The CAs of a listener that asks for certificates, by the [digests of their keys](Summary::key).
#[doc(hidden)]
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AuthorityKeys {
    /// The CAs that the listener trusts.
    pub trusted: Vec<Sha256>,
    /// The trusted CAs that verify the listener's own certificate, and that certificate's intermediate CAs. Another listener
    /// accepts the certificate if it trusts one of them. Empty if no trusted CA verifies it.
    pub issuing: Vec<Sha256>,
}

impl AuthorityKeys {
    fn of(trusted: &Authorities, chain: &[CertificateDer<'static>]) -> Self {
        let key = |der: &CertificateDer<'_>| Some(Summary::read(der)?.key);
        let mut issuing = Vec::new();
        if let Some((leaf, intermediates)) = chain.split_first() {
            let verifies = |ca: &&CertificateDer<'static>| {
                let alone = Authorities::new(vec![(*ca).clone()]);
                alone.is_ok_and(|ca| ca.verify_server_chain(leaf, intermediates, UnixTime::now()).is_ok())
            };
            issuing.extend(trusted.certificates().iter().filter(verifies).filter_map(key));
            if !issuing.is_empty() {
                issuing.extend(intermediates.iter().filter_map(key));
            }
        }
        Self { trusted: trusted.certificates().iter().filter_map(key).collect(), issuing }
    }
}

impl ServerTls {
    /// Reads a listener's certificate and key. With `client_authority`, a CA file, clients must present a
    /// certificate that this CA has signed.
    ///
    /// # Errors
    /// A file is unreadable or invalid. The error names it.
    pub fn load(certificate: Certificate, client_authority: Option<PathBuf>) -> Result<Self, TlsError> {
        Self::load_with(certificate, client_authority, TlsPolicy::default())
    }

    /// Like [`Self::load`], for a listener that allows only the versions and cipher suites of `policy`.
    ///
    /// # Errors
    /// A file is unreadable or invalid, or no allowed suite fits the key.
    pub fn load_with(
        certificate: Certificate,
        client_authority: Option<PathBuf>,
        policy: TlsPolicy,
    ) -> Result<Self, TlsError> {
        let trust = SharedTrust::default();
        let loaded = server_config(&certificate, client_authority.as_ref(), &policy, &trust)?;
        let server = Server {
            certificate,
            client_authority,
            policy,
            trust,
            check: SharedCheck::new(),
            now: ArcSwap::from_pointee(loaded),
            reload_error: ArcSwapOption::empty(),
        };
        Ok(Self { server: Arc::new(server), audience: Audience::Clients, allows_plaintext: false })
    }

    /// Configures a peer listener. It refuses certificates that are restricted to keyspaces (tenants'
    /// certificates), whichever CA signed them. It also keeps a connection open after its certificate has
    /// expired, so that a missed renewal does not cost the cluster its quorum at once.
    #[must_use]
    pub fn for_peers(self) -> Self {
        Self { audience: Audience::Peers, ..self }
    }

    /// Configures a listener for monitoring systems. It refuses certificates that are restricted to keyspaces. Any other
    /// certificate only admits the connection: [`ConnectionInfo`](crate::ConnectionInfo) omits it, so it names no user.
    #[must_use]
    pub fn for_monitors(self) -> Self {
        Self { audience: Audience::Monitors, ..self }
    }

    /// Declares that other stores dial this listener as this store dials them, with `dialer`. The certificate is then verified as
    /// they will verify it: its extended key usage, its validity and its chain to the dialer's CAs. Defects other than the usage
    /// are logged. From now on, the listener and the dialer reload no files that add a defect. Call it before
    /// [`Self::reloader`].
    ///
    /// # Errors
    /// The certificate lacks `serverAuth`, or lacks `clientAuth` although this listener asks for client certificates.
    pub fn check_with(&self, dialer: &ClientTls) -> Result<(), TlsError> {
        let (server, authority) = (&self.server, dialer.0.authority.clone());
        let new = || {
            let is_mutual = server.client_authority.is_some();
            Arc::new(SelfCheck::new(server.certificate.clone(), authority, server.policy.clone(), is_mutual))
        };
        let check = server.check.get_or_init(new);
        let _ = dialer.0.check.set(Arc::clone(check));
        check.at_start()
    }

    /// Extends the check of [`Self::check_with`] to the host by which other stores dial this listener.
    pub fn check_host(&self, host: &str) {
        let Some(check) = self.server.check.get() else { return };
        let _ = check.host.set(host.trim_matches(['[', ']']).to_owned());
        // If the files have become unusable since they were loaded, the next reload reports that.
        let _ = check.at_start();
    }

    /// Makes this listener and its clones also accept client certificates that individual keyspaces trust, if
    /// it asks for client certificates. Only the first call has an effect.
    pub fn trust_keyspaces(&self, trust: Arc<dyn KeyspaceTrust>) {
        let _ = self.server.trust.set(trust);
    }

    /// Whether a CA, given in DER, has the key of one of this listener's own CAs.
    #[must_use]
    pub fn has_authority(&self, ca: &[u8]) -> bool {
        let own = self.server.now.load();
        let roots = roots_of(ca).map(|roots| roots.roots).unwrap_or_default();
        roots.iter().any(|root| own.authority_keys.contains(&root.subject_public_key_info.to_vec()))
    }

    /// The validity of the listener's CA that expires last, in seconds since 1970; `None` if it asks for no certificates.
    #[must_use]
    pub fn authority_valid(&self) -> Option<Range<i64>> {
        self.server.now.load().authority_valid.clone()
    }

    /// Returns the listener's current CAs.
    #[doc(hidden)]
    #[must_use]
    pub fn authorities(&self) -> AuthorityKeys {
        self.server.now.load().authorities.clone()
    }

    pub(crate) fn audience(&self) -> Audience {
        self.audience
    }

    /// Whether this listener and `other` trust a common CA for client certificates.
    #[must_use]
    pub fn shares_authority_with(&self, other: &Self) -> bool {
        let others = other.server.now.load();
        self.server.now.load().authority_keys.iter().any(|key| others.authority_keys.contains(key))
    }

    /// Returns the paths of the certificate and its key.
    #[must_use]
    pub fn certificate(&self) -> &Certificate {
        &self.server.certificate
    }

    /// Returns the validity period of the current certificate, or of an intermediate CA that expires earlier, in seconds
    /// since 1970. Clients cannot connect after it ends.
    #[must_use]
    pub fn valid(&self) -> Range<i64> {
        self.server.now.load().valid.clone()
    }

    /// Returns whether the current certificate is valid for a host name.
    #[must_use]
    pub fn is_valid_for(&self, host: &str) -> bool {
        let now = self.server.now.load();
        let Some(Ok(leaf)) = now.leaf.as_ref().map(ParsedCertificate::try_from) else { return false };
        ServerName::try_from(host).is_ok_and(|name| rustls::client::verify_server_name(&leaf, &name).is_ok())
    }

    /// The configuration with the current certificates, and its verifier if it asks clients for certificates.
    pub(crate) fn config(&self, curve: FirstCurve) -> (Arc<ServerConfig>, Option<Arc<Verifier>>) {
        let now = self.server.now.load();
        (now.configs.for_client(curve), now.verifier.clone())
    }

    pub(crate) fn trust(&self) -> SharedTrust {
        Arc::clone(&self.server.trust)
    }

    /// Returns a reloader that rereads this listener's certificate, key and CA files when they change. Pass
    /// it to [`watch`](crate::watch).
    #[must_use]
    pub fn reloader(&self) -> Reloader {
        let server = Arc::clone(&self.server);
        let files = [&server.certificate.chain, &server.certificate.key]
            .into_iter()
            .chain(server.client_authority.as_ref().or_else(|| Some(&server.check.get()?.authority)))
            .cloned()
            .collect();
        Reloader::new(files, move || {
            let load = || {
                server_config(
                    &server.certificate,
                    server.client_authority.as_ref(),
                    &server.policy,
                    &server.trust,
                )
            };
            let loaded = SelfCheck::guard(&server.check, load);
            server.reload_error.store(loaded.as_ref().err().map(|error| Arc::new(error.to_string())));
            server.now.store(Arc::new(loaded?));
            Ok(())
        })
    }
}

impl ClientTls {
    /// Loads the [peer listener](ServerTls::for_peers) that matches this dialer: it presents the same certificate, and requires
    /// one from the same CA.
    ///
    /// # Errors
    /// The dialer has no certificate, or a file is unreadable or invalid.
    pub fn peer_listener(&self) -> Result<ServerTls, TlsError> {
        let (authority, policy) = (&self.0.authority, self.0.policy.clone());
        let missing = || file_error(authority, "is configured without a certificate, which a listener needs");
        let certificate = self.0.certificate.clone().ok_or_else(missing)?;
        Ok(ServerTls::load_with(certificate, Some(authority.clone()), policy)?.for_peers())
    }
}

/// Makes a listener also yield plaintext connections, which are not authenticated. The caller must tell them apart by
/// [`ConnectionInfo::encrypted`](crate::ConnectionInfo::encrypted).
#[must_use]
pub fn with_plaintext(listener: ServerTls) -> ServerTls {
    ServerTls { allows_plaintext: true, ..listener }
}

/// Returns the reason why a listener still uses the previous contents of its files; `None` if it uses the current ones.
#[must_use]
pub fn reload_error(listener: &ServerTls) -> Option<String> {
    listener.server.reload_error.load().as_deref().cloned()
}

/// The host names that a listener's current certificate lists. It does not keep the listener's configuration alive.
#[derive(Clone, Debug)]
pub struct ListedHosts(std::sync::Weak<Server>);

impl ListedHosts {
    /// Follows the certificate of `listener` through its reloads.
    #[must_use]
    pub fn of(listener: &ServerTls) -> Self {
        Self(Arc::downgrade(&listener.server))
    }

    /// Returns whether the certificate lists exactly this host. A wildcard does not count.
    #[must_use]
    pub fn contains(&self, host: &str) -> bool {
        let host = host.strip_suffix('.').unwrap_or(host);
        let lists =
            |server: Arc<Server>| server.now.load().hosts.iter().any(|it| it.eq_ignore_ascii_case(host));
        self.0.upgrade().is_some_and(lists)
    }
}

/// Builds a listener's TLS configuration from its certificate, key and CA files.
fn server_config(
    certificate: &Certificate,
    client_authority: Option<&PathBuf>,
    policy: &TlsPolicy,
    trust: &SharedTrust,
) -> Result<Loaded, TlsError> {
    let own = certificate.read()?;
    // A certificate that cannot be parsed has no known expiry.
    let valid = validity(&own.cert).unwrap_or(i64::MIN..i64::MAX);
    let leaf = own.cert.first().cloned();
    if leaf.as_ref().is_some_and(|leaf| parse_v1(leaf).is_some()) {
        return Err(file_error(
            &certificate.chain,
            format!("is X.509 v1, which cannot name a host; {NEEDS_V3}"),
        ));
    }
    if !policy.allows_key(own.key.algorithm()) {
        let algorithm = own.key.algorithm();
        let what = format!(
            "holds an {algorithm:?} key, which no allowed cipher suite uses; allow one that does, or TLS 1.3"
        );
        return Err(file_error(&certificate.key, what));
    }
    let (mut authority_keys, mut authority_valid, mut verifier) = (Vec::new(), None, None);
    let mut keys = AuthorityKeys::default();
    if let Some(path) = client_authority {
        let listener = authorities(path, policy)?;
        authority_keys.extend(listener.roots.roots.iter().map(|root| root.subject_public_key_info.to_vec()));
        let each = listener.certificates().chunks(1).filter_map(validity);
        authority_valid = each.max_by_key(|valid| valid.end);
        keys = AuthorityKeys::of(&listener, &own.cert);
        verifier = Some(Arc::new(Verifier { listener, trust: Arc::clone(trust) }));
    }
    let own = Arc::new(SingleCertAndKey::from(own));
    let configs = ServerConfigs::new(policy, |builder| {
        let builder = match verifier.clone() {
            Some(verifier) => builder.with_client_cert_verifier(verifier),
            None => builder.with_no_client_auth(),
        };
        let mut config = builder.with_cert_resolver(own.clone());
        // Offer HTTP/2 first in ALPN. HTTP/1.1 is for requests other than gRPC, on listeners that serve them.
        config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
        config
    });
    Ok(Loaded {
        configs,
        verifier,
        hosts: leaf.as_deref().and_then(Summary::read).map(|summary| summary.hosts).unwrap_or_default(),
        leaf,
        valid,
        authority_keys,
        authority_valid,
        authorities: keys,
    })
}
