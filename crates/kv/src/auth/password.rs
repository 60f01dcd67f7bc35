//! Password hashing with bcrypt, in etcd's cost and format, so that hashes computed by clients work too.

use std::sync::LazyLock;

use crate::error::EtcdError;

/// The bcrypt cost, which is the base-2 logarithm of the rounds; etcd's default. A higher cost slows password
/// guessing and every login.
const COST: u32 = 10;

/// The highest cost accepted in a client's hash. Verifying takes a second at cost 14, and days at cost 31.
const COST_MAX: u32 = 14;

/// bcrypt ignores further bytes, so a longer password would be equivalent to its beginning.
pub(crate) const PASSWORD_BYTES_MAX: usize = 72;

/// A dummy hash that is verified for unknown users, so that response times do not reveal which users exist.
static DUMMY_HASH: LazyLock<String> = LazyLock::new(|| hash_with("nobody's", [7; 16]).unwrap_or_default());

fn hash_with(password: &str, salt: [u8; 16]) -> Result<String, EtcdError> {
    if password.len() > PASSWORD_BYTES_MAX {
        return Err(EtcdError::PasswordTooLong);
    }
    let hashed = bcrypt::hash_with_salt(password, COST, salt).map_err(|_| EtcdError::PasswordTooLong)?;
    Ok(hashed.to_string())
}

/// Hashes a password, which takes tens of milliseconds.
///
/// # Errors
/// The password exceeds bcrypt's limit.
pub(crate) fn hash(password: &str, salt: [u8; 16]) -> Result<String, EtcdError> {
    hash_with(password, salt)
}

/// Verifies a password against a hash. Takes the same time if the user does not exist.
pub(crate) fn verify(password: &str, hash: Option<&str>) -> bool {
    let known = hash.is_some() && password.len() <= PASSWORD_BYTES_MAX;
    let matches = bcrypt::verify(password, hash.unwrap_or(&DUMMY_HASH)).unwrap_or(false);
    known && matches
}

/// Whether a client's hash can be checked in reasonable time.
pub(crate) fn is_usable(hash: &str) -> bool {
    hash.parse::<bcrypt::HashParts>().is_ok_and(|parts| (4..=COST_MAX).contains(&parts.get_cost()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_right_password_verifies() {
        let hashed = hash("secret", [3; 16]).unwrap();
        assert!(hashed.starts_with("$2b$10$") && is_usable(&hashed), "{hashed}");
        assert!(verify("secret", Some(&hashed)));
        assert!(!verify("Secret", Some(&hashed)));
        assert!(!verify("nobody's", None), "there is no such user");
        assert_eq!(hash(&"x".repeat(73), [3; 16]), Err(EtcdError::PasswordTooLong));
        assert!(!verify(&"x".repeat(73), Some(&hash(&"x".repeat(72), [3; 16]).unwrap())));
    }

    #[test]
    fn hashes_with_an_excessive_cost_are_rejected() {
        let hashed = hash("secret", [3; 16]).unwrap();
        assert!(!is_usable(&hashed.replace("$10$", "$31$")));
        for bad in ["", "secret", "$2b$10$short"] {
            assert!(!is_usable(bad), "{bad}");
        }
    }
}
