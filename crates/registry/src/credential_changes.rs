//! Commands on the certificates of keyspaces and on join tokens. Each command carries its own timestamp, so all stores apply it alike.

use pontoon_proto::v1::KeyspaceCertificate;

use super::commands::{MetaReply, meta_command};
use super::credentials::{CertificateRecord, Credentials, JoinTokenRecord, PutCertificates, UseJoinToken};
use super::operators::TokenRecord;
use super::records::{GroupKind, Registry};
use super::version::ClusterVersion;
use super::{AUDIT_NAME, check_group_name};

/// The most client certificates that one keyspace accepts.
const CLIENTS_MAX: usize = 64;
/// The most CAs that one keyspace accepts.
const CAS_MAX: usize = 4;
/// The most certificates that one keyspace lists, including CAs and revoked certificates.
pub const KEYSPACE_CERTIFICATES_MAX: usize = 1024;
const COMMON_NAME_BYTES_MAX: usize = 256;
/// The most keyspace names that a revocation stores. With more, it counts as bound to any name.
const BOUND_NAMES_MAX: usize = 16;
/// The group id under which the certificate revocations of deleted keyspaces are kept. They still apply to a
/// new keyspace with the same name, and to a restored backup.
const GONE: u64 = 0;
/// The most certificate revocations of deleted keyspaces that are kept. Those that expire first are dropped
/// first.
const GONE_MAX: usize = 4096;
const JOIN_TOKENS_MAX: usize = 64;
const JOIN_TOKEN_MS_MAX: u64 = 86_400_000;

fn revocation(group: u64, certificate: KeyspaceCertificate) -> CertificateRecord {
    let certificate = KeyspaceCertificate { revoked: true, ca_der: bytes::Bytes::new(), ..certificate };
    CertificateRecord { group, certificate, issuer_digests: Vec::new() }
}

impl Credentials {
    /// Revokes the key of `record` in that record and in all others. They keep the revocation until the last known certificate with
    /// the key has expired, and agree on the names that the key was bound to.
    fn revoke(&mut self, record: CertificateRecord, version: ClusterVersion) {
        let Some(key) = record.key() else { return };
        let records: Vec<_> = self.of_key(&key).into_iter().cloned().chain([record]).collect();
        let ends_ms = records.iter().map(|it| it.certificate.ends_ms).max().unwrap_or(0);
        let mut bound_to: Vec<_> = records.iter().flat_map(|it| &it.certificate.bound_to).cloned().collect();
        bound_to.retain(|name| check_group_name(name).is_ok());
        bound_to.sort_unstable();
        bound_to.dedup();
        // A store of release 0.3 drops the names when it decodes the command.
        if version < ClusterVersion::V0_4 || bound_to.len() > BOUND_NAMES_MAX {
            bound_to.clear();
        }
        for CertificateRecord { group, certificate, .. } in records {
            let certificate = KeyspaceCertificate { ends_ms, bound_to: bound_to.clone(), ..certificate };
            self.insert(revocation(group, certificate));
        }
    }

    fn prune(&mut self, group: u64, now_ms: u64) {
        for expired in self.of_group(group).iter().filter(|certificate| certificate.ends_ms <= now_ms) {
            self.remove(group, &expired.key_sha256);
        }
    }

    /// Drops the certificates of a keyspace that is deleted for good, and keeps its revocations.
    pub(super) fn remove_group(&mut self, group: u64) {
        let mut has_revocations = false;
        for certificate in self.of_group(group) {
            self.remove(group, &certificate.key_sha256);
            if certificate.revoked {
                has_revocations = true;
                self.insert(revocation(GONE, certificate));
            }
        }
        if has_revocations {
            self.limit_orphans();
        }
    }

    fn limit_orphans(&mut self) {
        let mut kept = self.of_group(GONE);
        kept.sort_by_key(|certificate| certificate.ends_ms);
        for dropped in &kept[..kept.len().saturating_sub(GONE_MAX)] {
            self.remove(GONE, &dropped.key_sha256);
        }
    }

    /// Revokes certificates in the keyspaces that list them, and keeps the revocations as those of a deleted keyspace.
    pub(super) fn revoke_everywhere(
        &mut self,
        certificates: Vec<KeyspaceCertificate>,
        version: ClusterVersion,
    ) {
        for certificate in certificates {
            // The other fields do not matter, and are not validated.
            let KeyspaceCertificate { key_sha256, ends_ms, is_ca, bound_to, .. } = certificate;
            let certificate =
                KeyspaceCertificate { key_sha256, ends_ms, is_ca, bound_to, ..Default::default() };
            self.revoke(revocation(GONE, certificate), version);
        }
        self.limit_orphans();
    }

    fn check_limits(&self, group: u64) -> Result<(), MetaReply> {
        let all = self.of_group(group);
        let accepted = |is_ca| all.iter().filter(|one| !one.revoked && one.is_ca == is_ca).count();
        if accepted(false) > CLIENTS_MAX || accepted(true) > CAS_MAX {
            return Err(MetaReply::refused(format!(
                "a keyspace accepts at most {CLIENTS_MAX} client certificates and {CAS_MAX} CAs; revoke one first"
            )));
        }
        if all.len() > KEYSPACE_CERTIFICATES_MAX {
            return Err(MetaReply::refused(format!(
                "a keyspace lists at most {KEYSPACE_CERTIFICATES_MAX} certificates, including revoked ones until they expire; issue them with a \
                 shorter lifetime, or revoke their CA"
            )));
        }
        Ok(())
    }
}

impl Registry {
    pub(super) fn put_certificates(&mut self, put: PutCertificates) -> MetaReply {
        let PutCertificates { group, records, from_backup, at_ms } = put;
        let Some(keyspace) = self.groups.get(&group).filter(|keyspace| keyspace.kind() == GroupKind::Kv)
        else {
            return MetaReply::missing(format!("there is no keyspace with the id {group:016x}"));
        };
        if keyspace.name == AUDIT_NAME {
            return MetaReply::refused("the audit log is for operators, and has no certificates of its own");
        }
        let mut changed = self.credentials.clone();
        let keys: Vec<_> = records.iter().filter_map(CertificateRecord::key).collect();
        let done = records.into_iter().try_for_each(|record| {
            self.put_certificate(&mut changed, CertificateRecord { group, ..record }, from_backup)
        });
        changed.prune(group, at_ms);
        match done.and_then(|()| changed.check_limits(group)) {
            Ok(()) => {
                let before = std::mem::replace(&mut self.credentials, changed);
                self.certificates_changed(&before, &keys);
                MetaReply { group, ..MetaReply::default() }
            }
            Err(refused) => refused,
        }
    }

    fn put_certificate(
        &self,
        credentials: &mut Credentials,
        record: CertificateRecord,
        from_backup: bool,
    ) -> Result<(), MetaReply> {
        let name = &record.certificate.common_name;
        let is_valid = name.len() <= COMMON_NAME_BYTES_MAX && !name.chars().any(char::is_control);
        let Some(key) = record.key().filter(|_| is_valid) else {
            return Err(MetaReply::refused(format!(
                "a certificate needs a 32-byte SHA-256 of its key, and a common name of at most {COMMON_NAME_BYTES_MAX} bytes \
                 without control characters"
            )));
        };
        let same_key: Vec<_> = credentials.of_key(&key).into_iter().cloned().collect();
        let was_revoked = credentials.is_revoked(&key);
        if record.certificate.revoked || was_revoked && from_backup {
            credentials.revoke(record, self.version());
            return Ok(());
        }
        if was_revoked && !record.certificate.is_ca {
            return Err(MetaReply::refused("this certificate's key is revoked; issue a new certificate"));
        }
        for other in same_key.iter().filter(|other| other.group != record.group && !from_backup) {
            // Only a CA can reach this point with a revoked key. Adding it again counts as a deliberate
            // request to lift its revocation.
            if was_revoked {
                credentials.remove(other.group, &key);
            } else if let Some(keyspace) = self.groups.get(&other.group).filter(|it| it.retired.is_none()) {
                return Err(MetaReply::exists(format!(
                    "the keyspace {} accepts this key already; give each keyspace its own",
                    keyspace.name
                )));
            }
        }
        let certificate = KeyspaceCertificate { bound_to: Vec::new(), ..record.certificate };
        credentials.insert(CertificateRecord { certificate, ..record });
        Ok(())
    }

    pub(super) fn add_join_token(&mut self, new: meta_command::AddToken) -> MetaReply {
        let meta_command::AddToken { operator, id, sha256, ends_ms, at_ms } = new;
        if id == 0 || sha256.len() != 32 {
            return MetaReply::refused("a token needs a non-zero id and a 32-byte SHA-256 hash");
        }
        if ends_ms <= at_ms || ends_ms - at_ms > JOIN_TOKEN_MS_MAX {
            return MetaReply::refused("a join token must expire within a day from now; check the clocks");
        }
        let tokens = &mut self.credentials.join_tokens;
        // If this command is a retry after a lost response, keep the existing join token: a store may have
        // used it since.
        if tokens.get(&id).is_some_and(|known| known.token.sha256 == sha256) {
            return MetaReply::default();
        }
        if tokens.contains_key(&id) || self.operators.tokens.contains_key(&id) {
            return MetaReply::exists("another token has this id; generate a new one");
        }
        tokens.retain(|_, known| known.token.is_good(at_ms));
        if tokens.len() >= JOIN_TOKENS_MAX {
            return MetaReply::refused(format!(
                "a cluster has at most {JOIN_TOKENS_MAX} join tokens; wait until one expires"
            ));
        }
        let token = TokenRecord { operator, sha256, made_ms: at_ms, ends_ms };
        tokens.insert(id, JoinTokenRecord { token, lineage: 0 });
        self.next_access_revision();
        MetaReply::default()
    }

    pub(super) fn use_join_token(&mut self, UseJoinToken { id, lineage }: UseJoinToken) -> MetaReply {
        match self.credentials.join_tokens.get_mut(&id) {
            Some(known) if [0, lineage].contains(&known.lineage) => {
                known.lineage = lineage;
                MetaReply::default()
            }
            _ => MetaReply::refused("the join token is revoked, or another store has used it"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::commands::MetaCommand;
    use super::super::commands::meta_command::{AddToken, Change, CreateGroup, DeleteGroup};
    use super::super::records::StoreRecord;
    use super::*;

    const NOW: u64 = 1_000;

    fn registry() -> Registry {
        Registry::bootstrap([StoreRecord { store: 1, ..StoreRecord::default() }])
    }

    fn apply(registry: &mut Registry, change: Change) -> MetaReply {
        let reply = registry.apply(&MetaCommand { change: Some(change) }.to_bytes());
        assert_eq!(Registry::decode(&registry.encode_to_vec()).as_ref(), Ok(&*registry));
        reply
    }

    fn create(registry: &mut Registry, name: &str) -> u64 {
        let create = CreateGroup { name: name.into(), kind: GroupKind::Kv as i32, replicas: 0, wished: 0 };
        apply(registry, Change::CreateGroup(create)).group
    }

    fn client(key: u8) -> KeyspaceCertificate {
        KeyspaceCertificate { key_sha256: vec![key; 32].into(), ends_ms: 2 * NOW, ..Default::default() }
    }

    fn put(group: u64, certificate: KeyspaceCertificate, from_backup: bool, at_ms: u64) -> Change {
        let records = vec![CertificateRecord { certificate, ..CertificateRecord::default() }];
        Change::PutCertificates(PutCertificates { group, records, from_backup, at_ms })
    }

    #[test]
    fn a_revocation_covers_copies_and_outlives_its_keyspace() {
        let mut registry = registry();
        let [a, b, c] = ["a", "b", "c"].map(|name| create(&mut registry, name));
        for key in [1, 2] {
            assert!(apply(&mut registry, put(a, client(key), false, NOW)).is_done());
        }
        assert!(apply(&mut registry, put(b, client(1), false, NOW)).exists);
        assert!(apply(&mut registry, put(b, client(1), true, NOW)).is_done());
        let revoked = KeyspaceCertificate { revoked: true, ..client(1) };
        assert!(apply(&mut registry, put(a, revoked.clone(), false, NOW)).is_done());
        assert_eq!(registry.credentials.of_group(b), std::slice::from_ref(&revoked));

        for (name, group) in [("a", a), ("b", b)] {
            assert!(
                apply(&mut registry, Change::DeleteGroup(DeleteGroup { name: name.into(), group })).is_done()
            );
        }
        assert!(registry.credentials.find(&[2; 32], 9).is_empty());
        assert!(!apply(&mut registry, put(c, client(1), false, NOW)).is_done());
        assert!(apply(&mut registry, put(c, client(1), true, NOW)).is_done());
        assert_eq!(registry.credentials.of_group(c), [revoked], "an older backup does not undo it");
    }

    #[test]
    fn a_keyspace_has_a_bounded_number_of_certificates() {
        let mut registry = registry();
        for key in 0..CLIENTS_MAX as u8 {
            assert!(apply(&mut registry, put(1, client(key), false, NOW)).is_done());
        }
        let later = KeyspaceCertificate { ends_ms: 9 * NOW, ..client(200) };
        let before = registry.clone();
        assert!(apply(&mut registry, put(1, later.clone(), false, NOW)).error.contains("at most 64"));
        assert_eq!(registry, before);
        assert!(apply(&mut registry, put(1, later.clone(), false, 2 * NOW)).is_done());
        assert_eq!(registry.credentials.of_group(1), [later], "the expired ones are dropped");
    }

    #[test]
    fn a_join_token_admits_one_store_until_it_expires() {
        let mut registry = registry();
        let token = |ends_ms| {
            Change::AddJoinToken(AddToken {
                id: 7,
                sha256: vec![7; 32],
                ends_ms,
                at_ms: NOW,
                ..AddToken::default()
            })
        };
        for bad in [0, NOW, NOW + JOIN_TOKEN_MS_MAX + 1] {
            assert!(!apply(&mut registry, token(bad)).is_done(), "{bad}");
        }
        assert!(apply(&mut registry, token(2 * NOW)).is_done());
        let used = |lineage| Change::UseJoinToken(UseJoinToken { id: 7, lineage });
        assert!(apply(&mut registry, used(5)).is_done() && apply(&mut registry, used(5)).is_done());
        assert!(apply(&mut registry, token(2 * NOW)).is_done());
        assert!(!apply(&mut registry, used(6)).is_done());
        let admits =
            |byte, lineage, now_ms| registry.credentials.admits_store(7, &[byte; 32], lineage, now_ms);
        assert!(admits(7, 5, NOW) && !admits(7, 6, NOW) && !admits(8, 5, NOW) && !admits(7, 5, 2 * NOW));
    }
}
