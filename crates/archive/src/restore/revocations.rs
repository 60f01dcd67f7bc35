//! Carries revoked certificates from one cluster to another.
//!
//! A certificate that is bound to a name opens every later keyspace of that name, so a restore or a move brings the revocations of
//! deleted keyspaces along. But a revocation covers a key in all keyspaces, and a tenant that has moved here earlier still uses
//! the key that its former cluster has revoked since. Such a key stays valid.

use std::collections::HashSet;

use anyhow::Context as _;
use pontoon_proto::v1::disaster_recovery_client::DisasterRecoveryClient;
use pontoon_proto::v1::{AddRevocationsRequest, KeyspaceCertificate, NewKeyspace};

use crate::session::{Retry, Session, Store};
use crate::snapshot::definition::describe;

/// The most revocations in one call.
const REVOCATIONS_PER_CALL: usize = 1000;

/// Revokes certificates before the keyspaces with the definitions `incoming` can accept them. Skips the keys that only other
/// keyspaces of the cluster accept.
pub(crate) async fn carry(
    session: &Session,
    mut certificates: Vec<KeyspaceCertificate>,
    incoming: impl Iterator<Item = NewKeyspace>,
) -> anyhow::Result<()> {
    if certificates.is_empty() {
        return Ok(());
    }
    let list = async |store: Store| describe(&store, &[]).await.map_err(|status| store.refusal(&status));
    let accepted = session.with_failover(list).await?.into_iter().flat_map(|(_, it)| it.certificates);
    let mut in_use: HashSet<_> = accepted.filter(|it| !it.revoked).map(|it| it.key_sha256).collect();
    for certificate in incoming.flat_map(|definition| definition.certificates) {
        in_use.remove(&certificate.key_sha256);
    }
    certificates.retain(|certificate| !in_use.contains(&certificate.key_sha256));
    for certificates in certificates.chunks(REVOCATIONS_PER_CALL) {
        let request = AddRevocationsRequest { certificates: certificates.to_vec() };
        let add = async |channel| DisasterRecoveryClient::new(channel).add_revocations(request.clone()).await;
        let added = session.call(Retry::Idempotent, add).await;
        added.context("the other cluster's revoked certificates cannot be revoked here")?;
    }
    Ok(())
}
