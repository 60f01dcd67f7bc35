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

use std::fmt::Write as _;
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

/// The longest wait for a new cluster's secret. The forwarding store waits until the secret exists, and the receiving store
/// until its own registry has it.
const SECRET_MAX: Duration = Duration::from_secs(3);

/// The shorter wait for callers that rarely need the secret.
const SECRET_SOON: Duration = Duration::from_millis(500);

/// The lifetime of a signature. Forwarding takes far less; the rest allows for clock skew.
const COUNTS_SECONDS: u64 = 300;

/// The limit on a signed value. It is generous: the standard limits a certificate's common name to 64 bytes.
const SIGNED_BYTES_MAX: usize = 4096;

/// The time that other stores leave to the meta group's leader to create the secret.
const LEADER_FIRST: Duration = Duration::from_secs(5);

/// The interval at which a store checks whether it should create the secret.
const LOOK: Duration = Duration::from_millis(100);

/// Signs and verifies forwarded identities with the cluster's secret.
#[derive(Clone, Debug)]
pub(crate) struct Vouchers {
    registry: watch::Receiver<Arc<Registry>>,
    /// This store has already waited once for the secret. Most clusters need none.
    has_waited: Arc<AtomicBool>,
}

fn now_seconds() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs())
}

fn key(secret: &VouchSecret) -> hmac::Key {
    hmac::Key::new(hmac::HMAC_SHA256, &secret.secret)
}

/// Returns the bytes to sign. Length prefixes make the encoding unambiguous.
fn statement(keyspace: &str, user: &str, end: u64) -> Vec<u8> {
    let mut bytes = b"pontoon-vouched v1".to_vec();
    bytes.extend_from_slice(&end.to_le_bytes());
    for text in [keyspace, user] {
        bytes.extend_from_slice(&(text.len() as u64).to_le_bytes());
        bytes.extend_from_slice(text.as_bytes());
    }
    bytes
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().fold(String::with_capacity(2 * bytes.len()), |mut text, byte| {
        let _ = write!(text, "{byte:02x}");
        text
    })
}

fn unhex(text: &str) -> Option<Vec<u8>> {
    if !text.len().is_multiple_of(2) || !text.bytes().all(|b| b.is_ascii_hexdigit()) {
        return None;
    }
    (0..text.len()).step_by(2).map(|at| u8::from_str_radix(&text[at..at + 2], 16).ok()).collect()
}

impl Vouchers {
    /// Creates a signer that uses the secrets in the registry.
    pub(crate) fn new(registry: watch::Receiver<Arc<Registry>>) -> Self {
        Self { registry, has_waited: Arc::default() }
    }

    /// Returns a snapshot of the registry.
    pub(crate) fn registry(&self) -> Arc<Registry> {
        Arc::clone(&self.registry.borrow())
    }

    /// Returns the signed header stating that a request for `keyspace` comes from `user`; `None` if the cluster has no
    /// secret in time.
    pub(crate) async fn vouch(&self, keyspace: &str, user: &CertificateUser) -> Option<HeaderValue> {
        self.clone().secret_known().await;
        self.vouch_at(keyspace, user, now_seconds())
    }

    fn vouch_at(
        &self,
        keyspace: &str,
        CertificateUser(user): &CertificateUser,
        now: u64,
    ) -> Option<HeaderValue> {
        let signed = self.sign_at(user, now, |user, end| statement(keyspace, user, end))?;
        HeaderValue::from_str(&format!("v1.{signed}")).ok()
    }

    /// Signs a statement about `name`, as `NAME.END.SIGNATURE`. Returns `None` if the cluster has no secret in time.
    pub(crate) async fn sign(&self, name: &str, statement: impl Fn(&str, u64) -> Vec<u8>) -> Option<String> {
        self.clone().secret_known().await;
        self.sign_at(name, now_seconds(), statement)
    }

    fn sign_at(&self, name: &str, now: u64, statement: impl Fn(&str, u64) -> Vec<u8>) -> Option<String> {
        let registry = self.registry.borrow();
        let secret = registry.vouch_secrets.first()?;
        let end = now + COUNTS_SECONDS;
        let signature = hmac::sign(&key(secret), &statement(name, end));
        let signed = format!("{}.{end}.{}", hex(name.as_bytes()), hex(signature.as_ref()));
        Some(signed).filter(|signed| signed.len() <= SIGNED_BYTES_MAX)
    }

    /// Verifies a signed statement, and returns its name if a store of this cluster signed it and it has not expired.
    pub(crate) fn read(&self, signed: &str, statement: impl Fn(&str, u64) -> Vec<u8>) -> Option<String> {
        self.read_at(signed, now_seconds(), statement)
    }

    fn read_at(&self, signed: &str, now: u64, statement: impl Fn(&str, u64) -> Vec<u8>) -> Option<String> {
        let mut parts = signed.split('.');
        let (name, end, signature) = (parts.next()?, parts.next()?, parts.next()?);
        if parts.next().is_some() || signed.len() > SIGNED_BYTES_MAX {
            return None;
        }
        let name = String::from_utf8(unhex(name)?).ok()?;
        let end: u64 = end.parse().ok()?;
        // Also reject an expiry far in the future, so that a store with a fast clock cannot issue long-lived signatures.
        if end <= now || end > now + 2 * COUNTS_SECONDS {
            return None;
        }
        let (statement, signature) = (statement(&name, end), unhex(signature)?);
        let registry = self.registry();
        let mut secrets = registry.vouch_secrets.iter();
        secrets.any(|secret| hmac::verify(&key(secret), &statement, &signature).is_ok()).then_some(name)
    }

    /// Returns the user that another store has signed for this request's keyspace, if any.
    pub(crate) fn vouched(&self, headers: &HeaderMap, extensions: &Extensions) -> Option<CertificateUser> {
        self.vouched_at(headers, extensions, now_seconds())
    }

    /// Returns whether this store has no secret yet. Another store may already sign with one, because a new cluster's
    /// registry reaches the stores at different times.
    pub(crate) fn may_hear_more(&self) -> bool {
        self.registry.borrow().vouch_secrets.is_empty()
    }

    /// Waits until this store has a secret, for at most `SECRET_MAX`.
    pub(crate) async fn secret_known(mut self) {
        let there = self.registry.wait_for(|r| !r.vouch_secrets.is_empty());
        let _ = tokio::time::timeout(SECRET_MAX, there).await;
    }

    /// Like `secret_known`, for callers that rarely need the secret: it waits only once, and briefly.
    pub(crate) async fn secret_known_soon(&self) {
        if self.may_hear_more() && !self.has_waited.load(Ordering::Relaxed) {
            let _ = tokio::time::timeout(SECRET_SOON, self.clone().secret_known()).await;
            self.has_waited.store(true, Ordering::Relaxed);
        }
    }

    fn vouched_at(&self, headers: &HeaderMap, extensions: &Extensions, now: u64) -> Option<CertificateUser> {
        let signed = headers.get(VOUCHED)?.to_str().ok()?.strip_prefix("v1.")?;
        let user = with_name(headers, extensions, |keyspace| {
            self.read_at(signed, now, |user, end| statement(keyspace, user, end))
        });
        user.ok()?.filter(|user| !user.is_empty()).map(|user| CertificateUser(user.into()))
    }
}

/// Ensures that the cluster has a secret. The meta group's leader creates it. If the leader does not, because its version
/// may predate secrets, any store does.
pub async fn keep_secret(node: Node, mut registry: watch::Receiver<Arc<Registry>>) {
    loop {
        // A secret in the local registry is committed, so all stores get it.
        if registry.wait_for(|r| r.is_founded() && r.vouch_secrets.is_empty()).await.is_err() {
            return;
        }
        // This store may be elected meanwhile.
        let until = Instant::now() + LEADER_FIRST;
        while !node.leads(META_GROUP) && registry.borrow().vouch_secrets.is_empty() && Instant::now() < until
        {
            tokio::time::sleep(LOOK).await;
        }
        if !registry.borrow().vouch_secrets.is_empty() {
            continue;
        }
        // After a restart the registry is only as recent as its last checkpoint, and the log may already have a secret.
        if node.read_barrier(META_GROUP).await.is_ok() && registry.borrow().vouch_secrets.is_empty() {
            make_secret(&node).await;
        } else {
            tokio::time::sleep(LOOK).await;
        }
    }
}

async fn make_secret(node: &Node) {
    let mut secret = vec![0; VOUCH_SECRET_BYTES];
    if let Err(error) = rustix::rand::getrandom(&mut secret, rustix::rand::GetRandomFlags::empty()) {
        tracing::warn!(%error, "no random numbers from the system; another store has to make the cluster's secret");
        return tokio::time::sleep(LEADER_FIRST).await;
    }
    let change = Change::ReplaceVouchSecret(VouchSecret { secret });
    match change_registry(node, change).await {
        Ok(reply) if reply.is_done() => {
            tracing::info!("the cluster has a new secret by which stores vouch for users");
        }
        Ok(reply) => {
            tracing::info!(error = reply.error, "the cluster gets no secret by which stores vouch for users");
            tokio::time::sleep(LEADER_FIRST).await;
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

    fn vouchers(secrets: &[u8]) -> Vouchers {
        let secret = |byte: &u8| VouchSecret { secret: vec![*byte; VOUCH_SECRET_BYTES] };
        let registry =
            Registry { vouch_secrets: secrets.iter().map(secret).collect(), ..Registry::default() };
        // The channel's value outlives its sender.
        Vouchers::new(watch::channel(Arc::new(registry)).1)
    }

    fn alice() -> CertificateUser {
        CertificateUser("alice".into())
    }

    fn heard(
        vouchers: &Vouchers,
        keyspace: &'static str,
        word: &HeaderValue,
        now: u64,
    ) -> Option<CertificateUser> {
        let mut headers = HeaderMap::new();
        headers.insert(KEYSPACE, HeaderValue::from_static(keyspace));
        headers.insert(VOUCHED, word.clone());
        vouchers.vouched_at(&headers, &Extensions::new(), now)
    }

    #[test]
    fn a_word_counts_for_its_keyspace_and_its_time_by_any_known_secret() {
        let ours = vouchers(&[1]);
        let word = ours.vouch_at("tenant-a", &alice(), 1000).expect("there is a secret");
        assert_eq!(heard(&ours, "tenant-a", &word, 1000), Some(alice()));
        assert_eq!(heard(&vouchers(&[2, 1]), "tenant-a", &word, 1000), Some(alice()), "replaced meanwhile");
        assert_eq!(heard(&ours, "tenant-b", &word, 1000), None, "another keyspace");
        assert_eq!(heard(&vouchers(&[2, 3]), "tenant-a", &word, 1000), None, "another cluster");
        assert_eq!(heard(&vouchers(&[]), "tenant-a", &word, 1000), None);
        assert_eq!(heard(&ours, "tenant-a", &word, 1000 + COUNTS_SECONDS), None, "its time is over");
        assert_eq!(heard(&ours, "tenant-a", &word, 1000 - COUNTS_SECONDS - 1), None, "far in the future");
        assert_eq!(heard(&ours, "tenant-a", &word, 1000 - COUNTS_SECONDS), Some(alice()), "clocks differ");
        assert_eq!(vouchers(&[]).vouch_at("tenant-a", &alice(), 1000), None);
        let long = CertificateUser("x".repeat(SIGNED_BYTES_MAX).into());
        assert_eq!(ours.vouch_at("tenant-a", &long, 1000), None);
    }

    /// Otherwise every call between stores would take half a second longer in a cluster without operators.
    #[tokio::test(start_paused = true)]
    async fn a_secret_that_nobody_needs_is_waited_for_once() {
        let (_registry, known) = watch::channel(Arc::default());
        let (none, begun) = (Vouchers::new(known), Instant::now());
        for _ in 0..10 {
            none.clone().secret_known_soon().await;
        }
        assert_eq!(begun.elapsed(), SECRET_SOON);
    }

    #[test]
    fn nothing_in_it_can_be_changed() {
        let ours = vouchers(&[1]);
        let word = ours.vouch_at("tenant-a", &alice(), 1000).expect("there is a secret");
        let word = word.to_str().expect("ASCII");
        for at in 0..word.len() {
            for other in ["0", "f", "9", ".", "v", "g", ""] {
                let changed = format!("{}{other}{}", &word[..at], &word[at + 1..]);
                if changed != word {
                    let changed = HeaderValue::from_str(&changed).expect("ASCII");
                    assert_eq!(heard(&ours, "tenant-a", &changed, 1000), None, "{changed:?}");
                }
            }
        }
        for hostile in ["", "v1", "v1...", "v1.61.99999999999999999999.00", "v1.61.1100.", "v1.é.1.0"] {
            let hostile = HeaderValue::from_bytes(hostile.as_bytes()).expect("a header value");
            assert_eq!(heard(&ours, "tenant-a", &hostile, 1000), None, "{hostile:?}");
        }
    }
}
