//! Client-side encryption of objects.
//!
//! ```text
//!   "PNSEAL" version=1 0
//!   key id (8 bytes)   salt (32 bytes)
//!   { 65,536 bytes, encrypted; tag (16 bytes) }*    the last chunk may be shorter, or empty
//! ```
//! Each object has its own AES-256-GCM key, derived with HKDF-SHA256 from the named key and the salt, so the chunk number
//! can serve as the nonce. The nonce also marks the last chunk, and each chunk authenticates the object's name. A truncated,
//! reordered or renamed object therefore fails to decrypt.

use std::path::Path;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use bytes::{Bytes, BytesMut};
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::rand::{SecureRandom as _, SystemRandom};
use ring::{hkdf, hmac};

const MAGIC: &[u8; 8] = b"PNSEAL\x01\0";
const KEY_BYTES: usize = 32;
const ID_BYTES: usize = 8;
const SALT_BYTES: usize = 32;
const CHUNK_BYTES: usize = 64 * 1024;
const TAG_BYTES: usize = 16;

/// The length of an encrypted object's header.
pub(crate) const HEADER_BYTES: usize = MAGIC.len() + ID_BYTES + SALT_BYTES;

/// The encrypted length of `plain` bytes.
pub(crate) const fn sealed_bytes(plain: u64) -> u64 {
    let chunks = plain.div_ceil(CHUNK_BYTES as u64);
    HEADER_BYTES as u64 + plain + TAG_BYTES as u64 * if chunks == 0 { 1 } else { chunks }
}

/// A data key, or the operator's master key with any further keys that only decrypt.
#[derive(Clone)]
pub struct Key {
    secret: [u8; KEY_BYTES],
    id: [u8; ID_BYTES],
    others: Vec<Self>,
}

fn random<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    // Panicking is acceptable: Pontoon cannot run at all without the system's random number generator.
    SystemRandom::new().fill(&mut bytes).expect("the system has random numbers");
    bytes
}

/// Prints only the key's id.
impl std::fmt::Debug for Key {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Key({})", self.id())
    }
}

/// The reason why a key cannot be loaded.
#[derive(Debug, thiserror::Error)]
pub enum KeyError {
    /// The file cannot be read.
    #[error("the key file {path} cannot be read: {source}")]
    Read {
        /// The key file's path.
        path: String,
        /// The I/O error.
        source: std::io::Error,
    },
    /// The file does not hold a valid key.
    #[error(
        "the file {path} does not hold a 32-byte key; generate one with `openssl rand -hex 32 > FILE`, and keep a copy elsewhere: without \
         it the backups are lost"
    )]
    NoKey {
        /// The key file's path.
        path: String,
    },
}

impl Key {
    fn new(secret: [u8; KEY_BYTES]) -> Self {
        let sum = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &secret), b"pontoon key id");
        let mut id = [0; ID_BYTES];
        id.copy_from_slice(&sum.as_ref()[..ID_BYTES]);
        Self { secret, id, others: Vec::new() }
    }

    pub(crate) fn generate() -> Self {
        Self::new(random())
    }

    /// Reads a key: 64 hexadecimal digits, the same in base64, or the 32 bytes themselves. For a rotation, the file may
    /// have several keys, one per line: the first encrypts, and all decrypt.
    ///
    /// # Errors
    /// The file cannot be read, or holds something else.
    pub fn load(path: &Path) -> Result<Self, KeyError> {
        let shown = || path.display().to_string();
        let bytes = std::fs::read(path).map_err(|source| KeyError::Read { path: shown(), source })?;
        Self::parse(&bytes).ok_or_else(|| KeyError::NoKey { path: shown() })
    }

    fn parse(bytes: &[u8]) -> Option<Self> {
        if let Ok(key) = bytes.try_into() {
            return Some(Self::new(key));
        }
        let text = pontoon_platform::text::decode(bytes).ok()?;
        let mut keys = text
            .lines()
            .map(str::trim)
            .filter(|line| !line.is_empty() && !line.starts_with('#'))
            .map(Self::parse_line);
        let first = keys.next()??;
        Some(Self { others: keys.collect::<Option<_>>()?, ..first })
    }

    /// Returns the key with this id: this one, or one that only decrypts.
    pub(crate) fn find(&self, id: &str) -> Option<&Self> {
        std::iter::once(self).chain(&self.others).find(|key| key.has_id(id))
    }

    /// The ids of this key and of those that only decrypt.
    #[must_use]
    pub fn ids(&self) -> Vec<String> {
        std::iter::once(self).chain(&self.others).map(Self::id).collect()
    }

    fn parse_line(text: &str) -> Option<Self> {
        let key = if text.len() == 2 * KEY_BYTES {
            hex::decode(text).ok()?
        } else {
            BASE64_STANDARD.decode(text).ok()?
        };
        key.try_into().ok().map(Self::new)
    }

    /// A fingerprint that identifies the key without revealing it.
    #[must_use]
    pub fn id(&self) -> String {
        hex::encode(self.id)
    }

    pub(crate) fn has_id(&self, id: &str) -> bool {
        let mut bytes = [0; ID_BYTES];
        hex::decode_to_slice(id, &mut bytes).is_ok() && bytes == self.id
    }

    /// Encrypts a data key, for the object `name`.
    pub(crate) fn wrap(&self, data_key: &Self, name: &str) -> Bytes {
        Sealer::new(self, name).finish(&data_key.secret)
    }

    /// Decrypts the data key in the object `name`.
    pub(crate) fn unwrap(&self, wrapped: &[u8], name: &str) -> Result<Self, SealError> {
        let (head, rest) = wrapped.split_at_checked(HEADER_BYTES).ok_or(SealError::Damaged)?;
        let secret = Opener::new(self, head, name).finish(rest)?;
        secret[..].try_into().map(Self::new).map_err(|_| SealError::Damaged)
    }

    fn of_object(&self, salt: &[u8]) -> LessSafeKey {
        let secret = hkdf::Salt::new(hkdf::HKDF_SHA256, salt).extract(&self.secret);
        let purpose = [&b"pontoon object"[..]];
        let derived = secret.expand(&purpose, &AES_256_GCM);
        // Cannot fail: HKDF can derive keys of up to 255 hash lengths, and this key needs one.
        LessSafeKey::new(UnboundKey::from(derived.expect("32 bytes can be derived")))
    }
}

/// The reason why an object cannot be decrypted.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum SealError {
    #[error("it is encrypted with the key {0}; give that key's file")]
    NeedsKey(String),
    #[error(
        "it is encrypted with the key {with}, and the one given is {given}; add the first key to the key file"
    )]
    OtherKey { with: String, given: String },
    #[error(
        "it is not encrypted, and a key was given: it may not be authentic; leave the key out to read it"
    )]
    NotSealed,
    #[error(
        "its data key keys/{owner:016x}/{with} is missing; put that object back from another copy of the backup"
    )]
    NoDataKey { owner: u64, with: String },
    #[error("it was truncated, modified or renamed")]
    Damaged,
}

/// Generates nonces from the chunk counter.
#[derive(Default)]
struct ChunkNonces(u64);

impl ChunkNonces {
    fn next(&mut self, is_last: bool) -> Nonce {
        let mut nonce = [0; NONCE_LEN];
        nonce[..8].copy_from_slice(&self.0.to_be_bytes());
        nonce[8] = u8::from(is_last);
        self.0 += 1;
        Nonce::assume_unique_for_key(nonce)
    }
}

/// Encrypts one object.
pub(crate) struct Sealer {
    key: LessSafeKey,
    name: String,
    numbers: ChunkNonces,
    plain: BytesMut,
    sealed: BytesMut,
}

impl Sealer {
    pub(crate) fn new(key: &Key, name: &str) -> Self {
        let salt: [u8; SALT_BYTES] = random();
        let mut sealed = BytesMut::from(&MAGIC[..]);
        sealed.extend_from_slice(&key.id);
        sealed.extend_from_slice(&salt);
        Self {
            key: key.of_object(&salt),
            name: name.to_owned(),
            numbers: ChunkNonces::default(),
            plain: BytesMut::new(),
            sealed,
        }
    }

    fn seal(&mut self, is_last: bool) {
        let length = self.plain.len().min(CHUNK_BYTES);
        let mut chunk = self.plain.split_to(length);
        let nonce = self.numbers.next(is_last);
        let tag = self.key.seal_in_place_separate_tag(nonce, Aad::from(self.name.as_bytes()), &mut chunk);
        self.sealed.extend_from_slice(&chunk);
        // Encryption fails only for more than 64 GiB of input, and a chunk is far smaller.
        self.sealed.extend_from_slice(tag.expect("a chunk is short").as_ref());
    }

    fn feed(&mut self, bytes: &[u8]) {
        self.plain.extend_from_slice(bytes);
        // Keep up to one full chunk buffered, because it may be the last one.
        while self.plain.len() > CHUNK_BYTES {
            self.seal(false);
        }
    }

    /// Consumes plaintext, and returns the ciphertext that is ready to be written.
    pub(crate) fn push(&mut self, bytes: &[u8]) -> Bytes {
        self.feed(bytes);
        self.sealed.split().freeze()
    }

    /// Consumes the last plaintext, and returns the remaining ciphertext.
    pub(crate) fn finish(mut self, last: &[u8]) -> Bytes {
        self.feed(last);
        self.seal(true);
        self.sealed.freeze()
    }
}

/// Returns the id of the key that encrypts the object which begins with `head`; `None` if it is not encrypted.
pub(crate) fn key_id_in(head: &[u8]) -> Option<String> {
    head.strip_prefix(MAGIC)?.get(..ID_BYTES).map(hex::encode)
}

/// Decrypts one object.
pub(crate) struct Opener {
    key: LessSafeKey,
    name: String,
    numbers: ChunkNonces,
    sealed: BytesMut,
}

impl Opener {
    /// `head` has at least the object's first [`HEADER_BYTES`], and names `key`.
    pub(crate) fn new(key: &Key, head: &[u8], name: &str) -> Self {
        Self {
            key: key.of_object(&head[HEADER_BYTES - SALT_BYTES..HEADER_BYTES]),
            name: name.to_owned(),
            numbers: ChunkNonces::default(),
            sealed: BytesMut::new(),
        }
    }

    fn open(&mut self, is_last: bool) -> Result<Bytes, SealError> {
        let length = self.sealed.len().min(CHUNK_BYTES + TAG_BYTES);
        let mut chunk = self.sealed.split_to(length);
        let nonce = self.numbers.next(is_last);
        let opened = self.key.open_in_place(nonce, Aad::from(self.name.as_bytes()), &mut chunk);
        let length = opened.map_err(|_| SealError::Damaged)?.len();
        chunk.truncate(length);
        Ok(chunk.freeze())
    }

    /// Consumes ciphertext after the header, and returns the plaintext that is ready.
    pub(crate) fn push(&mut self, bytes: &[u8]) -> Result<Bytes, SealError> {
        self.sealed.extend_from_slice(bytes);
        let mut plain = BytesMut::new();
        while self.sealed.len() > CHUNK_BYTES + TAG_BYTES {
            plain.extend_from_slice(&self.open(false)?);
        }
        Ok(plain.freeze())
    }

    /// Consumes the last ciphertext, and returns the remaining plaintext.
    pub(crate) fn finish(mut self, last: &[u8]) -> Result<Bytes, SealError> {
        Ok([self.push(last)?, self.open(true)?].concat().into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Bucket;

    fn seal(key: &Key, plain: &[u8], piece: usize) -> Vec<u8> {
        let mut sealer = Sealer::new(key, "a/b");
        let mut sealed = Vec::new();
        for bytes in plain.chunks(piece) {
            sealed.extend_from_slice(&sealer.push(bytes));
        }
        sealed.extend_from_slice(&sealer.finish(&[]));
        sealed
    }

    async fn open(key: Option<&Key>, name: &str, sealed: &[u8]) -> Result<Vec<u8>, String> {
        let mut decoder =
            Bucket::in_memory(&"s3://b".parse().expect("a URL"), key.cloned()).object_decoder(name);
        let mut plain = Vec::new();
        for bytes in sealed.chunks(70_001).map(|bytes| Some(Bytes::copy_from_slice(bytes))).chain([None]) {
            plain.extend_from_slice(&decoder.push(bytes).await.map_err(|error| error.to_string())?);
        }
        Ok(plain)
    }

    fn fails(name: &str, error: &SealError) -> Result<Vec<u8>, String> {
        Err(format!("s3://b: {name} cannot be read: {error}"))
    }

    #[tokio::test]
    async fn only_the_key_opens_it_and_only_as_it_was() {
        let (key, other) = (Key::new([7; KEY_BYTES]), Key::new([8; KEY_BYTES]));
        let (both, damaged) =
            (Key { others: vec![key.clone()], ..other.clone() }, fails("a/b", &SealError::Damaged));
        for length in [0, 1, CHUNK_BYTES - 1, CHUNK_BYTES, CHUNK_BYTES + 1, 3 * CHUNK_BYTES] {
            let plain: Vec<u8> = (0..length).map(|n| (n % 251) as u8).collect();
            let sealed = seal(&key, &plain, 40_000);
            assert_eq!(open(Some(&key), "a/b", &sealed).await, Ok(plain.clone()), "{length}");
            assert_ne!(sealed, seal(&key, &plain, 40_000), "no two are alike");
            assert_eq!(open(Some(&key), "a/c", &sealed).await, fails("a/c", &SealError::Damaged));
            assert_eq!(open(None, "a/b", &sealed).await, fails("a/b", &SealError::NeedsKey(key.id())));
            let other_key = SealError::OtherKey { with: key.id(), given: other.id() };
            assert_eq!(open(Some(&other), "a/b", &sealed).await, fails("a/b", &other_key));
            assert_eq!(open(Some(&both), "a/b", &sealed).await, Ok(plain));
            let cut = sealed.len() - 1;
            assert_eq!(open(Some(&key), "a/b", &sealed[..cut]).await, damaged);
            let mut changed = sealed;
            changed[cut] ^= 1;
            assert_eq!(open(Some(&key), "a/b", &changed).await, damaged);
        }
        // Truncate the object at a chunk boundary.
        let sealed = seal(&key, &vec![1; 2 * CHUNK_BYTES], 1000);
        let cut = HEADER_BYTES + CHUNK_BYTES + TAG_BYTES;
        assert_eq!(open(Some(&key), "a/b", &sealed[..cut]).await, damaged);
        assert_eq!(open(None, "a/b", b"plain").await, Ok(b"plain".to_vec()));
        assert_eq!(open(Some(&key), "a/b", b"plain").await, fails("a/b", &SealError::NotSealed));
    }

    #[test]
    fn keys_are_read_as_tools_write_them() {
        let hex = "0f".repeat(KEY_BYTES);
        let key = Key::parse(&[15; KEY_BYTES]).expect("bytes").id();
        for text in [
            format!("{hex}\n"),
            format!("\u{feff}{}\r\n", hex.to_uppercase()),
            BASE64_STANDARD.encode([15; 32]),
            format!("# current\n{hex}\n\n{}\n", "1e".repeat(KEY_BYTES)),
        ] {
            assert_eq!(Key::parse(text.as_bytes()).expect("a key").id(), key, "{text:?}");
        }
        let utf16: Vec<_> = format!("\u{feff}{hex}\r\n").encode_utf16().flat_map(u16::to_le_bytes).collect();
        for bytes in [utf16, [b"# Schl\xfcssel\n", hex.as_bytes()].concat()] {
            assert_eq!(Key::parse(&bytes).expect("a key").id(), key, "{bytes:?}");
        }
        for wrong in ["", "0f0f", &"0g".repeat(32), "secret password"] {
            assert!(Key::parse(wrong.as_bytes()).is_none(), "{wrong:?}");
        }
    }
}
