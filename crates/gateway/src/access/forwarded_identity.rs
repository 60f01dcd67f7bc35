//! Signed caller identities for requests that are forwarded between stores.
//!
//! A store forwards a request on its own connection, so the next store cannot see the *client's* certificate. The forwarding
//! store puts the certificate's user in a header, and signs it with a secret that the registry distributes only to the
//! cluster's stores:
//!
//! ```text
//! pontoon-vouched: v1.USER.END.SIGNATURE     the name in hexadecimal; the expiry in decimal Unix seconds; HMAC-SHA256
//! ```
//!
//! The signature also covers the keyspace that the forwarded request names. A client cannot forge the header: it cannot
//! sign, it never sees the traffic between stores, and its own value is removed before forwarding. Trusting a store's
//! certificate instead would not work: any client could claim to be forwarding, and nothing in a certificate marks it as a
//! store's.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use http::{Extensions, HeaderMap, HeaderValue};
use pontoon_cluster::change_registry;
use pontoon_kv::CertificateUser;
use pontoon_kv::keyspace::with_name;
use pontoon_node::Node;
use pontoon_node::meta::meta_command::Change;
use pontoon_node::meta::{META_GROUP, Registry, VOUCH_SECRET_BYTES, VouchSecret};
use pontoon_proto::metadata::VOUCHED;
use ring::hmac;
use tokio::sync::watch;
use tokio::time::Instant;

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

impl IdentitySigner {
    /// Creates a signer that uses the secrets in the registry.
    pub(crate) fn new(registry: watch::Receiver<Arc<Registry>>) -> Self {
        Self { registry, has_waited: Arc::default() }
    }

    /// Returns a snapshot of the registry.
    pub(crate) fn registry(&self) -> Arc<Registry> {
        Arc::clone(&self.registry.borrow())
    }

    /// Returns the signed header stating that a request for `keyspace` comes from `user`; `None` if the wait
    /// for the cluster's signing secret times out.
    pub(crate) async fn sign_user(&self, keyspace: &str, user: &CertificateUser) -> Option<HeaderValue> {
        self.clone().wait_for_secret().await;
        self.sign_user_at(keyspace, user, now_seconds())
    }

    fn sign_user_at(
        &self,
        keyspace: &str,
        CertificateUser(user): &CertificateUser,
        now: u64,
    ) -> Option<HeaderValue> {
        let signed = self.sign_at(user, now, |user, end| statement(keyspace, user, end))?;
        HeaderValue::from_str(&format!("v1.{signed}")).ok()
    }

    /// Signs the bytes that `statement` builds from `name` and an expiry time, and returns
    /// `NAME.END.SIGNATURE`, where `END` is that time. Returns `None` if the cluster has no signing secret in
    /// time.
    pub(crate) async fn sign(&self, name: &str, statement: impl Fn(&str, u64) -> Vec<u8>) -> Option<String> {
        self.clone().wait_for_secret().await;
        self.sign_at(name, now_seconds(), statement)
    }

    fn sign_at(&self, name: &str, now: u64, statement: impl Fn(&str, u64) -> Vec<u8>) -> Option<String> {
        let registry = self.registry.borrow();
        let secret = registry.vouch_secrets.first()?;
        let end = now + SIGNATURE_TTL_SECONDS;
        let signature = hmac::sign(&key(secret), &statement(name, end));
        let signed = format!("{}.{end}.{}", hex::encode(name), hex::encode(signature));
        Some(signed).filter(|signed| signed.len() <= SIGNED_BYTES_MAX)
    }

    /// Verifies a string from `sign`, and returns the name in it if a store of this cluster signed it and it
    /// has not expired.
    pub(crate) fn read(&self, signed: &str, statement: impl Fn(&str, u64) -> Vec<u8>) -> Option<String> {
        self.read_at(signed, now_seconds(), statement)
    }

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

    /// Returns the client certificate's user from a forwarded request's header, if a store has signed that
    /// header for this request's keyspace.
    pub(crate) fn verified_user(
        &self,
        headers: &HeaderMap,
        extensions: &Extensions,
    ) -> Option<CertificateUser> {
        self.verified_user_at(headers, extensions, now_seconds())
    }

    /// Returns whether this store has no signing secret yet. Another store may already sign with one, because
    /// a new cluster's registry reaches the stores at different times.
    pub(crate) fn lacks_secret(&self) -> bool {
        self.registry.borrow().vouch_secrets.is_empty()
    }

    /// Waits until this store has a signing secret, for at most `SECRET_WAIT_MAX`.
    pub(crate) async fn wait_for_secret(mut self) {
        let has_secret = self.registry.wait_for(|r| !r.vouch_secrets.is_empty());
        let _ = tokio::time::timeout(SECRET_WAIT_MAX, has_secret).await;
    }

    /// Like `wait_for_secret`, for callers that rarely need the signing secret: it waits only once, and
    /// briefly.
    pub(crate) async fn wait_briefly_for_secret(&self) {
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
        IdentitySigner::new(watch::channel(Arc::new(registry)).1)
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
        let (none, begun) = (IdentitySigner::new(known), Instant::now());
        for _ in 0..10 {
            none.clone().wait_briefly_for_secret().await;
        }
        assert_eq!(begun.elapsed(), SECRET_WAIT_BRIEF);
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
