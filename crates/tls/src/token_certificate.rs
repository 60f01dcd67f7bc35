//! The client certificate of an operator's token. It lets the token's owner connect to a listener that requires certificates,
//! without a CA and without a record of its own.
//!
//! The certificate is self-signed, and is tied to its token in both directions:
//! - The token's id is the start of the certificate's key digest. So the holder of a token cannot make a certificate for it later,
//!   and a token that was created without one stays useless alone.
//! - The common name is an HMAC of the key digest, keyed with the token's hash. Ids are not secret, and have only 64 bits.
//!
//! A listener accepts the certificate while the token is valid. The certificate identifies no user; the token is the login.

use rcgen::{KeyPair, PublicKeyData as _};
use ring::{digest, hmac};

use crate::issue::{IssueError, Issued, LIFETIME_MAX, failed, new_key, params};
use crate::summary::Summary;

/// The private key of a certificate whose token does not exist yet.
#[derive(Debug)]
pub struct TokenKey(KeyPair);

fn id_of(key_digest: &[u8]) -> u64 {
    key_digest.first_chunk().copied().map_or(0, u64::from_be_bytes)
}

fn common_name(key_digest: &[u8], token_sha256: &[u8]) -> String {
    let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, token_sha256), key_digest);
    hex::encode(tag)
}

impl TokenKey {
    /// Generates a key.
    ///
    /// # Errors
    /// The system has no random numbers.
    pub fn generate() -> Result<Self, IssueError> {
        new_key().map(Self)
    }

    fn digest(&self) -> digest::Digest {
        digest::digest(&digest::SHA256, &self.0.subject_public_key_info())
    }

    /// Returns the id that the token must have.
    #[must_use]
    pub fn token_id(&self) -> u64 {
        id_of(self.digest().as_ref())
    }

    /// Issues the certificate for the token with this hash.
    ///
    /// # Errors
    /// The system has no random numbers.
    pub fn issue(&self, token_sha256: &[u8]) -> Result<Issued, IssueError> {
        let params = params(&common_name(self.digest().as_ref(), token_sha256), &[], LIFETIME_MAX)?;
        let certificate = params.self_signed(&self.0).map_err(failed)?;
        Ok(Issued { certificate: certificate.pem(), key: self.0.serialize_pem() })
    }
}

/// Returns whether a certificate belongs to a token. `token_sha256` returns the hash of the valid token with an id.
pub(crate) fn has_token(certificate: &Summary, token_sha256: impl FnOnce(u64) -> Option<Vec<u8>>) -> bool {
    // Compare digests, so that the time of the comparison reveals nothing.
    let hash = |name: &str| digest::digest(&digest::SHA256, name.as_bytes());
    token_sha256(id_of(&certificate.key)).is_some_and(|token| {
        hash(&common_name(&certificate.key, &token)).as_ref() == hash(&certificate.common_name).as_ref()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_certificate_needs_both_the_id_and_the_hash_of_its_token() {
        let key = TokenKey::generate().expect("a key");
        let is_accepted = |signer: &TokenKey, sha256: &[u8]| {
            let issued = signer.issue(sha256).expect("issued");
            let (summary, _) = Summary::read_pem(issued.certificate.as_bytes()).expect("PEM").remove(0);
            has_token(&summary, |id| (id == key.token_id()).then(|| b"hash".to_vec()))
        };
        assert!(is_accepted(&key, b"hash"));
        assert!(!is_accepted(&key, b"other"));
        assert!(!is_accepted(&TokenKey::generate().expect("a key"), b"hash"));
    }
}
