//! Reads and writes the objects below a prefix: small ones in one request, and large ones as streams in bounded memory.

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use futures_util::stream::BoxStream;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use object_store::memory::InMemory;
use object_store::path::Path;
use object_store::{
    Error as StoreError, GetOptions, ObjectStore, ObjectStoreExt as _, PutMode, PutPayload, WriteMultipart,
};

use crate::directory::Directory;
use crate::error::BucketError;
use crate::keyring::{DIRECTORY_OWNER, Keyring};
use crate::place::{BucketUrl, Service};
use crate::seal::{HEADER_BYTES, Key, key_id_in, sealed_bytes};
use crate::{Env, access};
use codec::{Decoder, Encoder};
use data_keys::DataKeyName;

pub(crate) mod codec;
pub(crate) mod data_keys;

/// The minimum part size of a multipart upload. S3 rejects small parts, except for the last one.
const PART_BYTES_MIN: u64 = 8 << 20;
/// The target number of parts of a multipart upload. S3 allows 10,000, so an object may be twice as large as
/// estimated.
const PARTS_TARGET: u64 = 5_000;
/// Objects per delete request. S3 allows 1,000, but slower servers would time out.
const DELETES_PER_REQUEST: usize = 250;
/// The maximum number of parts of one multipart upload that are in flight.
const PARTS_IN_FLIGHT_MAX: usize = 4;

/// A client for one bucket and prefix. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Bucket {
    place: BucketUrl,
    client: Arc<dyn ObjectStore>,
    keys: Option<Keyring>,
}

/// An object in a listing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Listed {
    /// The object's name, relative to the prefix.
    pub name: String,
    /// The stored length, including any encryption overhead.
    pub bytes: u64,
}

impl Bucket {
    /// Creates a client without sending a request. `env` looks up environment variables.
    ///
    /// # Errors
    /// There are no credentials, or a setting is invalid.
    pub fn open(place: &BucketUrl, key: Option<Key>, env: &Env<'_>) -> Result<Self, BucketError> {
        Ok(Self { place: place.clone(), client: access::open(place, env)?, keys: key.map(Keyring::new) })
    }

    /// Creates an in-memory bucket, for tests.
    #[must_use]
    pub fn in_memory(place: &BucketUrl, key: Option<Key>) -> Self {
        Self { place: place.clone(), client: Arc::new(InMemory::new()), keys: key.map(Keyring::new) }
    }

    /// Creates a client of a test's own object store, without retries or encryption.
    #[cfg(feature = "testing")]
    #[must_use]
    pub fn with_store(place: &BucketUrl, store: impl ObjectStore) -> Self {
        Self { place: place.clone(), client: Arc::new(store), keys: None }
    }

    /// Creates a client for a local directory, which the first write creates. Its calls block the thread.
    #[must_use]
    pub fn directory(path: &std::path::Path, key: Option<Key>) -> Self {
        Self {
            place: BucketUrl::directory(path),
            client: Arc::new(Directory(path.to_owned())),
            keys: key.map(Keyring::new),
        }
    }

    /// Whether the objects are local files, and so cheap to read twice.
    #[must_use]
    pub fn is_directory(&self) -> bool {
        self.place.service == Service::Directory
    }

    /// The bucket's location.
    #[must_use]
    pub fn place(&self) -> &BucketUrl {
        &self.place
    }

    /// Returns a client for a subdirectory of the prefix, which has data keys of its own.
    #[must_use]
    pub fn below(&self, directory: &str) -> Self {
        let keys = self.keys.as_ref().map(Keyring::without_data_keys);
        Self { place: self.place.below(directory), client: Arc::clone(&self.client), keys }
    }

    /// Returns a client for plain objects, neither encrypted nor compressed, at the same location.
    #[must_use]
    pub fn without_key(&self) -> Self {
        Self { keys: None, ..self.clone().compressed(false) }
    }

    /// Replaces the operator's keys, in this client and all that share its origin. Does nothing if the client has no key.
    pub fn replace_keys(&self, new: Key) {
        if let Some(keys) = &self.keys {
            *keys.masters() = new;
        }
    }

    /// The ids of the operator's keys, in the order of their file.
    #[must_use]
    pub fn key_ids(&self) -> Vec<String> {
        self.keys.as_ref().map(|keys| keys.masters().ids()).unwrap_or_default()
    }

    /// Returns a client that keeps encrypting with the key that has this id; `None` if this client lacks that key.
    #[must_use]
    pub fn encrypting_with(&self, id: &str) -> Option<Self> {
        Some(Self { keys: Some(self.keys.as_ref()?.encrypting_with(id)?), ..self.clone() })
    }

    /// Sets whether new objects are compressed, as `?compression=lz4` in the URL does. Every client reads both kinds.
    #[must_use]
    pub fn compressed(mut self, compresses: bool) -> Self {
        self.place.compresses = compresses;
        self
    }

    /// Whether this client can read objects that the key with this id encrypts. `None` stands for unencrypted objects.
    #[must_use]
    pub fn has_key(&self, id: Option<&str>) -> bool {
        match (&self.keys, id) {
            (Some(keys), Some(id)) => keys.find_master(id).is_some(),
            (keys, id) => keys.is_none() && id.is_none(),
        }
    }

    /// Returns the id of the key that encrypts an object; `None` if it is not encrypted.
    ///
    /// # Errors
    /// The object does not exist, or the service rejects the request.
    pub async fn key_of(&self, name: &str) -> Result<Option<String>, BucketError> {
        let (mut stream, mut head) = (self.read(name).await?.stream, Vec::new());
        while head.len() < HEADER_BYTES
            && let Some(bytes) = stream.next().await
        {
            head.extend_from_slice(&bytes.map_err(|error| self.error(name, &error))?);
        }
        Ok(key_id_in(&head))
    }

    /// Returns the id of the operator's key that a reader of an object needs: the one that wraps the object's data key, or else
    /// the one that encrypts the object. Returns `None` if the object is not encrypted.
    ///
    /// # Errors
    /// As for [`Self::key_of`].
    pub async fn master_key_of(&self, name: &str) -> Result<Option<String>, BucketError> {
        let Some(id) = self.key_of(name).await? else { return Ok(None) };
        let wrapped =
            self.get_stored(&DataKeyName { owner: DIRECTORY_OWNER, id: id.clone() }.object()).await?;
        Ok(wrapped.and_then(|wrapped| key_id_in(&wrapped)).or(Some(id)))
    }

    /// The id of the encryption key, if there is one.
    #[must_use]
    pub fn key_id(&self) -> Option<String> {
        self.keys.as_ref().map(|keys| keys.master().id())
    }

    /// Returns the error for an object in this bucket whose contents are damaged or unsupported.
    #[must_use]
    pub fn unusable(&self, what: String) -> BucketError {
        BucketError::unusable(&self.place, what)
    }

    fn path(&self, name: &str) -> Path {
        // Pontoon generates the names, so they need no escaping.
        name.split('/')
            .filter(|part| !part.is_empty())
            .fold(self.place.prefix.clone(), |path, part| path.join(part))
    }

    fn error(&self, name: &str, error: &StoreError) -> BucketError {
        BucketError::of(&self.place, name, error)
    }

    /// Writes an object, replacing any with the same name.
    ///
    /// # Errors
    /// The service rejects the request, or is unreachable for two minutes.
    pub async fn put(&self, name: &str, bytes: Bytes) -> Result<(), BucketError> {
        self.put_stored(name, self.encode(name, bytes)).await
    }

    /// Writes an object without compressing or encrypting it.
    async fn put_stored(&self, name: &str, stored: impl Into<PutPayload>) -> Result<(), BucketError> {
        let put = self.client.put(&self.path(name), stored.into()).await;
        put.map(drop).map_err(|error| self.error(name, &error))
    }

    /// Reads a small object without decrypting it; `None` if there is none.
    async fn get_stored(&self, name: &str) -> Result<Option<Bytes>, BucketError> {
        let stored = async { self.client.get(&self.path(name)).await?.bytes().await };
        match stored.await.map_err(|error| self.error(name, &error)) {
            Err(error) if error.is_missing() => Ok(None),
            other => other.map(Some),
        }
    }

    /// Writes an object unless one has that name. A retried request cannot tell its own object from another writer's, so the
    /// caller reads the object to learn the outcome.
    ///
    /// # Errors
    /// As for [`Self::put`], or the service rejects conditional writes.
    pub async fn put_if_absent(&self, name: &str, bytes: Bytes) -> Result<(), BucketError> {
        match self.client.put_opts(&self.path(name), self.encode(name, bytes), PutMode::Create.into()).await {
            Ok(_) | Err(StoreError::AlreadyExists { .. }) => Ok(()),
            Err(error) => Err(self.error(name, &error)),
        }
    }

    fn encode(&self, name: &str, bytes: Bytes) -> PutPayload {
        let mut encoder = self.object_encoder(name);
        [encoder.push(bytes), encoder.finish(&[])].into_iter().collect()
    }

    /// The stored length of an object with `bytes` of content, if it is not compressed.
    #[must_use]
    pub fn stored_bytes(&self, bytes: u64) -> u64 {
        if self.keys.is_some() { sealed_bytes(bytes) } else { bytes }
    }

    /// Starts the upload of an object of about `expected_bytes`. The object exists once [`Upload::finish`] has returned.
    #[must_use]
    pub fn upload(&self, name: &str, expected_bytes: u64) -> Upload {
        Upload {
            part_bytes: usize::try_from((expected_bytes / PARTS_TARGET).max(PART_BYTES_MIN))
                .unwrap_or(usize::MAX),
            encoder: Some(self.object_encoder(name)),
            bucket: self.clone(),
            name: name.to_owned(),
            first: Vec::new(),
            first_bytes: 0,
            parts: None,
            bytes: 0,
        }
    }

    /// Reads a small object; `None` if there is none.
    ///
    /// # Errors
    /// The service rejects the request, or the object cannot be decrypted.
    pub async fn get(&self, name: &str) -> Result<Option<Bytes>, BucketError> {
        let mut reading = match self.read(name).await {
            Ok(reading) => reading,
            Err(error) if error.is_missing() => return Ok(None),
            Err(error) => return Err(error),
        };
        let mut whole = BytesMut::new();
        while let Some(bytes) = reading.next().await? {
            whole.extend_from_slice(&bytes);
        }
        Ok(Some(whole.freeze()))
    }

    /// Whether the service gives an object a version id, and so may keep deleted and replaced objects.
    ///
    /// # Errors
    /// The object does not exist, or the service rejects the request.
    pub async fn has_version(&self, name: &str) -> Result<bool, BucketError> {
        let found = self.client.get(&self.path(name)).await;
        Ok(found.map_err(|error| self.error(name, &error))?.meta.version.is_some())
    }

    /// Starts a streaming download of an object.
    ///
    /// # Errors
    /// The object does not exist, or the service rejects the request.
    pub async fn read(&self, name: &str) -> Result<Reading, BucketError> {
        let found = self.client.get(&self.path(name)).await;
        let found = found.map_err(|error| self.error(name, &error))?;
        Ok(Reading::new(self, name, found.into_stream().fuse().boxed()))
    }

    /// Like [`Self::read`], but downloads only the first `stored_bytes` of the object. If the object is longer, the reading ends
    /// early without an error, after the last block that it can decrypt and decompress. A local directory ignores the limit.
    ///
    /// This is cheaper than dropping an unfinished [`Reading`], which closes its connection after the server has filled it.
    ///
    /// # Errors
    /// The object does not exist, or the service rejects the request. Some services reject a limit beyond the object's end.
    pub async fn read_start(&self, name: &str, stored_bytes: u64) -> Result<Reading, BucketError> {
        if self.is_directory() {
            return self.read(name).await;
        }
        let options = GetOptions { range: Some((0..stored_bytes).into()), ..GetOptions::default() };
        let found = self.client.get_opts(&self.path(name), options).await;
        let found = found.map_err(|error| self.error(name, &error))?;
        let is_partial = found.range.end < found.meta.size;
        let start = found.bytes().await.map_err(|error| self.error(name, &error))?;
        Ok(Reading { is_partial, ..Reading::new(self, name, stream::iter([Ok(start)]).boxed()) })
    }

    /// Lists a directory's objects recursively, fetching pages on demand. With `after`, lists only the names that sort after it.
    pub fn list(
        &self,
        directory: &str,
        after: Option<&str>,
    ) -> BoxStream<'static, Result<Listed, BucketError>> {
        let prefix = self.path(directory);
        let found = match after {
            Some(after) => self.client.list_with_offset(Some(&prefix), &self.path(after)),
            None => self.client.list(Some(&prefix)),
        };
        let (bucket, skipped) = (self.clone(), self.place.prefix.as_ref().len());
        let listed = move |found: object_store::Result<object_store::ObjectMeta>| match found {
            Ok(found) => {
                let name = found.location.as_ref().get(skipped..).unwrap_or_default();
                Ok(Listed { name: name.trim_start_matches('/').to_owned(), bytes: found.size })
            }
            Err(error) => Err(bucket.error("the list of objects", &error)),
        };
        found.map(listed).boxed()
    }

    /// The names of the directories in a directory.
    ///
    /// # Errors
    /// The service rejects the request.
    pub async fn directories(&self, directory: &str) -> Result<Vec<String>, BucketError> {
        let found = self.client.list_with_delimiter(Some(&self.path(directory))).await;
        let found = found.map_err(|error| self.error("the list of directories", &error))?;
        Ok(found.common_prefixes.iter().filter_map(|path| path.filename().map(str::to_owned)).collect())
    }

    /// Deletes objects, and returns their number. A missing object counts as deleted.
    ///
    /// # Errors
    /// The service rejects a request. Some objects may have been deleted.
    pub async fn delete(&self, names: Vec<String>) -> Result<usize, BucketError> {
        let mut deleted = 0;
        for names in names.chunks(DELETES_PER_REQUEST) {
            let paths: Vec<_> = names.iter().map(|name| Ok(self.path(name))).collect();
            let mut gone = self.client.delete_stream(stream::iter(paths).boxed());
            while let Some(gone) = gone.next().await {
                match gone {
                    Ok(_) | Err(StoreError::NotFound { .. }) => deleted += 1,
                    Err(error) => return Err(self.error("the removal of old objects", &error)),
                }
            }
        }
        Ok(deleted)
    }

    /// Deletes the objects of a directory, and checks that none is left.
    ///
    /// # Errors
    /// The service rejects a request, or still lists an object afterwards.
    pub async fn delete_directory(&self, directory: &str) -> Result<(), BucketError> {
        let names = || self.list(directory, None).map_ok(|object| object.name);
        self.delete(names().try_collect().await?).await?;
        match names().try_next().await? {
            Some(name) => {
                Err(BucketError::new(&self.place, format!("{name} still exists after its deletion")))
            }
            None => Ok(()),
        }
    }
}

/// An upload in progress. If it is neither finished nor [aborted](Self::abort), its parts remain, and are billed until the
/// bucket's lifecycle rules remove them.
pub struct Upload {
    bucket: Bucket,
    name: String,
    /// `None` once the last bytes are encoded.
    encoder: Option<Encoder>,
    /// The object's first bytes. They are sent in one request if the object stays small, and otherwise start
    /// a multipart upload.
    first: Vec<Bytes>,
    first_bytes: usize,
    parts: Option<WriteMultipart>,
    part_bytes: usize,
    bytes: u64,
}

impl std::fmt::Debug for Upload {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Upload").field("name", &self.name).field("bytes", &self.bytes).finish_non_exhaustive()
    }
}

impl Upload {
    /// Appends bytes. Applies backpressure while too many parts are in flight.
    ///
    /// # Errors
    /// The service rejects a request.
    pub async fn write(&mut self, bytes: Bytes) -> Result<(), BucketError> {
        let stored = self.encoder.as_mut().map(|encoder| encoder.push(bytes)).unwrap_or_default();
        self.store(stored).await
    }

    async fn store(&mut self, bytes: Bytes) -> Result<(), BucketError> {
        let failed = |error| BucketError::of(&self.bucket.place, &self.name, &error);
        self.bytes += bytes.len() as u64;
        if self.parts.is_none() {
            self.first_bytes += bytes.len();
            self.first.push(bytes);
            if self.first_bytes < self.part_bytes {
                return Ok(());
            }
            let upload =
                self.bucket.client.put_multipart(&self.bucket.path(&self.name)).await.map_err(failed)?;
            let mut parts = WriteMultipart::new_with_chunk_size(upload, self.part_bytes);
            self.first.drain(..).for_each(|bytes| parts.put(bytes));
            self.parts = Some(parts);
        } else if let Some(parts) = &mut self.parts {
            parts.wait_for_capacity(PARTS_IN_FLIGHT_MAX).await.map_err(failed)?;
            parts.put(bytes);
        }
        Ok(())
    }

    /// Completes the upload, and returns the object's stored length.
    ///
    /// # Errors
    /// The service rejects a request, and the object is not created.
    pub async fn finish(mut self) -> Result<u64, BucketError> {
        let last = self.encoder.take().map(|encoder| encoder.finish(&[])).unwrap_or_default();
        if !last.is_empty()
            && let Err(error) = self.store(last).await
        {
            self.abort().await;
            return Err(error);
        }
        let finished = match self.parts.take() {
            Some(parts) => parts.finish().await.map(drop),
            None => {
                let whole: PutPayload = self.first.drain(..).collect();
                self.bucket.client.put(&self.bucket.path(&self.name), whole).await.map(drop)
            }
        };
        finished.map_err(|error| self.bucket.error(&self.name, &error))?;
        Ok(self.bytes)
    }

    /// Aborts the upload and deletes its parts.
    pub async fn abort(self) {
        if let Some(parts) = self.parts {
            // Parts that cannot be deleted now are left to the bucket's lifecycle rules.
            let _ = parts.abort().await;
        }
    }
}

/// A download in progress.
pub struct Reading {
    bucket: Bucket,
    name: String,
    stream: BoxStream<'static, object_store::Result<Bytes>>,
    /// Whether `stream` ends before the object does.
    is_partial: bool,
    /// `None` after the end of `stream`.
    decoder: Option<Decoder>,
}

impl std::fmt::Debug for Reading {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Reading").field("name", &self.name).finish_non_exhaustive()
    }
}

impl Reading {
    fn new(bucket: &Bucket, name: &str, stream: BoxStream<'static, object_store::Result<Bytes>>) -> Self {
        Self {
            bucket: bucket.clone(),
            name: name.to_owned(),
            stream,
            is_partial: false,
            decoder: Some(bucket.object_decoder(name)),
        }
    }

    /// Returns the next bytes, or `None` at the end. After a broken connection, the download resumes at the same offset.
    ///
    /// # Errors
    /// The service rejects a request, or the object cannot be decrypted.
    pub async fn next(&mut self) -> Result<Option<Bytes>, BucketError> {
        while let Some(decoder) = &mut self.decoder {
            let stored = self.stream.next().await.transpose();
            let stored = stored.map_err(|error| self.bucket.error(&self.name, &error))?;
            let is_end = stored.is_none();
            let plain = if is_end && self.is_partial { Bytes::new() } else { decoder.push(stored).await? };
            self.decoder.take_if(|_| is_end);
            if !plain.is_empty() {
                return Ok(Some(plain));
            }
        }
        Ok(None)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bucket(key: Option<&str>) -> Bucket {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("key");
        let key = key.map(|text| {
            std::fs::write(&path, text.repeat(32)).expect("written");
            Key::load(&path).expect("a key")
        });
        Bucket::in_memory(&"s3://b/some/where".parse().expect("a place"), key)
    }

    #[tokio::test]
    async fn what_is_written_is_read() {
        let dir = tempfile::tempdir().expect("a directory");
        for bucket in
            [bucket(None), bucket(Some("0f")), Bucket::directory(&dir.path().join("new/root"), None)]
        {
            assert_eq!(bucket.get("a/none").await.expect("answers"), None);
            for value in ["first", "second"] {
                bucket.put_if_absent("a/once", value.into()).await.expect("responds");
                assert_eq!(bucket.get("a/once").await.expect("reads").expect("is there"), "first");
            }
            for length in [0, 10, 47, 48, 49, 17 << 20] {
                let mut whole = (0..=252).collect::<Vec<u8>>().repeat(1 + length as usize / 253);
                whole.truncate(length as usize);
                let mut upload = bucket.upload("a/large", 0);
                for piece in whole.chunks(300_000) {
                    upload.write(Bytes::copy_from_slice(piece)).await.expect("takes it");
                }
                let stored = upload.finish().await.expect("is there");
                assert_eq!(stored, bucket.stored_bytes(length), "{length}");
                assert!(bucket.get("a/large").await.expect("reads").expect("is there") == whole, "{length}");
                bucket.put("a/small", whole.clone().into()).await.expect("writes");
                assert!(bucket.get("a/small").await.expect("reads").expect("is there") == whole, "{length}");
            }
        }
    }

    #[tokio::test]
    async fn listings_start_after_a_name_and_omit_the_prefix() {
        check_listings(&bucket(None)).await;
        let dir = tempfile::tempdir().expect("a directory");
        check_listings(&Bucket::directory(dir.path(), None).below("sub")).await;
    }

    async fn check_listings(bucket: &Bucket) {
        for name in ["a/1", "a/2", "a/b/3", "ab", "c/4"] {
            bucket.put(name, Bytes::from_static(b"x")).await.expect("writes");
        }
        let names = async |directory: &str, after: Option<&str>| {
            let mut names: Vec<_> = bucket
                .list(directory, after)
                .map_ok(|listed| listed.name)
                .try_collect()
                .await
                .expect("a list");
            names.sort();
            names
        };
        assert_eq!(names("a", None).await, ["a/1", "a/2", "a/b/3"]);
        assert_eq!(names("a", Some("a/1")).await, ["a/2", "a/b/3"]);
        assert_eq!(names("", None).await.len(), 5);
        assert_eq!(bucket.directories("").await.expect("a list"), ["a", "c"]);
        assert_eq!(bucket.delete(vec!["a/1".into(), "a/2".into()]).await.expect("deletes"), 2);
        assert_eq!(names("a", None).await, ["a/b/3"]);
    }
}
