//! Idempotency keys, which let a client retry a write whose response was lost.
//!
//! A key is sent as the gRPC metadata `pontoon-eid`: 32 hexadecimal digits. The first 16 are the *position*, an applied
//! index that the client learned before its first attempt from the response metadata `pontoon-position`. The other 16
//! are a random nonce. All attempts of one write carry the same key, which precedes the command in the log.
//!
//! The position identifies old keys. A write can only have been executed after its position. If all writes since then
//! still have records, a key without one was never executed. Otherwise the write is rejected (`mvcc/once.rs`).

use std::fmt;

use bytes::{BufMut, Bytes, BytesMut};
use pontoon_raft_core::types::LogIndex;

use crate::command::{FORMAT, KIND_IDEMPOTENT};

/// The idempotency key of a write. All its attempts carry the same one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct IdempotencyKey {
    /// A log index that the keyspace had applied before the first attempt.
    pub position: LogIndex,
    /// A number that the client chose at random.
    pub nonce: u64,
}

/// The length of a key in the log and in the engine.
pub(crate) const WRITE_ID_BYTES: usize = 16;

impl IdempotencyKey {
    /// Parses 32 hexadecimal digits. Returns `None` for any other text.
    #[must_use]
    pub fn parse(text: &[u8]) -> Option<Self> {
        // Check the digits here, because `from_str_radix` would also accept a leading `+`.
        if text.len() != 2 * WRITE_ID_BYTES || !text.iter().all(u8::is_ascii_hexdigit) {
            return None;
        }
        let digits = std::str::from_utf8(text).ok()?;
        let (position, nonce) = digits.split_at(WRITE_ID_BYTES);
        Some(Self {
            position: LogIndex(u64::from_str_radix(position, 16).ok()?),
            nonce: u64::from_str_radix(nonce, 16).ok()?,
        })
    }

    /// Encodes the idempotency key so that encoded keys sort by their log position.
    pub(crate) fn to_bytes(self) -> [u8; WRITE_ID_BYTES] {
        ((u128::from(self.position.0) << 64) | u128::from(self.nonce)).to_be_bytes()
    }

    fn from_bytes(bytes: [u8; WRITE_ID_BYTES]) -> Self {
        let both = u128::from_be_bytes(bytes);
        Self { position: LogIndex((both >> 64) as u64), nonce: both as u64 }
    }

    /// Prepends this key to a command, for the log.
    #[must_use]
    pub fn name(self, command: &[u8]) -> Bytes {
        let mut out = BytesMut::with_capacity(2 + WRITE_ID_BYTES + command.len());
        out.put_u8(FORMAT);
        out.put_u8(KIND_IDEMPOTENT);
        out.put_slice(&self.to_bytes());
        out.put_slice(command);
        out.freeze()
    }

    /// Reverses [`name`](Self::name). A command without a key is returned unchanged.
    pub(crate) fn split(command: &Bytes) -> (Option<Self>, Bytes) {
        if let [FORMAT, KIND_IDEMPOTENT, rest @ ..] = &command[..]
            && let Some((&id, _)) = rest.split_first_chunk()
        {
            return (Some(Self::from_bytes(id)), command.slice(2 + WRITE_ID_BYTES..));
        }
        (None, command.clone())
    }
}

/// Formats the key as 32 hexadecimal digits.
impl fmt::Display for IdempotencyKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}{:016x}", self.position.0, self.nonce)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_valid_idempotency_keys_parse() {
        let id = IdempotencyKey { position: LogIndex(0xabc), nonce: u64::MAX - 1 };
        assert_eq!(id.to_string(), "0000000000000abcfffffffffffffffe");
        assert_eq!(IdempotencyKey::parse(id.to_string().as_bytes()), Some(id));
        assert_eq!(IdempotencyKey::parse(id.to_string().to_uppercase().as_bytes()), Some(id));
        let long = "0".repeat(33);
        for bad in
            ["", "0", &long, "+000000000000abcfffffffffffffffe", "0000000000000abc fffffffffffffff", "\u{e9}"]
        {
            assert_eq!(IdempotencyKey::parse(bad.as_bytes()), None, "{bad:?}");
        }
        assert_eq!(IdempotencyKey::parse(&[0xff; 32]), None);
    }

    #[test]
    fn split_removes_only_a_complete_idempotency_key() {
        let id = IdempotencyKey { position: LogIndex(7), nonce: 9 };
        let plain = Bytes::from_static(&[FORMAT, 1, 2, 3]);
        assert_eq!(IdempotencyKey::split(&id.name(&plain)), (Some(id), plain.clone()));
        assert_eq!(IdempotencyKey::split(&plain), (None, plain));
        // A command with a truncated idempotency key is returned unchanged, for the command's decoder to
        // reject.
        let cut = id.name(&[]).slice(..17);
        assert_eq!(IdempotencyKey::split(&cut), (None, cut.clone()));
    }
}
