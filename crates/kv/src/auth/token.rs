//! Login tokens, which a user presents in place of the password.
//!
//! Any store serves any client, so each must be able to verify another store's tokens. A token is therefore
//! self-contained, and signed with a secret that is part of the replicated state:
//!
//! ```text
//! p1.USER.END.SIGNATURE     the name in hexadecimal digits; Unix time in seconds, decimal; HMAC-SHA256
//! ```
//!
//! The signature also covers the user's password hash. A token thus becomes invalid when it expires, when the password
//! changes, when the user is deleted (even if it is created again), and when authentication is disabled.

use ring::hmac;

use super::AuthStore;
use super::SECRET_BYTES;

const KIND: &str = "p1";

/// A longer login token is rejected without being parsed.
const TOKEN_BYTES_MAX: usize = 4096;

/// The bytes that a login token's signature covers. The name's length prefix keeps two different tokens from
/// signing the same bytes.
fn signed(name: &str, end: u64, password_hash: &str) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(24 + name.len() + password_hash.len());
    bytes.extend_from_slice(&end.to_le_bytes());
    bytes.extend_from_slice(&(name.len() as u64).to_le_bytes());
    bytes.extend_from_slice(name.as_bytes());
    bytes.extend_from_slice(password_hash.as_bytes());
    bytes
}

fn key(secret: &[u8; SECRET_BYTES]) -> hmac::Key {
    hmac::Key::new(hmac::HMAC_SHA256, secret)
}

impl AuthStore {
    /// Issues a token for a user whose password matched this hash. It expires at `end`, in Unix seconds.
    pub(crate) fn issue_token(&self, name: &str, password_hash: &str, end: u64) -> String {
        let signature = hmac::sign(&key(self.secret()), &signed(name, end, password_hash));
        format!("{KIND}.{}.{end}.{}", hex::encode(name.as_bytes()), hex::encode(signature.as_ref()))
    }

    /// Returns a token's user; `None` if the token is malformed, forged or no longer valid.
    pub(crate) fn check_token(&self, token: &str, now: u64) -> Option<String> {
        if !self.is_enabled() || token.len() > TOKEN_BYTES_MAX {
            return None;
        }
        let mut parts = token.split('.');
        let (kind, name, end, signature) = (parts.next()?, parts.next()?, parts.next()?, parts.next()?);
        if kind != KIND || parts.next().is_some() {
            return None;
        }
        let name = String::from_utf8(hex::decode(name).ok()?).ok()?;
        let end: u64 = end.parse().ok()?;
        let hash = self.password_hash(&name)?;
        hmac::verify(&key(self.secret()), &signed(&name, end, hash), &hex::decode(signature).ok()?).ok()?;
        (now < end).then_some(name)
    }
}
