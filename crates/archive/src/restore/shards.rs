//! Finds a keyspace's shards, and keeps a load from joining the keyspaces of two tenants.

use anyhow::bail;
use pontoon_common::UsageError;
use pontoon_kv::internal::Ownership;
use pontoon_proto::v1::keyspaces_client::KeyspacesClient;
use pontoon_proto::v1::{DescribeManyRequest, Keyspace, KeyspaceCertificate, LookResponse, NewKeyspace};
use pontoon_registry::check_group_name;
use pontoon_registry::internal::parent_name;
use tonic::Response;

use crate::error::unusable;
use crate::now_ms;
use crate::operators::has_separate_owner;
use crate::session::{Retry, Session, Store, is_denied, within};
use crate::snapshot::definition;

/// A description of all keyspaces may take this many times as long as a unary call.
const LISTING_TIMEOUT_FACTOR: u32 = 6;

/// Describes a live keyspace; `None` if there is none, or if the caller may not ask.
pub(crate) async fn describe(session: &Session, name: &str) -> anyhow::Result<Option<Keyspace>> {
    let describe = async |channel| {
        let request = DescribeManyRequest { names: vec![name.to_owned()] };
        let mut client = KeyspacesClient::new(channel).max_decoding_message_size(usize::MAX);
        let mut pages = match client.describe_many(request).await {
            Err(status) if is_denied(&status) => return Ok(Response::new(None)),
            pages => pages?.into_inner(),
        };
        let page = pages.message().await?.unwrap_or_default();
        Ok(Response::new(page.keyspaces.into_iter().find_map(|described| described.keyspace)))
    };
    session.call(Retry::Idempotent, describe).await
}

/// Returns the definitions of these keyspaces, or of all if none is named. A caller that may not ask gets none.
async fn definitions(store: &Store, names: &[&str]) -> anyhow::Result<Vec<NewKeyspace>> {
    let timeout = store.session().timeout.saturating_mul(LISTING_TIMEOUT_FACTOR);
    match within(timeout, definition::describe(store, names)).await {
        Ok(found) => Ok(found.into_iter().map(|(_, definition)| definition).collect()),
        Err(status) if is_denied(&status) => Ok(Vec::new()),
        Err(status) => Err(store.refusal(&status)),
    }
}

pub(super) async fn all_definitions(session: &Session) -> anyhow::Result<Vec<NewKeyspace>> {
    session.with_failover(async |store| definitions(&store, &[]).await).await
}

/// Returns the name of a shard's parent; empty for any other keyspace.
fn parent_of(keyspace: &NewKeyspace) -> &str {
    keyspace.settings.as_ref().map_or("", |settings| settings.shard_of.as_str())
}

fn is_valid(certificate: &KeyspaceCertificate) -> bool {
    !certificate.revoked && certificate.ends_ms > now_ms()
}

/// Whether one keyspace accepts a key that the other lists. A key that both have revoked proves nothing, because every copy
/// inherits revocations.
fn share_a_key(one: &NewKeyspace, other: &NewKeyspace) -> bool {
    one.certificates.iter().any(|own| {
        other.certificates.iter().any(|it| it.key_sha256 == own.key_sha256 && !(it.revoked && own.revoked))
    })
}

/// Whether a keyspace has a tenant's data, so that no load can take its name.
pub(crate) fn is_used(found: &LookResponse) -> bool {
    found.restore.is_none() && !found.empty
}

/// Warns about the keyspaces that look like shards of `name`, and that the cluster does not know as such. A store of release 0.3
/// knows no shard.
pub(crate) async fn note_unrecorded(session: &Session, name: &str, done: &str) -> anyhow::Result<()> {
    let all = all_definitions(session).await?;
    let Some(parent) = all.iter().find(|it| it.name == name) else { return Ok(()) };
    for other in &all {
        if parent_name(&other.name) == Some(name) && parent_of(other) != name && share_a_key(other, parent) {
            session.note(&format!(
                "warning: {0} is not {done} with {name}: it has that keyspace's certificate, but the cluster does not know it as a \
                 shard; if it is one, repeat the command for {0}",
                other.name
            ));
        }
    }
    Ok(())
}

/// Checks the names that a command for one tenant will use, before it changes anything. `shards` are the names of the shards that
/// it loads with `parent`.
///
/// # Errors
/// Another tenant has one of those names, or `parent` would inherit a shard that an earlier command has left.
pub(crate) async fn check_names(
    session: &Session,
    parent: &NewKeyspace,
    shards: &[String],
) -> anyhow::Result<()> {
    let name = parent.name.as_str();
    for other in all_definitions(session).await?.iter().filter(|it| parent_name(&it.name) == Some(name)) {
        let (shard, is_shard) = (&other.name, parent_of(other) == name);
        if shards.contains(shard) && !is_shard {
            // Before the cluster version 0.4, only its source identifies a shard that an interrupted run has loaded.
            let found = session.with_failover(async |store| store.look(shard).await).await?;
            if found.is_some_and(|it| it.source == 0 && Ownership::of(&it) == Ownership::Serving) {
                bail!(UsageError::new(format!(
                    "the keyspace {shard} exists already, and is not a shard of {name}; choose another name, or delete {shard}"
                )));
            }
        } else if !shards.contains(shard) && is_shard && !share_a_key(other, parent) {
            let found = session.with_failover(async |store| store.look(name).await).await?;
            if found.is_none_or(|it| Ownership::of(&it).is_incoming()) {
                bail!(UsageError::new(format!(
                    "{shard} is a shard of an earlier keyspace {name}; delete {shard}, or make it an ordinary keyspace with \
                     `pontoon keyspace set {shard} --shard-of none`"
                )));
            }
        }
    }
    Ok(())
}

/// Checks the first load into a keyspace that is absent or blank, if its definition is that of a shard.
///
/// # Errors
/// The blank keyspace or the parent belongs to another tenant, whose credentials would open the loaded data.
pub(crate) async fn check_parent(store: &Store, shard: &NewKeyspace) -> anyhow::Result<()> {
    let (name, parent) = (shard.name.as_str(), parent_of(shard));
    if parent.is_empty() {
        return Ok(());
    }
    // The state is read first, because a parent that is being loaded gets its certificates before its data.
    let is_parent_used = store.look(parent).await?.as_ref().is_some_and(is_used);
    let existing = definitions(store, &[name, parent]).await?;
    if let Some(blank) = existing.iter().find(|it| it.name == name) {
        if parent_of(blank) == parent {
            return Ok(());
        }
        let is_foreign = |it: &KeyspaceCertificate| {
            is_valid(it) && shard.certificates.iter().all(|own| own.key_sha256 != it.key_sha256)
        };
        if blank.certificates.iter().any(is_foreign) || has_separate_owner(store, name, parent).await? {
            bail!(UsageError::new(format!(
                "the keyspace {name} exists already, and has a certificate or an owner of its own, so it cannot become a shard \
                 of {parent}; choose another name, or delete {name}"
            )));
        }
    }
    let is_foreign_parent = |it: &NewKeyspace| it.name == parent && !share_a_key(it, shard);
    if is_parent_used && shard.certificates.iter().any(is_valid) && existing.iter().any(is_foreign_parent) {
        bail!(UsageError::new(format!(
            "{name} is a shard of {parent}, and this cluster's {parent} has none of its certificates, so it may be another \
             tenant; choose another name, or restore into a shard from `pontoon keyspace create {name} --shard-of {parent}`"
        )));
    }
    Ok(())
}

/// Returns the name of the copy of `shard`, whose parent's copy is named `parent`.
pub(super) fn renamed(shard: &str, parent: &str) -> anyhow::Result<String> {
    let name = format!("{parent}-{}", shard.rsplit('-').next().unwrap_or_default());
    check_group_name(&name).map_err(|why| unusable(&format!("the shard {shard}"), &why))?;
    Ok(name)
}

/// Fails if the keyspace `name` has data.
pub(super) async fn check_unused(session: &Session, name: &str) -> anyhow::Result<()> {
    if session.connect().await?.look(name).await?.as_ref().is_some_and(is_used) {
        bail!("{name:?} exists already; choose another name");
    }
    Ok(())
}

/// Warns about the copies in `shards` that the cluster does not know as shards of `parent`.
pub(super) async fn check_recorded(session: &Session, parent: &str, shards: &[String]) -> anyhow::Result<()> {
    if shards.is_empty() {
        return Ok(());
    }
    let known = describe(session, parent).await?.unwrap_or_default().shards;
    for name in shards.iter().filter(|name| !known.contains(name)) {
        session.note(&format!(
            "warning: {name} is an ordinary keyspace, because the upgrade to 0.4 is not finalized; run `pontoon keyspace set \
             {name} --shard-of {parent}` after that"
        ));
    }
    Ok(())
}
