//! Downloads a keyspace's snapshot from a store, and saves it to a file.

use std::fs::File;
use std::io::Write as _;
use std::path::Path;

use anyhow::{Context as _, bail};
use bytes::Bytes;
use futures_util::future::LocalBoxFuture;
use futures_util::stream::BoxStream;
use futures_util::{StreamExt as _, TryStreamExt as _};
use pontoon_common::{NO_ADMIN_METADATA, OperatorToken};
use pontoon_etcd_file::{EtcdFile, FileError};
use pontoon_kv::internal::{Departure, Ownership};
use pontoon_proto::etcdserverpb::SnapshotRequest;
use pontoon_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use pontoon_proto::metadata::{SNAPSHOT_FORMAT, SNAPSHOT_FORMAT_ETCD, SNAPSHOT_FORMAT_PONTOON};
use pontoon_proto::v1::keyspaces_client::KeyspacesClient;
use pontoon_proto::v1::{KeyspaceCertificate, NewKeyspace, SaveRequest};
use pontoon_registry::{AUDIT_NAME, KEYSPACE_CERTIFICATES_MAX};
use ring::digest::{Context, SHA256, SHA256_OUTPUT_LEN};
use serde::Serialize;
use tonic::metadata::MetadataValue;
use tonic::{Code, Status};

use super::definition;
use super::file::{HEAD_BYTES, check};
use crate::error::Error;
use crate::session::{Client, Session, Store, is_denied, is_stale, require_current};

/// The format of a snapshot file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum SnapshotFormat {
    /// For `keyspace restore`; includes Pontoon-specific data
    #[default]
    Pontoon,
    /// etcd's snapshot format, which `etcdutl snapshot restore` also reads
    Etcd,
}

impl SnapshotFormat {
    fn name(self) -> &'static str {
        match self {
            Self::Pontoon => SNAPSHOT_FORMAT_PONTOON,
            Self::Etcd => SNAPSHOT_FORMAT_ETCD,
        }
    }

    /// Verifies that a newly written file is a valid snapshot in this format.
    fn check(self, path: &Path) -> anyhow::Result<()> {
        if self == Self::Pontoon {
            return check(path).map(drop);
        }
        match EtcdFile::open(path) {
            Err(FileError::Foreign) => {
                bail!(
                    "the store is too old to write etcd's snapshot format; upgrade all stores and try again"
                )
            }
            opened => opened.map(drop).context("the downloaded snapshot is incomplete"),
        }
    }
}

/// The result of [`save_keyspace`].
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct SavedKeyspace {
    /// The keyspace's name.
    pub keyspace: String,
    /// The file's path.
    pub file: String,
    /// The file's length.
    pub bytes: u64,
    /// The snapshot's revision; set only for etcd's format.
    pub revision: Option<i64>,
    /// The hash that `etcdctl endpoint hashkv` reports on an etcd restored from the file.
    pub etcd_hash: Option<u32>,
}

/// Saves a keyspace to a new file, reading as one of its clients. `user` is `NAME:PASSWORD`.
///
/// # Errors
/// The file exists or cannot be written, or the store rejects the snapshot request.
pub fn save_keyspace<'a>(
    session: &'a Session,
    name: &'a str,
    to: &'a Path,
    format: SnapshotFormat,
    user: Option<&'a str>,
) -> LocalBoxFuture<'a, Result<SavedKeyspace, Error>> {
    Box::pin(async move { Ok(save(name, to, format, user, session).await?) })
}

async fn save(
    name: &str,
    to: &Path,
    format: SnapshotFormat,
    user: Option<&str>,
    session: &Session,
) -> anyhow::Result<SavedKeyspace> {
    if to.exists() {
        bail!(
            "{} exists already; a saved keyspace never replaces a file; remove it or name another",
            to.display()
        );
    }
    let bytes = SnapshotStream::as_client(name, format, user, session).await?.save_to(to).await?;
    let mut saved = SavedKeyspace {
        keyspace: name.to_owned(),
        file: to.display().to_string(),
        bytes,
        revision: None,
        etcd_hash: None,
    };
    if format == SnapshotFormat::Etcd {
        let file = EtcdFile::open(to)?;
        saved.revision = Some(file.revision());
        saved.etcd_hash = Some(file.hash_kv()?);
    }
    Ok(saved)
}

/// A snapshot stream from a store.
pub(crate) struct SnapshotStream {
    store: Store,
    name: String,
    format: SnapshotFormat,
    /// The chunks of the snapshot, each with an estimate of the snapshot's total length.
    chunks: BoxStream<'static, Result<(Bytes, u64), Status>>,
    /// Whether the caller presented credentials that could grant access to a closed keyspace.
    has_credentials: bool,
}

impl SnapshotStream {
    /// Opens a keyspace's snapshot through the etcd API, so the keyspace's limits and authentication apply.
    pub(crate) async fn as_client(
        name: &str,
        format: SnapshotFormat,
        user: Option<&str>,
        session: &Session,
    ) -> anyhow::Result<Self> {
        let store = session.connect().await?;
        // Do not log in to the audit keyspace: it has no users, and rejects logins.
        let client = Client::log_in(store.clone(), Some(name), user.filter(|_| name != AUDIT_NAME)).await?;
        let mut request = client.request(SnapshotRequest {})?;
        request.metadata_mut().insert(SNAPSHOT_FORMAT, MetadataValue::from_static(format.name()));
        let answer = MaintenanceClient::new(store.channel.clone()).snapshot(request).await;
        let stream = answer.map_err(|status| store.refusal(&status))?.into_inner();
        let chunks = stream.map_ok(|chunk| (chunk.blob, chunk.remaining_bytes)).boxed();
        let has_credentials = session.has_credentials || client.token().is_some_and(OperatorToken::is_meant);
        Ok(Self { store, name: name.to_owned(), format, chunks, has_credentials })
    }

    /// Opens a keyspace's snapshot through the admin API, to which the keyspace's limits and etcd users do
    /// not apply. Falls back to [`Self::as_client`] if the caller may not use that API.
    pub(crate) async fn as_cluster(
        name: &str,
        user: Option<&str>,
        session: &Session,
    ) -> anyhow::Result<Self> {
        session.with_failover(async |store| Self::as_cluster_at(store, name, user, session).await).await
    }

    /// Like [`Self::as_cluster`], at one store.
    async fn as_cluster_at(
        store: Store,
        name: &str,
        user: Option<&str>,
        session: &Session,
    ) -> anyhow::Result<Self> {
        let request = SaveRequest { name: name.to_owned(), operators: false };
        let response = KeyspacesClient::new(store.channel.clone()).save(request).await;
        let stream = match response.and_then(require_current) {
            Ok(stream) => stream.into_inner(),
            Err(status) if status.metadata().contains_key(NO_ADMIN_METADATA) => {
                return Err(store.refusal(&status));
            }
            Err(status) if status.code() == Code::PermissionDenied => {
                let fallback = Self::as_client(name, SnapshotFormat::Pontoon, user, session).await;
                return fallback.with_context(|| status.message().to_owned());
            }
            Err(status) if is_denied(&status) => {
                return Self::as_client(name, SnapshotFormat::Pontoon, user, session).await;
            }
            Err(status) => return Err(store.refusal(&status)),
        };
        let chunks = stream.map_ok(|chunk| (chunk.data, chunk.total_bytes)).boxed();
        Ok(Self {
            store,
            name: name.to_owned(),
            format: SnapshotFormat::Pontoon,
            chunks,
            has_credentials: true,
        })
    }

    /// Returns the snapshot's next bytes as the store sends them, and an estimate of its total length.
    pub(crate) async fn next(&mut self) -> anyhow::Result<Option<(Bytes, u64)>> {
        self.chunks.try_next().await.map_err(|status| self.store.refusal(&status))
    }

    /// Streams a complete snapshot file in Pontoon's format, including the keyspace's definition, to `put`.
    /// Each call passes a chunk and an estimate of the total length. Returns the snapshot's revision.
    pub(crate) async fn write(
        mut self,
        mut put: impl AsyncFnMut(Bytes, u64) -> anyhow::Result<()>,
    ) -> anyhow::Result<i64> {
        let mut checker = StreamChecker::default();
        while let Some((bytes, estimate)) = self.next().await? {
            put(checker.feed(&bytes), estimate).await?;
        }
        let revision = checker.revision()?;
        // Fetch the definition after the data, so that a keyspace that was closed before its last write is saved as closed.
        let mut definition = NewKeyspace { name: self.name.clone(), ..self.definition().await? };
        // A certificate of a deleted keyspace may be bound to this one's name. The file does not name the other tenants.
        let mut revoked = definition::orphaned_revocations(&self.store).await?;
        revoked.retain(|it| !it.is_ca && it.ends_ms > crate::now_ms() && self.name != AUDIT_NAME);
        revoked.retain(|it| definition::may_open(it, &definition));
        revoked.iter_mut().for_each(|it| it.bound_to.retain(|name| *name == self.name));
        revoked.sort_by_key(|it| (it.common_name != self.name, std::cmp::Reverse(it.ends_ms)));
        // Leave the keyspace room for new certificates.
        revoked.truncate((KEYSPACE_CERTIFICATES_MAX / 2).saturating_sub(definition.certificates.len()));
        definition
            .certificates
            .extend(revoked.into_iter().map(|it| KeyspaceCertificate { common_name: String::new(), ..it }));
        put(checker.ending(&definition), 0).await?;
        Ok(revision)
    }

    /// The way in which the keyspace has left the cluster; `None` if it has not, or if the caller may not ask.
    pub(crate) async fn departure(&self) -> Option<Departure> {
        match Ownership::of(&self.store.look(&self.name).await.ok()??) {
            Ownership::Left(departure) => Some(departure),
            _ => None,
        }
    }

    /// Whether the keyspace that now has the requested name has the id `id`. If not, the keyspace was
    /// deleted, and the snapshot may be of a new one with the same name.
    pub(crate) async fn has_id(&self, id: u64) -> anyhow::Result<bool> {
        match definition::describe(&self.store, &[&self.name]).await {
            Ok(found) => Ok(found.iter().any(|(found, _)| *found == id)),
            Err(status) => Err(self.store.refusal(&status)),
        }
    }

    async fn definition(&self) -> anyhow::Result<NewKeyspace> {
        let name = &self.name;
        match definition::describe_possibly_stale(&self.store, &[name]).await {
            // A stale definition is accepted, because saving a keyspace matters most when the cluster is failing.
            Ok(found) if is_stale(&found) => {
                let mut definition = found.into_inner().pop().unwrap_or_default().1;
                definition.closed |= self.has_credentials;
                let access = if definition.closed { "as closed" } else { "as open" };
                self.store.session().note(&format!(
                    "warning: the store reaches no quorum of the registry; the keyspace {name} is saved {access}, and its \
                     limits may be out of date"
                ));
                return Ok(definition);
            }
            Ok(found) if !found.get_ref().is_empty() => return Ok(found.into_inner().swap_remove(0).1),
            Err(status) if !is_denied(&status) => return Err(self.store.refusal(&status)),
            _ => {}
        }
        let access = if self.has_credentials { "as closed" } else { "as open" };
        self.store.session().note(&format!(
            "you may not describe the keyspace {name}; it is saved {access}, without its limits and any shards"
        ));
        Ok(NewKeyspace { closed: self.has_credentials, ..NewKeyspace::default() })
    }

    /// Writes the snapshot to the file `to`, and returns the file's length.
    pub(crate) async fn save_to(mut self, to: &Path) -> anyhow::Result<u64> {
        let (shown, format) = (to.display(), self.format);
        // Use a temporary name until the file is complete and verified.
        let mut part = to.as_os_str().to_owned();
        part.push(".part");
        let part = std::path::PathBuf::from(part);
        let writing = || format!("cannot write {}", part.display());
        let mut file = File::create(&part).with_context(writing)?;
        let written = async {
            if format == SnapshotFormat::Pontoon {
                self.write(async |bytes, _| file.write_all(&bytes).with_context(writing)).await?;
            } else {
                while let Some((bytes, _)) = self.next().await? {
                    file.write_all(&bytes).with_context(writing)?;
                }
            }
            file.sync_all().with_context(writing)?;
            format.check(&part)?;
            std::fs::rename(&part, to)
                .with_context(|| format!("cannot rename {} to {shown}", part.display()))?;
            sync_name(to).with_context(|| format!("cannot sync the directory of {shown}"))?;
            anyhow::Ok(file.metadata()?.len())
        };
        let written = written.await;
        if written.is_err() {
            let _ = std::fs::remove_file(&part);
        }
        written
    }
}

/// Verifies a snapshot as it is streamed.
struct StreamChecker {
    sum: Context,
    /// The last 32 bytes received. They are held back, because they are the checksum if the stream ends here.
    last: Vec<u8>,
    head: Vec<u8>,
}

impl Default for StreamChecker {
    fn default() -> Self {
        Self { sum: Context::new(&SHA256), last: Vec::new(), head: Vec::new() }
    }
}

impl StreamChecker {
    /// Hashes the snapshot's next chunk, and returns the bytes to write out. It holds back the last 32 bytes
    /// received, because they may be the trailing checksum.
    fn feed(&mut self, piece: &[u8]) -> Bytes {
        let missing = HEAD_BYTES.saturating_sub(self.head.len());
        self.head.extend_from_slice(&piece[..missing.min(piece.len())]);
        self.last.extend_from_slice(piece);
        let body = self.last.len().saturating_sub(SHA256_OUTPUT_LEN);
        self.sum.update(&self.last[..body]);
        let rest = self.last.split_off(body);
        std::mem::replace(&mut self.last, rest).into()
    }

    /// Returns the end of the snapshot file: the keyspace's definition, and a checksum that covers the
    /// definition too.
    fn ending(mut self, definition: &NewKeyspace) -> Bytes {
        let mut ending = definition::blocks(definition);
        self.sum.update(&ending);
        ending.extend_from_slice(self.sum.finish().as_ref());
        ending.into()
    }

    /// Verifies the checksum, and returns the snapshot's revision.
    fn revision(&self) -> anyhow::Result<i64> {
        if self.sum.clone().finish().as_ref() != self.last {
            bail!("the downloaded snapshot is damaged: its checksum is wrong; try again");
        }
        pontoon_kv::saved_revision(&self.head).context("the download is not a keyspace's snapshot")
    }
}

/// Syncs the parent directory, to make a new file's name durable.
fn sync_name(path: &Path) -> std::io::Result<()> {
    let path = std::path::absolute(path)?;
    path.parent().map_or(Ok(()), |dir| File::open(dir)?.sync_all())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::snapshot::file::{CHUNK_BYTES, MAGIC};

    fn file(bytes: &[u8]) -> tempfile::NamedTempFile {
        let mut file = tempfile::NamedTempFile::new().expect("a file");
        file.write_all(bytes).expect("written");
        file
    }

    fn sealed(body: &[u8]) -> Vec<u8> {
        let mut bytes = body.to_vec();
        bytes.extend_from_slice(ring::digest::digest(&SHA256, body).as_ref());
        bytes
    }

    fn refused(bytes: &[u8]) -> String {
        format!("{:#}", check(file(bytes).path()).expect_err("refused"))
    }

    #[test]
    fn a_truncated_or_damaged_file_is_rejected() {
        let mut body = vec![0; 3 * CHUNK_BYTES + 512];
        body[..4].copy_from_slice(&MAGIC);
        let whole = sealed(&body);
        assert_eq!(check(file(&whole).path()).expect("whole"), body.len() as u64);
        assert!(refused(&whole[..whole.len() - 1]).contains("truncated"));
        assert!(refused(b"").contains("truncated"));
        let mut damaged = whole.clone();
        damaged[CHUNK_BYTES + 7] ^= 1;
        assert!(refused(&damaged).contains("checksum is wrong"));
        let mut damaged = whole;
        *damaged.last_mut().expect("a sum") ^= 1;
        assert!(refused(&damaged).contains("checksum is wrong"));
        assert!(refused(&sealed(&[7; 1024])).contains("not a Pontoon snapshot"));
        assert!(check(Path::new("/no/such/file")).is_err());
    }

    #[test]
    fn a_streamed_snapshot_is_verified_for_any_chunk_size() {
        let mut body = vec![7; 2048];
        // A snapshot header as in `frames.rs`: the magic and the version, two 64-bit numbers, and then the
        // revision.
        body[..5].copy_from_slice(b"PNKV\x02");
        body[21..29].copy_from_slice(&9_i64.to_le_bytes());
        let whole = sealed(&body);
        let revision = |bytes: &[u8], piece: usize| {
            let mut checker = StreamChecker::default();
            bytes.chunks(piece).for_each(|piece| drop(checker.feed(piece)));
            checker.revision()
        };
        for piece in [1, 31, 32, 33, 100, 5000] {
            assert_eq!(revision(&whole, piece).expect("whole"), 9, "{piece}");
            assert!(revision(&whole[..whole.len() - 1], piece).is_err(), "{piece}");
        }
        assert!(revision(b"", 1).is_err());
    }

    #[test]
    fn a_file_carries_its_definition() {
        let mut body = vec![0; 1024];
        body[..4].copy_from_slice(&MAGIC);
        let default = NewKeyspace { name: "a".into(), replicas: 3, ..NewKeyspace::default() };
        let closed = NewKeyspace { replicas: 5, closed: true, ..NewKeyspace::default() };
        for (saved, expected) in [
            (NewKeyspace::default(), None),
            (default.clone(), Some(NewKeyspace { replicas: 0, ..default })),
            (closed.clone(), Some(closed)),
        ] {
            let mut checker = StreamChecker::default();
            let file = file(&[checker.feed(&sealed(&body)), checker.ending(&saved)].concat());
            let length = check(file.path()).expect("intact");
            assert_eq!(definition::read(file.path(), length).expect("readable"), (expected, 1024));
        }
    }
}
