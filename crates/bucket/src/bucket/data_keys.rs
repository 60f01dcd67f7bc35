//! Envelope encryption: random data keys encrypt the data, and the operator's key only wraps them.
//!
//! A data key belongs to an *owner*, and is stored in the object `keys/OWNER/ID` of the directory whose data it encrypts.
//! Ciphertext names its key's id, so a reader fetches the key on demand. Concurrent writers may create several keys for one
//! owner. Each of them is valid, so no conditional write is needed.
//!
//! A client encrypts whole objects with the key of [`DIRECTORY_OWNER`] once it has created that key or read an object with it.
//! Until then it encrypts them with the operator's key.

use std::collections::BTreeSet;
use std::future::ready;

use futures_util::TryStreamExt as _;

use super::Bucket;
use crate::error::BucketError;
use crate::keyring::{DIRECTORY_OWNER, Keyring};
use crate::seal::{Key, SealError, key_id_in};

/// The subdirectory that holds a directory's wrapped data keys.
pub const KEYS_DIRECTORY: &str = "keys";

/// The name of a stored data key.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct DataKeyName {
    /// The owner of the data that the key encrypts.
    pub owner: u64,
    /// The key's id.
    pub id: String,
}

impl DataKeyName {
    /// The name of the object that holds the wrapped key.
    #[must_use]
    pub fn object(&self) -> String {
        format!("{}/{}", directory_of(self.owner), self.id)
    }

    fn parse(object: &str) -> Option<Self> {
        let (owner, id) = object.strip_prefix(KEYS_DIRECTORY)?.strip_prefix('/')?.split_once('/')?;
        let name = Self { owner: u64::from_str_radix(owner, 16).ok()?, id: id.to_owned() };
        id.bytes().all(|byte| byte.is_ascii_hexdigit()).then_some(name)
    }
}

fn directory_of(owner: u64) -> String {
    format!("{KEYS_DIRECTORY}/{owner:016x}")
}

impl Bucket {
    fn keyring(&self) -> Result<&Keyring, BucketError> {
        self.keys.as_ref().ok_or_else(|| self.unusable("data keys need an encryption key".to_owned()))
    }

    async fn list_keys(&self, directory: &str) -> Result<BTreeSet<DataKeyName>, BucketError> {
        let listed = self.list(directory, None);
        listed.try_filter_map(|object| ready(Ok(DataKeyName::parse(&object.name)))).try_collect().await
    }

    /// Lists the stored data keys.
    ///
    /// # Errors
    /// The service rejects the request.
    pub async fn data_keys(&self) -> Result<BTreeSet<DataKeyName>, BucketError> {
        self.list_keys(KEYS_DIRECTORY).await
    }

    /// Returns a data key of `owner` that the bucket has stored; `None` if there is none.
    ///
    /// # Errors
    /// The service rejects a request, or the key cannot be unwrapped.
    pub async fn data_key(&self, owner: u64) -> Result<Option<Key>, BucketError> {
        if let Some(key) = self.keyring()?.first_data_key(owner) {
            return Ok(Some(key));
        }
        match self.list_keys(&directory_of(owner)).await?.first() {
            Some(name) => self.fetch_data_key(name).await,
            None => Ok(None),
        }
    }

    /// Generates a data key, and returns it once the bucket has stored it.
    ///
    /// # Errors
    /// The client has no key, or the service rejects the request.
    pub async fn create_data_key(&self, owner: u64) -> Result<Key, BucketError> {
        let key = Key::generate();
        self.store_data_key(owner, &key).await?;
        Ok(key)
    }

    /// Wraps a data key with the operator's key, and stores it. That replaces any earlier wrapping.
    ///
    /// # Errors
    /// As for [`Self::create_data_key`].
    pub async fn store_data_key(&self, owner: u64, key: &Key) -> Result<(), BucketError> {
        let (keys, name) = (self.keyring()?, DataKeyName { owner, id: key.id() }.object());
        self.put_stored(&name, keys.master().wrap(key, &name)).await?;
        keys.remember(owner, key);
        Ok(())
    }

    /// Downloads and unwraps a data key, even if this client knows it. Returns `None` if the bucket does not have it.
    ///
    /// # Errors
    /// The service rejects the request, or the key cannot be unwrapped.
    pub async fn fetch_data_key(&self, name: &DataKeyName) -> Result<Option<Key>, BucketError> {
        let (keys, object) = (self.keyring()?, name.object());
        let Some(wrapped) = self.get_stored(&object).await? else { return Ok(None) };
        let unwrapped = key_id_in(&wrapped).ok_or(SealError::Damaged).and_then(|with| {
            let other = || SealError::OtherKey { with: with.clone(), given: keys.master().id() };
            keys.find_master(&with).ok_or_else(other)?.unwrap(&wrapped, &object)
        });
        let key = unwrapped.map_err(|error| BucketError::sealed(self.place(), &object, &error))?;
        keys.remember(name.owner, &key);
        Ok(Some(key))
    }

    /// Deletes all data keys of `owner`. That needs no key.
    ///
    /// # Errors
    /// The service rejects a request, or still lists a key afterwards.
    pub async fn destroy_data_keys(&self, owner: u64) -> Result<(), BucketError> {
        self.retain_data_keys(|other| other != owner);
        self.delete_directory(&directory_of(owner)).await
    }

    /// Whether this client encrypts new objects with a data key.
    #[must_use]
    pub fn uses_data_keys(&self) -> bool {
        self.keys.as_ref().is_some_and(|keys| keys.data_keys().contains_key(&DIRECTORY_OWNER))
    }

    /// The data keys that this client has in memory, with their owners.
    #[must_use]
    pub fn known_data_keys(&self) -> Vec<(u64, Key)> {
        let Some(keys) = &self.keys else { return Vec::new() };
        keys.data_keys().iter().flat_map(|(owner, all)| all.iter().map(|key| (*owner, key.clone()))).collect()
    }

    /// Removes from memory the data keys of the owners that `is_kept` rejects.
    pub fn retain_data_keys(&self, is_kept: impl Fn(u64) -> bool) {
        if let Some(keys) = &self.keys {
            keys.data_keys().retain(|owner, _| is_kept(*owner));
        }
    }

    /// Returns the key with this id for data of `owner`; `None` if neither the client nor the bucket has it.
    pub(super) async fn decryption_key(&self, owner: u64, id: &str) -> Result<Option<Key>, BucketError> {
        let Some(keys) = &self.keys else { return Ok(None) };
        match keys.find_data_key(owner, id).or_else(|| keys.find_master(id)) {
            Some(key) => Ok(Some(key)),
            None => self.fetch_data_key(&DataKeyName { owner, id: id.to_owned() }).await,
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    async fn decode(bucket: &Bucket, owner: u64, part: Bytes) -> Result<Vec<u8>, BucketError> {
        let mut decoder = bucket.part_decoder(owner, "the object");
        Ok([decoder.push(Some(part)).await?, decoder.push(None).await?].concat())
    }

    #[tokio::test]
    async fn a_part_is_readable_until_its_key_is_destroyed() {
        let root = Bucket::in_memory(&"s3://b".parse().expect("a URL"), Some(Key::generate()));
        let writer = root.below("d").compressed(true);
        let mut parts = Vec::new();
        for owner in [7, 8] {
            let key = writer.create_data_key(owner).await.expect("stored");
            parts.push(writer.part_encoder(&key).finish(b"secret"));
        }
        assert_eq!(decode(&root.below("d"), 7, parts[0].clone()).await.expect("readable"), b"secret");
        assert!(decode(&root.below("d"), 8, parts[0].clone()).await.is_err(), "another owner's part");

        writer.destroy_data_keys(7).await.expect("deleted");
        for reader in [&writer, &root.below("d")] {
            assert!(decode(reader, 7, parts[0].clone()).await.is_err_and(|error| error.is_unusable()));
            assert_eq!(decode(reader, 8, parts[1].clone()).await.expect("readable"), b"secret");
        }
    }

    #[tokio::test]
    async fn a_client_writes_with_the_directory_key_once_it_has_read_with_it() {
        let root = Bucket::in_memory(&"s3://b".parse().expect("a URL"), Some(Key::generate()));
        let (first, second) = (root.below("d"), root.below("d"));
        let key = first.create_data_key(DIRECTORY_OWNER).await.expect("stored").id();
        first.put("a", "first".into()).await.expect("stored");
        second.put("b", "second".into()).await.expect("stored");
        assert_eq!(second.get("a").await.expect("readable").expect("exists"), "first");
        second.put("c", "third".into()).await.expect("stored");
        for (name, expected) in [("a", Some(key.clone())), ("b", root.key_id()), ("c", Some(key))] {
            assert_eq!(first.key_of(name).await.expect("exists"), expected, "{name}");
            assert_eq!(first.master_key_of(name).await.expect("exists"), root.key_id(), "{name}");
        }
    }
}
