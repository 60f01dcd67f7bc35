//! Converts between plain and stored bytes, for an object or for a part of one: compression first, then encryption.

use bytes::{Bytes, BytesMut};

use super::Bucket;
use crate::compress::{Compressor, Damaged, Decompressor};
use crate::error::BucketError;
use crate::keyring::{DIRECTORY_OWNER, Keyring};
use crate::seal::{HEADER_BYTES, Key, Opener, SealError, Sealer, key_id_in};

/// The name that the ciphertext of a part authenticates. The enclosing object authenticates the part's position.
const PART: &str = "part";

/// Compresses and encrypts one object, or one part of an object.
pub struct Encoder {
    compressor: Option<Compressor>,
    sealer: Option<Sealer>,
}

impl std::fmt::Debug for Encoder {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Encoder").finish_non_exhaustive()
    }
}

impl Encoder {
    /// Consumes plain bytes, and returns the stored bytes that are ready.
    pub fn push(&mut self, mut bytes: Bytes) -> Bytes {
        if let Some(compressor) = &mut self.compressor {
            bytes = compressor.push(&bytes);
        }
        match &mut self.sealer {
            Some(sealer) => sealer.push(&bytes),
            None => bytes,
        }
    }

    /// Consumes the last plain bytes, and returns the remaining stored bytes.
    #[must_use]
    pub fn finish(self, last: &[u8]) -> Bytes {
        let compressed = self.compressor.map(|compressor| compressor.finish(last));
        match self.sealer {
            Some(sealer) => sealer.finish(compressed.as_deref().unwrap_or(last)),
            None => compressed.unwrap_or_else(|| Bytes::copy_from_slice(last)),
        }
    }
}

/// Decrypts and decompresses one object, or one part of an object. It fetches the data key if the client does not have it.
pub struct Decoder {
    bucket: Bucket,
    /// The name of the object.
    name: String,
    owner: u64,
    /// The first bytes, buffered until they name the key.
    head: Option<BytesMut>,
    opener: Option<Opener>,
    decompressor: Decompressor,
}

impl std::fmt::Debug for Decoder {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Decoder").field("name", &self.name).finish_non_exhaustive()
    }
}

impl Decoder {
    /// Consumes stored bytes, and returns the plain bytes that are ready. `None` marks the end. Not cancel safe.
    ///
    /// # Errors
    /// The key is missing or cannot be fetched, or the bytes are damaged.
    pub async fn push(&mut self, stored: Option<Bytes>) -> Result<Bytes, BucketError> {
        let (is_end, mut bytes) = (stored.is_none(), stored.unwrap_or_default());
        if let Some(mut head) = self.head.take() {
            head.extend_from_slice(&bytes);
            if head.len() < HEADER_BYTES && !is_end {
                self.head = Some(head);
                return Ok(Bytes::new());
            }
            self.opener = self.opener_for(&head).await?;
            bytes = head.freeze().slice(if self.opener.is_some() { HEADER_BYTES } else { 0 }..);
        }
        let decrypted = match self.opener.take() {
            Some(opener) if is_end => opener.finish(&bytes),
            Some(opener) => self.opener.insert(opener).push(&bytes),
            None => Ok(bytes),
        };
        let decrypted = decrypted.map_err(|error| self.error(&error))?;
        self.decompressor.push(decrypted, is_end).map_err(|Damaged| {
            self.bucket.unusable(format!("{} is damaged: it cannot be decompressed", self.name))
        })
    }

    /// Returns `None` for a plain object that a client without a key reads.
    async fn opener_for(&self, head: &[u8]) -> Result<Option<Opener>, BucketError> {
        let is_part = self.owner != DIRECTORY_OWNER;
        let Some(with) = key_id_in(head).filter(|_| head.len() >= HEADER_BYTES) else {
            return match (is_part, &self.bucket.keys) {
                (true, _) => Err(self.error(&SealError::Damaged)),
                (false, Some(_)) => Err(self.error(&SealError::NotSealed)),
                (false, None) => Ok(None),
            };
        };
        let Some(key) = self.bucket.decryption_key(self.owner, &with).await? else {
            return Err(self.error(&match self.bucket.key_id() {
                None => SealError::NeedsKey(with),
                Some(_) if is_part => SealError::NoDataKey { owner: self.owner, with },
                Some(given) => SealError::OtherKey { with, given },
            }));
        };
        Ok(Some(Opener::new(&key, head, if is_part { PART } else { &self.name })))
    }

    fn error(&self, error: &SealError) -> BucketError {
        BucketError::sealed(self.bucket.place(), &self.name, error)
    }
}

impl Bucket {
    fn encoder(&self, key: Option<&Key>, name: &str) -> Encoder {
        Encoder {
            compressor: self.place().compresses.then(Compressor::new),
            sealer: key.map(|key| Sealer::new(key, name)),
        }
    }

    pub(crate) fn object_encoder(&self, name: &str) -> Encoder {
        self.encoder(self.keys.as_ref().map(Keyring::object_key).as_ref(), name)
    }

    pub(crate) fn object_decoder(&self, name: &str) -> Decoder {
        self.part_decoder(DIRECTORY_OWNER, name)
    }

    /// Returns an encoder for a part of an object, which only the data key `key` decrypts.
    #[must_use]
    pub fn part_encoder(&self, key: &Key) -> Encoder {
        self.encoder(Some(key), PART)
    }

    /// Returns a decoder for a part that a data key of `owner` encrypts. Its errors name the object `name`.
    #[must_use]
    pub fn part_decoder(&self, owner: u64, name: &str) -> Decoder {
        Decoder {
            bucket: self.clone(),
            name: name.to_owned(),
            owner,
            head: Some(BytesMut::new()),
            opener: None,
            decompressor: Decompressor::default(),
        }
    }
}
