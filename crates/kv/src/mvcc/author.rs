//! The author of a write: its authenticated identity and its time.
//!
//! In a keyspace that records authors, the store that proposes a command encodes the author into it (`command.rs`), and
//! every replica copies those bytes into each version that the command writes (`records.rs`). Replicas therefore stay
//! identical, and snapshots, backups and compaction handle authors as part of the versions.
//!
//! ```text
//! author = flags:u8 time_ms { length name }      three names: user, operator, certificate; numbers are varints
//! ```

use std::sync::Arc;

use pontoon_platform::internal::now_ms;
use pontoon_proto::keyspace::v1::Author;

use crate::db::{put_varint, take_varint};

/// Longer names are truncated and end in `…`, because a range deletion stores the author once per key.
const NAME_BYTES_MAX: usize = 128;

const FLAG_LEASE_EXPIRED: u8 = 1;

/// A request extension: the identities that the server has verified for the client. A keyspace that records authors stores
/// them with the client's writes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ClientIdentity {
    /// The name of the admin API user (operator) or keyspace owner that the client authenticated as.
    pub operator: Option<Arc<str>>,
    /// The common name of the client certificate.
    pub certificate: Option<Arc<str>>,
}

/// Encodes the author of a client's write that is proposed now. `user` is the etcd user that it logged in as.
pub(crate) fn of_client(user: Option<&str>, identity: &ClientIdentity) -> Vec<u8> {
    let names = [user, identity.operator.as_deref(), identity.certificate.as_deref()];
    encode(0, now_ms(), names.map(Option::unwrap_or_default))
}

/// Encodes the author of a lease expiry that is proposed now.
pub(crate) fn of_lease_expiry() -> Vec<u8> {
    encode(FLAG_LEASE_EXPIRED, now_ms(), [""; 3])
}

fn encode(flags: u8, time_ms: u64, names: [&str; 3]) -> Vec<u8> {
    let mut out = Vec::with_capacity(64);
    out.push(flags);
    put_varint(&mut out, time_ms);
    for name in names {
        let end = (0..=NAME_BYTES_MAX.min(name.len())).rfind(|end| name.is_char_boundary(*end)).unwrap_or(0);
        let ellipsis = if end < name.len() { "…" } else { "" };
        put_varint(&mut out, (end + ellipsis.len()) as u64);
        out.extend_from_slice(&name.as_bytes()[..end]);
        out.extend_from_slice(ellipsis.as_bytes());
    }
    out
}

/// Decodes the author of a version. Returns `None` if it has none, or if a restored file supplied a malformed one. Trailing
/// bytes are ignored, so that a later release can add fields.
pub(crate) fn decode(bytes: &[u8]) -> Option<Author> {
    let (flags, mut input) = bytes.split_first()?;
    let time_ms = take_varint(&mut input)?;
    let mut name = || {
        let len = usize::try_from(take_varint(&mut input)?).ok().filter(|len| *len <= 2 * NAME_BYTES_MAX)?;
        let (name, rest) = input.split_at_checked(len)?;
        input = rest;
        String::from_utf8(name.to_vec()).ok()
    };
    let (user, operator, certificate) = (name()?, name()?, name()?);
    let lease_expired = flags & FLAG_LEASE_EXPIRED != 0;
    Some(Author { time_ms, user, operator, certificate, lease_expired, restored: false })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_encoding_is_stable_and_a_truncated_one_is_rejected() {
        let encoded = encode(0, 300, ["al", "", "cn"]);
        assert_eq!(encoded, b"\x00\xac\x02\x02al\x00\x02cn");
        let author =
            Author { time_ms: 300, user: "al".into(), certificate: "cn".into(), ..Author::default() };
        assert_eq!(decode(&encoded), Some(author));
        assert!((0..encoded.len()).all(|len| decode(&encoded[..len]).is_none()));
    }

    #[test]
    fn long_names_are_truncated_between_characters() {
        let author = decode(&encode(0, 0, [&"€".repeat(500), "", ""])).unwrap();
        assert_eq!(author.user, "€".repeat(NAME_BYTES_MAX / 3) + "…");
    }
}
