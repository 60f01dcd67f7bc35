//! Operators' login tokens. The requester generates a token, and the cluster stores only its hash.

use std::fmt;

use ring::digest::{SHA256, digest};

use crate::random::{random_id, random_u64};

/// The metadata key of a refusal that no login can avoid, because the cluster has no admin and the caller is remote.
pub const NO_ADMIN_METADATA: &str = "pontoon-no-admin";

/// The prefix that makes an operator's login token recognizable wherever it appears.
const PREFIX: &str = "ptn_";
const ID_DIGITS: usize = 16;
/// The minimum secret length: 128 bits, which cannot be guessed.
const SECRET_DIGITS_MIN: usize = 32;
const BYTES_MAX: usize = 256;

/// A token of the form `ptn_`, 16 hex digits of the id, `_`, and 32 or more hex digits of the secret.
#[derive(Clone, PartialEq, Eq)]
pub struct OperatorToken {
    id: u64,
    text: String,
}

impl fmt::Debug for OperatorToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{PREFIX}{:016x}_..", self.id)
    }
}

/// Generates a token with this id and a random secret.
///
/// # Errors
/// The system's random number generator fails.
pub fn token_with_id(id: u64) -> anyhow::Result<OperatorToken> {
    Ok(OperatorToken { id, text: format!("{PREFIX}{id:016x}_{:016x}{:016x}", random_u64()?, random_u64()?) })
}

impl OperatorToken {
    /// Generates a random token.
    ///
    /// # Errors
    /// The system's random number generator fails.
    pub fn draw() -> anyhow::Result<Self> {
        token_with_id(random_id()?)
    }

    /// Returns whether `text` has the token prefix, even if the rest is malformed.
    #[must_use]
    pub fn is_meant(text: &str) -> bool {
        text.starts_with(PREFIX)
    }

    /// Parses a token; `None` if it is malformed.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let (id, secret) = text.strip_prefix(PREFIX)?.split_once('_')?;
        let digits = |text: &str| text.bytes().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f'));
        let fits = id.len() == ID_DIGITS && secret.len() >= SECRET_DIGITS_MIN && text.len() <= BYTES_MAX;
        let id = u64::from_str_radix(id, 16).ok().filter(|_| fits && digits(id) && digits(secret))?;
        Some(Self { id, text: text.to_owned() })
    }

    /// Returns the id under which the token is listed and revoked.
    #[must_use]
    pub fn id(&self) -> u64 {
        self.id
    }

    /// Returns the hash that the cluster stores.
    #[must_use]
    pub fn sha256(&self) -> Vec<u8> {
        digest(&SHA256, self.text.as_bytes()).as_ref().to_vec()
    }

    /// Returns the full secret text, which only the token's owner keeps.
    #[must_use]
    pub fn text(&self) -> &str {
        &self.text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_round_trips_and_its_secret_is_not_printed() {
        let token = OperatorToken::draw().expect("random numbers");
        assert_eq!(OperatorToken::parse(token.text()).as_ref(), Some(&token));
        assert!(!format!("{token:?}").contains(&token.text()[21..]));
        let good = token.text();
        for bad in [&good[..good.len() - 1], &good.to_uppercase(), &format!("{good} "), "ptn_", "", "a:b"] {
            assert_eq!(OperatorToken::parse(bad), None, "{bad}");
        }
    }
}
