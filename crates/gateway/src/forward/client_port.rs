//! The path by which release 0.2 forwards calls: to another store's client listener, with the caller's identity in signed
//! headers. It is used only with stores of that release, and accepted only until the upgrade is finalized. The next release
//! can delete this module.
//!
//! Any client can reach a client listener, and nothing in a certificate marks it as a store's. So each part of a
//! [`ForwardedIdentity`] is signed with a secret that the registry distributes only to the cluster's stores:
//!
//! ```text
//! pontoon-vouched: v1.USER.END.SIGNATURE     the name in hexadecimal; the expiry in decimal Unix seconds; HMAC-SHA256
//! pontoon-operator: v1.ROLE.NAME.END.SIGNATURE, or v1.admitted.KEYSPACE.END.SIGNATURE
//! pontoon-identity: NAMES.END.SIGNATURE      the author: the operator, a line feed and the common name
//! ```
//!
//! The signatures of the user and the author also cover the keyspace that the request names.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use http::{Extensions, HeaderMap, HeaderValue, Request};
use pontoon_cluster::change_registry;
use pontoon_kv::CertificateUser;
use pontoon_kv::keyspace::with_name;
use pontoon_node::Node;
use pontoon_node::meta::meta_command::Change;
use pontoon_node::meta::{
    ClusterVersion, META_GROUP, Registry, StoreRecord, VOUCH_SECRET_BYTES, VouchSecret,
};
use pontoon_proto::metadata::{OPERATOR, VOUCHED};
use ring::hmac;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::access::forwarded_identity::{ForwardedAuthor, ForwardedIdentity, ForwardedOperator};

const AUTHOR: &str = "pontoon-identity";
const ADMITTED_PREFIX: &str = "v1.admitted.";

/// The longest wait for a new cluster's secret for signing forwarded identities. The forwarding store waits
/// until the secret exists, and the receiving store until its own registry has it.
const SECRET_WAIT_MAX: Duration = Duration::from_secs(3);

/// The shorter timeout of `wait_briefly_for_secret`, for callers that rarely need the signing secret.
const SECRET_WAIT_BRIEF: Duration = Duration::from_millis(500);

/// The lifetime of a signature. Forwarding takes far less; the rest allows for clock skew.
const SIGNATURE_TTL_SECONDS: u64 = 300;

/// The maximum length of a signed identity. It is generous: X.509 limits a certificate's common name to 64
/// bytes.
const SIGNED_BYTES_MAX: usize = 4096;

/// How long the other stores wait for the leader of the meta group (the Raft group that replicates the
/// registry) to create the signing secret, before they try themselves.
const LEADER_GRACE: Duration = Duration::from_secs(5);

/// The interval at which a store checks whether it should create the signing secret.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Signs and verifies forwarded identities with the cluster's secret.
#[derive(Clone, Debug)]
pub(crate) struct IdentitySigner {
    registry: watch::Receiver<Arc<Registry>>,
    /// Whether `wait_briefly_for_secret` has already waited for the cluster's signing secret. It waits only
    /// once, because most clusters never need a secret.
    has_waited: Arc<AtomicBool>,
    /// `false` in a program whose peer listener serves no tunnels. Its stores have no other path.
    has_tunnels: bool,
}

fn now_seconds() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs())
}

fn key(secret: &VouchSecret) -> hmac::Key {
    hmac::Key::new(hmac::HMAC_SHA256, &secret.secret)
}

/// Returns the bytes to sign to state that a request for `keyspace` comes from `user`, valid until `end`.
/// Length prefixes make the encoding unambiguous.
fn statement(keyspace: &str, user: &str, end: u64) -> Vec<u8> {
    let mut bytes = b"pontoon-vouched v1".to_vec();
    bytes.extend_from_slice(&end.to_le_bytes());
    for text in [keyspace, user] {
        bytes.extend_from_slice(&(text.len() as u64).to_le_bytes());
        bytes.extend_from_slice(text.as_bytes());
    }
    bytes
}

fn operator_statement(role: i32, name: &str, end: u64) -> Vec<u8> {
    [b"pontoon-operator v1", &end.to_le_bytes()[..], &role.to_le_bytes(), name.as_bytes()].concat()
}

fn admitted_statement(keyspace: &str, end: u64) -> Vec<u8> {
    [b"pontoon-admitted v1", &end.to_le_bytes()[..], keyspace.as_bytes()].concat()
}

fn author_statement(keyspace: &str, names: &str, end: u64) -> Vec<u8> {
    [b"pontoon-identity v1", &end.to_le_bytes()[..], keyspace.as_bytes(), b"\n", names.as_bytes()].concat()
}

/// Returns whether calls to `store` have to take this path.
pub(crate) fn is_needed_for(registry: &Registry, store: &StoreRecord) -> bool {
    // Every release that has announced an address has also announced its features, or is older than they are.
    registry.version() < ClusterVersion::V0_3
        && !store.client_address.is_empty()
        && !ClusterVersion::V0_3.is_supported_by(store.features)
        && !registry.is_new()
}

/// Removes the signed headers, which a client may have supplied.
pub(crate) fn remove_headers(headers: &mut HeaderMap) {
    for name in [VOUCHED, OPERATOR, AUTHOR] {
        headers.remove(name);
    }
}

impl IdentitySigner {
    /// Adds the signed headers for a request's [`ForwardedIdentity`].
    pub(crate) async fn attach(&self, request: &mut Request<()>) {
        let Some(identity) = request.extensions_mut().remove::<ForwardedIdentity>() else { return };
        let keyspace = with_name(request.headers(), request.extensions(), str::to_owned).unwrap_or_default();
        // A cluster without logins has a secret only if its admin API has a listener of its own.
        if identity.user.is_some() || identity.admitted.is_some() || self.registry().operators.ask_for_login()
        {
            self.clone().wait_for_secret().await;
        } else if identity.operator.is_some() {
            self.wait_briefly_for_secret().await;
        }
        let now = now_seconds();
        let user =
            identity.user.and_then(|user| self.sign_user_at(&keyspace, &CertificateUser(user.into()), now));
        let operator = match (identity.operator, identity.admitted) {
            (Some(ForwardedOperator { name, role }), _) => self
                .sign_at(&name, now, |name, end| operator_statement(role, name, end))
                .map(|signed| format!("v1.{role}.{signed}")),
            (None, Some(name)) => self
                .sign_at(&name, now, admitted_statement)
                .map(|signed| format!("{ADMITTED_PREFIX}{signed}")),
            (None, None) => None,
        };
        let author = identity.author.and_then(|ForwardedAuthor { operator, certificate }| {
            let names = format!("{operator}\n{certificate}");
            self.sign_at(&names, now, |names, end| author_statement(&keyspace, names, end))
        });
        let value = |text: Option<String>| HeaderValue::try_from(text?).ok();
        for (name, value) in [(VOUCHED, user), (OPERATOR, value(operator)), (AUTHOR, value(author))] {
            if let Some(value) = value {
                request.headers_mut().insert(name, value);
            }
        }
    }

    /// Returns whether a request has signed headers that this store still accepts.
    pub(crate) fn is_signed(&self, headers: &HeaderMap) -> bool {
        [VOUCHED, OPERATOR, AUTHOR].iter().any(|name| headers.contains_key(*name))
            && (!self.has_tunnels || self.registry.borrow().version() < ClusterVersion::V0_3)
    }

    /// Returns the parts of a request's identity that a store of this cluster has signed.
    pub(crate) fn verify(&self, headers: &HeaderMap, extensions: &Extensions) -> Option<ForwardedIdentity> {
        if !self.is_signed(headers) {
            return None;
        }
        let (now, text) = (now_seconds(), |name: &str| headers.get(name)?.to_str().ok());
        let operator = || {
            let (role, signed) = text(OPERATOR)?.strip_prefix("v1.")?.split_once('.')?;
            let role = role.parse().ok()?;
            let name = self.read_at(signed, now, |name, end| operator_statement(role, name, end))?;
            Some(ForwardedOperator { name, role })
        };
        let admitted =
            || self.read_at(text(OPERATOR)?.strip_prefix(ADMITTED_PREFIX)?, now, admitted_statement);
        let author = |keyspace: &str| {
            let names =
                self.read_at(text(AUTHOR)?, now, |names, end| author_statement(keyspace, names, end))?;
            // An operator's name never contains a line feed, so the first one is the separator.
            let (operator, certificate) = names.split_once('\n')?;
            Some(ForwardedAuthor { operator: operator.to_owned(), certificate: certificate.to_owned() })
        };
        let identity = ForwardedIdentity {
            user: self
                .verified_user_at(headers, extensions, now)
                .map(|CertificateUser(user)| user.to_string()),
            operator: operator(),
            admitted: admitted(),
            author: with_name(headers, extensions, author).ok().flatten(),
        };
        (identity != ForwardedIdentity::default()).then_some(identity)
    }

    /// Creates a signer that uses the secrets in the registry.
    pub(crate) fn new(registry: watch::Receiver<Arc<Registry>>, has_tunnels: bool) -> Self {
        Self { registry, has_waited: Arc::default(), has_tunnels }
    }

    /// Returns a snapshot of the registry.
    pub(crate) fn registry(&self) -> Arc<Registry> {
        Arc::clone(&self.registry.borrow())
    }

    /// Returns the signed header stating that a request for `keyspace` comes from `user`.
    fn sign_user_at(
        &self,
        keyspace: &str,
        CertificateUser(user): &CertificateUser,
        now: u64,
    ) -> Option<HeaderValue> {
        let signed = self.sign_at(user, now, |user, end| statement(keyspace, user, end))?;
        HeaderValue::from_str(&format!("v1.{signed}")).ok()
    }

    /// Signs the bytes that `statement` builds from `name` and an expiry time, and returns `NAME.END.SIGNATURE`, where
    /// `END` is that time. Returns `None` if the cluster has no signing secret.
    fn sign_at(&self, name: &str, now: u64, statement: impl Fn(&str, u64) -> Vec<u8>) -> Option<String> {
        let registry = self.registry.borrow();
        let secret = registry.vouch_secrets.first()?;
        let end = now + SIGNATURE_TTL_SECONDS;
        let signature = hmac::sign(&key(secret), &statement(name, end));
        let signed = format!("{}.{end}.{}", hex::encode(name), hex::encode(signature));
        Some(signed).filter(|signed| signed.len() <= SIGNED_BYTES_MAX)
    }

    /// Verifies a string from `sign_at`, and returns its name if a store of this cluster signed it and it has not expired.
    fn read_at(&self, signed: &str, now: u64, statement: impl Fn(&str, u64) -> Vec<u8>) -> Option<String> {
        let mut parts = signed.split('.');
        let (name, end, signature) = (parts.next()?, parts.next()?, parts.next()?);
        if parts.next().is_some() || signed.len() > SIGNED_BYTES_MAX {
            return None;
        }
        let name = String::from_utf8(hex::decode(name).ok()?).ok()?;
        let end: u64 = end.parse().ok()?;
        // Also reject an expiry far in the future, so that a store with a fast clock cannot issue long-lived signatures.
        if end <= now || end > now + 2 * SIGNATURE_TTL_SECONDS {
            return None;
        }
        let (statement, signature) = (statement(&name, end), hex::decode(signature).ok()?);
        let registry = self.registry();
        let mut secrets = registry.vouch_secrets.iter();
        secrets.any(|secret| hmac::verify(&key(secret), &statement, &signature).is_ok()).then_some(name)
    }

    fn lacks_secret(&self) -> bool {
        self.registry.borrow().vouch_secrets.is_empty()
    }

    /// Waits until this store has a signing secret, for at most `SECRET_WAIT_MAX`. Another store may already sign with one,
    /// because a new cluster's registry reaches the stores at different times.
    pub(crate) async fn wait_for_secret(mut self) {
        let has_secret = self.registry.wait_for(|r| !r.vouch_secrets.is_empty());
        let _ = tokio::time::timeout(SECRET_WAIT_MAX, has_secret).await;
    }

    /// Like `wait_for_secret`, for callers that rarely need the signing secret: it waits only once, and
    /// briefly.
    async fn wait_briefly_for_secret(&self) {
        if self.lacks_secret() && !self.has_waited.load(Ordering::Relaxed) {
            let _ = tokio::time::timeout(SECRET_WAIT_BRIEF, self.clone().wait_for_secret()).await;
            self.has_waited.store(true, Ordering::Relaxed);
        }
    }

    fn verified_user_at(
        &self,
        headers: &HeaderMap,
        extensions: &Extensions,
        now: u64,
    ) -> Option<CertificateUser> {
        let signed = headers.get(VOUCHED)?.to_str().ok()?.strip_prefix("v1.")?;
        let user = with_name(headers, extensions, |keyspace| {
            self.read_at(signed, now, |user, end| statement(keyspace, user, end))
        });
        user.ok()?.filter(|user| !user.is_empty()).map(|user| CertificateUser(user.into()))
    }
}

/// Ensures that the cluster has a secret for signing forwarded identities. The leader of the meta group (the
/// Raft group that replicates the registry) creates it. That leader may run a version without secrets, so any
/// other store creates one after a grace period.
pub async fn keep_secret(node: Node, mut registry: watch::Receiver<Arc<Registry>>) {
    loop {
        // Wait until the local registry lacks a signing secret. A secret in the local registry is committed,
        // so there is nothing to do while it has one.
        if registry.wait_for(|r| r.is_founded() && r.vouch_secrets.is_empty()).await.is_err() {
            return;
        }
        // Give the meta group's leader time to create the signing secret. This store may become the leader
        // while it waits.
        let until = Instant::now() + LEADER_GRACE;
        while !node.leads(META_GROUP) && registry.borrow().vouch_secrets.is_empty() && Instant::now() < until
        {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        if !registry.borrow().vouch_secrets.is_empty() {
            continue;
        }
        // After a restart the registry is only as recent as its last checkpoint, and the meta group's log may
        // already have a signing secret.
        if node.read_barrier(META_GROUP).await.is_ok() && registry.borrow().vouch_secrets.is_empty() {
            create_secret(&node).await;
        } else {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

async fn create_secret(node: &Node) {
    let mut secret = vec![0; VOUCH_SECRET_BYTES];
    if let Err(error) = rustix::rand::getrandom(&mut secret, rustix::rand::GetRandomFlags::empty()) {
        tracing::warn!(%error, "cannot get random bytes; another store must create the secret for forwarded identities");
        return tokio::time::sleep(LEADER_GRACE).await;
    }
    let change = Change::ReplaceVouchSecret(VouchSecret { secret });
    match change_registry(node, change).await {
        Ok(reply) if reply.is_done() => {
            tracing::info!("created the cluster's secret for signing forwarded identities");
        }
        Ok(reply) => {
            tracing::info!(
                error = reply.error,
                "cannot create the cluster's secret for signing forwarded identities"
            );
            tokio::time::sleep(LEADER_GRACE).await;
        }
        Err(error) => {
            tracing::debug!(%error, "the registry cannot be changed now");
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use pontoon_proto::metadata::KEYSPACE;

    use super::*;

    fn signer(secrets: &[u8]) -> IdentitySigner {
        let secret = |byte: &u8| VouchSecret { secret: vec![*byte; VOUCH_SECRET_BYTES] };
        let registry =
            Registry { vouch_secrets: secrets.iter().map(secret).collect(), ..Registry::default() };
        // Dropping the watch channel's sender is fine, because the receiver keeps the last value.
        IdentitySigner::new(watch::channel(Arc::new(registry)).1, true)
    }

    fn alice() -> CertificateUser {
        CertificateUser("alice".into())
    }

    fn verify(
        signer: &IdentitySigner,
        keyspace: &'static str,
        header: &HeaderValue,
        now: u64,
    ) -> Option<CertificateUser> {
        let mut headers = HeaderMap::new();
        headers.insert(KEYSPACE, HeaderValue::from_static(keyspace));
        headers.insert(VOUCHED, header.clone());
        signer.verified_user_at(&headers, &Extensions::new(), now)
    }

    #[test]
    fn a_signature_is_valid_only_for_its_keyspace_lifetime_and_cluster() {
        let ours = signer(&[1]);
        let header = ours.sign_user_at("tenant-a", &alice(), 1000).expect("there is a secret");
        assert_eq!(verify(&ours, "tenant-a", &header, 1000), Some(alice()));
        assert_eq!(verify(&signer(&[2, 1]), "tenant-a", &header, 1000), Some(alice()), "replaced meanwhile");
        assert_eq!(verify(&ours, "tenant-b", &header, 1000), None, "another keyspace");
        assert_eq!(verify(&signer(&[2, 3]), "tenant-a", &header, 1000), None, "another cluster");
        assert_eq!(verify(&signer(&[]), "tenant-a", &header, 1000), None);
        assert_eq!(verify(&ours, "tenant-a", &header, 1000 + SIGNATURE_TTL_SECONDS), None, "expired");
        assert_eq!(
            verify(&ours, "tenant-a", &header, 1000 - SIGNATURE_TTL_SECONDS - 1),
            None,
            "far in the future"
        );
        assert_eq!(
            verify(&ours, "tenant-a", &header, 1000 - SIGNATURE_TTL_SECONDS),
            Some(alice()),
            "clocks differ"
        );
        assert_eq!(signer(&[]).sign_user_at("tenant-a", &alice(), 1000), None);
        let long = CertificateUser("x".repeat(SIGNED_BYTES_MAX).into());
        assert_eq!(ours.sign_user_at("tenant-a", &long, 1000), None);
    }

    /// A store waits for a missing signing secret only once. Otherwise every call between stores would take
    /// half a second longer in a cluster without operators.
    #[tokio::test(start_paused = true)]
    async fn a_missing_secret_is_awaited_only_once() {
        let (_registry, known) = watch::channel(Arc::default());
        let (none, begun) = (IdentitySigner::new(known, true), Instant::now());
        for _ in 0..10 {
            none.clone().wait_briefly_for_secret().await;
        }
        assert_eq!(begun.elapsed(), SECRET_WAIT_BRIEF);
    }

    #[tokio::test]
    async fn a_signed_identity_is_accepted_until_the_upgrade_is_finalized() {
        let ours = signer(&[1]);
        let identity = ForwardedIdentity {
            user: Some("alice".into()),
            operator: None,
            admitted: Some("tenant-a".into()),
            author: Some(ForwardedAuthor { operator: "bob".into(), certificate: "alice".into() }),
        };
        let operator = Some(ForwardedOperator { name: "bob".into(), role: 2 });
        let mut registry = Registry::clone(&ours.registry());
        assert!(registry.apply(&pontoon_node::meta::ControlCommand::finalize().to_bytes()).is_done());
        let finalized = IdentitySigner::new(watch::channel(Arc::new(registry)).1, true);
        for identity in [identity, ForwardedIdentity { operator, ..ForwardedIdentity::default() }] {
            let mut request = Request::post("/").header(KEYSPACE, "tenant-a").body(()).expect("valid");
            request.extensions_mut().insert(identity.clone());
            ours.attach(&mut request).await;
            assert_eq!(ours.verify(request.headers(), request.extensions()), Some(identity));
            assert_eq!(signer(&[2]).verify(request.headers(), request.extensions()), None);
            assert_eq!(finalized.verify(request.headers(), request.extensions()), None);
        }
    }

    #[test]
    fn a_modified_header_is_rejected() {
        let ours = signer(&[1]);
        let header = ours.sign_user_at("tenant-a", &alice(), 1000).expect("there is a secret");
        let header = header.to_str().expect("ASCII");
        for at in 0..header.len() {
            for other in ["0", "f", "9", ".", "v", "g", ""] {
                let changed = format!("{}{other}{}", &header[..at], &header[at + 1..]);
                if changed != header {
                    let changed = HeaderValue::from_str(&changed).expect("ASCII");
                    assert_eq!(verify(&ours, "tenant-a", &changed, 1000), None, "{changed:?}");
                }
            }
        }
        for hostile in ["", "v1", "v1...", "v1.61.99999999999999999999.00", "v1.61.1100.", "v1.é.1.0"] {
            let hostile = HeaderValue::from_bytes(hostile.as_bytes()).expect("a header value");
            assert_eq!(verify(&ours, "tenant-a", &hostile, 1000), None, "{hostile:?}");
        }
    }
}
