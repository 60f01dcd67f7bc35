//! Carries revoked certificates from one cluster to another.
//!
//! A certificate that is bound to a name opens every later keyspace of that name, so a restore or a move brings the revocations of
//! deleted keyspaces along. But a revocation covers a key in all keyspaces, and a tenant that has moved earlier still uses the key
//! that its former cluster has revoked since. So one tenant brings only the revocations that matter to it, and no key is revoked
//! that only another keyspace of the target accepts. A keyspace whose name is taken will be refused, and so brings none.

use std::collections::HashSet;

use anyhow::Context as _;
use pontoon_proto::v1::disaster_recovery_client::DisasterRecoveryClient;
use pontoon_proto::v1::{AddRevocationsRequest, KeyspaceCertificate, NewKeyspace};
use pontoon_registry::internal::parent_name;

use super::shards::{all_definitions, is_used};
use crate::session::{Retry, Session};
use crate::snapshot::definition::may_open;

/// The most revocations in one call.
const REVOCATIONS_PER_CALL: usize = 1000;

/// Like [`carry_all`], for the revocations that matter to the keyspaces of one tenant.
pub(crate) async fn carry(
    session: &Session,
    mut certificates: Vec<KeyspaceCertificate>,
    incoming: &[NewKeyspace],
) -> anyhow::Result<()> {
    if certificates.is_empty() {
        return Ok(());
    }
    let existing = all_definitions(session).await?;
    let incoming = with_free_names(session, incoming, &existing).await?;
    certificates.retain(|certificate| incoming.iter().any(|keyspace| may_open(certificate, keyspace)));
    spare_others(&mut certificates, &existing, &incoming);
    add(session, &certificates).await
}

/// Returns the keyspaces of `incoming` whose names no keyspace with data has.
async fn with_free_names(
    session: &Session,
    incoming: &[NewKeyspace],
    existing: &[NewKeyspace],
) -> anyhow::Result<Vec<NewKeyspace>> {
    let names: HashSet<_> = existing.iter().map(|it| &it.name).collect();
    let (connected, mut free) = (session.reusing_connections(), Vec::new());
    for keyspace in incoming {
        if names.contains(&keyspace.name) {
            let found = connected.with_failover(async |store| store.look(&keyspace.name).await).await?;
            if found.as_ref().is_some_and(is_used) {
                continue;
            }
        }
        free.push(keyspace.clone());
    }
    Ok(free)
}

/// Removes the revocations from a saved file's definition that name no keyspace, and whose keys another tenant of the cluster
/// accepts. Such a key opens only the keyspaces that list it, so the restored one needs no revocation.
pub(super) async fn spare_listed(session: &Session, saved: &mut NewKeyspace) -> anyhow::Result<()> {
    let is_anonymous = |it: &KeyspaceCertificate| it.revoked && it.bound_to.is_empty();
    if !saved.certificates.iter().any(is_anonymous) {
        return Ok(());
    }
    let mut others = all_definitions(session).await?;
    let name = saved.name.as_str();
    others.retain(|it| {
        it.name != name && parent_name(&it.name) != Some(name) && parent_name(name) != Some(it.name.as_str())
    });
    let accepted = others.iter().flat_map(|it| &it.certificates).filter(|it| !it.revoked);
    let accepted: HashSet<_> = accepted.map(|it| &it.key_sha256).collect();
    saved.certificates.retain(|it| !(is_anonymous(it) && accepted.contains(&it.key_sha256)));
    Ok(())
}

/// Removes the revocations whose keys only keyspaces of `existing` accept, and none of `incoming`.
fn spare_others(
    certificates: &mut Vec<KeyspaceCertificate>,
    existing: &[NewKeyspace],
    incoming: &[NewKeyspace],
) {
    let accepted = existing.iter().flat_map(|it| &it.certificates).filter(|it| !it.revoked);
    let accepted: HashSet<_> = accepted.map(|it| &it.key_sha256).collect();
    let needed: HashSet<_> =
        incoming.iter().flat_map(|it| &it.certificates).map(|it| &it.key_sha256).collect();
    let [existing, incoming] =
        [existing, incoming].map(|all| all.iter().map(|it| &it.name).collect::<HashSet<_>>());
    certificates.retain(|KeyspaceCertificate { key_sha256, bound_to, .. }| {
        let is_bound_to = |names: &HashSet<&String>| bound_to.iter().any(|name| names.contains(name));
        needed.contains(key_sha256)
            || (!accepted.contains(key_sha256) && (is_bound_to(&incoming) || !is_bound_to(&existing)))
    });
}

/// Revokes certificates before the keyspaces with the definitions `incoming` can accept them. Skips the keys that only other
/// keyspaces of the cluster accept.
pub(crate) async fn carry_all(
    session: &Session,
    mut certificates: Vec<KeyspaceCertificate>,
    incoming: &[NewKeyspace],
) -> anyhow::Result<()> {
    if certificates.is_empty() {
        return Ok(());
    }
    let existing = all_definitions(session).await?;
    let incoming = with_free_names(session, incoming, &existing).await?;
    spare_others(&mut certificates, &existing, &incoming);
    add(session, &certificates).await
}

async fn add(session: &Session, certificates: &[KeyspaceCertificate]) -> anyhow::Result<()> {
    for certificates in certificates.chunks(REVOCATIONS_PER_CALL) {
        let request =
            AddRevocationsRequest { certificates: certificates.to_vec(), removed_access: Vec::new() };
        let add = async |channel| DisasterRecoveryClient::new(channel).add_revocations(request.clone()).await;
        let added = session.call(Retry::Idempotent, add).await;
        added.context("the other cluster's revoked certificates cannot be revoked here")?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn certificate(key: u8, bound_to: &[&str]) -> KeyspaceCertificate {
        let bound_to = bound_to.iter().map(|name| (*name).to_owned()).collect();
        KeyspaceCertificate { key_sha256: vec![key; 32].into(), bound_to, ..KeyspaceCertificate::default() }
    }

    fn keyspace(name: &str, key: u8) -> NewKeyspace {
        NewKeyspace {
            name: name.to_owned(),
            certificates: vec![certificate(key, &[])],
            ..NewKeyspace::default()
        }
    }

    #[test]
    fn a_revocation_spares_the_other_tenants_of_the_target() {
        let names: [&[&str]; 7] = [&[], &["old"], &["there"], &["there", "new"], &["gone"], &[], &["new"]];
        let mut certificates: Vec<_> = (1..).zip(names).map(|(key, names)| certificate(key, names)).collect();
        let (existing, incoming) = ([keyspace("there", 1)], [keyspace("new", 2)]);
        let keys = |all: &[KeyspaceCertificate]| all.iter().map(|it| it.key_sha256[0]).collect::<Vec<_>>();
        spare_others(&mut certificates, &existing, &incoming);
        assert_eq!(keys(&certificates), [2, 4, 5, 6, 7]);
        certificates.retain(|it| may_open(it, &incoming[0]));
        assert_eq!(keys(&certificates), [2, 4, 6, 7]);
    }
}
