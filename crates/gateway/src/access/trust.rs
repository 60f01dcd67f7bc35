//! Gives TLS handshakes the certificates and CAs that keyspaces accept.

use std::sync::Arc;
use std::time::Instant;

use pontoon_cluster::hosts;
use pontoon_common::now_ms;
use pontoon_kv::keyspace::{HostMeaning, keyspace_of_host};
use pontoon_proto::FailureCause;
use pontoon_raft_core::types::GroupId;
use pontoon_registry::internal::Tenants;
use pontoon_registry::{CertificateRecord, Registry};
use pontoon_tls::{Accepted, KeyspaceTrust, RefusedHandshake, Sha256, Summary};
use tokio::sync::watch;

use super::policy::Policy;
use crate::sender::{Credential, Sender, Standing};
use crate::telemetry::outcomes::Outcome;

/// Returns what a TLS handshake needs to accept a certificate's public key, including the keyspaces that
/// accept it. Returns `None` if the key is revoked or all those keyspaces are deleted.
fn accepted(registry: &Registry, record: &CertificateRecord) -> Option<Accepted> {
    let certificate = &record.certificate;
    let key = certificate.key_sha256[..].try_into().ok().filter(|_| !certificate.revoked)?;
    // The registry's records of the same public key. Their group ids ascend, so the oldest keyspace comes
    // first.
    let same =
        registry.credentials.of_key(&key).into_iter().filter(|it| it.certificate.is_ca == certificate.is_ca);
    let live =
        same.filter_map(|it| Some((it, registry.groups.get(&it.group).filter(|g| g.retired.is_none())?)));
    let mut live: Vec<_> = live.collect();
    // The first keyspace serves the requests that name none. After a restore, a shard may be older than its parent.
    live.sort_by_cached_key(|(_, group)| Tenants(registry).parent(group).is_some());
    let (records, keyspaces): (Vec<_>, Vec<_>) =
        live.into_iter().map(|(it, group)| (it, group.name.clone())).unzip();
    let certificate = &records.first()?.certificate;
    Some(Accepted {
        key,
        common_name: certificate.common_name.clone(),
        ends_ms: certificate.ends_ms,
        ca: certificate.is_ca.then(|| certificate.ca_der.to_vec()),
        keyspaces,
    })
}

/// Tells the TLS handshakes of the client listeners which certificates and CAs the keyspaces in the registry
/// accept.
#[derive(Debug)]
pub(crate) struct RegistryTrust(pub(crate) Arc<Policy>);

impl KeyspaceTrust for RegistryTrust {
    fn find(&self, digest: &Sha256, max: usize) -> Vec<Accepted> {
        let registry = self.0.registry();
        let mut records = registry.credentials.find(digest, max);
        records.dedup_by_key(|record| record.certificate.key_sha256.clone());
        records.into_iter().filter_map(|record| accepted(&registry, record)).collect()
    }

    fn is_revoked(&self, key: &Sha256) -> bool {
        self.0.store.registry.borrow().credentials.is_revoked(key)
    }

    fn changes(&self) -> watch::Receiver<()> {
        self.0.changes()
    }

    fn token_sha256(&self, id: u64) -> Option<Vec<u8>> {
        let registry = self.0.store.registry.borrow();
        registry
            .operators
            .tokens
            .get(&id)
            .filter(|token| token.is_good(now_ms()))
            .map(|token| token.sha256.clone())
    }

    /// Counts a failure for the keyspace whose certificate the client owns. For any other client, the keyspace that it names gets
    /// only a hint.
    fn refused(&self, handshake: &RefusedHandshake) {
        let outcomes = &self.0.outcomes;
        let (registry, certificate) = (self.0.registry(), handshake.certificate.as_ref());
        let owned = certificate.filter(|_| handshake.has_key);
        let own = owned.and_then(|certificate| {
            let listed = registry.credentials.of_key(&certificate.key).first().map(|it| GroupId(it.group));
            listed.or_else(|| {
                handshake.expired_for.iter().find_map(|name| Some(registry.group_named(name)?.id()))
            })
        });
        let keyspace = own
            .or_else(|| keyspace_of_certificate(&registry, certificate?))
            .or_else(|| dialled_keyspace(&registry, handshake.server_name.as_deref()?));
        let sender = Sender {
            standing: if own.is_some() { Standing::Verified } else { Standing::Stranger },
            credential: owned.map(|certificate| Credential::of_key(&certificate.key)),
            address: Some(handshake.remote.ip().to_canonical()),
            ..Sender::default()
        };
        let cause = match handshake {
            RefusedHandshake { is_plaintext: true, .. } => FailureCause::Plaintext,
            RefusedHandshake { is_incompatible: true, .. } => FailureCause::Handshake,
            RefusedHandshake { by_client: true, .. } => FailureCause::StoreCertificate,
            _ => FailureCause::Certificate,
        };
        outcomes.record(keyspace, &sender, Outcome::Failed(cause), Instant::now());
        outcomes.explain_refusal(keyspace, &sender, cause, &handshake.evidence);
    }
}

/// Returns the keyspace that lists the certificate or its CA, or that the certificate names.
fn keyspace_of_certificate(registry: &Registry, certificate: &Summary) -> Option<GroupId> {
    let mut digests = [&certificate.key].into_iter().chain(&certificate.issuer_digests);
    let listed =
        digests.find_map(|digest| Some(GroupId(registry.credentials.find(digest, 1).first()?.group)));
    listed.or_else(|| certificate.keyspaces.iter().find_map(|name| Some(registry.group_named(name)?.id())))
}

/// Returns the keyspace that a host name selects explicitly.
fn dialled_keyspace(registry: &Registry, host: &str) -> Option<GroupId> {
    let group = match hosts::meaning(registry, host) {
        Some(HostMeaning::Keyspace(name)) => registry.group_named(&name),
        Some(_) => None,
        None => registry.group_named(keyspace_of_host(host)?),
    };
    Some(group?.id())
}
