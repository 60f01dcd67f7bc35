//! Reads a keyspace's definition (its replica count, access rules, limits and settings) from a cluster, and
//! stores it in snapshot files. Both use the message `pontoon.v1.NewKeyspace`.
//!
//! A file of an earlier release has a definition only if it differs from the default, and never the keyspace's name. The
//! definition is the last blocks before the file's checksum:
//!
//! ```text
//!   zeros  definition  length:4  "PNDEFN" 0 version=1       a multiple of 512 bytes
//! ```

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use anyhow::{Context as _, bail};
use pontoon_kv::keyspace::DEFAULT_KEYSPACE;
use pontoon_proto::v1::disaster_recovery_client::DisasterRecoveryClient;
use pontoon_proto::v1::keyspaces_client::KeyspacesClient;
use pontoon_proto::v1::{
    DescribeManyRequest, KeyspaceCertificate, KeyspaceDescription, KeyspaceLimits, ListRevocationsRequest,
    NewKeyspace,
};
use pontoon_registry::internal::parent_name;
use pontoon_registry::{AUDIT_NAME, REPLICAS_DEFAULT, stored_definition};
use prost::Message as _;
use tonic::{Response, Status};

use super::file::BLOCK_BYTES;
use crate::session::{Store, is_denied, require_current};

const MAGIC: &[u8; 7] = b"PNDEFN\0";
const VERSION: u8 = 1;
/// The size of the trailer after a definition: its length, the magic and the version.
const END_BYTES: usize = 4 + MAGIC.len() + 1;
/// Changes to a saved definition. The default changes nothing.
#[derive(Clone, Copy, Debug, Default)]
pub struct Overrides {
    /// The number of replicas.
    pub replicas: Option<u32>,
    /// Whether the keyspace is closed (private).
    pub closed: Option<bool>,
    /// Limits to replace. Those that are unset here keep their saved values.
    pub limits: Option<KeyspaceLimits>,
}

/// The keyspace that a restore or an import creates.
#[derive(Clone, Debug, PartialEq)]
pub struct KeyspaceSpec {
    /// The keyspace's name, access rules, limits and settings.
    pub definition: NewKeyspace,
    /// Accept a replica count above the number of stores, as a backup from a larger cluster may have.
    pub allow_fewer_stores: bool,
    /// Open a new keyspace, which a cluster with an admin would otherwise close.
    pub opens: bool,
}

impl KeyspaceSpec {
    /// Returns a saved definition with a new name.
    pub(crate) fn as_saved(name: &str, mut saved: NewKeyspace) -> Self {
        if let Some(settings) = saved.settings.as_mut().filter(|it| parent_name(name) != Some(&it.shard_of)) {
            settings.shard_of.clear();
        }
        let replicas = if has_default_replicas(&saved) { 0 } else { saved.replicas };
        Self {
            definition: NewKeyspace { name: name.to_owned(), replicas, ..saved },
            allow_fewer_stores: true,
            opens: false,
        }
    }

    /// Makes the keyspace a shard of `parent`.
    pub(crate) fn set_parent(&mut self, parent: &str) {
        parent.clone_into(&mut self.definition.settings.get_or_insert_default().shard_of);
    }
}

/// Whether to restore a keyspace with the default replica count instead of the saved one. That includes the
/// keyspace `default` and the audit log: their saved count only reflects how many stores the old cluster had.
fn has_default_replicas(saved: &NewKeyspace) -> bool {
    [0, REPLICAS_DEFAULT].contains(&saved.replicas)
        || [DEFAULT_KEYSPACE, AUDIT_NAME].contains(&saved.name.as_str())
}

impl Overrides {
    /// Applies these overrides to a keyspace's saved definition, or to the default definition if none was
    /// saved. Under another name than the saved one the keyspace gets only the revoked certificates, so that the original's
    /// clients have no access to the copy. The copy of a shard is then an ordinary keyspace.
    #[must_use]
    pub fn apply(&self, name: &str, saved: Option<NewKeyspace>) -> KeyspaceSpec {
        let mut saved = saved.unwrap_or_default();
        if saved.name != name {
            saved.certificates.retain(|certificate| certificate.revoked);
            saved.settings.iter_mut().for_each(|settings| settings.shard_of.clear());
        }
        let KeyspaceSpec { mut definition, .. } = KeyspaceSpec::as_saved(name, saved);
        definition.replicas = self.replicas.unwrap_or(definition.replicas);
        definition.closed = self.closed.unwrap_or(definition.closed);
        if let Some(limits) = &self.limits {
            // A protobuf merge replaces exactly the fields that are set. Decoding a fresh encoding cannot fail.
            let _ = definition.limits.get_or_insert_default().merge(&limits.encode_to_vec()[..]);
        }
        KeyspaceSpec {
            definition,
            allow_fewer_stores: self.replicas.is_none(),
            opens: self.closed == Some(false),
        }
    }
}

/// Returns the ids and definitions of these keyspaces, or of all if none is named.
///
/// # Errors
/// The store rejects the call, or cannot confirm that its copy of the registry is current.
pub async fn describe(store: &Store, names: &[&str]) -> Result<Vec<(u64, NewKeyspace)>, Status> {
    require_current(describe_possibly_stale(store, names).await?).map(Response::into_inner)
}

/// Returns the id and the definition of a described keyspace or log.
pub(crate) fn of(
    KeyspaceDescription { keyspace, limits, certificates }: KeyspaceDescription,
) -> (u64, NewKeyspace) {
    let keyspace = keyspace.unwrap_or_default();
    let (name, replicas, closed, settings) =
        (keyspace.name, keyspace.replicas_wanted, keyspace.closed, keyspace.settings);
    (keyspace.id, stored_definition(NewKeyspace { name, replicas, limits, closed, settings, certificates }))
}

/// Like [`describe`], but accepts a stale response. The response's metadata shows whether it is one.
pub(crate) async fn describe_possibly_stale(
    store: &Store,
    names: &[&str],
) -> Result<Response<Vec<(u64, NewKeyspace)>>, Status> {
    let request = DescribeManyRequest { names: names.iter().map(|name| (*name).to_owned()).collect() };
    // Lift the response size limit, because a page of keyspace descriptions grows with their certificates.
    let mut client = KeyspacesClient::new(store.channel.clone()).max_decoding_message_size(usize::MAX);
    let (metadata, mut pages, extensions) = client.describe_many(request).await?.into_parts();
    let mut found = Vec::new();
    while let Some(page) = pages.message().await? {
        found.extend(page.keyspaces.into_iter().map(of));
    }
    Ok(Response::from_parts(metadata, found, extensions))
}

/// Returns the revoked certificates of deleted keyspaces; none if the caller may not list them, or the store is too old.
pub(crate) async fn orphaned_revocations(store: &Store) -> anyhow::Result<Vec<KeyspaceCertificate>> {
    let mut client = DisasterRecoveryClient::new(store.channel.clone()).max_decoding_message_size(usize::MAX);
    match client.list_revocations(ListRevocationsRequest::default()).await {
        Ok(listed) => Ok(listed.into_inner().certificates),
        Err(status) if is_denied(&status) => Ok(Vec::new()),
        Err(status) => Err(store.refusal(&status)),
    }
}

/// Whether a keyspace might accept a revoked certificate in a cluster that lacks the revocation.
pub(crate) fn may_open(revoked: &KeyspaceCertificate, keyspace: &NewKeyspace) -> bool {
    revoked.bound_to.is_empty()
        || revoked.bound_to.contains(&keyspace.name)
        || keyspace.certificates.iter().any(|it| it.is_ca || it.key_sha256 == revoked.key_sha256)
}

/// Encodes a keyspace's definition as the blocks that precede a snapshot file's checksum.
pub(crate) fn blocks(definition: &NewKeyspace) -> Vec<u8> {
    let KeyspaceSpec { definition, .. } = KeyspaceSpec::as_saved(&definition.name, definition.clone());
    let encoded = definition.encode_to_vec();
    if encoded.is_empty() {
        return Vec::new();
    }
    let used = encoded.len() + END_BYTES;
    let zeros = vec![0; used.next_multiple_of(BLOCK_BYTES as usize) - used];
    [&zeros[..], &encoded, &(encoded.len() as u32).to_le_bytes(), MAGIC, &[VERSION]].concat()
}

/// Reads the keyspace definition from a verified snapshot file, whose checksum begins at the offset `body`.
/// Also returns the file's length without the definition and the checksum.
pub(crate) fn read(path: &Path, body: u64) -> anyhow::Result<(Option<NewKeyspace>, u64)> {
    let reading = || format!("cannot read the keyspace's definition in {}", path.display());
    let file = File::open(path).with_context(reading)?;
    let mut end = [0; END_BYTES];
    file.read_exact_at(&mut end, body - END_BYTES as u64).with_context(reading)?;
    let [a, b, c, d, magic @ .., version] = end;
    if magic != *MAGIC {
        return Ok((None, body));
    }
    let length = u64::from(u32::from_le_bytes([a, b, c, d]));
    let used = length + END_BYTES as u64;
    if version != VERSION || used.next_multiple_of(BLOCK_BYTES) >= body {
        bail!("{} was saved by a newer version; restore it with that one", path.display());
    }
    let mut encoded = vec![0; length as usize];
    file.read_exact_at(&mut encoded, body - used).with_context(reading)?;
    let definition = NewKeyspace::decode(&encoded[..]).with_context(reading)?;
    Ok((Some(definition), body - used.next_multiple_of(BLOCK_BYTES)))
}
